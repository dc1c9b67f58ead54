//! Replaces the running version of an application. These are the steps that `app update` and `app rollback` share.
//!
//! The machines run an application from its *definition*, a stored description. Each deployed definition is a numbered
//! *release* in the history. A [`Deployment`] records each step in the Raft log through an [`Operation`], so that the
//! cluster can finish or undo it if this process dies, which it notices when the operation's lease runs out.
//!
//! [`Deployment::offer`] first announces the new definition, so that the machines fetch its images while the old one
//! still runs. Then there are two [strategies](Strategy):
//!
//! - **Stop.** [`Deployment::begin_saving_data`] saves most of the data, in the backup or else in a *local copy* on
//!   this machine. [`Deployment::switch`] stops the application, saves the rest, and starts the new release, while
//!   clients wait for its first health check. If that fails, the release is *taken back*: the earlier definition and
//!   the saved data return.
//! - **Roll.** An application that runs on every machine keeps serving. [`Deployment::roll`] only makes a restore
//!   point, and tells the cluster to begin. The leader then replaces the application's *instance* on one machine after
//!   the other, whatever becomes of this process. If the release fails, it is taken back without the data.

use crate::context::AppContext;
use crate::definition::Definition;
use crate::error::Error;
use crate::local_copy::{PlainCopy, VerifiedCopy, has_room_for_copy};
use crate::operation::{Operation, StartOutcome};
use crate::start::{advice_on_failed_release, await_start};
use crate::{backup, revert, settings};
use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::approvals::Approval;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::releases::{OperationAction as Action, ReleaseKind};
use litefs_py_guard::{Settings, one_line};
use litefs_py_logic::cluster::applications::oldest_kept;

/// What an update or a rollback has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deployed {
    /// Nothing was stopped, for this reason.
    Nothing { why: String },
    /// The release is in effect, and the application stays stopped.
    Stopped,
    /// The release has passed its first health check. The caller watches it further with
    /// [`crate::start::confirm_release`].
    Passed { release: u64 },
    /// All instances have been replaced by ones that work steadily.
    Rolled { release: u64 },
}

/// How the data from before the stop are kept.
enum Saving {
    Skipped,
    Backup,
    Copy(Box<VerifiedCopy>),
}

/// An update or a rollback that is under way.
pub struct Deployment<'a> {
    context: &'a AppContext<'a>,
    kind: ReleaseKind,
    operation: Operation<'a>,
    /// The definition that is being replaced.
    present: &'a Definition,
    /// The settings of the present definition.
    settings: Settings,
    saving: Saving,
    /// Whether the program of the present definition has been replaced on this machine, so that undoing the deployment
    /// would not bring it back.
    is_code_replaced: bool,
}

/// Fails unless there is a backup, or else room for a local copy of the application's data.
pub fn check_can_save(context: &AppContext<'_>, settings: &Settings) -> Result<(), Error> {
    let copies = context.installation().undo_directory();
    if context.has_backup() || has_room_for_copy(&settings.app_directory(), &copies) {
        return Ok(());
    }
    Err(Error::Config(format!(
        "the data of {} cannot be saved first, so nothing was stopped; set backup.targets, or make room for a copy in {}",
        context.app_name,
        copies.display()
    )))
}

impl<'a> Deployment<'a> {
    /// Begins the operation. `approval` is the cluster's record of the definition that runs, and `present` is that
    /// definition.
    pub fn begin(
        context: &'a AppContext<'a>,
        kind: ReleaseKind,
        approval: &Approval,
        present: &'a Definition,
    ) -> Result<Self, Error> {
        let settings = settings::from_definition(context, present)?;
        let feature = format!("the {} of {}", kind.as_str(), context.app_name);
        context.status()?.cluster_version.require(ClusterVersion::V6, &feature)?;
        // This enables the systemd service that runs the cluster's applications on this machine.
        context.enable_service()?;
        let operation =
            Operation::begin(context, kind, Some(approval.revision), &present.software())?;
        Ok(Self {
            context,
            kind,
            operation,
            present,
            settings,
            saving: Saving::Skipped,
            is_code_replaced: false,
        })
    }

    /// Removes from the history the releases whose data have expired from the backup. Then removes the stored
    /// definitions that no release uses, except the one with the id `offered`, which is about to be deployed.
    pub fn prune_history(&self, offered: &str) -> Result<(), Error> {
        let context = self.context;
        let reach_ms = i64::try_from(context.config.backup.oldest_restorable_age().as_millis())
            .unwrap_or(i64::MAX);
        let old_history = context.history()?;
        let kept_from = oldest_kept(&old_history, signed_unix_ms().saturating_sub(reach_ms));
        let history = self.operation.act(Action::Expire { kept_from })?;
        revert::forget_expired(context, &old_history, &history);
        let ids = history.releases.iter().filter_map(|release| release.definition.as_deref());
        Ok(context.definition_store().keep_only(&ids.chain([offered]).collect::<Vec<_>>())?)
    }

