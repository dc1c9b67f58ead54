//! Implements `app add`, which puts an application of this machine under the cluster's control.
//!
//! [`plan`] inspects the application, and makes its *definition*, the description from which the *guard* (the
//! supervisor on each machine) runs it. [`Addition::run`] then copies the data to the replicated mount, stops the
//! *original*, which is the application as it ran before, and starts it under the guard. That makes the definition the
//! *approved* one, which all machines install, so that they can take over as *standbys*.
//!
//! The addition is an [`Operation`] in the Raft log, so the cluster finishes or undoes it if this process dies. Until the
//! original stops, nothing changes but the copy on the mount. If the application does not work as before, the original is
//! started again.

use std::net::SocketAddr;

use crate::cluster::{Cluster, block_on};
use crate::definition::{Adoption, AdoptionOptions, Definition, SERVICE};
use crate::dev_machine::DevMachine;
use crate::error::Error;
use crate::neighbours::{self, Ties};
use crate::operation::{Operation, StartOutcome};
use crate::request::Request;
use crate::start::{
    Placement, await_running, await_standbys, await_start, await_steadiness, not_running,
};
use crate::stored::{self, StoredDefinition};
use crate::{original, plan, settings};
use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::{ApplicationState, is_within};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{Before, OperationAction as Action, ReleaseKind};
use litefs_py_guard::incomplete_copy::check_complete;
use litefs_py_guard::{Settings, Workload, check_address, one_line};

/// Refuses a program with a relative path.
pub fn check_command(command: &[String]) -> Result<(), &'static str> {
    let is_relative = command.first().is_some_and(|it| it.contains('/') && !it.starts_with('/'));
    if is_relative {
        Err("give the full path of the command, because it runs in /")
    } else {
        Ok(())
    }
}

/// The settings with which this machine inspects the application. Fails if the guards of other machines could not use
/// them.
pub(crate) fn settings_here(
    cluster: &Cluster<'_>,
    definition: &Definition,
) -> Result<Settings, Error> {
    let refuse = |why: String| Err(Error::Usage(format!("cannot run {}: {why}", cluster.app_name)));
    let mut settings = settings::from_options(cluster, &definition.given, &definition.command)?;
    if let Workload::Units { is_derived, .. } = &mut settings.workload {
        *is_derived = definition.given.data.is_none() || !definition.given.replicate.is_empty();
    }
    if settings.version.is_some() && !definition.given.compose.is_empty() {
        return refuse(
            "--app-version is not for a Compose project, whose images are pinned".into(),
        );
    }
    if settings.choices.whole.is_some() {
        return refuse("--data-at is only for litefs-py run; give --replicate".into());
    }
    if let Err(why) = check_command(&definition.command) {
        return refuse(why.into());
    }
    check_compatible(cluster, &settings)?;
    Ok(settings)
}

/// Fails if the cluster cannot run an application with these settings: its version is too old, the preferred member is
/// unknown, or another application has the directory or the address.
pub(crate) fn check_compatible(cluster: &Cluster<'_>, settings: &Settings) -> Result<(), Error> {
    let refuse = |why: String| Err(Error::Usage(format!("cannot run {}: {why}", cluster.app_name)));
    let status = cluster.status()?;
    if settings.every_machine {
        status.cluster_version.require(ClusterVersion::V6, "--every-machine")?;
    }
    let own = &settings.options;
    if let Some(node) =
        own.preferred.as_ref().filter(|it| !status.members.iter().any(|one| one.name == **it))
    {
        return refuse(format!("there is no member {node:?}; litefs-py member list shows them"));
    }
    for other in status.applications.iter().filter(|other| other.name != cluster.app_name) {
        let ours = own.directory.as_bytes();
        let theirs = other.options.directory.as_bytes();
        if is_within(ours, theirs) || is_within(theirs, ours) {
            return refuse(format!(
                "its directory overlaps with that of {}; choose another --data",
                other.name
            ));
        } else if own.address.is_some() && own.address == other.options.address {
            return refuse(format!(
                "{} has this --address; each application needs its own",
                other.name
            ));
        }
    }
    Ok(())
}

/// On a `dev` cluster, whose nodes share one machine, fails if a `--listen` port is taken. `own` are the addresses that
/// the application has already.
pub(crate) fn check_ports(
    cluster: &Cluster<'_>,
    settings: &Settings,
    own: &[SocketAddr],
) -> Result<(), Error> {
    if cluster.dev.is_none() {
        return Ok(());
    }
    let is_new = |address: &SocketAddr| own.iter().all(|it| it.port() != address.port());
    settings.listen.iter().copied().filter(is_new).try_for_each(DevMachine::check_unused)
}

/// What `app add` has to do.
pub enum Plan<'a> {
    /// The application has been added already with the same options, so [`resume`] is all that is left.
    Repeated,
    /// The definition and the data are on the mount already, so [`launch_stored`] starts it. The approval is the last one
    /// under this name.
    Stored(Box<StoredDefinition>, Option<Approval>),
    /// The application has to be taken over from this machine.
    Adopt(Box<Addition<'a>>),
}

