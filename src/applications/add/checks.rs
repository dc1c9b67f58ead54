//! Checks the options of an application that is added, updated, rolled back or cloned.

use std::net::SocketAddr;

use crate::context::AppContext;
use crate::definition::Definition;
use crate::dev_machine::DevMachine;
use crate::error::Error;
use crate::settings;
use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::is_within;
use litefs_py_guard::{Settings, Workload};

/// Refuses a program with a relative path.
pub fn check_command(command: &[String]) -> Result<(), &'static str> {
    let is_relative = command.first().is_some_and(|it| it.contains('/') && !it.starts_with('/'));
    if is_relative {
        Err("give the full path of the command, because it runs in /")
    } else {
        Ok(())
    }
}

/// Resolves the user's options to the settings with which this machine inspects the application. Fails if the guards of
/// other machines could not use them.
pub(crate) fn settings_here(
    context: &AppContext<'_>,
    definition: &Definition,
) -> Result<Settings, Error> {
    let refuse = |why: String| Err(Error::Usage(format!("cannot run {}: {why}", context.app_name)));
    let mut settings =
        settings::from_options(context, &definition.given_options, &definition.command)?;
    // The directories to replicate are derived from the units, unless the user has given `--data` without `--replicate`.
    if let Workload::Units { is_derived, .. } = &mut settings.workload {
        let given = &definition.given_options;
        let has_only_data = given.data.is_some() && given.replicate.is_empty();
        *is_derived = !has_only_data;
    }
    if settings.version.is_some() && !definition.given_options.compose.is_empty() {
        return refuse(
            "--app-version is not for a Compose project, whose images are pinned".into(),
        );
    }
    if settings.path_choices.data_at.is_some() {
        return refuse("--data-at is only for litefs-py run; give --replicate".into());
    }
    if let Err(why) = check_command(&definition.command) {
        return refuse(why.into());
    }
    check_compatible(context, &settings)?;
    Ok(settings)
}

/// Fails if the cluster cannot run an application with these settings: its version is too old, the preferred member is
/// unknown, or another application has the directory or the address.
pub(crate) fn check_compatible(context: &AppContext<'_>, settings: &Settings) -> Result<(), Error> {
    let refuse = |why: String| Err(Error::Usage(format!("cannot run {}: {why}", context.app_name)));
    let status = context.status()?;
    if settings.every_machine {
        status.cluster_version.require(ClusterVersion::V6, "--every-machine")?;
    }
    let options = &settings.options;
    if let Some(node) = &options.preferred
        && !status.members.iter().any(|member| member.name == *node)
    {
        return refuse(format!("there is no member {node:?}; litefs-py member list shows them"));
    }
    for other in status.applications.iter().filter(|other| other.name != context.app_name) {
        let ours = options.directory.as_bytes();
        let theirs = other.options.directory.as_bytes();
        if is_within(ours, theirs) || is_within(theirs, ours) {
            return refuse(format!(
                "its directory overlaps with that of {}; choose another --data",
                other.name
            ));
        } else if options.address.is_some() && options.address == other.options.address {
            return refuse(format!(
                "{} has this --address; each application needs its own",
                other.name
            ));
        }
    }
    Ok(())
}

/// On a `dev` cluster, whose nodes share one machine, fails if a `--listen` port is taken. `already_listening` are the
/// addresses that the application itself has before an update, whose ports are not checked.
pub(crate) fn check_ports(
    context: &AppContext<'_>,
    settings: &Settings,
    already_listening: &[SocketAddr],
) -> Result<(), Error> {
    if context.dev.is_none() {
        return Ok(());
    }
    let is_new =
        |address: &SocketAddr| already_listening.iter().all(|old| old.port() != address.port());
    settings.listen_addresses.iter().copied().filter(is_new).try_for_each(DevMachine::check_unused)
}
