//! The state machine of an [`Operation`]: an addition, update, rollback or restore of an application.
//!
//! An operation makes a *release*: a new *definition* (what the machines run), other data, or both. A process called
//! the *worker*, usually the user's command, does the work and requests each step. The leader adds the steps that
//! judge the new release. Every node applies each [`OperationStep`] here, from the Raft log. One entry changes the
//! operation, the application and its [`Approval`] (the definition that the machines may run) together. So if the
//! worker dies at any point, the state says how to finish or undo the operation.
//!
//! # An update that succeeds
//!
//! | Step | New phase | What happens |
//! |---|---|---|
//! | `Begin` | `Preparing` | The application still runs. |
//! | `Offer` | | The worker names the new definition. Each machine downloads its images, and reports `Fetched`. |
//! | `Pause` | `Paused` | The application is told to stop. |
//! | `SaveState` | | The worker has saved the data, and says where. |
//! | `Change` | `Changing` | The worker begins to change the data. An update that changes none skips this. |
//! | `Try` | `Trial` | The new definition is approved and started, but clients still wait. |
//! | `Pass` | (ended) | The release has passed its first health check, and clients are let in. |
//!
//! There are two other paths. When an application is first added, `Pass` leads to `Verifying`: the worker compares it
//! with the *original*, the installation that it replaces, and sends `Confirm`. And an application that runs on every
//! machine can go from `Preparing` to `Rolling`, in which the leader replaces its instances one by one, without a stop.
//!
//! # An operation that fails
//!
//! [`Transition::fail`] undoes as much as is safe. If the saved data have to be restored, the operation stays in the
//! phase `Reverting` until a worker has done that. It is *stuck* while it is in that phase without a worker.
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
//!
//! A release enters the history as `Passed`, `Untested` (in effect, but not started), `Failed` (in effect although it
//! has failed) or `TakenBack` (the release before it is in effect again).
//!
//! # The application's goal
//!
//! An application runs only with [`Goal::Run`]. The other goals differ in who starts it again. `Goal::Pause` is set by
//! an operation, which also ends it. `Goal::Stop` is set by an operator, and outlasts the operation. `Goal::Halt` is
//! set after a failure whose code could not be put back, and lasts until an operator or a new definition starts the
//! application.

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
    /// It is `None` for a new application until its first *guard* has reported. A guard is the process that supervises
    /// the application on one machine.
    application: Option<&'a mut Application>,
    approval: &'a mut Option<Approval>,
    index: u64,
    time_ms: i64,
}

/// The operation after a step, or `None` if the step has ended it.
type StepResult = Result<Option<Operation>, OperationConflict>;

