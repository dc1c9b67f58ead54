//! Coordinates a restore from the backup with the applications whose directories it changes.
//!
//! The restore becomes an [`Operation`] of each such application: a series of steps in the Raft log, each an [`Action`]
//! that `Operation::act` records. This process drives the operations under a lease. If it dies, the lease runs out, and
//! the cluster starts the applications again, never on a mixture of two states.
//!
//! The command first finds the applications with [`affected_by`], and then uses [`RestoreOperations`] in this order:
//!
//! 1. `begin` opens the operations, and `back_up` updates the backup while the applications still run.
//! 2. `stop_and_save` stops them, and records their saved state (`SaveState`) and that their data will change
//!    (`Change`).
//! 3. The restore itself, an [`InPlace`], runs within `while_writing`, and `verify_restored` checks it.
//! 4. `start_all` starts them on the restored data (`Try`).
//!
//! After a failure, it ends with `start_unchanged` (`Cancel`) or `revert_and_start` (`Fail`) instead.

use std::path::Path;

use crate::backup;
use crate::context::AppContext;
use crate::error::Error;
use crate::operation::{Operation, StartOutcome};
use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::Status;
use litefs_py_base::releases::{OperationAction as Action, ReleaseHistory, ReleaseKind};
use litefs_py_guard::one_line;
use litefs_py_restore::InPlace;

/// The applications whose directories a restore of this path changes.
pub fn affected_by<'a>(
    status: &'a Status,
    root: &'a Path,
) -> impl Iterator<Item = &'a ApplicationStatus> {
    status.applications.iter().filter(move |application| {
        let directory = Path::new(&application.options.directory);
        directory.starts_with(root) || root.starts_with(directory)
    })
}

/// A warning for the user if the application ran other code or options (another *definition*) at the time that is
/// restored, and `None` otherwise. A restore brings back only data. `history` lists the application's *releases*, each
/// with the definition that it ran.
pub fn note_on_code(name: &str, history: &ReleaseHistory, restored_ms: i64) -> Option<String> {
    let (then, present) = (history.release_at(restored_ms)?, history.effective().next_back()?);
    (then.definition != present.definition).then(|| {
        format!(
            "{name} has been updated since then, and its present code stays; litefs-py app rollback {name} {} brings the code of that time back too",
            then.number
        )
    })
}

/// The operations of the applications that a restore affects.
pub struct RestoreOperations<'a> {
    participants: Vec<Participant<'a>>,
}

/// One application's part in a restore.
struct Participant<'a> {
    operation: Operation<'a>,
    /// The application's directory, relative to the mount.
    directory: String,
}

