//! Brings requests about applications to the Raft leader, and decides them while this node leads.
//!
//! The leader chooses the machine that runs an application by giving its node a *grant*, whose number is the *epoch*. A
//! *guard*, the process that supervises the application on one machine, renews the grant's lease with each report. A
//! *standby* is a machine whose guard could take over. An *operation* is an update, a rollback or a restore in several
//! steps, and its *worker* is the process that carries it out, also under a lease.
//!
//! A request, such as a guard's report or an operator's command, takes this way:
//!
//! 1. On any node, a method `send_*` finds the leader, and retries while there is none.
//! 2. On the leader, a method `handle_*` asks the [`Scheduler`], a state machine without I/O, what to do
//!    ([`Coordinator::with_scheduler`]).
//! 3. [`Coordinator::commit`] puts the resulting change into the Raft log. The change names the state on which it is
//!    based, and has no effect if another change has come first. So the handlers repeat from step 2 until they are done.
//!
//! [`Coordinator::run`] is the timer that lets the leases of silent guards expire.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::messages::{
    APPLICATIONS_METHOD, ActCall, ActionRequest, ChangeCommitted, DrainCall, DrainRequest,
    GuardCall, OperateCall, ReportOutcome, StepRequest, keeps_changing, unavailable,
};
use crate::health::HealthView;
use crate::parts::NodeContext;
use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationAction, ApplicationError};
use litefs_py_base::approvals::Approval;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_logic::cluster::applications::{
    ApplicationChange, Applications, Conflict, Decision, Goal, OperationConflict, OperationStep,
    Report, Scheduler, Step,
};
use litefs_py_logic::cluster::{Change, Refused};
use litefs_py_members::ChangeFailure;
use litefs_py_mesh::{Call, HandlerError, Json};

/// How often the leader checks for leases that have expired.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a change may take to be committed, and another node to answer.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The total time for a request, including all retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a requested move waits for a listed standby to be ready. It leaves time for the commit within the request.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard's report is retried only this long. A renewed lease counts from the moment at which the guard sent its
/// report, so an old report is worth less than the new one that the guard sends after a failure.
const REPORT_RETRY_TIME: Duration = Duration::from_secs(1);

/// A leader that has not heard from a quorum for this long restarts all leases, so that no grant expires: the guards may
/// be silent only because the leader is cut off. With slow Raft heartbeats, `NodeGroup::quorum_age_max` raises this
/// limit, or each pause between two heartbeats would restart the leases.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(1);

/// A new leader does not know when its predecessor renewed the leases, so it counts them all from its own election. But
/// it can take reports only once its scheduler has started. So the count begins at most this long before that start, and
/// the guards have time left to report.
const HEAD_START_MAX: Duration = Duration::from_secs(1);

/// How often one request may go through the scheduler. It needs a few rounds at most, unless the changes of other
/// requests keep coming first.
const ROUNDS_MAX: usize = 16;

type Result<T> = std::result::Result<T, ApplicationError>;

/// Forwards requests about applications to the leader, and runs the [`Scheduler`] while this node leads.
pub struct Coordinator {
    pub(super) context: Arc<NodeContext>,
    /// The health of the members. It is here for the other modules, which share this struct.
    pub health: Arc<HealthView>,
    /// The origin of the scheduler's clock. Its times are durations since this instant.
    started: Instant,
    /// [`QUORUM_AGE_MAX`], adjusted to this cluster's heartbeats.
    quorum_age_max: Duration,
    /// When this node was last elected, by the scheduler's clock.
    elected: Mutex<Option<ForTerm<Duration>>>,
    /// The scheduler of the last term that this node led. Each term begins with a new one.
    scheduler: Mutex<Option<ForTerm<Scheduler>>>,
}

/// A value that is valid for one Raft term.
struct ForTerm<T> {
    term: u64,
    value: T,
}

/// A result of the scheduler, with the term and the state in which it was computed.
struct Decided<T> {
    term: u64,
    applications: Arc<Applications>,
    result: T,
}

