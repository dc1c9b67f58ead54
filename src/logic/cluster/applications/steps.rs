//! The state machine of an [`Operation`]: an addition, update, rollback or restore of an application.
//!
//! An operation makes a *release*: a new *definition* (what the machines run), other data, or both. A process called
//! the *worker*, usually the user's command, does the work and requests each step. The leader adds the steps that
//! judge the new release. Every node applies each [`OperationStep`] here, from the Raft log. One entry changes the
//! operation, the application and its [`Approval`] (the definition that the machines may run) together. So if the
//! worker dies at any point, the state says how to finish or undo the operation.
//!
//! This file decides which step is permitted in which phase. [`progress`] carries out the steps of an operation that
//! goes well, and [`failure`] undoes one that does not.
//!
//! In the tables, the steps of the leader and the operator are variants of [`OperationStep`]. All others are an
//! [`OperationAction`] within `OperationStep::Request`. `Fail` exists in both forms, and `Renew` only renews a lease.
//!
//! # An update that succeeds
//!
//! | Step | New phase | What happens |
//! |---|---|---|
//! | `Begin` | `Preparing` | The application still runs. |
//! | `Offer` | | The worker names the new definition. Each machine downloads its images, and reports `Fetched`. |
//! | `Expire` | | The worker prunes old releases from the history. |
//! | `Pause` | `Paused` | The application is told to stop. |
//! | `Save`, `SaveState` | | The worker has saved the data, and says where. |
//! | `Change` | `Changing` | The worker begins to change the data. An update that changes none skips this. |
//! | `Try` | `Trial` | The new definition is approved and started, but clients still wait. |
//! | `RaiseExposure` | | The leader records whether clients can reach the new release nevertheless. |
//! | `Pass` | (ended) | The leader has seen the release pass its first health check, and clients are let in. |
//!
//! There are two other paths. When an application is first added, `Pass` leads to `Verifying`: the worker compares it
//! with the installation that it replaces, and sends `Confirm`. And for an application that runs on every machine,
//! `Roll` leads from `Preparing` to `Rolling`, in which the leader replaces its instances one by one, without a stop.
//!
//! # An operation that fails
//!
//! If the saved data have to be brought back, the operation stays in the phase `Reverting` until a worker has done
//! that. It is *stuck* while it is in that phase without a worker.
//!
//! | Step | From | Meaning |
//! |---|---|---|
//! | `Fail` | The worker or the leader | The operation has failed. |
//! | `Cancel` | The worker | Like `Fail`, and the worker states that it has not touched the data. |
//! | `Lapse` | The leader | The worker has not renewed its lease, and is presumed dead. |
//! | `Reverted` | The worker | It has restored the saved data, which ends the operation. |
//! | `GiveUp` | The worker | It could not restore them, so the operation is stuck. |
//! | `Claim` | Any process | It becomes the worker of a stuck operation. |
//! | `Abandon` | An operator | The data cannot be restored, so the application starts on them as they are. |

mod failure;
mod progress;

use super::operation::{DataState, Operation, OperationStep, Worker};
use super::{Application, Applications, History};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{
    OperationAction, OperationPhase, Release, ReleaseKind, ReleaseOutcome,
};

/// Why a step of an operation is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationConflict {
    #[error("another {} is under way", .0.as_str())]
    Busy(ReleaseKind),
    #[error("it was changed on another machine at the same time; try again")]
    Outdated,
    #[error("there is no such application")]
    Unknown,
    #[error(
        "the cluster has taken the operation over, because this process was silent for too long"
    )]
    NotWorker,
    #[error("its instance has not stopped yet")]
    NotStopped,
    #[error("that step does not follow the last one")]
    OutOfOrder,
}

/// The parts of the state that one log entry of an operation may change, with that entry's index and time.
struct Transition<'a> {
    history: &'a mut History,
    /// It is `None` for a new application until its first *guard* has reported. A guard is the process that supervises
    /// the application on one machine.
    application: Option<&'a mut Application>,
    approval: &'a mut Option<Approval>,
    index: u64,
    time_ms: i64,
}

