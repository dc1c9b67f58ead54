//! Decides which machine runs each application, while this node is the Raft leader.
//!
//! The leader chooses a machine by giving its node a *grant*, whose number is the *epoch*. A *guard*, the process that
//! supervises the application on one machine, renews the grant's lease with each report.
//!
//! The decisions are those of the [`Scheduler`], a state machine without I/O. The [`Coordinator`] feeds it with the
//! guards' reports ([`Coordinator::handle_report`]) and with timer ticks ([`Coordinator::run`]), and proposes the
//! resulting changes to Raft. A change has no effect if another one has come first, so a handler asks the scheduler again
//! until nothing is left to change.
//!
//! [`forwarding`] brings requests from other nodes here, and [`commands`] handles those of operators. [`lease_clock`]
//! says from when a new leader counts the leases, which its predecessor may have renewed up to the election.

mod commands;
mod forwarding;
mod lease_clock;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::lease_clock::LeaseClock;
use super::messages::{ChangeCommitted, ReportOutcome, keeps_changing, unavailable};
use crate::health::HealthView;
use crate::parts::NodeContext;
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationError;
use litefs_py_base::approvals::Approval;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_logic::cluster::Change;
use litefs_py_logic::cluster::applications::{
    ApplicationChange, Applications, Conflict, Decision, Report, Scheduler,
};

/// How often the leader checks for leases that have expired.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a change may take to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often one request may go through the scheduler. It needs a few rounds at most, unless the changes of other
/// requests keep coming first.
const ROUNDS_MAX: usize = 16;

type Result<T> = std::result::Result<T, ApplicationError>;

/// Forwards requests about applications to the leader, and runs the [`Scheduler`] while this node leads.
pub struct Coordinator {
    pub(super) context: Arc<NodeContext>,
    /// The health of the members. It is here for the other modules, which share this struct.
    pub health: Arc<HealthView>,
    clock: LeaseClock,
    /// The scheduler of the last term that this node led. Each term begins with a new one.
    scheduler: Mutex<Option<ForTerm<Scheduler>>>,
}

/// A value that is valid for one Raft term.
struct ForTerm<T> {
    term: u64,
    value: T,
}

/// A result of the scheduler, with the term and the applications from which it was computed.
struct SchedulerOutput<T> {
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

impl Coordinator {
    pub fn new(context: &Arc<NodeContext>, health: &Arc<HealthView>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            health: Arc::clone(health),
            clock: LeaseClock::new(context),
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

    /// Finds a member of the cluster by its name.
    pub fn member(&self, name: &str) -> Result<NodeId> {
        self.context.peers.member_list().by_name(name).ok_or_else(|| {
            ApplicationError::Refused(format!(
                "there is no member {name:?}; litefs-py member list shows them"
            ))
        })
    }

    /// Commits what the scheduler's timers demand, whenever this node leads. Runs until the node stops. It sleeps while
    /// the cluster has no applications.
    pub async fn run(self: Arc<Self>) {
        let mut leadership = self.context.raft.leadership();
        while let Ok(term) = leadership.wait_for(|now| now.is_leader).await.map(|now| now.term) {
            // Record the time of the election now, because the scheduler may start much later.
            self.clock.record_election(term);
            self.until(|applications| !applications.is_empty()).await;
            let is_cut_off = self.clock.is_leader_cut_off(&self.context);
            let due = self.with_scheduler(|scheduler, now, applications| {
                // The guards may be silent only because they cannot reach this leader, so no lease may expire.
                if is_cut_off {
                    scheduler.restart_timers(now);
                }
                scheduler.tick(now, applications)
            });
            if let Ok(SchedulerOutput { term, result: changes, .. }) = due {
                // The next tick proposes again whatever has failed.
                join_all(
                    changes.into_iter().map(|change| self.propose_and_await_change(term, change)),
                )
                .await;
            }
            sleep(TICK_INTERVAL).await;
        }
    }

    /// Decides on a guard's report, as the leader. After each committed change, the scheduler sees the report again,
    /// until it has an answer.
    async fn handle_report(&self, report: &Report) -> Result<ReportOutcome> {
        // A new leader cannot decide until it has applied the first entry of its term. It waits for that here, because a
        // refusal would cost a distant guard another round trip.
        self.context.membership.until_leading().await;
        for _ in 0..ROUNDS_MAX {
            let SchedulerOutput { term, applications, result: decision } =
                self.with_scheduler(|scheduler, now, applications| {
                    scheduler.handle_report(now, applications, report)
                })?;
            let decision =
                decision.map_err(|conflict| refused(&format!("run {}", report.name), &conflict))?;
            let index = applications.get(&report.name).map_or(0, |application| application.index);
            let granted_epoch = match decision {
                Decision::Change(change) => {
                    self.propose_and_await_change(term, change).await?;
                    continue;
                }
                // Before a node gets a grant, it has to *fence* the application's directory, so that the files which are
                // still open there can never be written again. It then sends the report once more, with a confirmation.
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
    ) -> Result<SchedulerOutput<T>> {
        let mut current = self.scheduler.lock();
        let term = self.leading_term()?;
        let now = self.clock.now();
        let applications = self.applications();
        current.take_if(|scheduler| scheduler.term != term);
        let scheduler = current.get_or_insert_with(|| ForTerm {
            term,
            value: Scheduler::new(self.clock.start_of_leases(term, now)),
        });
        let result = decide(&mut scheduler.value, now, &applications);
        Ok(SchedulerOutput { term, applications, result })
    }

    /// Proposes a change, and waits until the application has changed. Success does not mean that this change took
    /// effect, because another one may have come first.
    ///
    /// A change of one application has a `base`: the index of the log entry that last changed it (for an `Operation`, its
    /// history of updates and restores), or 0 if there is none. The change has no effect if that index has moved on.
    async fn propose_and_await_change(&self, term: u64, change: ApplicationChange) -> Result<()> {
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

    /// Confirms with a quorum that this node still leads `term`. Without that, a deposed leader could renew a lease, and
    /// the application would keep running while the new leader starts it elsewhere.
    async fn confirm_leadership(&self, term: u64) -> Result<()> {
        let confirmed = self.context.raft.read_index(COMMIT_TIMEOUT).await;
        confirmed.map_err(|error| unavailable(&error))?;
        if self.leading_term()? == term { Ok(()) } else { Err(leader_has_changed()) }
    }

    /// Awaits a change, and returns a log index that includes it. The requesting node waits for that index.
    async fn applied_index_after(
        &self,
        change: impl Future<Output = Result<()>>,
    ) -> Result<ChangeCommitted> {
        change.await?;
        Ok(ChangeCommitted::Done { index: self.context.raft.state().applied().index })
    }
}
