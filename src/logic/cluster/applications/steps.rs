//! The state machine of an [`Operation`]: an addition, update, rollback or restore of an application.
//!
//! An operation makes a *release*, which is a new definition (what the machines run), other data, or both. Its
//! *worker*, usually the user's command, requests most steps. The leader adds those that judge the *trial*, in which
//! the new release starts while clients wait, and ends the role of a silent worker. Every node applies each
//! [`OperationStep`] here, from the Raft log.
//!
//! One log entry changes the operation, the application and its [`Approval`] together. The approval names the
//! definition that the *guards*, which supervise the application on each machine, may run. So whoever finds an
//! operation without its worker knows how to end it, and an interrupted one never just leaves the application stopped.
//!
//! These are the phases ([`OperationPhase`]). The lower path replaces the instances of an application that runs on
//! every machine one by one, without a stop.
//!
//! ```text
//! Preparing -> Paused -> (Changing) -> Trial -> (Verifying) -> passed
//!     |          |           |           |
//!  no trace  taken back      +-----------+--> Reverting -> taken back
//!
//! Preparing -> Rolling -> passed
//!                 |
//!             taken back
//! ```

use super::history::History;
use super::instances::InstanceGoal;
use super::operation::{DataState, Operation, OperationStep, RevertScope, StateAtPause, Worker};
use super::table::{Application, Applications, Goal};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{
    Before, OperationAction, OperationPhase, Release, ReleaseKind, ReleaseOutcome, SavedState,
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
    /// A new application exists only from the first report of its guard on.
    application: Option<&'a mut Application>,
    approval: &'a mut Option<Approval>,
    index: u64,
    time_ms: i64,
}

type Outcome = Result<(), OperationConflict>;

impl Applications {
    /// Tries a step on a copy of the state, and returns whether it would change anything. A step that repeats the last
    /// one does not.
    pub fn check_step(
        &self,
        name: &str,
        step: &OperationStep,
        mut approval: Option<Approval>,
    ) -> Result<bool, OperationConflict> {
        let mut after = self.clone();
        let index = self.history(name).map_or(0, |history| history.index);
        let time_ms = 0;
        after.apply_operation_step(index, time_ms, name, step, &mut approval)?;
        Ok(after.history(name) != self.history(name))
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
        let mut approved = approval.clone();
        Transition {
            history: &mut history,
            application: application.as_mut(),
            approval: &mut approved,
            index,
            time_ms,
        }
        .apply(step)?;
        history.forget_saved();
        *approval = approved;
        self.histories.insert(name.to_owned(), History { index, ..history });
        if let Some(application) = &mut application {
            application.index = index;
        }
        self.by_name.extend(application.map(|application| (name.to_owned(), application)));
        Ok(())
    }
}