    /// Offers a stored definition, and waits until this machine and those that run an instance have fetched its images.
    pub fn offer(&mut self, id: &str, definition: &Definition) -> Result<(), Error> {
        let context = self.context;
        self.operation.offer(id, definition)?;
        self.is_code_replaced =
            self.present.why_code_is_replaced(definition, &self.settings.app_directory()).is_some();
        // Only a Compose project has images.
        if definition.project.is_none() {
            return Ok(());
        }
        let fetch =
            || context.installation().fetch_images_of(definition, &context.definition_store());
        context.with_step("fetching the images", fetch)?;
        context.await_images()
    }

    /// Replaces one instance after the other, in place of [`Self::begin_saving_data`] and [`Self::switch`].
    pub fn roll(self) -> Result<Deployed, Error> {
        let directory = &self.settings.options.directory;
        roll_out(&self.operation, self.kind, directory, self.is_code_replaced)?;
        Ok(Deployed::Rolled { release: self.operation.release })
    }

    /// Saves most of the data while the application still runs: in the backup, or else in a copy.
    pub fn begin_saving_data(&mut self) -> Result<(), Error> {
        let context = self.context;
        let directory = &self.settings.options.directory;
        check_can_save(context, &self.settings)?;
        if context.has_backup() {
            context.node.back_up_moment(directory.as_ref())?;
            self.saving = Saving::Backup;
        } else if self.settings.app_directory().exists() {
            let copy = VerifiedCopy::begin(context, directory, self.operation.release)?;
            self.saving = Saving::Copy(Box::new(copy));
        }
        Ok(())
    }

    /// Completes the saving once the application has stopped, and records the saved state in the log.
    fn save_rest(&mut self) -> Result<(), Error> {
        let directory = &self.settings.options.directory;
        // `saved_in` says where the data from before the deployment are: in the backup as of some time, or in the local
        // copy. `state` describes those data.
        let (saved_in, mut state) = match &mut self.saving {
            Saving::Skipped => return Ok(()),
            Saving::Backup => backup::save(self.context, directory)?,
            Saving::Copy(copy) => copy.complete(self.context, directory)?,
        };
        state.is_code_replaced = self.is_code_replaced;
        self.operation.act(Action::SaveState { before: saved_in, state }).map(drop)
    }

