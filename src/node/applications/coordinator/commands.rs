//! Carries out operators' commands on the Raft leader.
//!
//! The [`Coordinator`] forwards requests about applications to the leader. There it runs these three handlers:
//!
//! - `handle_action` moves, stops, starts or forgets one application, by committing a [`Step`]. A move needs a
//!   *standby*, which is another machine that is ready to run the application.
//! - `handle_drain` marks a node as *drained*, which makes all applications move off it.
//! - `handle_operation_step` commits one [`OperationStep`] of an *operation*: an update, a rollback or a restore. The
//!   request comes from the operation's *worker*, the process that carries it out and holds a lease on it.
//!
//! The [`Scheduler`] is the leader's state machine that decides where applications run. `with_scheduler` runs a closure
//! on it, and fails unless this node leads. It returns the closure's result, the Raft term, and the [`Applications`]
//! that the closure saw, which are the replicated state of all applications.
//!
//! A step is based on that state, and has no effect if another change of the application is committed first. The
//! handler then goes through another *round* with the new state, up to [`ROUNDS_MAX`] times.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{COMMIT_TIMEOUT, Coordinator, ROUNDS_MAX, Result, SchedulerOutput, refused};
use crate::applications::messages::{ChangeCommitted, StepRequest, keeps_changing};
use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationAction, ApplicationError};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_logic::cluster::applications::{
    Application, ApplicationChange, Applications, Conflict, Goal, OperationConflict, OperationStep,
    Scheduler, Step,
};
use litefs_py_logic::cluster::{Change, ChangeRefusal};
use litefs_py_members::ChangeFailure;