/// The operation after a step, or `None` if the step has ended it.
type StepResult = Result<Option<Operation>, OperationConflict>;

impl Applications {
    /// Tries a step on a copy of the state, and returns whether it would change anything. A step that repeats the last
    /// one does not.
    pub fn check_step(
        &self,
        name: &str,
        step: &OperationStep,
        mut approval: Option<Approval>,
    ) -> Result<bool, OperationConflict> {
        let mut copy = self.clone();
        // With the history's own index, the comparison below sees only what the step itself has changed.
        let index = self.history(name).map_or(0, |history| history.index);
        let time_ms = 0;
        copy.apply_operation_step(index, time_ms, name, step, &mut approval)?;
        Ok(copy.history(name) != self.history(name))
    }

    /// Applies a step of an operation as the log entry `index`. `approval` is the application's. The step works on
    /// copies, so a refused one changes nothing.
    pub(super) fn apply_operation_step(
        &mut self,
        index: u64,
        time_ms: i64,
        name: &str,
        step: &OperationStep,
        approval: &mut Option<Approval>,
    ) -> Result<(), OperationConflict> {
        let mut history = self.history(name).cloned().unwrap_or_default();
        let mut application = self.get(name).cloned();
        let mut new_approval = approval.clone();
        Transition {
            history: &mut history,
            application: application.as_mut(),
            approval: &mut new_approval,
            index,
            time_ms,
        }
        .apply(step)?;

        // The step is accepted, so the copies replace the state.
        history.drop_unused_saved_states();
        *approval = new_approval;
        self.histories.insert(name.to_owned(), History { index, ..history });
        if let Some(mut application) = application {
            application.index = index;
            self.by_name.insert(name.to_owned(), application);
        }
        Ok(())
    }
}

