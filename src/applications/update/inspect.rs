//! Drafts the new definition for `app update`, from the present one, the command line and this machine.
//!
//! A *definition* is the stored description from which all machines run an application. Its *workload* is what runs: a
//! Compose project, systemd units or a command. Its *options* are as the user has typed them, and its *settings* are
//! those options resolved for this machine. A name that begins with `present` means the state before the update.
//!
//! 1. [`apply_arguments`] merges the command line into the present options.
//! 2. [`inspect`] checks the new settings, and carries over what it cannot find out again: a service's units and
//!    directories, or a project's arguments for `docker compose` ([`inherit_compose_options`]).
//! 3. It then pulls and builds a project's images, and finds the application's directories and ports. The result is an
//!    [`Adoption`], the same kind of plan as `app add` makes.

use std::path::PathBuf;

use super::UpdateRequest;
use crate::add::{check_ports, settings_here};
use crate::context::{AppContext, block_on};
use crate::definition::{Adoption, AdoptionOptions, Definition, ProjectCopy, Pull, provide_images};
use crate::error::Error;
use crate::settings;
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::{Workload, check_address, list};

/// Returns the present definition's options and command with the changes of the command line, as a new definition.
pub fn apply_arguments(
    context: &AppContext<'_>,
    args: &UpdateRequest,
    present: &Definition,
) -> Result<Definition, Error> {
    // These are the options as the user has typed them, without anything that was derived.
    let mut kept = present.given_options.clone();
    let mut command = present.command.clone();
    // A new workload replaces the present one entirely.
    if args.common.has_workload() {
        kept.compose.clear();
        kept.unit.clear();
        command.clone_from(&args.common.command);
    }
    // `make_absolute` has to know whether this is a Compose project, because a value may then name a volume and not a
    // path. It can tell only from the Compose files in the options. So the kept ones are added to `new_options` first.
    let mut new_options = args.common.given.clone();
    new_options.compose.extend(kept.compose.clone());
    new_options.make_absolute(&context.config.mount.path);
    let options = kept.changed(&args.unset, &new_options)?;
    Ok(Definition::new(&context.config.node.name, options, command))
}

/// Inspects the application on this machine for the new `definition`. For a Compose project, it first pulls and builds
/// the images.
pub fn inspect(
    context: &AppContext<'_>,
    args: &UpdateRequest,
    present: &Definition,
    definition: &Definition,
) -> Result<Adoption, Error> {
    let mut settings = settings_here(context, definition)?;
    let present_settings = settings::from_definition(context, present)?;
    check_ports(context, &settings, &present_settings.listen_addresses)?;
    if settings.app_directory() != present_settings.app_directory() {
        let why = format!(
            "the data of {} is in {}, and --data cannot change that",
            context.app_name,
            present_settings.app_directory().display()
        );
        return Err(Error::Usage(why));
    }
    // Carry over what the inspection cannot find out again.
    match (&mut settings.workload, &present_settings.workload) {
        (Workload::Units { units, .. }, Workload::Units { units: known_units, .. }) => {
            // A machine on which the service does not run cannot discover its units and directories. So the known units
            // stay, and so do the directories that were discovered earlier, unless `--local` excludes them by now.
            if !args.common.has_workload() {
                *units = known_units.clone();
            }
            let derived = present_settings
                .path_choices
                .replicate
                .iter()
                .filter(|path| !present.given_options.replicate.contains(path));
            let kept: Vec<_> =
                derived.filter(|path| !settings.path_choices.is_local(path)).cloned().collect();
            settings.path_choices.replicate.extend(kept);
        }
        (Workload::Compose { invocation, .. }, _) => {
            if let Some(project) = &present.project {
                inherit_compose_options(context, args, project, invocation)?;
            }
            // An update that takes over containers which were started by hand uses their images.
            if !args.adopts_started_containers {
                let _progress = context.observer.step("pulling and building the images".to_owned());
                let which = if args.pull { Pull::Newest } else { Pull::Missing };
                block_on(provide_images(invocation, which))?;
            }
        }
        _ => {}
    }
    let adoption_options = AdoptionOptions {
        copies_images: args.common.copies_images,
        uses_container_images: args.adopts_started_containers,
        is_forced: args.force,
    };
    block_on(async {
        // A new floating address must not be in use by another machine.
        if settings.options.address != present_settings.options.address {
            check_address(&settings).await?;
        }
        Box::pin(Adoption::plan(settings, Some(present), adoption_options)).await
    })
}

/// Completes `invocation`, the arguments for `docker compose`, with those of the present project. The command line can
/// replace only the Compose files and the env files. Fails if the user's files conflict with an earlier update.
fn inherit_compose_options(
    context: &AppContext<'_>,
    args: &UpdateRequest,
    present_project: &ProjectCopy,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let inherited = present_project.invocation.clone().unwrap_or_default();
    let names_compose_files = args.common.has_workload();
    if !names_compose_files {
        // The project exists twice on a machine. The user edits the files in `present_project.directory()`, and the
        // update reads those. The cluster installs its own copy in `installation.project_directory()`. If this machine
        // lacks the editable files, they are made from that copy. The installation has an approval once it is complete.
        let installation = context.installation();
        if installation.approval().is_some() {
            installation.create_editable_project()?;
        }
        // These files were edited here, and also changed by an update from another machine.
        let conflicts = installation.conflicts();
        if !conflicts.is_empty() {
            return Err(Error::Conflict(format!(
                "{} in {} was changed here, and on another machine as in {}; merge that, and give --compose",
                list(conflicts.iter().map(|file| file.display())),
                present_project.directory().display(),
                installation.project_directory().display()
            )));
        }
        if !inherited.files.is_empty() {
            invocation.files = inherited.files;
        }
    }
    if invocation.env_files.is_empty() && !args.unset.iter().any(|name| name.ends_with("env-file"))
    {
        // Keep the env files. Those within the present project directory are looked for in the new one.
        let directory = invocation.expanded()?.directory().to_owned();
        let moved = |file: &PathBuf| {
            directory.join(file.strip_prefix(present_project.directory()).unwrap_or(file))
        };
        invocation.env_files = inherited.env_files.iter().map(moved).collect();
    }
    invocation.profiles = inherited.profiles;
    invocation.left_out = inherited.left_out;
    invocation.name = inherited.name;
    Ok(())
}
