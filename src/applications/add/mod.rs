//! Implements `app add`, which puts an application of this machine under the cluster's control.
//!
//! Say Gitea runs here as a systemd service, with its data in `/var/lib/gitea`. That is the *original*. Afterwards its
//! data are on the replicated mount, and a *guard* process on each machine can run it from a stored *definition*.
//!
//! 1. [`plan`] inspects the application, [`checks`] the options, and drafts the definition. The user confirms the plan.
//! 2. [`Addition::run`] copies most of the data to the mount while the original still runs.
//! 3. [`adopt`] stops the original, copies the rest, and stores the definition.
//! 4. The cluster records the definition in the Raft log as the *approved* one, which all machines may run. This
//!    machine's guard starts it on trial: clients wait until it has passed its first health check.
//! 5. If it passes, the other machines install it and become *standbys*. If not, the original is started again, unless
//!    clients may have written to the new application already.
//!
//! Steps 2 to 5 are an [`Operation`] in the Raft log, so the cluster finishes or undoes them if this process dies.
//!
//! Two other [`Plan`]s take over nothing: the repetition of an earlier command, and `--definition`, which starts an
//! application whose definition and data are on the mount already.

mod checks;

pub use checks::check_command;
pub(crate) use checks::{check_compatible, check_ports, settings_here};

use crate::context::{AppContext, block_on};
use crate::definition::{Adoption, AdoptionOptions, Definition, SERVICE};
use crate::error::Error;
use crate::neighbours::{self, Ties};
use crate::operation::{Operation, StartOutcome};
use crate::request::Request;
use crate::start::{
    Placement, await_running, await_standbys, await_start, await_steadiness, not_running_error,
};
use crate::stored::{self, StoredDefinition};
use crate::{original, plan, settings};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{Before, OperationAction as Action, ReleaseKind};
use litefs_py_guard::incomplete_copy::check_complete;
use litefs_py_guard::{check_address, one_line};

/// What `app add` has to do.
pub enum Plan<'a> {
    /// The application has been added already with the same options, so [`resume`] is all that is left.
    Repeated,
    /// The user has named a definition that is on the mount already, with its data, so [`launch_stored`] starts it. The
    /// approval is that of an earlier application with this name, which was removed.
    Stored(Box<StoredDefinition>, Option<Approval>),
    /// The application has to be taken over from this machine.
    Adopt(Box<Addition<'a>>),
}

/// Finds out what adding the application takes. Apart from undoing an earlier addition that was interrupted, it changes
/// nothing.
pub fn plan<'a>(context: &'a AppContext<'a>, request: &'a Request) -> Result<Plan<'a>, Error> {
    let name = context.app_name;
    context.check_service()?;
    // Let earlier commands end. If one was interrupted after it had stopped the original, that runs again now.
    context.await_other_operation()?;
    original::finish_interrupted_addition(context)?;
    // Removing an application leaves an approval that names no definition.
    let last_approval = context.approval()?;
    // Wait until the mount shows all that is committed.
    context.barrier()?;
    let mut given = request.given.clone();
    given.make_absolute(&context.config.mount.path);
    let mut definition = Definition::new(&context.config.node.name, given, request.command.clone());

    // The name has to be free, unless this is a repetition of the command that has added the application.
    if let Some(Approval { definition: Some(id), .. }) = &last_approval {
        let approved = context.definition_store().read(id)?;
        let names_approved_definition = request
            .definition
            .as_ref()
            .is_some_and(|id| stored::leads_to(context, request, id, &approved));
        let has_same_options = approved.given_options == definition.given_options
            && approved.command == definition.command;
        if names_approved_definition || has_same_options {
            return Ok(Plan::Repeated);
        }
        return Err(Error::Exists(format!(
            "{name} has been added already; litefs-py app update {name} changes it"
        )));
    }
    if context.application()?.is_some() {
        return Err(Error::Exists(format!(
            "there is an application {name}; stop its guards and run litefs-py app forget {name}, or choose another name"
        )));
    }

    // With `--definition ID`, there is nothing to inspect. Without it, the user has to say what to run.
    if let Some(id) = &request.definition {
        let replaced_definition = None;
        let stored = StoredDefinition::find(context, request, id, replaced_definition)?;
        return Ok(Plan::Stored(Box::new(stored), last_approval));
    }
    if !request.has_workload() {
        let hint = context
            .definition_store()
            .newest()
            .map(|id| format!("; the newest on the mount is --definition {id}"));
        return Err(Error::Usage(format!(
            "give --compose, --unit, or a command after --{}",
            hint.unwrap_or_default()
        )));
    }

    // Inspect the original, and complete the definition with the results.
    let settings = settings_here(context, &definition)?;
    check_ports(context, &settings, &[])?;
    let replaced_definition = None;
    let inspect = async {
        check_address(&settings).await?;
        let adoption_options =
            AdoptionOptions { copies_images: request.copies_images, ..AdoptionOptions::default() };
        Box::pin(Adoption::plan(settings, replaced_definition, adoption_options)).await
    };
    let adoption = context.with_step(&format!("looking at {name}"), || block_on(inspect))?;
    adoption.fill_in(&mut definition);
    // Refuse ports and paths that another application has, and find those with which this one has to share a machine.
    let ties = neighbours::check_conflicts_and_find_ties(
        context,
        &adoption,
        &mut definition,
        replaced_definition,
    )?;
    let addition = Addition { context, request, last_approval, definition, adoption, ties };
    Ok(Plan::Adopt(Box::new(addition)))
}

