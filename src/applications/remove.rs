//! Implements `app remove`, which stops an application and removes it from all machines.
//!
//! The machines run an application while the cluster has an *approval* of its stored *definition*. A [`Removal`]
//! withdraws the approval, and waits until each machine has stopped its *guard*, the application's supervisor. The data
//! stay on the replicated mount. With `--copy-to`, a [`Handback`] first copies them out. An interrupted removal can be
//! repeated.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::context::{AppContext, block_on};
use crate::definition::{Definition, Handback, SERVICE};
use crate::error::Error;
use crate::settings;
use litefs_py_api::requests::{ForgetApplication, Timeout};
use litefs_py_base::approvals::Approval;
use litefs_py_guard::{ASIDE_SUFFIX, normalize};

/// The plan of a removal. Making it changes nothing.
pub struct Removal<'a> {
    context: &'a AppContext<'a>,
    /// The plan as text for the user. It is `None` when an interrupted removal is repeated.
    pub text: Option<String>,
    /// The approval to withdraw, or `None` if an interrupted removal has done that.
    approval: Option<Approval>,
    /// With `--copy-to`, the plan for copying the application out, and the definition to copy.
    handback: Option<(Handback, Definition)>,
}

impl<'a> Removal<'a> {
    /// Plans the removal. With `copy_to`, the application will first be copied there, so that it runs without the
    /// cluster. `config_file` is the node's configuration file.
    pub fn plan(
        context: &'a AppContext<'a>,
        copy_to: Option<&Path>,
        config_file: &Path,
    ) -> Result<Self, Error> {
        let name = context.app_name;
        // An interrupted removal has withdrawn the approval, but has left the stored definitions.
        let is_withdrawn = context.approval()?.is_some_and(|it| it.definition.is_none());
        if is_withdrawn && context.definition_store().newest().is_some() {
            if copy_to.is_some() {
                let why = format!(
                    "the removal of {name} has begun, so nothing can be copied now; repeat it without --copy-to, which leaves its directory on the mount"
                );
                return Err(Error::Unavailable(why));
            }
            return Ok(Self { context, text: None, approval: None, handback: None });
        }
        let (approval, id) = context.approved_definition_id()?;
        let handback = match copy_to {
            Some(directory) => Some(plan_handback(context, &approval, directory, config_file)?),
            None => None,
        };
        let copy = copy_to.zip(handback.as_ref().map(|(planned, _)| planned));
        let text = Some(describe(context, &id, copy));
        Ok(Self { context, text, approval: Some(approval), handback })
    }

    /// Stops the application, and copies it out if that was requested. Returns the command that starts the copy, if any.
    pub fn stop_and_copy(&self) -> Result<Option<String>, Error> {
        let context = self.context;
        let name = context.app_name;
        if self.approval.is_some() && context.application()?.is_some() {
            context.observer.print_line(&format!(
                "stopping {name}; if this is interrupted, repeat the command"
            ));
            context.stop_application()?;
        }
        let Some((handback, definition)) = &self.handback else { return Ok(None) };
        let command =
            handback.copy(definition, &context.definition_store(), &context.copy_progress());
        context.observer.clear_progress();
        Ok(command.inspect_err(|_| {
            context
                .observer
                .print_line(&format!("{name} stays stopped; litefs-py app start {name} starts it"));
        })?)
    }

    /// Removes the application from all machines, and returns its directory on the mount, which stays.
    pub fn finish(&self) -> Result<Option<PathBuf>, Error> {
        if let Some(approval) = &self.approval {
            self.context.withdraw_approval(approval)?;
        }
        finish_removal(self.context)
    }
}

/// Plans the copy of the application to `directory`, and returns that with the definition to copy.
fn plan_handback(
    context: &AppContext<'_>,
    approval: &Approval,
    directory: &Path,
    config_file: &Path,
) -> Result<(Handback, Definition), Error> {
    // The copy is made from this machine's installation of the application, so that has to be up to date.
    if context.installation().approval().is_none_or(|it| it.definition != approval.definition) {
        return Err(Error::Unavailable(format!(
            "--copy-to needs a machine that can run {}; enable {SERVICE} here, or use another",
            context.app_name
        )));
    }
    let (definition, settings) = settings::installed(context, approval, config_file)?;
    Ok((block_on(Handback::plan(settings, normalize(directory)))?, definition))
}

/// The plan as text for the user. `copy` has the directory of `--copy-to`, and the plan for that copy.
fn describe(
    context: &AppContext<'_>,
    definition_id: &str,
    copy: Option<(&Path, &Handback)>,
) -> String {
    let mut steps =
        format!("{} will be stopped, and removed from all machines.\n", context.app_name);
    let mut copy_fills_usual_paths = false;
    if let Some((directory, handback)) = copy {
        let copy_step = format!("Its data will be copied to {}.\n", directory.display());
        steps += &copy_step;
        // A service also gets its data back at the paths where it had them before it was added.
        steps.extend(handback.places_with_usual_paths().map(|(_, original)| {
            format!("{0} will get the present data, and this machine's old files stay in {0}{ASIDE_SUFFIX}.\n", original.display())
        }));
        copy_fills_usual_paths = handback.places_with_usual_paths().next().is_some();
    }
    // When the application was added, data on the mount may have taken the place of its own directories and files.
    let has_taken_paths = context
        .definition_store()
        .read(definition_id)
        .is_ok_and(|it| it.mode().policy().replaces_original && !it.places.is_empty());
    if has_taken_paths && !copy_fills_usual_paths {
        steps += "Its usual paths get back the files that each machine had before it was added.\n";
    }
    steps + "Its directory on the mount stays.\n"
}

/// How long the machines may take to stop their guards.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(1);

/// Waits until the machines have stopped their guards, and then removes the application's status and definitions. This
/// also ends the undoing of a failed `app add`. Returns the application's directory, if the cluster knew one.
pub fn finish_removal(context: &AppContext<'_>) -> Result<Option<PathBuf>, Error> {
    let name = context.app_name;
    let is_installed_here = || context.installation().definition().is_ok();
    let is_gone_here = || !is_installed_here() || !context.is_service_active();
    // A timeout is no error here. The removal goes on without a machine that does not answer, unless that is this one.
    context.wait("the guards to stop", LEAVE_TIMEOUT, |_, application| {
        application.is_none_or(|it| it.guards.is_empty()) && is_gone_here()
    })?;
    if !is_gone_here() {
        let why =
            format!("this machine has not removed {name} yet; {} says why", context.service_log());
        return Err(Error::TryAgain(why));
    }
    let directory =
        context.application()?.map(|it| context.config.mount.path.join(it.options.directory));
    if directory.is_some() {
        context
            .node
            .ask(&ForgetApplication { name: name.to_owned(), timeout: Timeout::DEFAULT })?;
    }
    context.definition_store().remove()?;
    Ok(directory)
}