impl Transition<'_> {
    /// Applies one step. After an error, the borrowed state may be half changed, and the caller has to discard it.
    fn apply(&mut self, step: &OperationStep) -> Result<(), OperationConflict> {
        let remaining = if let OperationStep::Request { worker, machine, action } = step
            && let OperationAction::Begin { kind, revision, software } = action
        {
            let release = self.new_release(*kind, machine, software);
            Some(self.begin(*worker, release, *revision)?)
        } else {
            // If there is no operation, the cluster has ended it without the worker that sends this step.
            let operation = self.history.operation.take().ok_or(OperationConflict::NotWorker)?;
            self.advance(operation, step)?
        };
        self.history.operation = remaining;
        Ok(())
    }

    /// Applies any step but `Begin` to the operation that is under way.
    fn advance(&mut self, mut operation: Operation, step: &OperationStep) -> StepResult {
        use OperationPhase::{Rolling, Trial, Verifying};
        match (step, operation.phase) {
            (OperationStep::Request { worker, action, .. }, _) => {
                self.apply_request(operation, *worker, action)
            }
            // The exposure says whether clients may have reached the new release. If so, a failure keeps their writes.
            (OperationStep::RaiseExposure(exposure), Trial | Verifying) => {
                operation.exposure = operation.exposure.max(*exposure);
                Ok(Some(operation))
            }
            (OperationStep::Pass, Trial | Verifying | Rolling) => {
                Ok(self.on_check_passed(operation))
            }
            (OperationStep::Fail { why }, Trial | Verifying | Rolling) => {
                Ok(self.fail(operation, why))
            }
            (OperationStep::Lapse, _) => Ok(self.lose_worker(operation)),
            // An operator may give the saved data up only if something keeps every worker from bringing them back.
            (OperationStep::Abandon, _)
                if operation.is_stuck() && operation.obstacle().is_some() =>
            {
                self.abandon(operation);
                Ok(None)
            }
            _ => Err(OperationConflict::OutOfOrder),
        }
    }

    /// Applies the request of the process `sender`. Only `Fetched` and `Claim` may come from another process than the
    /// worker.
    fn apply_request(
        &mut self,
        mut operation: Operation,
        sender: Worker,
        action: &OperationAction,
    ) -> StepResult {
        match action {
            OperationAction::Fetched => {
                operation.fetched.insert(sender.node);
                Ok(Some(operation))
            }
            OperationAction::Claim
                if operation.is_stuck() && operation.can_revert_on(sender.node) =>
            {
                operation.worker = Some(sender);
                Ok(Some(operation))
            }
            _ if operation.worker == Some(sender) => self.apply_worker_action(operation, action),
            _ => Err(OperationConflict::NotWorker),
        }
    }

    /// Applies a request of the worker. The match has every pair of an action and a phase that is permitted.
    fn apply_worker_action(
        &mut self,
        mut operation: Operation,
        action: &OperationAction,
    ) -> StepResult {
        use OperationAction as Action;
        use OperationPhase::{Changing, Paused, Preparing, Reverting, Rolling, Trial, Verifying};

        // `Pause` only tells the application to stop. It may still write while any machine has a *grant*, the right to
        // run it.
        let may_still_run = self.application.as_deref().is_some_and(Application::is_granted);
        let needs_stop = matches!(
            action,
            Action::Save(_) | Action::SaveState { .. } | Action::Change { .. } | Action::Try
        );
        if needs_stop && operation.phase == Paused && may_still_run {
            return Err(OperationConflict::NotStopped);
        }

        match (action, operation.phase) {
            // A request may arrive twice, so it is also accepted, without effect, in the phase that it leads to.
            (Action::Renew | Action::Claim, _)
            | (Action::Pause, Paused | Reverting)
            | (Action::Try, Trial | Verifying)
            | (Action::Roll { .. }, Rolling)
            | (Action::Fail { .. } | Action::Cancel { .. }, Reverting) => {}

            // The steps towards success.
            (Action::Expire { kept_from }, Preparing) => self.history.prune(*kept_from),
            (Action::Offer(offer), Preparing | Paused)
                if operation.release.kind != ReleaseKind::Restore =>
            {
                operation.release.definition = Some(offer.definition.clone());
                operation.release.software.clone_from(&offer.software);
                operation.offer = Some(offer.clone());
            }
            (Action::Pause, Preparing) => self.pause(&mut operation),
            (Action::Roll { before: saved_in, state }, Preparing) => {
                self.begin_rolling(&mut operation)?;
                self.record_saved_data(&mut operation, *saved_in, state.as_ref());
            }
            (Action::Save(saved_in), Paused) => self.note_saved(&mut operation, *saved_in, None),
            (Action::SaveState { before: saved_in, state: checksums }, Paused) => {
                self.note_saved(&mut operation, *saved_in, Some(checksums));
            }
            (Action::Change { from_ms }, Paused | Changing) => {
                self.begin_changing(&mut operation, *from_ms);
            }
            (Action::Try, Paused | Changing) => return Ok(self.begin_trial(operation)),
            (Action::Confirm, Verifying) => {
                self.end(operation, ReleaseOutcome::Passed);
                return Ok(None);
            }

            // The steps of a failure.
            (Action::Cancel { why }, Preparing | Paused | Changing) => {
                // By cancelling, the worker states that it has not touched the data after all.
                if operation.data_state == DataState::Changed {
                    operation.data_state = DataState::Untouched;
                }
                return Ok(self.fail(operation, why));
            }
            (Action::Fail { why }, _) => return Ok(self.fail(operation, why)),
            (Action::Reverted, Reverting) => {
                // The earlier release starts again, unless the failed update has overwritten its program.
                self.unpause_or_halt(&operation);
                self.end(operation, ReleaseOutcome::TakenBack);
                return Ok(None);
            }
            (Action::GiveUp { why }, Reverting) => {
                operation.worker = None;
                operation.last_revert_error = Some(why.clone());
            }
            _ => return Err(OperationConflict::OutOfOrder),
        }
        Ok(Some(operation))
    }

    /// Ends the operation, and adds its release to the history.
    fn end(&mut self, operation: Operation, outcome: ReleaseOutcome) {
        self.history.record(Release { outcome, ended_ms: Some(self.time_ms), ..operation.release });
    }
}