/// Finds out what adding the application takes. Apart from undoing an earlier addition that was interrupted, it changes
/// nothing.
pub fn plan<'a>(cluster: &'a Cluster<'a>, request: &'a Request) -> Result<Plan<'a>, Error> {
    let name = cluster.app_name;
    cluster.check_service()?;
    cluster.await_other_operation()?;
    original::settle_earlier(cluster)?;
    let last = cluster.approval()?;
    cluster.barrier()?;
    let mut given = request.given.clone();
    given.make_absolute(&cluster.config.mount.path);
    let mut definition = Definition::new(&cluster.config.node.name, given, request.command.clone());
    if let Some(Approval { definition: Some(id), .. }) = &last {
        let known = cluster.store().read(id)?;
        let is_repeated = request
            .definition
            .as_ref()
            .is_some_and(|id| stored::leads_to(cluster, request, id, &known))
            || (known.given == definition.given && known.command == definition.command);
        if is_repeated {
            return Ok(Plan::Repeated);
        }
        return Err(Error::Exists(format!(
            "{name} has been added already; litefs-py app update {name} changes it"
        )));
    }
    if cluster.application()?.is_some() {
        return Err(Error::Exists(format!(
            "there is an application {name}; stop its guards and run litefs-py app forget {name}, or choose another name"
        )));
    }
    if let Some(id) = &request.definition {
        return Ok(Plan::Stored(
            Box::new(StoredDefinition::find(cluster, request, id, None)?),
            last,
        ));
    }
    if !request.has_workload() {
        let stored = cluster
            .store()
            .newest()
            .map(|id| format!("; the newest on the mount is --definition {id}"));
        return Err(Error::Usage(format!(
            "give --compose, --unit, or a command after --{}",
            stored.unwrap_or_default()
        )));
    }
    let settings = settings_here(cluster, &definition)?;
    check_ports(cluster, &settings, &[])?;
    let look = async {
        check_address(&settings).await?;
        let adoption_options =
            AdoptionOptions { copies_images: request.copies_images, ..AdoptionOptions::default() };
        Box::pin(Adoption::plan(settings, None, adoption_options)).await
    };
    let adoption = cluster.with_step(&format!("looking at {name}"), || block_on(look))?;
    adoption.fill_in(&mut definition);
    let ties = neighbours::check_and_tie(cluster, &adoption, &mut definition, None)?;
    Ok(Plan::Adopt(Box::new(Addition { cluster, request, last, definition, adoption, ties })))
}

/// Waits until an application that has been added already runs. Returns `None` if it is stopped.
pub fn resume(cluster: &Cluster<'_>) -> Result<Option<Placement>, Error> {
    cluster.enable_service()?;
    if cluster.application()?.is_some_and(|it| it.state == ApplicationState::Stopped) {
        return Ok(None);
    }
    placement(cluster, await_running(cluster)?).map(Some)
}

/// Begins the operation, provided that the approval is still `last`.
fn begin<'a>(cluster: &'a Cluster<'a>, last: Option<&Approval>) -> Result<Operation<'a>, Error> {
    Operation::begin(cluster, ReleaseKind::Add, Some(last.map_or(0, |it| it.revision)), "")
}

/// Adds an application from a definition that was found on the mount. Fails if the copy of its data is incomplete.
pub fn launch_stored(
    cluster: &Cluster<'_>,
    stored: &StoredDefinition,
    last: Option<&Approval>,
) -> Result<Placement, Error> {
    let id = stored.store(cluster)?;
    check_complete(&settings::from_definition(cluster, &stored.definition)?.data())?;
    launch(cluster, &id, last)
}

/// Adds an application whose definition and data are on the mount already. `last` is its approval so far.
pub(crate) fn launch(
    cluster: &Cluster<'_>,
    id: &str,
    last: Option<&Approval>,
) -> Result<Placement, Error> {
    cluster.enable_service()?;
    let operation = begin(cluster, last)?;
    operation.offer(id, &cluster.store().read(id)?)?;
    operation.pause()?;
    operation.act(Action::Try)?;
    match await_start(cluster, &operation, None)? {
        StartOutcome::Passed | StartOutcome::Untested => {
            placement(cluster, await_running(cluster)?)
        }
        StartOutcome::Failed { why }
        | StartOutcome::TakenBack { why }
        | StartOutcome::Halted { why, .. } => placement(cluster, Some(why)),
    }
}

/// Waits for the standbys, or returns `failure` as an error. The application stays added in both cases.
fn placement(cluster: &Cluster<'_>, failure: Option<String>) -> Result<Placement, Error> {
    match failure {
        Some(why) => Err(not_running(cluster.app_name, &why)),
        None => await_standbys(cluster),
    }
}