fn refused(what: &str, conflict: &Conflict) -> ApplicationError {
    ApplicationError::Refused(format!("cannot {what}: {conflict}"))
}

fn leader_has_changed() -> ApplicationError {
    unavailable("the leader has changed; try again")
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

impl Coordinator {
    pub fn new(context: &Arc<NodeContext>, health: &Arc<HealthView>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            health: Arc::clone(health),
            started: Instant::now(),
            quorum_age_max: context.group.quorum_age_max(QUORUM_AGE_MAX),
            elected: Mutex::default(),
            scheduler: Mutex::default(),
        })
    }

    /// The applications as this node has applied them.
    pub fn applications(&self) -> Arc<Applications> {
        Arc::clone(&self.context.databases.shared().applications.borrow())
    }

    pub fn watch_applications(&self) -> watch::Receiver<Arc<Applications>> {
        self.context.databases.shared().applications.subscribe()
    }

    /// Waits until this node's applications satisfy `condition`, and returns them.
    pub async fn until(&self, condition: impl Fn(&Applications) -> bool) -> Arc<Applications> {
        let mut changes = self.watch_applications();
        // This cannot fail, because the sender lives as long as this node.
        let reached = changes.wait_for(|all| condition(all)).await.map(|all| Arc::clone(&all));
        reached.unwrap_or_default()
    }

    /// Passes a guard's report on to the leader.
    pub async fn send_report(&self, report: &Report) -> Result<ReportOutcome> {
        self.send::<GuardCall, _, _>(report, REPORT_RETRY_TIME, || self.handle_report(report)).await
    }

    /// Asks the leader to move, stop, start or forget an application.
    pub async fn send_action(&self, request: &ActionRequest) -> Result<ChangeCommitted> {
        let handle_here = || self.with_index(self.handle_action(&request.name, &request.action));
        self.send::<ActCall, _, _>(request, REQUEST_TIMEOUT, handle_here).await
    }

    /// Asks the leader to move all applications off a node, or to let them return.
    pub async fn send_drain(&self, drain: &DrainRequest) -> Result<ChangeCommitted> {
        let handle_here = || self.with_index(self.handle_drain(drain.node, drain.is_drained));
        self.send::<DrainCall, _, _>(drain, REQUEST_TIMEOUT, handle_here).await
    }

    /// Asks the leader to record a step of an operation.
    pub async fn send_step(&self, request: &StepRequest) -> Result<ChangeCommitted> {
        self.send::<OperateCall, _, _>(request, REQUEST_TIMEOUT, || self.handle_step(request)).await
    }

    /// Sends a request to the leader as the call `C`, or runs `handle_here` if this node leads. While the leader is
    /// unavailable, the request is repeated for `retry_time`. An attempt is given up as soon as the leader changes, so
    /// that a frozen leader is not waited for.
    async fn send<C: Call<Answer = Result<T>>, T, F: Future<Output = Result<T>>>(
        &self,
        request: &C::Request,
        retry_time: Duration,
        handle_here: impl Fn() -> F,
    ) -> Result<T> {
        let began = Instant::now();
        let deadline = began + REQUEST_TIMEOUT;
        let mut leadership = self.context.raft.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            let send = async {
                match leader {
                    None => Err(unavailable("no leader is known; is a quorum of the nodes up?")),
                    Some(leader) if leader == self.context.peers.own_id() => handle_here().await,
                    Some(leader) => {
                        let answer =
                            C::call(&self.context.peers, leader, request, REQUEST_TIMEOUT).await;
                        answer.map_err(|error| unavailable(&error))?
                    }
                }
            };
            let answer = tokio::select! {
                answer = send => answer,
                _ = leadership.wait_for(|now| now.leader != leader) => Err(leader_has_changed()),
                () = tokio::time::sleep_until(deadline) => Err(unavailable("the leader did not answer in time")),
            };
            match answer {
                Err(ApplicationError::Unavailable(_))
                    if began.elapsed() + RETRY_DELAY < retry_time =>
                {
                    sleep(RETRY_DELAY).await;
                }
                answer => return answer,
            }
        }
    }

    /// Answers a report, an action or a drain that another node has sent to this one as its leader.
    pub async fn answer(&self, request: &[u8]) -> std::result::Result<Bytes, HandlerError> {
        match Json::tag(request) {
            GuardCall::TAG => GuardCall::write_answer(
                &self.handle_report(&GuardCall::read_request(request)?).await,
            ),
            ActCall::TAG => {
                let ActionRequest { name, action } = ActCall::read_request(request)?;
                ActCall::write_answer(&self.with_index(self.handle_action(&name, &action)).await)
            }
            DrainCall::TAG => {
                let DrainRequest { node, is_drained } = DrainCall::read_request(request)?;
                DrainCall::write_answer(&self.with_index(self.handle_drain(node, is_drained)).await)
            }
            _ => Err(HandlerError::UnknownTag(APPLICATIONS_METHOD)),
        }
    }

    /// Awaits a change, and returns a log index that includes it. The requesting node waits for that index.
    async fn with_index(
        &self,
        change: impl Future<Output = Result<()>>,
    ) -> Result<ChangeCommitted> {
        change.await?;
        Ok(ChangeCommitted::Done { index: self.context.raft.state().applied().index })
    }

    /// Commits what the scheduler's timers demand, whenever this node leads. Runs until the node stops. It sleeps while
    /// the cluster has no applications.
    pub async fn run(self: Arc<Self>) {
        let mut leadership = self.context.raft.leadership();
        while let Ok(term) = leadership.wait_for(|now| now.is_leader).await.map(|now| now.term) {
            // Record the time of the election now, because the scheduler may start much later.
            self.record_election(term);
            self.until(|applications| !applications.is_empty()).await;
            let has_quorum =
                self.context.group.quorum_age().is_some_and(|age| age < self.quorum_age_max);
            let due = self.with_scheduler(|scheduler, now, applications| {
                if !has_quorum {
                    scheduler.restart_timers(now);
                }
                scheduler.tick(now, applications)
            });
            if let Ok(Decided { term, result: changes, .. }) = due {
                // The next tick proposes again whatever has failed.
                join_all(changes.into_iter().map(|change| self.commit(term, change))).await;
            }
            sleep(TICK_INTERVAL).await;
        }
    }

    /// Records the present time as that of this node's election, unless the term has one already. Returns the term's
    /// time.
    ///
    /// All leases from earlier leaders began before that time. A quorum has confirmed each of those renewals, and at
    /// least one of its members voted for this node only afterwards.
    fn record_election(&self, term: u64) -> Duration {
        let mut elected = self.elected.lock();
        elected.take_if(|election| election.term != term);
        elected.get_or_insert_with(|| ForTerm { term, value: self.started.elapsed() }).value
    }

    /// Returns the term that this node leads. Fails unless it leads, and has applied all that earlier leaders committed.
    fn leading_term(&self) -> Result<u64> {
        let leadership = *self.context.raft.leadership().borrow();
        let leads = leadership.is_leader && leadership.first_entry_applied;
        leads.then_some(leadership.term).ok_or_else(leader_has_changed)
    }

    /// Calls `decide` with this term's scheduler, the time and the applications. The first call in a term creates the
    /// scheduler. Fails unless this node leads.
    fn with_scheduler<T>(
        &self,
        decide: impl FnOnce(&mut Scheduler, Duration, &Applications) -> T,
    ) -> Result<Decided<T>> {
        let mut current = self.scheduler.lock();
        let term = self.leading_term()?;
        let now = self.started.elapsed();
        let applications = self.applications();
        current.take_if(|scheduler| scheduler.term != term);
        let scheduler = current.get_or_insert_with(|| {
            let leases_began =
                self.record_election(term).clamp(now.saturating_sub(HEAD_START_MAX), now);
            ForTerm { term, value: Scheduler::new(leases_began) }
        });
        let result = decide(&mut scheduler.value, now, &applications);
        Ok(Decided { term, applications, result })
    }

    /// Proposes a change, and returns when the application has changed, by this entry or by another one that came first.
    ///
    /// A change has a `base`: the index of the log entry that last changed the application (or its history of releases),
    /// or 0 if there is none. The change has no effect if that index has moved on.
    async fn commit(&self, term: u64, change: ApplicationChange) -> Result<()> {
        let change = change.with_time(signed_unix_ms());
        let has_changed = |applications: &Applications| match &change {
            ApplicationChange::Step { name, base, .. } => {
                applications.get(name).map_or(0, |application| application.index) != *base
            }
            ApplicationChange::Drain { node, is_drained } => {
                applications.drained().contains(node) == *is_drained
            }
            ApplicationChange::Operation { name, base, .. } => {
                applications.history(name).map_or(0, |history| history.index) != *base
            }
        };
        // The entry is appended only if this node still leads the term of the decision. If it led a later term, another
        // leader could have renewed a lease in between, and the change would give away a grant that is in use.
        let submitted = self.context.raft.submit_change(term, Change::Application(change.clone()));
        submitted.await.map_err(|error| unavailable(&error))?;
        let applied = timeout(COMMIT_TIMEOUT, self.until(has_changed)).await;
        applied.map_err(|_| unavailable("no quorum answered in time; try again"))?;
        Ok(())
    }

    /// Decides on a guard's report, as the leader. After each committed change, the scheduler sees the report again,
    /// until it has an answer.
    async fn handle_report(&self, report: &Report) -> Result<ReportOutcome> {
        // A new leader cannot decide until it has applied the first entry of its term. It waits for that here, because a
        // refusal would cost a distant guard another round trip.
        self.context.membership.until_leading().await;
        for _ in 0..ROUNDS_MAX {
            let Decided { term, applications, result: decision } =
                self.with_scheduler(|scheduler, now, applications| {
                    scheduler.handle_report(now, applications, report)
                })?;
            let decision =
                decision.map_err(|conflict| refused(&format!("run {}", report.name), &conflict))?;
            let index = applications.get(&report.name).map_or(0, |application| application.index);
            let granted_epoch = match decision {
                Decision::Change(change) => {
                    self.commit(term, change).await?;
                    continue;
                }
                // Before a node gets a grant, it has to *fence* the application's directory, so that the files which are
                // still open there can never be written again. It then sends the report once more.
                Decision::Fence => return Ok(ReportOutcome::Fence { index }),
                Decision::Renew(epoch) => {
                    self.confirm_leadership(term).await?;
                    Some(epoch)
                }
                // The node has no grant.
                Decision::Wait => None,
            };
            let revision = self.approval(&report.name).map(|approval| approval.revision);
            return Ok(ReportOutcome::Guard(report.answer(&applications, granted_epoch, revision)));
        }
        Err(keeps_changing())
    }

    /// Returns the record by which root has allowed all machines to run the application. Its `revision` tells the guards
    /// which version of the application's definition (its options, files and images) to install.
    fn approval(&self, name: &str) -> Option<Approval> {
        self.context.raft.state().approvals().get(name).cloned()
    }

    /// Records the next step of an operation for its worker, as the leader. Each request also renews the worker's lease.
    pub async fn handle_step(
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
            let Decided { term, applications, result: has_lease } =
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
                return self.with_index(self.confirm_leadership(term)).await;
            }
            let change =
                applications.operation_change(name, step.clone()).with_time(signed_unix_ms());
            // Unlike `commit`, `propose` tells whether this very entry took effect, which the worker has to know.
            let proposal = self.context.peers.propose(
                Change::Application(change),
                "this operation",
                COMMIT_TIMEOUT,
            );
            match proposal.await {
                // Another change came first, so check the step again.
                Err(ChangeFailure::Refused(Refused::ApplicationChanged)) => {}
                proposed => return Ok(ChangeCommitted::Done { index: proposed? }),
            }
        }
        Err(keeps_changing())
    }

    /// Confirms with a quorum that this node still leads `term`. Without that, a deposed leader could renew a lease, and
    /// the application would keep running while the new leader starts it elsewhere.
    async fn confirm_leadership(&self, term: u64) -> Result<()> {
        let confirmed = self.context.raft.read_index(COMMIT_TIMEOUT).await;
        confirmed.map_err(|error| unavailable(&error))?;
        if self.leading_term()? == term { Ok(()) } else { Err(leader_has_changed()) }
    }

    /// Waits briefly for a standby that is about to be ready, so that a move is not refused for lack of one.
    /// `destination` is the member that the operator has named, if any.
    async fn wait_for_standby(&self, name: &str, destination: Option<&str>) -> Result<()> {
        let destination = destination.map(|member| self.member(member)).transpose()?;
        let deadline = Instant::now() + STANDBY_TIMEOUT;
        loop {
            let Decided { result: is_worth_waiting, .. } =
                self.with_scheduler(|scheduler, now, applications| {
                    scheduler.awaits_standby(now, applications, name, destination)
                })?;
            if !is_worth_waiting || Instant::now() >= deadline {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Carries out an operator's action, as the leader.
    async fn handle_action(&self, name: &str, action: &ApplicationAction) -> Result<()> {
        if let ApplicationAction::Move { to } = action {
            self.wait_for_standby(name, to.as_deref()).await?;
        }
        if matches!(action, ApplicationAction::Start { .. }) {
            self.abandon_stuck_operation(name).await?;
        }
        for _ in 0..ROUNDS_MAX {
            // Plan the step. Without one, the application is as the operator wants it.
            let Decided { term, applications, result: step } =
                self.with_scheduler(|scheduler, now, applications| {
                    self.plan(scheduler, now, applications, name, action)
                })?;
            let Some(step) = step? else { return Ok(()) };
            let Some(application) = applications.get(name) else { return Ok(()) };

            // Commit it. The applications that have to run on the same machine move together with this one.
            let change = ApplicationChange::Step {
                name: name.to_owned(),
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
            try_join_all(changes.into_iter().map(|change| self.commit(term, change))).await?;

            // Check whether the step has taken effect, because another change may have come first.
            let applications_now = self.applications();
            // A forgotten application is gone.
            let Some(updated) = applications_now.get(name) else { return Ok(()) };
            let is_done = match step {
                // A quick move may be over already.
                Step::Move(planned) => {
                    updated.planned_move == Some(planned) || updated.holder() == Some(planned.to)
                }
                Step::Start { reset_version } => {
                    // The reset clears the highest version that has run, and the next grant may have set it again.
                    let was_reset =
                        updated.version.is_none() || updated.version != application.version;
                    updated.goal == Goal::Run && (!reset_version || was_reset)
                }
                // After a stop, the next round finds nothing left to plan.
                _ => false,
            };
            if is_done {
                return Ok(());
            }
        }
        Err(keeps_changing())
    }

    /// Ends an operation that has failed and cannot be undone, if there is one. By starting the application, the
    /// operator accepts the data as they are.
    async fn abandon_stuck_operation(&self, name: &str) -> Result<()> {
        // Only the term and the state are needed, and no decision.
        let Decided { term, applications, .. } = self.with_scheduler(|_, _, _| ())?;
        if applications.check_step(name, &OperationStep::Abandon, self.approval(name)).is_ok() {
            self.commit(term, applications.operation_change(name, OperationStep::Abandon)).await?;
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
    async fn handle_drain(&self, node: NodeId, is_drained: bool) -> Result<()> {
        let Decided { term, result: checked, .. } =
            self.with_scheduler(|scheduler, _, applications| {
                if is_drained { check_all_can_leave(scheduler, applications, node) } else { Ok(()) }
            })?;
        checked?;
        self.commit(term, ApplicationChange::Drain { node, is_drained }).await
    }

    /// Finds a member of the cluster by its name.
    pub fn member(&self, name: &str) -> Result<NodeId> {
        self.context.peers.known().by_name(name).ok_or_else(|| {
            ApplicationError::Refused(format!(
                "there is no member {name:?}; litefs-py member list shows them"
            ))
        })
    }
}
