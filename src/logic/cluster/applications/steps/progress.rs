//! Carries out the steps of an *operation* that goes well: an addition, update, rollback or restore of an application.
//!
//! An operation makes a *release*: other data, a new *definition* of what the machines run, or both. A process called
//! the *worker*, usually the user's command, requests each step through the Raft log. An update, for example, *offers*
//! a definition with a new image. That takes effect when it is *approved*, under the next *revision* number. On each
//! machine, the application's supervisor, its *guard*, then installs it. The steps come in this order:
//!
//! | Method | New phase | What happens |
//! |---|---|---|
//! | `begin` | `Preparing` | The application still runs. |
//! | `pause` | `Paused` | It stops. [`StateAtPause`] remembers what it was doing. |
//! | `note_saved` | | The worker has saved the data. |
//! | `begin_changing` | `Changing` | The worker changes the data, if it has to. |
//! | `begin_trial` | `Trial` | The release is approved and starts, while clients wait. |
//! | `on_check_passed` | the end, or `Verifying` | It has passed its first health check. |
//!
//! For an application that runs on every machine, `begin_rolling` can take the place of `pause` to `begin_trial`.
//!
//! They are methods of [`Transition`], which is what the log entry at `index` and `time_ms` may change:
//!
//! - `history` has the ended releases, the `operation` under way, and in `saved` the checksums of the data that each
//!   release's operation has saved. Its `present` release is the one in effect.
//! - `application` has the `goal` (to run, or why not), the `guards` that are able to run it, and the *grants*, each of
//!   which lets one machine run it. `grant_count` counts all grants so far. A new application is `None` until its first
//!   guard has reported.
//! - `approval` has the approved definition and its revision.
//!
//! These are copies, which the caller discards after an error. The caller also stores the operation that a step
//! returns. [`Before`] says where the data from before the operation are: in the backup, in a local copy, or, for an
//! addition, still with the installation that is taken over.

use super::{OperationConflict, Transition};
use crate::cluster::applications::operation::{DataState, Operation, StateAtPause, Worker};
use crate::cluster::applications::{Goal, InstanceGoal};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{
    Before, OperationPhase, Release, ReleaseKind, ReleaseOutcome, SavedState,
};