/// Waits until an application that has been added already runs. Returns `None` if it is stopped.
pub fn resume(context: &AppContext<'_>) -> Result<Option<Placement>, Error> {
    context.enable_service()?;
    if context.application()?.is_some_and(|it| it.state == ApplicationState::Stopped) {
        return Ok(None);
    }
    await_placement(context).map(Some)
}

/// The revision of an approval, which grows with each change. It is 0 if the name has never had one.
fn revision_of(approval: Option<&Approval>) -> u64 {
    approval.map_or(0, |approval| approval.revision)
}

/// Begins the operation. The cluster refuses it if the approval has changed since the plan read `last_approval`.
fn begin<'a>(
    context: &'a AppContext<'a>,
    last_approval: Option<&Approval>,
) -> Result<Operation<'a>, Error> {
    // The history records which software ran before an operation. An addition has none.
    let earlier_software = "";
    Operation::begin(context, ReleaseKind::Add, Some(revision_of(last_approval)), earlier_software)
}

/// Adds an application from a definition that was found on the mount. Fails if the copy of its data is incomplete.
pub fn launch_stored(
    context: &AppContext<'_>,
    stored: &StoredDefinition,
    last_approval: Option<&Approval>,
) -> Result<Placement, Error> {
    let id = stored.store(context)?;
    check_complete(&settings::from_definition(context, &stored.definition)?.app_directory())?;
    launch(context, &id, last_approval)
}

/// Adds an application whose data and whose definition `id` are on the mount already, and waits until it runs.
pub(crate) fn launch(
    context: &AppContext<'_>,
    id: &str,
    last_approval: Option<&Approval>,
) -> Result<Placement, Error> {
    context.enable_service()?;
    let operation = begin(context, last_approval)?;
    // Propose the definition, and start its trial. Nothing runs yet, but the cluster requires the pause before a trial.
    operation.offer(id, &context.definition_store().read(id)?)?;
    operation.pause()?;
    operation.act(Action::Try)?;
    let original_to_compare = None;
    match await_start(context, &operation, original_to_compare)? {
        StartOutcome::Passed | StartOutcome::Untested => await_placement(context),
        StartOutcome::Failed { why }
        | StartOutcome::TakenBack { why }
        | StartOutcome::Halted { why, .. } => Err(not_running_error(context.app_name, &why)),
    }
}

/// Waits until the application runs and has its standbys. A failure does not remove the application.
fn await_placement(context: &AppContext<'_>) -> Result<Placement, Error> {
    await_running(context, |why| not_running_error(context.app_name, why))?;
    await_standbys(context)
}

/// The plan to take over an application of this machine.
pub struct Addition<'a> {
    context: &'a AppContext<'a>,
    request: &'a Request,
    /// The approval that is left if an application of this name was removed earlier.
    last_approval: Option<Approval>,
    definition: Definition,
    /// What the inspection has found, with the methods that copy the data and stop the original.
    adoption: Adoption,
    /// The applications with which it has to share a machine.
    ties: Ties,
}

