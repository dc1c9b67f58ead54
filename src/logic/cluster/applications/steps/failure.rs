//! Undoes a failed operation, as far as that is safe.
//!
//! An [`Operation`] is an addition, update, rollback or restore of an application. It makes a *release*: a new
//! *definition* of what the machines run, other data, or both. A process called the *worker* drives it through phases:
//!
//! 1. `Preparing`: the application still runs.
//! 2. `Paused`: the application stops, and the worker saves its data.
//! 3. `Changing`: the worker changes the data.
//! 4. `Trial`: the new definition is *approved*, so that machines may run it. It starts while clients are held back.
//! 5. `Verifying`: after an addition, the worker compares the application with the installation that it replaces.
//!
//! A `Rolling` update has that single phase after `Preparing`, and replaces one machine after the other.
//!
//! A [`Transition`] is the replicated state that one log entry of the operation may change: the `history` of releases,
//! and the `application`, whose [`Goal`] is to run, or to stay stopped until the operation (`Pause`) or an operator
//! (`Halt`) starts it. `unpause` returns the application to its state before phase 2, and `end` adds the release to the
//! history.
//!
//! [`Transition::fail`] goes by the phase, and then by [`Operation::revert_scope`], which says what may be undone:
//!
//! | Case | Why | The release enters the history as |
//! |---|---|---|
//! | Phase `Preparing` | Nothing has been touched. | (no entry) |
//! | Phase `Rolling` | Clients have been writing, so only the definition goes back. | `TakenBack` |
//! | Scope `Nothing` | The earlier data cannot safely come back, or nothing worked before. | `Failed`, but in effect |
//! | Scope `Definition` | The earlier release can run on the data as they are. | `TakenBack` |
//! | Scope `DefinitionAndData` | The data may have changed, but not through clients. | `TakenBack`, after a restore |
//!
//! In the last case, the operation is in the phase `Reverting` until a worker has restored the saved data. It is
//! *stuck* if it has no worker then (`lose_worker`), and an operator may end it with `abandon`.

use super::Transition;
use crate::cluster::applications::Goal;
use crate::cluster::applications::operation::{Operation, RevertScope, StateAtPause};
use litefs_py_base::releases::{OperationPhase, ReleaseOutcome};

impl Transition<'_> {
    /// Handles the failure of an operation, and undoes as much of it as is safe. Returns the operation, in the phase
    /// `Reverting`, if the saved data still have to be restored.
    pub(super) fn fail(&mut self, mut operation: Operation, why: &str) -> Option<Operation> {
        if operation.phase == OperationPhase::Preparing {
            return None;
        }
        operation.release.failure = Some(why.to_owned());

        // Unlike `approve_for_all_at_once`, `approve` lets the machines go back one after the other.
        if operation.is_rolling() {
            self.approve(operation.earlier_definition.clone());
            self.unpause(&operation);
            self.end(operation, ReleaseOutcome::TakenBack);
            return None;
        }

        match operation.revert_scope() {
            RevertScope::Nothing => {
                self.end(operation, ReleaseOutcome::Failed);
                None
            }
            RevertScope::Definition => {
                // Before its trial, the new definition has been neither approved nor started.
                if operation.is_on_trial() {
                    self.revert_definition(&operation);
                    self.unpause_or_halt(&operation);
                } else {
                    self.unpause(&operation);
                }
                self.end(operation, ReleaseOutcome::TakenBack);
                None
            }
            RevertScope::DefinitionAndData => {
                if operation.is_on_trial() {
                    self.revert_definition(&operation);
                }
                self.begin_reverting(&mut operation);
                Some(operation)
            }
        }
    }

    /// Enters the phase `Reverting`, in which the application is paused until a worker has restored the saved data.
    fn begin_reverting(&mut self, operation: &mut Operation) {
        operation.phase = OperationPhase::Reverting;
        // Without saved data, no worker can help, so the operation is stuck at once.
        if !operation.has_saved_data() {
            operation.worker = None;
        }
        if let Some(application) = &mut self.application
            && application.goal == Goal::Run
        {
            application.stop_with_goal(Goal::Pause);
        }
    }

    /// Handles the expiry of the worker's lease. Returns the operation if it goes on without that worker.
    pub(super) fn lose_worker(&mut self, mut operation: Operation) -> Option<Operation> {
        use OperationPhase::{Changing, Paused, Preparing, Reverting, Rolling, Trial, Verifying};
        operation.worker = None;
        match operation.phase {
            // The leader judges a trial without the worker, but only a worker can verify. So the operation returns to
            // `Trial`, where a passed health check ends it.
            Trial | Verifying => {
                operation.phase = Trial;
                Some(operation)
            }
            // The leader also finishes a rolling update by itself, and a revert waits for another worker.
            Rolling | Reverting => Some(operation),
            Preparing | Paused | Changing => {
                self.fail(operation, "its command has ended, or cannot reach the cluster")
            }
        }
    }

    /// Ends a stuck operation without restoring the data. The earlier definition then runs on the changed data. So the
    /// release counts as in effect (`Failed`), but its entry in the history names the earlier definition and software.
    pub(super) fn abandon(&mut self, mut operation: Operation) {
        let earlier_software = self.history.present().map(|release| release.software.clone());
        operation.release.software = earlier_software.unwrap_or_default();
        operation.release.definition.clone_from(&operation.earlier_definition);
        self.unpause(&operation);
        self.end(operation, ReleaseOutcome::Failed);
    }

    /// Brings back the definition and the application's version that [`Self::begin_trial`] has replaced.
    fn revert_definition(&mut self, operation: &Operation) {
        let has_new_definition = operation.offer.is_some();
        if has_new_definition {
            self.approve_for_all_at_once(operation.earlier_definition.clone());
        }
        if let Some(application) = &mut self.application {
            application.version.clone_from(&operation.earlier_version);
        }
    }

    /// Like [`Self::unpause`], but halts the application if the update has overwritten its program in place. The
    /// earlier definition only names the program's path, so it would start the code that has just failed.
    pub(super) fn unpause_or_halt(&mut self, operation: &Operation) {
        let saved = self.history.saved.get(&operation.release.number);
        let must_halt = operation.state_at_pause != StateAtPause::Stopped
            && saved.is_some_and(|state| state.is_code_replaced);
        match &mut self.application {
            Some(application) if must_halt => application.stop_with_goal(Goal::Halt),
            _ => self.unpause(operation),
        }
    }
}