impl Transition<'_> {
    /// Creates the next release. It has the present definition and software until the worker offers others. `software`
    /// is a description for people, such as the names of images, and is used only if the history has no release yet.
    pub(super) fn new_release(&self, kind: ReleaseKind, machine: &str, software: &str) -> Release {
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
    pub(super) fn begin(
        &mut self,
        worker: Worker,
        mut release: Release,
        planned_revision: Option<u64>,
    ) -> Result<Operation, OperationConflict> {
        let is_restore = release.kind == ReleaseKind::Restore;
        // There is one operation at a time. But a restore replaces the data anyway, so it may displace a *stuck* one,
        // which has failed and has no worker to bring the saved data back.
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
            self.displace_stuck_operation(&mut operation, stuck);
        }
        Ok(operation)
    }

    /// Ends a stuck operation, and gives the restore that displaces it the paused application and the saved data.
    fn displace_stuck_operation(&mut self, restore: &mut Operation, stuck: Operation) {
        restore.phase = OperationPhase::Paused;
        // The restore inherits data that the stuck operation has left half changed.
        restore.data_state = DataState::Inherited;
        restore.state_at_pause = stuck.state_at_pause;
        // A local copy of the data belongs to the stuck operation's machine, so the restore forgets it.
        restore.saved_in = stuck.saved_in.filter(|saved_in| *saved_in != Before::Copy);
        restore.release.data_before_ms = stuck.release.data_before_ms;
        if let Some(state) = self.history.saved.get(&stuck.release.number).cloned() {
            self.history.saved.insert(restore.release.number, state);
        }
        restore.earlier_version.clone_from(&stuck.earlier_version);
        self.end(stuck, ReleaseOutcome::TakenBack);
    }

    /// Tells the application to stop, and records what it was doing.
    pub(super) fn pause(&mut self, operation: &mut Operation) {
        operation.phase = OperationPhase::Paused;
        operation.release.began_ms = self.time_ms;
        let Some(application) = &mut self.application else { return };
        let has_failed_release =
            self.history.present().is_some_and(|release| release.outcome == ReleaseOutcome::Failed);
        let is_serving = application.all_grants().any(|grant| grant.is_ready);
        // The application's `goal` says whether it should run, and if not, why.
        operation.state_at_pause = if application.goal == Goal::Stop {
            // An operator has stopped it, which outlasts the operation.
            StateAtPause::Stopped
        } else if application.goal == Goal::Halt {
            // An earlier update has failed, and its code could not be put back.
            StateAtPause::Halted
        } else if !is_serving && (has_failed_release || application.keeps_failing()) {
            // It should run, but fails, so there is no working release to return to.
            StateAtPause::Broken
        } else {
            StateAtPause::Working
        };
        // No machine may start an older version of the application than `version`. The new release may raise that, so
        // the present value is kept, to be put back if the release fails.
        operation.earlier_version.clone_from(&application.version);
        if operation.state_at_pause != StateAtPause::Stopped {
            application.stop_with_goal(Goal::Pause);
        }
    }

    /// Records that the worker has saved the data of the paused application.
    pub(super) fn note_saved(
        &mut self,
        operation: &mut Operation,
        saved_in: Before,
        state: Option<&SavedState>,
    ) {
        // A restore that has displaced a stuck operation finds half-changed data, which are not worth saving. It
        // keeps what the stuck operation had saved.
        if operation.data_state != DataState::Inherited {
            self.record_saved_data(operation, Some(saved_in), state);
        }
    }

    /// Records where the data from before the operation are. `state` has their checksums, against which they are
    /// verified if they are brought back.
    pub(super) fn record_saved_data(
        &mut self,
        operation: &mut Operation,
        saved_in: Option<Before>,
        state: Option<&SavedState>,
    ) {
        if let Some(state) = state {
            self.history.saved.insert(operation.release.number, state.clone());
        }
        operation.saved_in = saved_in;
        if let Some(Before::Backup { at_ms }) = saved_in {
            operation.release.data_before_ms = Some(at_ms);
        }
    }

    /// Enters the phase `Changing`. `from_ms` is the time to which the worker sets the data back, if it does that.
    pub(super) fn begin_changing(&mut self, operation: &mut Operation, from_ms: Option<i64>) {
        self.note_that_data_may_change(operation);
        operation.phase = OperationPhase::Changing;
        operation.release.data_from_ms = from_ms;
        if operation.data_state == DataState::Untouched {
            operation.data_state = DataState::Changed;
        }
    }

    /// Approves the offered definition while the instances keep running. The leader then replaces one after the other.
    pub(super) fn begin_rolling(
        &mut self,
        operation: &mut Operation,
    ) -> Result<(), OperationConflict> {
        let Some(application) = self.application.as_deref_mut() else {
            return Err(OperationConflict::OutOfOrder);
        };
        if !application.runs_on_every_machine()
            || application.goal != Goal::Run
            || operation.offer.is_none()
        {
            return Err(OperationConflict::OutOfOrder);
        }
        // The application runs already. This clears its failures, so that they do not count against the new release.
        application.start();
        operation.grant_count_at_approval = application.grant_count;
        operation.phase = OperationPhase::Rolling;
        operation.release.began_ms = self.time_ms;
        self.approve(operation.release.definition.clone());
        Ok(())
    }

    /// Puts the new release into effect, and returns the operation in the phase `Trial`. If no machine is going to
    /// start the release, this ends the operation as `Untested`, and returns `None`.
    pub(super) fn begin_trial(&mut self, mut operation: Operation) -> Option<Operation> {
        let will_be_started = self.will_be_started(&operation);
        self.approve_offer(&mut operation);
        self.note_that_data_may_change(&operation);
        self.unpause(&operation);
        if let Some(application) = &mut self.application {
            // The leader counts the starts from here on, and fails a release that needs too many.
            operation.grant_count_at_approval = application.grant_count;
            // No machine may start an older version of the application than `version`. A rollback does so on purpose.
            if operation.release.kind == ReleaseKind::Rollback {
                application.version = None;
            }
        }
        if !will_be_started {
            self.end(operation, ReleaseOutcome::Untested);
            return None;
        }
        operation.phase = OperationPhase::Trial;
        Some(operation)
    }

    /// Whether a machine is going to start the operation's release once the pause ends.
    fn will_be_started(&self, operation: &Operation) -> bool {
        if operation.state_at_pause == StateAtPause::Stopped {
            return false;
        }
        // A new definition starts even a halted application. It needs no listed guard, because each guard is listed
        // once it has installed the definition.
        if operation.offer.is_some() {
            return true;
        }
        let has_guards =
            self.application.as_ref().is_some_and(|application| !application.guards.is_empty());
        operation.state_at_pause != StateAtPause::Halted && has_guards
    }

    /// Approves the operation's new definition, if it has one. A halted application then counts as merely broken: it is
    /// started, but has no working release to return to if this one fails too.
    fn approve_offer(&mut self, operation: &mut Operation) {
        if operation.offer.is_some() {
            self.approve_for_all_at_once(operation.release.definition.clone());
            if operation.state_at_pause == StateAtPause::Halted {
                operation.state_at_pause = StateAtPause::Broken;
            }
        }
    }

    /// Handles the first passed health check of the new release. Returns the operation if its worker still has to
    /// compare the application with the *original*, the installation that an addition replaces.
    pub(super) fn on_check_passed(&mut self, mut operation: Operation) -> Option<Operation> {
        let replaces_original = operation.saved_in == Some(Before::Original);
        if replaces_original && operation.worker.is_some() {
            operation.phase = OperationPhase::Verifying;
            return Some(operation);
        }
        self.end(operation, ReleaseOutcome::Passed);
        None
    }

    /// Approves a definition under the next revision. Guards run it as root, so it must be one that root has offered,
    /// or the one that was approved before.
    pub(super) fn approve(&mut self, definition: Option<String>) {
        let revision = self.approval.as_ref().map_or(1, |last| last.revision.saturating_add(1));
        *self.approval = Some(Approval { revision, definition });
        self.history.revision = revision;
    }

    /// Approves a definition that all guards have to install at once. Each guard is taken off the list of those that
    /// may run the application, and returns to it when it reports the new revision.
    pub(super) fn approve_for_all_at_once(&mut self, definition: Option<String>) {
        self.approve(definition);
        let Some(application) = &mut self.application else { return };
        application.guards.clear();
        // An application that runs on every machine has one instance on each. A rolling update replaces them in `turn`,
        // but here all stop together. `Reject` tells an instance to stop without taking another client.
        if let Some(instances) = &mut application.instances {
            instances.turn = None;
            for instance in instances.by_node.values_mut() {
                instance.goal = InstanceGoal::Reject;
            }
        }
    }

    /// Records this log entry as the first from which the data may differ from what was saved, unless an earlier entry
    /// is recorded already.
    fn note_that_data_may_change(&mut self, operation: &Operation) {
        if let Some(state) = self.history.saved.get_mut(&operation.release.number) {
            state.until_entry.get_or_insert(self.index);
        }
    }

    /// Ends the pause that [`Self::pause`] began. The application runs, unless it was stopped or halted before that.
    pub(super) fn unpause(&mut self, operation: &Operation) {
        let Some(application) = &mut self.application else { return };
        match operation.state_at_pause {
            StateAtPause::Working | StateAtPause::Broken => application.start(),
            StateAtPause::Halted => application.stop_with_goal(Goal::Halt),
            // `pause` has left the operator's `Goal::Stop` in place.
            StateAtPause::Stopped => {}
        }
    }
}