impl Addition<'_> {
    /// The plan as text for the user.
    pub fn describe(&self) -> String {
        let Self { context, adoption, ties, .. } = self;
        let name = context.app_name;
        let after_failure = match adoption.obstacle_to_holding_clients() {
            None => "Clients wait for its first passed check. If it does not work as before, the original runs again.\nIf it connects to anything but itself before that, clients may come that way, so it stays added in any case.".to_owned(),
            Some(why) => format!(
                "Its clients cannot be made to wait, because {why}. So it stays added even if it does not work, and keeps all that they write."
            ),
        };
        let mode = plan::describe_mode(adoption.settings());
        // A "plain" application is a command without directories to replicate, so nothing is copied or stopped.
        let steps = if adoption.is_plain() {
            mode
        } else {
            format!(
                "{mode}Most of the copy happens while {name} runs. Its downtime will be about {} s, plus its own stop and start.\n\
                 {after_failure}\n",
                adoption.expected_downtime().as_secs()
            )
        };
        plan::describe_adoption(context, adoption, ties) + &steps
    }

    /// Carries out the plan. The result has a text for the user, which says where the original files are kept and where
    /// the application runs.
    pub fn run(self) -> Result<Placement, Error> {
        let Self { context, request, last_approval, mut definition, adoption, ties } = self;
        context.enable_service()?;
        context.record_app_version(&request.given)?;
        context.with_step("storing the definition", || {
            adoption.store_project(&context.definition_store(), &mut definition)
        })?;
        // A definition that is too large is refused before anything is stopped.
        context.definition_store().encode(&definition)?;
        // The application starts where its data are, so those that have to share its machine come here first.
        neighbours::move_tied_here(context, &ties)?;
        adopt(context, &adoption, definition, last_approval.as_ref())?;
        let placement = await_standbys(context)?;
        Ok(Placement { text: plan::describe_originals(&adoption) + &placement.text, ..placement })
    }
}

/// Copies the data, replaces the original by the guarded application, and waits until that works or has been undone.
fn adopt(
    context: &AppContext<'_>,
    adoption: &Adoption,
    mut definition: Definition,
    last_approval: Option<&Approval>,
) -> Result<(), Error> {
    let name = context.app_name;
    let operation = begin(context, last_approval)?;

    // Copy most of the data while the original runs.
    let undo_plan = adoption.undo_plan(operation.release, revision_of(last_approval));
    let transfer = adoption.begin_transfer(&mut definition, &context.copy_progress());
    context.observer.clear_progress();
    let mut transfer = transfer?;

    // Put the undo plan on the local disk, so that the original can be started again even if this process dies.
    let stored_undo_plan = if adoption.has_something_to_restore() {
        Some(undo_plan.store(&context.installation())?)
    } else {
        None
    };

    // The downtime: stop the original, copy the rest, and ask the cluster to start the new definition on trial.
    if !adoption.is_plain() {
        context.observer.print_line(&format!(
            "stopping {name}; if this is interrupted, the cluster finishes the addition or takes it back"
        ));
    }
    let mut switch = || {
        operation.pause()?;
        if stored_undo_plan.is_some() {
            // Record in the log that the original's files are the state to go back to.
            operation.act(Action::Save(Before::Original))?;
        }
        // The outer error is a failure to renew this process's lease on the operation, and the inner one is the
        // closure's.
        let id = operation.while_writing(|| {
            adoption.stop_original()?;
            adoption.complete_transfer(&mut transfer, &definition, &context.copy_progress())?;
            // Code in replicated folders is hashed on the mount, where it has only just arrived.
            definition.code_fingerprint = Some(adoption.code_fingerprint());
            // The definition is stored last, so that it is never on the mount without all its data.
            context.definition_store().write(&definition)
        })??;
        operation.offer(&id, &definition)?;
        operation.act(Action::Try)
    };
    let switched = switch();
    context.observer.clear_progress();

    // Wait for the end of the trial. If the switch has failed, make the cluster undo the operation instead.
    let outcome = match switched {
        Ok(_) => await_start(context, &operation, Some(adoption)),
        Err(failure) => {
            operation.abort_with(Action::Fail { why: one_line(&failure.to_string()) });
            Err(failure)
        }
    };
    if let Some(stored) = stored_undo_plan
        && let Err(failure) = original::restart_if_taken_back(context, stored)
    {
        context.observer.print_line(&format!("{failure}; {SERVICE} goes on with that"));
    }

    await_added(context, adoption, outcome?)
}

/// Turns the outcome of the trial into the command's result, and watches an application that has passed it.
fn await_added(
    context: &AppContext<'_>,
    adoption: &Adoption,
    outcome: StartOutcome,
) -> Result<(), Error> {
    let name = context.app_name;
    let to_error = |why: &str| not_running_error(name, why);
    match outcome {
        // The cluster has undone the addition.
        StartOutcome::TakenBack { why } | StartOutcome::Halted { why, .. } => {
            let advice = format!("journalctl --identifier {name} has its log");
            Err(Error::Unavailable(format!("{name} was not added: {why}; {advice}")))
        }
        // The trial has failed, but clients may have written already, so the application stays added.
        StartOutcome::Failed { why } => Err(to_error(&why)),
        // It has passed its trial, or was not started for one. A command without replicated directories then only has
        // to run. Anything else is watched until it runs steadily.
        StartOutcome::Passed | StartOutcome::Untested if adoption.is_plain() => {
            await_running(context, to_error)
        }
        StartOutcome::Passed | StartOutcome::Untested => await_steadiness(context, to_error),
    }
}