    /// Stops the application, completes the saving, and runs `change` under the operation's lease.
    fn stop_and_change(
        &mut self,
        change: impl FnOnce(&Operation<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Pausing stops the application.
        self.operation.pause()?;
        self.save_rest()?;
        // The outer result is that of renewing the lease, and the inner one that of `change`.
        self.operation.while_writing(|| change(&self.operation))?
    }

    /// Stops the application, lets `change` work on its data, and starts the new release.
    pub fn switch(
        mut self,
        change: impl FnOnce(&Operation<'_>) -> Result<(), Error>,
    ) -> Result<Deployed, Error> {
        let context = self.context;
        let (name, kind) = (context.app_name, self.kind.as_str());
        context.observer.print_line(&format!(
            "stopping {name}; if this is interrupted, the cluster finishes the {kind} or takes it back"
        ));
        // `Action::Try` puts the new release into effect, and starts it.
        let switched = self.stop_and_change(change).and_then(|()| self.operation.act(Action::Try));
        context.observer.clear_progress();
        if let Err(error) = switched {
            self.operation.abort_with(Action::Fail { why: one_line(&error.to_string()) });
            // The local copy can go once the operation has ended. An operation that is still open needs the copy,
            // because it has yet to restore the data from it.
            if self.has_own_copy()
                && context.history().is_ok_and(|history| history.operation.is_none())
            {
                self.remove_local_copy();
            }
            return Err(error);
        }
        // Only `app add` has an original, the application as it ran outside the cluster, that the new one must match.
        let original_to_compare = None;
        let start = await_start(context, &self.operation, original_to_compare)?;
        // The local copy can go once the data have been restored from it. Otherwise it stays for a later rollback.
        let are_data_restored =
            matches!(start, StartOutcome::TakenBack { .. } | StartOutcome::Halted { .. });
        if self.has_own_copy() && are_data_restored {
            self.remove_local_copy();
        }
        self.result_of(start)
    }

    /// Whether this deployment has saved the data in a local copy. Only then may it remove the copy, because a rollback
    /// may be about to use that of an earlier release.
    fn has_own_copy(&self) -> bool {
        matches!(self.saving, Saving::Copy(_))
    }

    /// Removes the files of the local copy, together with their checksums.
    fn remove_local_copy(&self) {
        PlainCopy::remove(&self.context.installation().undo_directory());
    }

    /// Turns the outcome of the new release's start into the command's result.
    fn result_of(&self, start: StartOutcome) -> Result<Deployed, Error> {
        let context = self.context;
        let (name, kind, release) = (context.app_name, self.kind.as_str(), self.operation.release);
        match start {
            StartOutcome::Passed => Ok(Deployed::Passed { release }),
            // The application was stopped before, and stays so. Wait until its *guard*, the supervisor on this machine,
            // has registered with the cluster, so that the application can be started here.
            StartOutcome::Untested => context.await_guard().map(|()| Deployed::Stopped),
            // It stays in effect, because clients may have written to it.
            StartOutcome::Failed { why } => Err(Error::ReleaseFailed(format!(
                "{name} is not running: {why}\n{}",
                advice_on_failed_release(context, release)
            ))),
            // The data are back, but the earlier code was overwritten, so nothing was started.
            StartOutcome::Halted { why, advice } => Err(Error::ReleaseFailed(format!(
                "the {kind} of {name} has failed: {why}; see litefs-py app logs {name}\n{name} stays down: {advice}"
            ))),
            StartOutcome::TakenBack { why } => Err(Error::TakenBack(format!(
                "the {kind} of {name} was taken back: {why}; see litefs-py app logs {name}"
            ))),
        }
    }
}

/// How a release replaces the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// One instance is replaced after the other.
    Roll,
    /// The application is stopped first. For one that runs on every machine, the text says why it cannot roll.
    Stop(Option<&'static str>),
}

impl Strategy {
    /// The strategy for a release that leaves the data as they are.
    pub fn between(
        context: &AppContext<'_>,
        present: &Definition,
        next: &Definition,
    ) -> Result<Self, Error> {
        if !present.options.every_machine && !next.options.every_machine {
            return Ok(Self::Stop(None));
        }
        let is_running =
            context.application()?.is_some_and(|it| it.state == ApplicationState::Running);
        match present.obstacle_to_rolling(next) {
            Some(why) => Ok(Self::Stop(Some(why))),
            None if is_running => Ok(Self::Roll),
            None => Ok(Self::Stop(Some("it is not running"))),
        }
    }

    /// The lines of a plan that say why the release does not roll, or how it does. The plan precedes the
    /// [`Deployment`], so the caller works out `is_code_replaced`, which means the same as the field of that name.
    pub fn describe(self, context: &AppContext<'_>, is_code_replaced: bool) -> String {
        let name = context.app_name;
        let after_failure = if is_code_replaced {
            "you have to bring the earlier code back, because it was replaced at the same path"
        } else {
            "the present one comes back on every machine"
        };
        let data = if context.has_backup() {
            "A restore point keeps the data from before."
        } else {
            "There is no backup, so no rollback can bring back the data from before."
        };
        match self {
            Self::Stop(None) => String::new(),
            Self::Stop(Some(why)) => {
                format!("The instances cannot be replaced one after the other, because {why}.\n")
            }
            Self::Roll => format!(
                "{name} keeps serving while one instance after the other is replaced, so both releases have to work with the same data.\n\
                 If the new one fails, {after_failure}, and the data stay as they are. {data}\n"
            ),
        }
    }
}

/// Rolls out the release that the operation offers, and returns when all instances have it. `directory` is the
/// application's, relative to the mount.
fn roll_out(
    operation: &Operation<'_>,
    kind: ReleaseKind,
    directory: &str,
    is_code_replaced: bool,
) -> Result<(), Error> {
    let context = operation.context;
    let AppContext { observer, app_name: name, .. } = context;
    let mut saved = None;
    if context.has_backup() {
        let point = revert::point_before(name, operation.release)?;
        saved = Some(context.with_step("making a restore point", || {
            backup::save_while_running(context, directory, &point)
        })?);
        observer
            .print_line(&format!("the restore point {} has the data from before", point.as_str()));
    }
    let word = kind.as_str();
    observer.print_line(&format!(
        "replacing the instances of {name}; if this is interrupted, the cluster finishes the {word} or takes it back"
    ));
    operation.roll(saved)?;
    // While the leader does the work, print each machine once as it starts the new release. The callback returns
    // `None`, because this process never declares the release failed.
    let mut announced = Vec::new();
    let start = operation.await_outcome_checking(&mut |_| {
        let instances = context.application()?.and_then(|it| it.instances).unwrap_or_default();
        for (node, instance) in instances {
            if !instance.is_outdated
                && instance.state == ApplicationState::Starting
                && !announced.contains(&node)
            {
                observer.clear_progress();
                observer.print_line(&format!("starting on {node}"));
                announced.push(node);
            }
        }
        Ok(None)
    })?;
    let why = match start {
        StartOutcome::Passed | StartOutcome::Untested => return Ok(()),
        StartOutcome::Failed { why }
        | StartOutcome::TakenBack { why }
        | StartOutcome::Halted { why, .. } => why,
    };
    Err(if is_code_replaced {
        Error::ReleaseFailed(format!(
            "the {word} of {name} has failed: {why}; its code was replaced at the same path, so each instance that starts has the new code; \
             put the earlier code back on all machines, and run litefs-py app restart {name}"
        ))
    } else {
        Error::TakenBack(format!(
            "the {word} of {name} was taken back, and its data were not: {why}; see litefs-py app logs {name}"
        ))
    })
}
