//! Turns the stored definition of an application into the [`Settings`] of its guard, the process that supervises it on
//! this machine.

use std::ffi::OsString;
use std::path::Path;

use crate::context::AppContext;
use crate::definition::Definition;
use crate::error::Error;
use litefs_py_base::approvals::Approval;
use litefs_py_guard::{InstalledDefinition, Mode, Options, Settings, Workload, normalize};

/// The settings of a guard with these options.
pub fn from_options(
    context: &AppContext<'_>,
    options: &Options,
    command: &[String],
) -> Result<Settings, Error> {
    let (options, command): (Options, Vec<OsString>) = match &context.dev {
        Some(dev) => dev.adapt(options, command)?,
        None => (options.clone(), command.iter().map(OsString::from).collect()),
    };
    let settings = options.settings(context.app_name, &command, &context.config)?;
    Ok(Settings { mode: Mode::Defined, shares_machine: context.dev.is_some(), ..settings })
}

/// The settings of the guards of a stored definition.
pub fn from_definition(
    context: &AppContext<'_>,
    definition: &Definition,
) -> Result<Settings, Error> {
    let mut settings = from_options(context, &definition.options, &definition.command)?;
    settings.mode = definition.mode();
    settings.path_choices.files =
        definition.observed.iter().flat_map(|it| it.files.clone()).collect();
    Ok(settings)
}

/// The definition that this machine has installed, and the settings of its guard.
pub fn installed(
    context: &AppContext<'_>,
    approval: &Approval,
    config_file: &Path,
) -> Result<(Definition, Settings), Error> {
    let definition = context.installation().definition()?;
    let mut settings = from_definition(context, &definition)?;
    let directory = context.installation().directory().to_owned();
    let version_file =
        definition.options.app_version.as_ref().map(|_| context.installation().version_file());
    settings.installation = Some(InstalledDefinition {
        directory,
        config: normalize(config_file),
        version_file,
        revision: approval.revision,
        definition: approval.definition.clone(),
    });
    // A machine that has missed an update does not take over.
    settings.version = Some(approval.revision.to_string());
    if let Workload::Compose { original_file, .. } = &mut settings.workload {
        *original_file = definition.project.as_ref().and_then(|it| it.files.first().cloned());
    }
    Ok((definition, settings))
}
