//! Brings requests about applications to the Raft leader, and decides them while this node leads.
//!
//! The leader chooses the machine that runs an application by giving its node a *grant*, whose number is the *epoch*. A
//! *guard*, the process that supervises the application on one machine, renews the grant's lease with each report. A
//! *standby* is a machine whose guard could take over. An *operation* is an update, a rollback or a restore in several
//! steps, and its *worker* is the process that carries it out, also under a lease.
//!
//! The decisions are those of the [`Scheduler`], a state machine without I/O. [`Coordinator`] gives it the time and
//! commits its changes to the Raft log. The methods `send_*` run on any node and find the leader, where the methods
//! `handle_*` do the work. [`Coordinator::run`] is the timer that lets the leases of silent guards expire.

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

const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a change may take to be committed, and another node to answer.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The total time for a request, including all retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a requested move waits for a listed standby to be ready. It leaves time for the commit within the request.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard's report is retried only this long. The guard then sends a new one, from which a whole lease counts.
const REPORT_RETRY_TIME: Duration = Duration::from_secs(1);

/// A leader that has not heard a quorum for this long lets no grant expire. With slow heartbeats, the limit is higher
/// ([`NodeGroup::quorum_age_max`]), because every pause between two of them would otherwise restart the leases.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(1);

/// A new leader counts all leases from its election, so that it gives away no grant that its predecessor has just
/// renewed. That count begins at most this long before its scheduler starts and can take reports.
const HEAD_START_MAX: Duration = Duration::from_secs(1);

/// How often one request may go through the scheduler. It leads to a few changes at most, unless those of other guards
/// keep coming first.
const ROUNDS_MAX: usize = 16;

type Result<T> = std::result::Result<T, ApplicationError>;

/// Forwards requests about applications to the leader, and runs the [`Scheduler`] while this node leads.
pub struct Coordinator {
    pub(super) context: Arc<NodeContext>,
    pub health: Arc<HealthView>,
    /// The origin of the scheduler's clock. Its times are durations since this instant.
    started: Instant,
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
    all: Arc<Applications>,
    result: T,
}

fn refused(what: &str, conflict: &Conflict) -> ApplicationError {
    ApplicationError::Refused(format!("cannot {what}: {conflict}"))
}