/// How long a requested move waits for a listed standby to be ready. It leaves time for the commit within the request.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Coordinator {
    /// Moves, stops, starts or forgets an application.
    pub(super) async fn handle_action(&self, name: &str, action: &ApplicationAction) -> Result<()> {
        if let ApplicationAction::Move { to } = action {
            self.wait_for_standby(name, to.as_deref()).await?;
        }
        if matches!(action, ApplicationAction::Start { .. }) {
            self.abandon_stuck_operation(name).await?;
        }
        for _ in 0..ROUNDS_MAX {
            // Plan the step. Without one, the application is as the operator wants it.
            let SchedulerOutput { term, applications, result: step } =
                self.with_scheduler(|scheduler, now, applications| {
                    self.plan(scheduler, now, applications, name, action)
                })?;
            let Some(step) = step? else { return Ok(()) };
            let Some(application) = applications.get(name) else { return Ok(()) };

            // Commit it. The applications that have to run on the same machine move together with this one.
            let change = ApplicationChange::Step {
                name: name.to_owned(),
                // The last log entry that has changed the application. The step applies only if that is still so.
                base: application.index,
                step: step.clone(),
            };
            let mut changes = vec![change];
            if let Step::Move(planned) = step {
                let partner_moves = self.with_scheduler(|scheduler, _, applications| {
                    scheduler.partner_moves(applications, name, planned)
                });
                changes.extend(partner_moves?.result);
            }
            try_join_all(
                changes.into_iter().map(|change| self.propose_and_await_change(term, change)),
            )
            .await?;

            let applications_now = self.applications();
            // A forgotten application is gone.
            let Some(updated) = applications_now.get(name) else { return Ok(()) };
            if has_taken_effect(&step, application, updated) {
                return Ok(());
            }
        }
        Err(keeps_changing())
    }

    /// Waits briefly for a standby that is about to be ready, so that a move is not refused for lack of one.
    /// `destination` is the member that the operator has named, if any.
    async fn wait_for_standby(&self, name: &str, destination: Option<&str>) -> Result<()> {
        let destination = destination.map(|member| self.member(member)).transpose()?;
        let deadline = Instant::now() + STANDBY_TIMEOUT;
        loop {
            let SchedulerOutput { result: is_worth_waiting, .. } =
                self.with_scheduler(|scheduler, now, applications| {
                    scheduler.awaits_standby(now, applications, name, destination)
                })?;
            if !is_worth_waiting || Instant::now() >= deadline {
                return Ok(());
            }
            sleep(STANDBY_POLL_INTERVAL).await;
        }
    }

    /// Ends an operation that has failed and cannot be undone, if there is one. By starting the application, the
    /// operator accepts the data as they are.
    async fn abandon_stuck_operation(&self, name: &str) -> Result<()> {
        // Only the term and the state are needed, and no decision.
        let SchedulerOutput { term, applications, .. } = self.with_scheduler(|_, _, _| ())?;
        if applications.check_step(name, &OperationStep::Abandon, self.approval(name)).is_ok() {
            self.propose_and_await_change(
                term,
                applications.operation_change(name, OperationStep::Abandon),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the step that carries out an operator's action, or `None` if there is nothing to do.
    fn plan(
        &self,
        scheduler: &Scheduler,
        now: Duration,
        applications: &Applications,
        name: &str,
        action: &ApplicationAction,
    ) -> Result<Option<Step>> {
        let application =
            applications.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        // During an operation, only a move is allowed.
        if let Some(operation) = applications.operation(name)
            && !matches!(action, ApplicationAction::Move { .. })
        {
            return Err(refused(
                &format!("change {name}"),
                &Conflict::Operation(operation.release.kind),
            ));
        }
        Ok(match action {
            ApplicationAction::Move { to } => {
                let node = to.as_deref().map(|to| self.member(to)).transpose()?;
                let what =
                    to.as_ref().map_or(format!("move {name}"), |to| format!("move {name} to {to}"));
                let planned = scheduler.plan_move(now, applications, (name, application), node);
                planned.map_err(|conflict| refused(&what, &conflict))?.map(Step::Move)
            }
            ApplicationAction::Stop => (application.goal != Goal::Stop).then_some(Step::Stop),
            ApplicationAction::Start { reset_version } => {
                Some(Step::Start { reset_version: *reset_version })
            }
            ApplicationAction::Forget if application.guards.is_empty() => Some(Step::Forget),
            ApplicationAction::Forget => {
                return Err(refused(&format!("forget {name}"), &Conflict::InUse));
            }
        })
    }

    /// Marks a node as drained or not, as the leader. The applications then move off a drained node. A drain is refused
    /// if one of them cannot move.
    pub(super) async fn handle_drain(&self, node: NodeId, is_drained: bool) -> Result<()> {
        let SchedulerOutput { term, result: checked, .. } =
            self.with_scheduler(|scheduler, _, applications| {
                if is_drained { check_all_can_leave(scheduler, applications, node) } else { Ok(()) }
            })?;
        checked?;
        self.propose_and_await_change(term, ApplicationChange::Drain { node, is_drained }).await
    }

    /// Records the next step of an operation for its worker, as the leader. Each request also renews the worker's lease.
    pub async fn handle_operation_step(
        &self,
        StepRequest { name, worker, action }: &StepRequest,
    ) -> Result<ChangeCommitted> {
        let refuse = |conflict| match conflict {
            OperationConflict::Unknown => ApplicationError::Unknown(name.clone()),
            conflict => ApplicationError::Refused(format!("cannot change {name}: {conflict}")),
        };
        let machine = self.context.peers.name_of(worker.node);
        let step = OperationStep::Request { worker: *worker, machine, action: action.clone() };
        for _ in 0..ROUNDS_MAX {
            let SchedulerOutput { term, applications, result: has_lease } =
                self.with_scheduler(|scheduler, now, _| {
                    scheduler.renew_worker_lease(now, name, *worker)
                })?;
            if !has_lease {
                return Err(refuse(OperationConflict::NotWorker));
            }
            let changes_anything =
                applications.check_step(name, &step, self.approval(name)).map_err(refuse)?;
            if !changes_anything {
                // The request only renews the lease. No log entry proves then that this node still leads, so a quorum
                // has to confirm that.
                return self.applied_index_after(self.confirm_leadership(term)).await;
            }
            let change =
                applications.operation_change(name, step.clone()).with_time(signed_unix_ms());
            // Unlike `propose_and_await_change`, this tells whether this very entry took effect, which the worker has to
            // know.
            let proposal = self.context.peers.propose(
                Change::Application(change),
                "this operation",
                COMMIT_TIMEOUT,
            );
            match proposal.await {
                // Another change came first, so check the step again.
                Err(ChangeFailure::Refused(ChangeRefusal::ApplicationChanged)) => {}
                proposed => return Ok(ChangeCommitted::Done { index: proposed? }),
            }
        }
        Err(keeps_changing())
    }
}

/// Whether the application, which was `before` when `step` was planned, is now (`after`) as the step wants it. It does
/// not matter which change has brought that about.
///
/// Only a move and a start are checked. For a stop, the result is false, and the next round of `handle_action` ends
/// the loop, because `plan` finds nothing left to do.
fn has_taken_effect(step: &Step, before: &Application, after: &Application) -> bool {
    match *step {
        // A quick move may be over already.
        Step::Move(planned) => {
            after.planned_move == Some(planned) || after.holder() == Some(planned.to)
        }
        Step::Start { reset_version } => {
            // `version` is the highest version of the application that has run. The reset clears it, and the next start
            // may have set it again.
            let was_reset = after.version.is_none() || after.version != before.version;
            after.goal == Goal::Run && (!reset_version || was_reset)
        }
        _ => false,
    }
}

/// Fails if an application that runs on `node` has no standby, or would leave data behind on that machine.
fn check_all_can_leave(
    scheduler: &Scheduler,
    applications: &Applications,
    node: NodeId,
) -> Result<()> {
    for (name, application) in applications.all() {
        if application.holder() != Some(node) {
            continue;
        }
        let refuse = |conflict| refused(&format!("move {name}"), &conflict);
        if applications.standbys(application).is_empty() {
            return Err(refuse(Conflict::NoStandby));
        }
        scheduler.check_movable(applications, name).map_err(refuse)?;
    }
    Ok(())
}