impl Transition<'_> {
    /// Applies one step. After an error, the borrowed state may be half changed, and the caller has to discard it.
    ///
    /// The operation is taken out of the history here. Each path either puts it back or ends it.
    fn apply(&mut self, step: &OperationStep) -> Outcome {
        if let OperationStep::Request { worker, machine, action } = step
            && let OperationAction::Begin { kind, revision, software } = action
        {
            return self.begin(*worker, self.new_release(*kind, machine, software), *revision);
        }
        let mut operation = self.history.operation.take().ok_or(OperationConflict::NotWorker)?;
        let is_on_trial = operation.is_on_trial();
        let awaits_verdict = operation.awaits_verdict();
        match step {
            OperationStep::Request { worker, action, .. } => {
                return self.apply_action(operation, *worker, action);
            }
            OperationStep::Start(exposure) if is_on_trial => {
                operation.exposure = operation.exposure.max(*exposure);
            }
            OperationStep::Pass if awaits_verdict => {
                // After an addition, the worker first compares the application with the original that it replaces.
                if operation.before != Some(Before::Original) || operation.worker.is_none() {
                    self.end(operation, ReleaseOutcome::Passed);
                    return Ok(());
                }
                operation.phase = OperationPhase::Verifying;
            }
            OperationStep::Fail { why } if awaits_verdict => {
                self.fail(operation, why);
                return Ok(());
            }
            OperationStep::Lapse => {
                // The leader can judge a trial or a rolling update alone, and a revert waits for another worker.
                operation.worker = None;
                if is_on_trial {
                    operation.phase = OperationPhase::Trial;
                } else if !awaits_verdict && operation.phase != OperationPhase::Reverting {
                    self.fail(operation, "its command has ended, or cannot reach the cluster");
                    return Ok(());
                }
            }
            OperationStep::Abandon if operation.is_stuck() && operation.obstacle().is_some() => {
                let present = self.history.present().map(|release| release.software.clone());
                operation.release.software = present.unwrap_or_default();
                operation.release.definition.clone_from(&operation.earlier_definition);
                self.resume(&operation);
                self.end(operation, ReleaseOutcome::Failed);
                return Ok(());
            }
            _ => return Err(OperationConflict::OutOfOrder),
        }
        self.history.operation = Some(operation);
        Ok(())
    }

    /// Creates the next release, which has the present definition and software until an offer brings others.
    fn new_release(&self, kind: ReleaseKind, machine: &str, software: &str) -> Release {
        let present = self.history.present().map(|release| release.software.as_str());
        Release {
            number: self.history.all_releases().next_back().map_or(1, |last| last.number + 1),
            kind,
            definition: self.approval.as_ref().and_then(|it| it.definition.clone()),
            software: present.unwrap_or(software).to_owned(),
            node: machine.to_owned(),
            began_ms: self.time_ms,
            ended_ms: None,
            data_before_ms: None,
            data_from_ms: None,
            outcome: ReleaseOutcome::UnderWay,
            failure: None,
        }
    }

    /// Begins an operation. `revision` is that of the approval on which the worker has based its plan. Only a restore
    /// may displace another operation, and only one that is stuck with half-changed data.
    fn begin(&mut self, worker: Worker, mut release: Release, revision: Option<u64>) -> Outcome {
        let kind = release.kind;
        let approved = self.approval.as_ref().map_or(0, |approval| approval.revision);
        let stuck = match self.history.operation.take() {
            Some(same) if same.worker == Some(worker) => {
                self.history.operation = Some(same);
                return Ok(());
            }
            Some(other) if other.is_stuck() && kind == ReleaseKind::Restore => Some(other),
            Some(other) => return Err(OperationConflict::Busy(other.release.kind)),
            None => None,
        };
        if kind == ReleaseKind::Restore && self.application.is_none() {
            return Err(OperationConflict::Unknown);
        } else if kind != ReleaseKind::Restore && revision != Some(approved) {
            return Err(OperationConflict::Outdated);
        }
        // The application was running before its history began. Record that as a release, so that it can come back.
        if kind != ReleaseKind::Add && self.history.present().is_none() && stuck.is_none() {
            self.history.record(Release {
                kind: ReleaseKind::Found,
                began_ms: 0,
                ended_ms: Some(0),
                outcome: ReleaseOutcome::Untested,
                ..release.clone()
            });
            release.number += 1;
        }
        let mut operation = Operation::new(release, worker);
        // The restore takes over the stopped application, and what the stuck operation has saved.
        if let Some(stuck) = stuck {
            operation.phase = OperationPhase::Paused;
            operation.data = DataState::Inherited;
            operation.found = stuck.found;
            operation.before = stuck.before.filter(|before| *before != Before::Copy);
            operation.release.data_before_ms = stuck.release.data_before_ms;
            let saved = self.history.saved.get(&stuck.release.number).cloned();
            self.history.saved.extend(saved.map(|state| (operation.release.number, state)));
            operation.earlier_version.clone_from(&stuck.earlier_version);
            self.end(stuck, ReleaseOutcome::TakenBack);
        }
        self.history.operation = Some(operation);
        Ok(())
    }

    /// Applies the request of a process. A request may arrive twice, so each action is also accepted in the phase that
    /// it leads to.
    fn apply_action(
        &mut self,
        mut operation: Operation,
        worker: Worker,
        action: &OperationAction,
    ) -> Outcome {
        use OperationAction as Action;
        use OperationPhase::{Changing, Paused, Preparing, Reverting, Rolling, Trial, Verifying};
        let is_granted = self.application.as_ref().is_some_and(|it| it.is_granted());
        match (action, operation.phase) {
            (Action::Fetched, _) => _ = operation.fetched.insert(worker.node),
            (Action::Claim, _) if operation.is_stuck() && operation.can_revert_on(worker.node) => {
                operation.worker = Some(worker);
            }
            _ if operation.worker != Some(worker) => return Err(OperationConflict::NotWorker),
            // Renewals and repeated requests change nothing.
            (Action::Renew | Action::Claim, _)
            | (Action::Pause, Paused | Reverting)
            | (Action::Try, Trial | Verifying)
            | (Action::Roll { .. }, Rolling)
            | (Action::Fail { .. } | Action::Cancel { .. }, Reverting) => {}
            (Action::Expire { kept_from }, Preparing) => self.history.expire(*kept_from),
            (Action::Offer(offer), Preparing | Paused)
                if operation.release.kind != ReleaseKind::Restore =>
            {
                operation.release.definition = Some(offer.definition.clone());
                operation.release.software.clone_from(&offer.software);
                operation.offer = Some(offer.clone());
            }
            (Action::Pause, Preparing) => self.pause(&mut operation),
            (Action::Roll { before, state }, Preparing) => {
                self.roll(&mut operation)?;
                self.save(&mut operation, *before, state.as_ref());
            }
            (
                Action::Save(_) | Action::SaveState { .. } | Action::Change { .. } | Action::Try,
                Paused,
            ) if is_granted => {
                return Err(OperationConflict::NotStopped);
            }
            // Half-changed data are not worth saving. What the earlier operation saved stays.
            (Action::Save(_) | Action::SaveState { .. }, Paused)
                if operation.data == DataState::Inherited => {}
            (Action::Save(before), Paused) => self.save(&mut operation, Some(*before), None),
            (Action::SaveState { before, state }, Paused) => {
                self.save(&mut operation, Some(*before), Some(state));
            }
            (Action::Change { from_ms }, Paused | Changing) => {
                self.leave_saved_state(&operation);
                operation.phase = Changing;
                operation.release.data_from_ms = *from_ms;
                if operation.data == DataState::Untouched {
                    operation.data = DataState::Changed;
                }
            }
            (Action::Try, Paused | Changing) => {
                self.begin_trial(operation);
                return Ok(());
            }
            (Action::Confirm, Verifying) => {
                self.end(operation, ReleaseOutcome::Passed);
                return Ok(());
            }
            (Action::Cancel { why }, Preparing | Paused | Changing) => {
                // By cancelling, the worker states that it has not touched the data after all.
                if operation.data == DataState::Changed {
                    operation.data = DataState::Untouched;
                }
                self.fail(operation, why);
                return Ok(());
            }
            (Action::Fail { why }, _) => {
                self.fail(operation, why);
                return Ok(());
            }
            (Action::Reverted, Reverting) => {
                self.resume_after_failure(&operation);
                self.end(operation, ReleaseOutcome::TakenBack);
                return Ok(());
            }
            (Action::GiveUp { why }, Reverting) => {
                operation.worker = None;
                operation.trouble = Some(why.clone());
            }
            _ => return Err(OperationConflict::OutOfOrder),
        }
        self.history.operation = Some(operation);
        Ok(())
    }

    /// Records where the data from before the operation were saved.
    fn save(
        &mut self,
        operation: &mut Operation,
        before: Option<Before>,
        state: Option<&SavedState>,
    ) {
        self.history.saved.extend(state.map(|state| (operation.release.number, state.clone())));
        operation.before = before;
        if let Some(Before::Backup { at_ms }) = before {
            operation.release.data_before_ms = Some(at_ms);
        }
    }

    /// Approves the offered definition while the instances keep running. The leader then replaces one after the other.
    fn roll(&mut self, operation: &mut Operation) -> Outcome {
        let can_roll = |it: &&mut Application| {
            it.instances.is_some() && it.goal == Goal::Run && operation.offer.is_some()
        };
        let application = self
            .application
            .as_deref_mut()
            .filter(can_roll)
            .ok_or(OperationConflict::OutOfOrder)?;
        application.start();
        operation.earlier_grants = application.grants;
        operation.phase = OperationPhase::Rolling;
        operation.release.began_ms = self.time_ms;
        self.approve(operation.release.definition.clone());
        Ok(())
    }

    /// Stops the application, and records what it was doing, so that the operation can return it to that.
    fn pause(&mut self, operation: &mut Operation) {
        operation.phase = OperationPhase::Paused;
        operation.release.began_ms = self.time_ms;
        let Some(application) = &mut self.application else { return };
        let has_failed =
            self.history.present().is_some_and(|it| it.outcome == ReleaseOutcome::Failed);
        let is_ready = application.all_grants().any(|grant| grant.is_ready);
        operation.found = if application.goal == Goal::Stop {
            StateAtPause::Stopped
        } else if application.goal == Goal::Halt {
            StateAtPause::Halted
        } else if !is_ready && (has_failed || application.keeps_failing()) {
            StateAtPause::Broken
        } else {
            StateAtPause::Working
        };
        operation.earlier_version.clone_from(&application.version);
        if operation.found != StateAtPause::Stopped {
            application.halt(Goal::Pause);
        }
    }

    /// Puts the new release into effect, and begins its trial. If nothing will start it, it ends as untested instead.
    fn begin_trial(&mut self, mut operation: Operation) {
        let has_guards = self.application.as_ref().is_some_and(|it| !it.guards.is_empty());
        if operation.offer.is_some() {
            self.replace_guards(operation.release.definition.clone());
            if operation.found == StateAtPause::Halted {
                operation.found = StateAtPause::Broken;
            }
        }
        self.leave_saved_state(&operation);
        self.resume(&operation);
        if let Some(application) = &mut self.application {
            operation.earlier_grants = application.grants;
            // A rollback goes to an older version on purpose, so the version that has already run must not bar it.
            application.version.take_if(|_| operation.release.kind == ReleaseKind::Rollback);
        }
        if matches!(operation.found, StateAtPause::Stopped | StateAtPause::Halted)
            || (operation.offer.is_none() && !has_guards)
        {
            self.end(operation, ReleaseOutcome::Untested);
        } else {
            operation.phase = OperationPhase::Trial;
            self.history.operation = Some(operation);
        }
    }

    /// Handles the failure of an operation, and undoes as much of it as is safe. One that was only being prepared
    /// leaves no trace.
    fn fail(&mut self, mut operation: Operation, why: &str) {
        if operation.phase == OperationPhase::Preparing {
            return;
        }
        operation.release.failure = Some(why.to_owned());
        // Clients have been writing all the time, so the data stay.
        if operation.is_rolling() {
            self.approve(operation.earlier_definition.clone());
            self.resume(&operation);
            return self.end(operation, ReleaseOutcome::TakenBack);
        }
        let scope = operation.revert_scope();
        if scope == RevertScope::Nothing {
            return self.end(operation, ReleaseOutcome::Failed);
        }
        if operation.is_on_trial() {
            if operation.offer.is_some() {
                self.replace_guards(operation.earlier_definition.clone());
            }
            if let Some(application) = &mut self.application {
                application.version.clone_from(&operation.earlier_version);
            }
        }
        if scope == RevertScope::Definition {
            if operation.is_on_trial() {
                self.resume_after_failure(&operation);
            } else {
                self.resume(&operation);
            }
            return self.end(operation, ReleaseOutcome::TakenBack);
        }
        operation.phase = OperationPhase::Reverting;
        if !operation.can_revert_on(operation.origin) {
            operation.worker = None;
        }
        if let Some(application) = self.application.as_mut().filter(|it| it.goal == Goal::Run) {
            application.halt(Goal::Pause);
        }
        self.history.operation = Some(operation);
    }

    /// Approves a definition under the next revision. Guards run it as root, so it must be one that root has offered,
    /// or the one that was approved before.
    fn approve(&mut self, definition: Option<String>) {
        let revision = self.approval.as_ref().map_or(1, |last| last.revision.saturating_add(1));
        *self.approval = Some(Approval { revision, definition });
        self.history.revision = revision;
    }

    /// Approves a definition that all guards have to install at once. They are listed again when they have done so.
    fn replace_guards(&mut self, definition: Option<String>) {
        self.approve(definition);
        let Some(application) = &mut self.application else { return };
        application.guards.clear();
        if let Some(instances) = &mut application.instances {
            instances.turn = None;
            instances
                .by_node
                .values_mut()
                .for_each(|instance| instance.goal = InstanceGoal::Reject);
        }
    }

    /// Records this entry as the first from which the data may differ from their saved state.
    fn leave_saved_state(&mut self, operation: &Operation) {
        if let Some(state) = self.history.saved.get_mut(&operation.release.number) {
            state.until_entry.get_or_insert(self.index);
        }
    }

    /// Gives the application the goal that it had before the operation.
    fn resume(&mut self, operation: &Operation) {
        match (&mut self.application, operation.found) {
            (Some(application), StateAtPause::Working | StateAtPause::Broken) => {
                application.start();
            }
            (Some(application), StateAtPause::Halted) => application.halt(Goal::Halt),
            (None, _) | (_, StateAtPause::Stopped) => {}
        }
    }

    /// Like [`Self::resume`], unless the earlier definition would start the code that has just failed.
    fn resume_after_failure(&mut self, operation: &Operation) {
        let saved = self.history.saved.get(&operation.release.number);
        let halts =
            operation.found != StateAtPause::Stopped && saved.is_some_and(|it| it.is_code_replaced);
        match &mut self.application {
            Some(application) if halts => application.halt(Goal::Halt),
            _ => self.resume(operation),
        }
    }

    /// Ends the operation, and adds its release to the history.
    fn end(&mut self, operation: Operation, outcome: ReleaseOutcome) {
        self.history.record(Release { outcome, ended_ms: Some(self.time_ms), ..operation.release });
    }
}