fn leader_has_changed() -> ApplicationError {
    unavailable("the leader has changed; try again")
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

    /// Waits until this node's applications satisfy `is_so`, and returns them.
    pub async fn until(&self, condition: impl Fn(&Applications) -> bool) -> Arc<Applications> {
        let mut all = self.watch_applications();
        // The sender lives as long as this node.
        let reached = all.wait_for(|all| condition(all)).await.map(|all| Arc::clone(&all));
        reached.unwrap_or_default()
    }

    /// Passes a guard's report on to the leader.
    pub async fn send_report(&self, report: &Report) -> Result<ReportOutcome> {
        self.send::<GuardCall, _, _>(report, REPORT_RETRY_TIME, || self.handle_report(report)).await
    }

    /// Asks the leader to move, stop, start or forget an application.
    pub async fn send_action(&self, act: &ActionRequest) -> Result<ChangeCommitted> {
        let here = || self.with_index(self.handle_action(&act.name, &act.action));
        self.send::<ActCall, _, _>(act, REQUEST_TIMEOUT, here).await
    }

    /// Asks the leader to move all applications off a node, or to let them return.
    pub async fn send_drain(&self, drain: &DrainRequest) -> Result<ChangeCommitted> {
        let here = || self.with_index(self.handle_drain(drain.node, drain.is_drained));
        self.send::<DrainCall, _, _>(drain, REQUEST_TIMEOUT, here).await
    }

    /// Asks the leader to record a step of an operation.
    pub async fn send_step(&self, request: &StepRequest) -> Result<ChangeCommitted> {
        self.send::<OperateCall, _, _>(request, REQUEST_TIMEOUT, || self.handle_step(request)).await
    }

    /// Sends a request to the leader, or calls `here` if this node leads. While the leader is unavailable, the request
    /// is repeated for `retry_time`. A frozen leader is not waited for once it is replaced.
    async fn send<C: Call<Answer = Result<T>>, T, F: Future<Output = Result<T>>>(
        &self,
        request: &C::Request,
        retry_time: Duration,
        here: impl Fn() -> F,
    ) -> Result<T> {
        let began = Instant::now();
        let deadline = began + REQUEST_TIMEOUT;
        let mut leadership = self.context.raft.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            let send = async {
                match leader {
                    None => Err(unavailable("no leader is known; is a quorum of the nodes up?")),
                    Some(leader) if leader == self.context.peers.own_id() => here().await,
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

    /// Commits what the scheduler's timers demand, whenever this node leads. Runs until the node stops. A node without
    /// applications never wakes up for it.
    pub async fn run(self: Arc<Self>) {
        let mut leadership = self.context.raft.leadership();
        while let Ok(term) = leadership.wait_for(|now| now.is_leader).await.map(|now| now.term) {
            self.elected_at(term);
            self.until(|all| !all.is_empty()).await;
            let has_quorum =
                self.context.group.quorum_age().is_some_and(|age| age < self.quorum_age_max);
            let due = self.decide(|scheduler, now, all| {
                if !has_quorum {
                    scheduler.restart_timers(now);
                }
                scheduler.tick(now, all)
            });
            if let Ok(Decided { term, result: changes, .. }) = due {
                // The next tick proposes again whatever has failed.
                join_all(changes.into_iter().map(|change| self.commit(term, change))).await;
            }
            sleep(TICK_INTERVAL).await;
        }
    }

    /// When this node first saw that it leads this term. A voter of its quorum has confirmed each renewal of an earlier
    /// leader before it voted, so all those leases began before then.
    fn elected_at(&self, term: u64) -> Duration {
        let mut elected = self.elected.lock();
        elected.take_if(|known| known.term != term);
        elected.get_or_insert_with(|| ForTerm { term, value: self.started.elapsed() }).value
    }

    /// The term that this node leads, once it has applied everything that earlier leaders committed.
    fn term(&self) -> Result<u64> {
        let leadership = *self.context.raft.leadership().borrow();
        let leads = leadership.is_leader && leadership.first_entry_applied;
        leads.then_some(leadership.term).ok_or_else(leader_has_changed)
    }

    /// Calls `decide` with this term's scheduler, the time and the applications. Fails unless this node leads.
    fn decide<T>(
        &self,
        decide: impl FnOnce(&mut Scheduler, Duration, &Applications) -> T,
    ) -> Result<Decided<T>> {
        let mut kept = self.scheduler.lock();
        let term = self.term()?;
        let now = self.started.elapsed();
        let all = self.applications();
        kept.take_if(|known| known.term != term);
        let began = || self.elected_at(term).clamp(now.saturating_sub(HEAD_START_MAX), now);
        let scheduler =
            kept.get_or_insert_with(|| ForTerm { term, value: Scheduler::new(began()) });
        let result = decide(&mut scheduler.value, now, &all);
        Ok(Decided { term, all, result })
    }

    /// Proposes a change, and returns when the application has changed, by this entry or by another one that came
    /// first. A change names the index on which it is based, and has no effect if that is outdated.
    async fn commit(&self, term: u64, change: ApplicationChange) -> Result<()> {
        let change = change.with_time(signed_unix_ms());
        let is_settled = |all: &Applications| match &change {
            ApplicationChange::Step { name, base, .. } => {
                all.get(name).map_or(0, |application| application.index) != *base
            }
            ApplicationChange::Drain { node, is_drained } => {
                all.drained().contains(node) == *is_drained
            }
            ApplicationChange::Operation { name, base, .. } => {
                all.history(name).map_or(0, |history| history.index) != *base
            }
        };
        // The entry is appended only in the term of the decision. Before a later term, another leader may have renewed
        // the grant, which must not be given away then.
        let submitted = self.context.raft.submit_change(term, Change::Application(change.clone()));
        submitted.await.map_err(|error| unavailable(&error))?;
        let settled = timeout(COMMIT_TIMEOUT, self.until(is_settled)).await;
        settled.map_err(|_| unavailable("no quorum answered in time; try again"))?;
        Ok(())
    }

    /// Decides on a guard's report, as the leader. After each committed change, the scheduler sees the report again,
    /// until it has an answer.
    async fn handle_report(&self, report: &Report) -> Result<ReportOutcome> {
        // A new leader waits for its first entry, because a refusal would cost a distant guard another round trip.
        self.context.membership.until_leading().await;
        for _ in 0..ROUNDS_MAX {
            let Decided { term, all, result: decision } =
                self.decide(|scheduler, now, all| scheduler.handle_report(now, all, report))?;
            let decision =
                decision.map_err(|conflict| refused(&format!("run {}", report.name), &conflict))?;
            let index = all.get(&report.name).map_or(0, |application| application.index);
            let epoch = match decision {
                Decision::Change(change) => {
                    self.commit(term, change).await?;
                    continue;
                }
                Decision::Fence => return Ok(ReportOutcome::Fence { index }),
                Decision::Renew(epoch) => self.confirm(term).await.map(|()| Some(epoch))?,
                Decision::Wait => None,
            };
            let revision = self.approval(&report.name).map(|approval| approval.revision);
            return Ok(ReportOutcome::Guard(report.answer(&all, epoch, revision)));
        }
        Err(keeps_changing())
    }

    /// The record by which root has allowed all machines to run the application's definition.
    fn approval(&self, name: &str) -> Option<Approval> {
        self.context.raft.state().approvals().get(name).cloned()
    }

    /// Takes a step of an operation, as the leader.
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
            let Decided { term, all, result: has_lease } =
                self.decide(|scheduler, now, _| scheduler.renew_worker_lease(now, name, *worker))?;
            if !has_lease {
                return Err(refuse(OperationConflict::NotWorker));
            }
            if !all.check_step(name, &step, self.approval(name)).map_err(refuse)? {
                // The step changes nothing, and only renews the worker's lease. That counts only if no other leader can
                // have ended the lease.
                return self.with_index(self.confirm(term)).await;
            }
            let change = all.operation_change(name, step.clone()).with_time(signed_unix_ms());
            match self
                .context
                .peers
                .propose(Change::Application(change), "this operation", COMMIT_TIMEOUT)
                .await
            {
                Err(ChangeFailure::Refused(Refused::ApplicationChanged)) => {}
                proposed => return Ok(ChangeCommitted::Done { index: proposed? }),
            }
        }
        Err(keeps_changing())
    }

    /// Confirms with a quorum that no other leader had been elected when the request arrived. Otherwise a renewal could
    /// keep an instance running beside its successor.
    async fn confirm(&self, term: u64) -> Result<()> {
        let confirmed = self.context.raft.read_index(COMMIT_TIMEOUT).await;
        confirmed.map_err(|error| unavailable(&error))?;
        if self.term()? == term { Ok(()) } else { Err(leader_has_changed()) }
    }

    /// Waits briefly for a standby that is about to be ready, so that a move is not refused for lack of one.
    async fn wait_for_standby(&self, name: &str, to: Option<&str>) -> Result<()> {
        let to = to.map(|to| self.member(to)).transpose()?;
        let deadline = Instant::now() + STANDBY_TIMEOUT;
        loop {
            let Decided { result: is_awaited, .. } =
                self.decide(|scheduler, now, all| scheduler.awaits_standby(now, all, name, to))?;
            if !is_awaited || Instant::now() >= deadline {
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
            self.abandon(name).await?;
        }
        for _ in 0..ROUNDS_MAX {
            let Decided { term, all, result: step } =
                self.decide(|scheduler, now, all| self.plan(scheduler, now, all, name, action))?;
            let Some(step) = step? else { return Ok(()) };
            let Some(application) = all.get(name) else { return Ok(()) };
            let change = ApplicationChange::Step {
                name: name.to_owned(),
                base: application.index,
                step: step.clone(),
            };
            let mut changes = vec![change];
            if let Step::Move(planned) = step {
                // The applications that are tied to this one move with it.
                let followers =
                    self.decide(|scheduler, _, all| scheduler.partner_moves(all, name, planned));
                changes.extend(followers?.result);
            }
            try_join_all(changes.into_iter().map(|change| self.commit(term, change))).await?;
            let all = self.applications();
            let Some(after) = all.get(name) else { return Ok(()) };
            // Another change may have come first. A quick move may be over already.
            let is_done = match step {
                Step::Move(planned) => {
                    after.planned_move == Some(planned) || after.holder() == Some(planned.to)
                }
                Step::Start { reset_version } => {
                    after.goal == Goal::Run
                        && (!reset_version
                            || after.version != application.version
                            || after.version.is_none())
                }
                _ => false,
            };
            if is_done {
                return Ok(());
            }
        }
        Err(keeps_changing())
    }

    /// Ends an operation that cannot be undone, if there is one. By starting the application, the operator accepts the
    /// data as they are.
    async fn abandon(&self, name: &str) -> Result<()> {
        let Decided { term, all, .. } = self.decide(|_, _, _| ())?;
        if all.check_step(name, &OperationStep::Abandon, self.approval(name)).is_ok() {
            self.commit(term, all.operation_change(name, OperationStep::Abandon)).await?;
        }
        Ok(())
    }

    /// Returns the step that carries out an operator's action, or `None` if there is nothing to do.
    fn plan(
        &self,
        scheduler: &Scheduler,
        now: Duration,
        all: &Applications,
        name: &str,
        action: &ApplicationAction,
    ) -> Result<Option<Step>> {
        let application =
            all.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        if let Some(operation) = all.operation(name)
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
                let planned = scheduler.plan_move(now, all, (name, application), node);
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

    /// Marks a node as drained or not, as the leader. A drain is refused if one of the node's applications cannot move.
    async fn handle_drain(&self, node: NodeId, is_drained: bool) -> Result<()> {
        let Decided { term, result: stuck, .. } = self.decide(|scheduler, _, all| {
            let mut leaving = all.all().filter(|(_, one)| is_drained && one.holder() == Some(node));
            leaving.find_map(|(name, application)| {
                let lacks_standby =
                    all.standbys(application).is_empty().then_some(Conflict::NoStandby);
                let conflict =
                    lacks_standby.or_else(|| scheduler.check_movable(all, name).err())?;
                Some(refused(&format!("move {name}"), &conflict))
            })
        })?;
        if let Some(refusal) = stuck {
            return Err(refusal);
        }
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