impl<'a> RestoreOperations<'a> {
    /// Begins an operation for each application. Nothing is stopped yet.
    pub fn begin(app_contexts: &'a [AppContext<'a>], status: &Status) -> Result<Self, Error> {
        let mut participants = Vec::new();
        for context in app_contexts {
            let name = context.app_name;
            let Some(application) = status.applications.iter().find(|it| it.name == name) else {
                continue;
            };
            let is_stopped = application.state == ApplicationState::Stopped;
            if is_stopped {
                context.observer.print_line(&format!(
                    "{name} is stopped, and stays so; litefs-py app start {name} starts it"
                ));
            }
            let feature = format!("a restore of {name}, unless you stop it first,");
            // Operations need version 6 of the cluster. An older cluster can still restore a stopped application,
            // without one.
            match status.cluster_version.require(ClusterVersion::V6, &feature) {
                Err(_) if is_stopped => continue,
                checked => checked?,
            }
            // An update names the revision of the definition that it builds on, and the software that runs. A restore
            // changes only data, so it names neither.
            let (revision, software) = (None, "");
            let operation = Operation::begin(context, ReleaseKind::Restore, revision, software)?;
            participants
                .push(Participant { operation, directory: application.options.directory.clone() });
        }
        Ok(Self { participants })
    }

    /// Brings the backup up to date while the applications still run.
    pub fn back_up(&self) -> Result<(), Error> {
        self.participants.iter().try_for_each(|Participant { operation, directory }| {
            operation.context.node.back_up_moment(directory.as_ref()).map(drop)
        })
    }

    /// The [notes](note_on_code) for a restore to this time.
    pub fn notes(&self, restored_ms: i64) -> Vec<String> {
        let note = |context: &AppContext<'_>| {
            note_on_code(context.app_name, &context.history().ok()?, restored_ms)
        };
        self.participants.iter().filter_map(|it| note(it.operation.context)).collect()
    }

    /// Stops the applications and saves their data, for a restore to the time `restored_ms`. `has_backup` says whether
    /// [`Self::back_up`] has worked.
    pub fn stop_and_save(&self, restored_ms: i64, has_backup: bool) -> Result<(), Error> {
        for Participant { operation, .. } in &self.participants {
            let AppContext { observer, app_name: name, .. } = operation.context;
            observer.print_line(&format!("stopping {name} for the restore"));
            operation.pause()?;
        }
        for Participant { operation, directory } in &self.participants {
            // Record the saved state, to which a failed restore goes back. `saved_in` says where it is kept. If the
            // data cannot be saved, that is no error here: the restore itself decides whether it may replace them.
            if has_backup && let Ok((saved_in, state)) = backup::save(operation.context, directory)
            {
                operation.act(Action::SaveState { before: saved_in, state })?;
            }
            // From this step on, the cluster knows that the data may be half changed.
            operation.act(Action::Change { from_ms: Some(restored_ms) })?;
        }
        Ok(())
    }

    /// After the restore, fails if the applications' directories differ from the backup. `removes` says whether the
    /// restore was to remove what the backup lacks.
    pub fn verify_restored(&self, restore: &mut InPlace<'_>, removes: bool) -> Result<(), Error> {
        // All applications share one node, so any of them can describe the mount.
        let Some(first) = self.participants.first() else { return Ok(()) };
        let mut differences =
            restore.differences(&first.operation.context.node.mount()?, removes)?;
        differences
            .retain(|path| self.participants.iter().any(|it| path.starts_with(&it.directory)));
        if differences.is_empty() {
            Ok(())
        } else {
            Err(backup::mismatch_error(differences.iter()))
        }
    }

    /// Runs `work` under the leases of all operations. The process exits if one of them runs out meanwhile.
    pub fn while_writing<T>(&self, work: impl FnOnce() -> T) -> Result<T, Error> {
        // This nests one call of `Operation::while_writing` for each operation, with `work` innermost.
        fn under<T>(
            participants: &[Participant<'_>],
            work: Box<dyn FnOnce() -> T + '_>,
        ) -> Result<T, Error> {
            match participants {
                [] => Ok(work()),
                [first, rest @ ..] => first.operation.while_writing(|| under(rest, work))?,
            }
        }
        under(&self.participants, Box::new(work))
    }

    /// Starts each application on the restored data, and returns the first failure.
    pub fn start_all(&self) -> Result<(), Error> {
        // `Try` starts an application. All are started before any is waited for.
        let requests: Vec<_> =
            self.participants.iter().map(|it| it.operation.act(Action::Try)).collect();
        let mut outcome = Ok(());
        for (Participant { operation, .. }, request) in self.participants.iter().zip(requests) {
            // Each one is reported, also after another has failed.
            let started = request.and_then(|_| report_start(operation));
            outcome = outcome.and(started);
        }
        outcome
    }

    /// After a restore that has changed nothing, starts the applications that ran before it.
    pub fn start_unchanged(&self, why: &str) {
        self.participants
            .iter()
            .for_each(|it| it.operation.abort_with(Action::Cancel { why: one_line(why) }));
    }

    /// After a restore that has stopped halfway, puts each application's saved data back, and starts it on those.
    pub fn revert_and_start(&self, why: &str) {
        self.participants
            .iter()
            .for_each(|it| it.operation.abort_with(Action::Fail { why: one_line(why) }));
    }
}

/// Waits for the application to start on the restored data, and prints or returns the outcome.
fn report_start(operation: &Operation<'_>) -> Result<(), Error> {
    let context = operation.context;
    let name = context.app_name;
    let why = match operation.await_outcome()? {
        // The application was stopped before the restore, and stays so.
        StartOutcome::Untested => return Ok(()),
        StartOutcome::Passed => {
            context
                .observer
                .print_line(&format!("{name} is {}", operation.await_settled()?.as_str()));
            return Ok(());
        }
        StartOutcome::Failed { why } => format!(
            "{name} has the restored data, but does not work: {why}; see litefs-py app logs {name}"
        ),
        StartOutcome::TakenBack { why } | StartOutcome::Halted { why, .. } => format!(
            "the restore of {name} was taken back, because it does not work with those data: {why}; to keep them, stop {name} first"
        ),
    };
    Err(Error::Unavailable(why))
}