/// Whether a request of the worker changes nothing in this phase. A request may arrive twice, so each action is also
/// accepted in the phase that it leads to.
fn is_renewal_or_repetition(action: &OperationAction, phase: OperationPhase) -> bool {
    use OperationAction as Action;
    use OperationPhase::{Paused, Reverting, Rolling, Trial, Verifying};
    matches!(
        (action, phase),
        (Action::Renew | Action::Claim, _)
            | (Action::Pause, Paused | Reverting)
            | (Action::Try, Trial | Verifying)
            | (Action::Roll { .. }, Rolling)
            | (Action::Fail { .. } | Action::Cancel { .. }, Reverting)
    )
}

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
        // The leader judges the new release in the phases `Trial`, `Verifying` and `Rolling`.
        let is_being_judged = operation.awaits_verdict();
        match step {
            OperationStep::Request { worker, action, .. } => {
                self.apply_request(operation, *worker, action)
            }
            // The exposure says whether clients may have reached the new release. If so, a failure keeps their writes.
            OperationStep::Start(exposure) if operation.is_on_trial() => {
                operation.exposure = operation.exposure.max(*exposure);
                Ok(Some(operation))
            }
            OperationStep::Pass if is_being_judged => Ok(self.pass(operation)),
            OperationStep::Fail { why } if is_being_judged => Ok(self.fail(operation, why)),
            OperationStep::Lapse => Ok(self.lose_worker(operation)),
            // The obstacle is the reason why no other worker could restore the data either.
            OperationStep::Abandon if operation.is_stuck() && operation.obstacle().is_some() => {
                self.abandon(operation);
                Ok(None)
            }
            _ => Err(OperationConflict::OutOfOrder),
        }
    }

    /// Creates the next release. It has the present definition and software until an `Offer` replaces them. `software`
    /// is a description for people, such as the names of images, and is used only if the history has no release yet.
    fn new_release(&self, kind: ReleaseKind, machine: &str, software: &str) -> Release {
        let present_software = self.history.present().map(|release| release.software.as_str());
        Release {
            number: self.history.all_releases().next_back().map_or(1, |last| last.number + 1),
            kind,
            definition: self.approval.as_ref().and_then(|approval| approval.definition.clone()),
            software: present_software.unwrap_or(software).to_owned(),
            node: machine.to_owned(),
            began_ms: self.time_ms,
            ended_ms: None,
            data_before_ms: None,
            data_from_ms: None,
            outcome: ReleaseOutcome::UnderWay,
            failure: None,
        }
    }

    /// Begins an operation that makes `release`, and returns it. `planned_revision` is the revision of the approval on
    /// which the worker has based its plan.
    fn begin(
        &mut self,
        worker: Worker,
        mut release: Release,
        planned_revision: Option<u64>,
    ) -> Result<Operation, OperationConflict> {
        let is_restore = release.kind == ReleaseKind::Restore;
        // There is one operation at a time. But a restore replaces the data anyway, so it may displace a stuck one.
        let displaced = match self.history.operation.take() {
            // The same worker has sent `Begin` again.
            Some(begun) if begun.worker == Some(worker) => return Ok(begun),
            Some(other) if other.is_stuck() && is_restore => Some(other),
            Some(other) => return Err(OperationConflict::Busy(other.release.kind)),
            None => None,
        };

        let approved_revision = self.approval.as_ref().map_or(0, |approval| approval.revision);
        if is_restore && self.application.is_none() {
            return Err(OperationConflict::Unknown);
        } else if !is_restore && planned_revision != Some(approved_revision) {
            return Err(OperationConflict::Outdated);
        }

        // If the application has run since before its history began, record what runs now as a release of the kind
        // `Found`, so that a rollback can return to it.
        if release.kind != ReleaseKind::Add
            && self.history.present().is_none()
            && displaced.is_none()
        {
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
        if let Some(stuck) = displaced {
            self.take_over(&mut operation, stuck);
        }
        Ok(operation)
    }

    /// Ends a stuck operation, and gives the restore that displaces it the paused application and the saved data.
    fn take_over(&mut self, restore: &mut Operation, stuck: Operation) {
        restore.phase = OperationPhase::Paused;
        restore.data = DataState::Inherited;
        restore.found = stuck.found;
        // Data that were saved in a local copy, and not in the backup, belong to the stuck operation's machine.
        restore.before = stuck.before.filter(|saved_in| *saved_in != Before::Copy);
        restore.release.data_before_ms = stuck.release.data_before_ms;
        if let Some(state) = self.history.saved.get(&stuck.release.number).cloned() {
            self.history.saved.insert(restore.release.number, state);
        }
        restore.earlier_version.clone_from(&stuck.earlier_version);
        self.end(stuck, ReleaseOutcome::TakenBack);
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

    /// Applies a request of the worker. This handles the actions that can end the operation, and passes the others on.
    fn apply_worker_action(
        &mut self,
        mut operation: Operation,
        action: &OperationAction,
    ) -> StepResult {
        use OperationAction as Action;
        use OperationPhase::{Changing, Paused, Preparing, Reverting, Verifying};
        if is_renewal_or_repetition(action, operation.phase) {
            return Ok(Some(operation));
        }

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

        Ok(match (action, operation.phase) {
            (Action::Try, Paused | Changing) => self.begin_trial(operation),
            (Action::Confirm, Verifying) => {
                self.end(operation, ReleaseOutcome::Passed);
                None
            }
            (Action::Cancel { why }, Preparing | Paused | Changing) => {
                // By cancelling, the worker states that it has not touched the data after all.
                if operation.data == DataState::Changed {
                    operation.data = DataState::Untouched;
                }
                self.fail(operation, why)
            }
            (Action::Fail { why }, _) => self.fail(operation, why),
            (Action::Reverted, Reverting) => {
                self.restore_goal_or_halt(&operation);
                self.end(operation, ReleaseOutcome::TakenBack);
                None
            }
            _ => {
                self.apply_intermediate_action(&mut operation, action)?;
                Some(operation)
            }
        })
    }

    /// Applies a request of the worker after which the operation always goes on.
    fn apply_intermediate_action(
        &mut self,
        operation: &mut Operation,
        action: &OperationAction,
    ) -> Result<(), OperationConflict> {
        use OperationAction as Action;
        use OperationPhase::{Changing, Paused, Preparing, Reverting};
        match (action, operation.phase) {
            // The worker prunes old releases from the history.
            (Action::Expire { kept_from }, Preparing) => self.history.expire(*kept_from),
            (Action::Offer(offer), Preparing | Paused)
                if operation.release.kind != ReleaseKind::Restore =>
            {
                operation.release.definition = Some(offer.definition.clone());
                operation.release.software.clone_from(&offer.software);
                operation.offer = Some(offer.clone());
            }
            (Action::Pause, Preparing) => self.pause(operation),
            (Action::Roll { before, state }, Preparing) => {
                self.begin_rolling(operation)?;
                self.record_saved_data(operation, *before, state.as_ref());
            }
            // A restore that has displaced a stuck operation finds half-changed data, which are not worth saving. It
            // keeps what the stuck operation had saved.
            (Action::Save(_) | Action::SaveState { .. }, Paused)
                if operation.data == DataState::Inherited => {}
            (Action::Save(before), Paused) => {
                self.record_saved_data(operation, Some(*before), None);
            }
            (Action::SaveState { before, state }, Paused) => {
                self.record_saved_data(operation, Some(*before), Some(state));
            }
            (Action::Change { from_ms }, Paused | Changing) => {
                self.note_that_data_may_change(operation);
                operation.phase = Changing;
                operation.release.data_from_ms = *from_ms;
                if operation.data == DataState::Untouched {
                    operation.data = DataState::Changed;
                }
            }
            (Action::GiveUp { why }, Reverting) => {
                operation.worker = None;
                operation.trouble = Some(why.clone());
            }
            _ => return Err(OperationConflict::OutOfOrder),
        }
        Ok(())
    }

    /// Records where the data from before the operation are: in the backup, in a local copy, or still with the
    /// original. `state` has their checksums, against which a later restore is verified.
    fn record_saved_data(
        &mut self,
        operation: &mut Operation,
        saved_in: Option<Before>,
        state: Option<&SavedState>,
    ) {
        if let Some(state) = state {
            self.history.saved.insert(operation.release.number, state.clone());
        }
        operation.before = saved_in;
        if let Some(Before::Backup { at_ms }) = saved_in {
            operation.release.data_before_ms = Some(at_ms);
        }
    }

    /// Approves the offered definition while the instances keep running. The leader then replaces one after the other.
    fn begin_rolling(&mut self, operation: &mut Operation) -> Result<(), OperationConflict> {
        let Some(application) = self.application.as_deref_mut() else {
            return Err(OperationConflict::OutOfOrder);
        };
        let runs_on_every_machine = application.instances.is_some();
        if !runs_on_every_machine || application.goal != Goal::Run || operation.offer.is_none() {
            return Err(OperationConflict::OutOfOrder);
        }
        // The application runs already. This clears its failures, so that they do not count against the new release.
        application.start();
        operation.earlier_grants = application.grants;
        operation.phase = OperationPhase::Rolling;
        operation.release.began_ms = self.time_ms;
        self.approve(operation.release.definition.clone());
        Ok(())
    }

    /// Tells the application to stop. `operation.found` records what it was doing, for [`Self::restore_goal`].
    fn pause(&mut self, operation: &mut Operation) {
        operation.phase = OperationPhase::Paused;
        operation.release.began_ms = self.time_ms;
        let Some(application) = &mut self.application else { return };
        let has_failed_release =
            self.history.present().is_some_and(|release| release.outcome == ReleaseOutcome::Failed);
        let is_serving = application.all_grants().any(|grant| grant.is_ready);
        operation.found = if application.goal == Goal::Stop {
            StateAtPause::Stopped
        } else if application.goal == Goal::Halt {
            StateAtPause::Halted
        } else if !is_serving && (has_failed_release || application.keeps_failing()) {
            StateAtPause::Broken
        } else {
            StateAtPause::Working
        };
        operation.earlier_version.clone_from(&application.version);
        if operation.found != StateAtPause::Stopped {
            application.stop_with_goal(Goal::Pause);
        }
    }

    /// Puts the new release into effect, and returns the operation in the phase `Trial`. If no machine is going to
    /// start the release, this ends the operation as `Untested`, and returns `None`.
    fn begin_trial(&mut self, mut operation: Operation) -> Option<Operation> {
        let has_guards =
            self.application.as_ref().is_some_and(|application| !application.guards.is_empty());
        if operation.offer.is_some() {
            self.approve_for_all_at_once(operation.release.definition.clone());
            // A new definition starts a halted application. `Broken` says that there is no working release to return
            // to if this trial fails too.
            if operation.found == StateAtPause::Halted {
                operation.found = StateAtPause::Broken;
            }
        }
        self.note_that_data_may_change(&operation);
        self.restore_goal(&operation);
        if let Some(application) = &mut self.application {
            operation.earlier_grants = application.grants;
            // No machine may start an older version of the application than `version`. A rollback does so on purpose.
            if operation.release.kind == ReleaseKind::Rollback {
                application.version = None;
            }
        }

        let stays_stopped = matches!(operation.found, StateAtPause::Stopped | StateAtPause::Halted);
        // With a new definition, guards report once they have installed it. Without one, they have to exist already.
        let lacks_guards = operation.offer.is_none() && !has_guards;
        if stays_stopped || lacks_guards {
            self.end(operation, ReleaseOutcome::Untested);
            return None;
        }
        operation.phase = OperationPhase::Trial;
        Some(operation)
    }

    /// Handles the first passed health check of the new release. Returns the operation if its worker still has to
    /// compare the application with the original.
    fn pass(&mut self, mut operation: Operation) -> Option<Operation> {
        let replaces_original = operation.before == Some(Before::Original);
        if replaces_original && operation.worker.is_some() {
            operation.phase = OperationPhase::Verifying;
            return Some(operation);
        }
        self.end(operation, ReleaseOutcome::Passed);
        None
    }

    /// Handles the expiry of the worker's lease. Returns the operation if it goes on without that worker.
    fn lose_worker(&mut self, mut operation: Operation) -> Option<Operation> {
        use OperationPhase::{Changing, Paused, Preparing, Reverting, Rolling, Trial, Verifying};
        operation.worker = None;
        match operation.phase {
            // The leader judges a trial by itself. Nobody is left to verify, so the next `Pass` ends the operation.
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

    /// Handles the failure of an operation, and undoes as much of it as is safe. Returns the operation, in the phase
    /// `Reverting`, if the saved data still have to be restored.
    fn fail(&mut self, mut operation: Operation, why: &str) -> Option<Operation> {
        // The application has not been touched, so the operation is dropped without an entry in the history.
        if operation.phase == OperationPhase::Preparing {
            return None;
        }
        operation.release.failure = Some(why.to_owned());

        // Clients have been writing throughout a rolling update, so the data stay, and only the definition goes back.
        if operation.is_rolling() {
            self.approve(operation.earlier_definition.clone());
            self.restore_goal(&operation);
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
                    self.restore_definition(&operation);
                    self.restore_goal_or_halt(&operation);
                } else {
                    self.restore_goal(&operation);
                }
                self.end(operation, ReleaseOutcome::TakenBack);
                None
            }
            RevertScope::DefinitionAndData => {
                if operation.is_on_trial() {
                    self.restore_definition(&operation);
                }
                self.begin_reverting(&mut operation);
                Some(operation)
            }
        }
    }

    /// Enters the phase `Reverting`, in which the application is paused until a worker has restored the saved data.
    fn begin_reverting(&mut self, operation: &mut Operation) {
        operation.phase = OperationPhase::Reverting;
        // If even the machine on which the operation began has no saved data, the operation is stuck at once.
        if !operation.can_revert_on(operation.origin) {
            operation.worker = None;
        }
        if let Some(application) = &mut self.application
            && application.goal == Goal::Run
        {
            application.stop_with_goal(Goal::Pause);
        }
    }

    /// Ends a stuck operation without restoring the data. Its release counts as in effect, because its changes of the
    /// data stay. But the earlier definition is the approved one, so the history records the release with that.
    fn abandon(&mut self, mut operation: Operation) {
        let earlier_software = self.history.present().map(|release| release.software.clone());
        operation.release.software = earlier_software.unwrap_or_default();
        operation.release.definition.clone_from(&operation.earlier_definition);
        self.restore_goal(&operation);
        self.end(operation, ReleaseOutcome::Failed);
    }

    /// Approves a definition under the next revision. Guards run it as root, so it must be one that root has offered,
    /// or the one that was approved before.
    fn approve(&mut self, definition: Option<String>) {
        let revision = self.approval.as_ref().map_or(1, |last| last.revision.saturating_add(1));
        *self.approval = Some(Approval { revision, definition });
        self.history.revision = revision;
    }

    /// Approves a definition that all guards have to install at once. Each guard is taken off the list of those that
    /// may run the application, and returns to it when it reports the new revision.
    fn approve_for_all_at_once(&mut self, definition: Option<String>) {
        self.approve(definition);
        let Some(application) = &mut self.application else { return };
        application.guards.clear();
        // If the application runs on every machine, no machine waits for its turn to be replaced. `Reject` tells each
        // instance to stop without taking another client.
        if let Some(instances) = &mut application.instances {
            instances.turn = None;
            for instance in instances.by_node.values_mut() {
                instance.goal = InstanceGoal::Reject;
            }
        }
    }

    /// Brings back the definition and the application's version that [`Self::begin_trial`] has replaced.
    fn restore_definition(&mut self, operation: &Operation) {
        if operation.offer.is_some() {
            self.approve_for_all_at_once(operation.earlier_definition.clone());
        }
        if let Some(application) = &mut self.application {
            application.version.clone_from(&operation.earlier_version);
        }
    }

    /// Records this log entry as the first from which the data may differ from what was saved, unless an earlier entry
    /// is recorded already.
    fn note_that_data_may_change(&mut self, operation: &Operation) {
        if let Some(state) = self.history.saved.get_mut(&operation.release.number) {
            state.until_entry.get_or_insert(self.index);
        }
    }

    /// Gives the application the goal that it had before the operation.
    fn restore_goal(&mut self, operation: &Operation) {
        let Some(application) = &mut self.application else { return };
        match operation.found {
            StateAtPause::Working | StateAtPause::Broken => application.start(),
            StateAtPause::Halted => application.stop_with_goal(Goal::Halt),
            // `pause` has left the operator's `Goal::Stop` in place.
            StateAtPause::Stopped => {}
        }
    }

    /// Like [`Self::restore_goal`], but halts the application if the update has overwritten its program in place. The
    /// earlier definition only names the program's path, so it would start the code that has just failed.
    fn restore_goal_or_halt(&mut self, operation: &Operation) {
        let saved = self.history.saved.get(&operation.release.number);
        let must_halt = operation.found != StateAtPause::Stopped
            && saved.is_some_and(|state| state.is_code_replaced);
        match &mut self.application {
            Some(application) if must_halt => application.stop_with_goal(Goal::Halt),
            _ => self.restore_goal(operation),
        }
    }

    /// Ends the operation, and adds its release to the history.
    fn end(&mut self, operation: Operation, outcome: ReleaseOutcome) {
        self.history.record(Release { outcome, ended_ms: Some(self.time_ms), ..operation.release });
    }
}