/// The plan to take over an application of this machine.
pub struct Addition<'a> {
    cluster: &'a Cluster<'a>,
    request: &'a Request,
    /// The last approval under this name, if an application of this name was removed earlier.
    last: Option<Approval>,
    definition: Definition,
    adoption: Adoption,
    /// The applications with which it has to share a machine.
    ties: Ties,
}

impl Addition<'_> {
    /// The plan as text for the user.
    pub fn describe(&self) -> String {
        let Self { cluster, adoption, ties, .. } = self;
        let name = cluster.app_name;
        let after_failure = match adoption.obstacle_to_holding_clients() {
            None => "Clients wait for its first passed check. If it does not work as before, the original runs again.\nIf it connects to anything but itself before that, clients may come that way, so it stays added in any case.".to_owned(),
            Some(why) => format!(
                "Its clients cannot be made to wait, because {why}. So it stays added even if it does not work, and keeps all that they write."
            ),
        };
        let mode = plan::describe_mode(adoption.settings());
        let steps = if adoption.is_plain() {
            mode
        } else {
            format!(
                "{mode}Most of the copy happens while {name} runs. Its downtime will be about {} s, plus its own stop and start.\n\
                 {after_failure}\n",
                adoption.expected_downtime().as_secs()
            )
        };
        plan::describe_adoption(cluster, adoption, ties) + &steps
    }

    /// Carries out the plan, and returns where the application runs. That text also says where the original files are
    /// kept.
    pub fn run(self) -> Result<Placement, Error> {
        let Self { cluster, request, last, mut definition, adoption, ties } = self;
        cluster.enable_service()?;
        cluster.record_app_version(&request.given)?;
        cluster.with_step("storing the definition", || {
            adoption.store_project(&cluster.store(), &mut definition)
        })?;
        // A definition that is too large is refused before anything is stopped.
        cluster.store().encode(&definition)?;
        neighbours::move_tied_here(cluster, &ties)?;
        adopt(cluster, &adoption, definition, last.as_ref())?;
        let placement = await_standbys(cluster)?;
        Ok(Placement { text: plan::describe_originals(&adoption) + &placement.text, ..placement })
    }
}

/// Copies the data, replaces the original by the guarded application, and waits until that works or has been undone.
fn adopt(
    cluster: &Cluster<'_>,
    adoption: &Adoption,
    mut definition: Definition,
    last: Option<&Approval>,
) -> Result<(), Error> {
    let name = cluster.app_name;
    let operation = begin(cluster, last)?;
    let undo_plan = adoption.undo_plan(operation.release, last.map_or(0, |it| it.revision));
    let begun = adoption.begin_transfer(&mut definition, &cluster.copy_progress());
    cluster.observer.progress("");
    let mut transfer = begun?;
    let stored = adoption
        .has_earlier_state()
        .then(|| undo_plan.store(&cluster.installation()))
        .transpose()?;
    if !adoption.is_plain() {
        cluster.observer.print_line(&format!(
            "stopping {name}; if this is interrupted, the cluster finishes the addition or takes it back"
        ));
    }
    let mut switch = || {
        operation.pause()?;
        if stored.is_some() {
            operation.act(Action::Save(Before::Original))?;
        }
        // The definition is stored last, so that it is never on the mount without all its data.
        let id = operation.while_writing(|| {
            adoption.stop_original()?;
            adoption.complete_transfer(&mut transfer, &definition, &cluster.copy_progress())?;
            // Code in replicated folders is hashed on the mount, where it has only just arrived.
            definition.code = Some(adoption.code());
            cluster.store().write(&definition)
        })??;
        operation.offer(&id, &definition)?;
        operation.act(Action::Try)
    };
    let switched = switch();
    cluster.observer.progress("");
    let switched = switched.inspect_err(|failure| {
        operation.give_up(Action::Fail { why: one_line(&failure.to_string()) });
    });
    let start = switched.and_then(|_| await_start(cluster, &operation, Some(adoption)));
    // This starts the original again if the cluster has taken the addition back, and otherwise removes the undo plan.
    if let Some(Err(failure)) = stored.map(|stored| original::settle(cluster, stored)) {
        cluster.observer.print_line(&format!("{failure}; {SERVICE} goes on with that"));
    }
    let failure = match start? {
        StartOutcome::TakenBack { why } | StartOutcome::Halted { why, .. } => {
            let advice = format!("journalctl --identifier {name} has its log");
            return Err(Error::Unavailable(format!("{name} was not added: {why}; {advice}")));
        }
        StartOutcome::Failed { why } => Some(why),
        StartOutcome::Passed | StartOutcome::Untested if adoption.is_plain() => {
            await_running(cluster)?
        }
        StartOutcome::Passed | StartOutcome::Untested => await_steadiness(cluster)?,
    };
    failure.map_or(Ok(()), |why| Err(not_running(name, &why)))
}
