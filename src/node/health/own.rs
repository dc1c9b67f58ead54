//! Measures this node's health every second, and answers the members that ask for it.
//!
//! The health has two halves. The [`NodeInfo`] is known without waiting for the disk. The [`Condition`] has to be
//! measured: whether the node is ready, which content of large files (*blocks*) it lacks, and the problems that its
//! parts report. Before another node may stop, this one is asked for a *self-test*, which checks more thoroughly.
//!
//! The node also derives from all members' free space how large the *tree* may grow, which is the internal database
//! that stores the ordinary files. A *witness* is a third machine without data, which lets one of two nodes continue
//! alone.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::capacity::{CapacityMeter, MemberCapacity, size_limit};
use super::container;
use super::disk::CheckDepth;
use super::inspection::Inspector;
use super::messages::{
    Capacity, HOLD_TIME, Health, HealthRequest, HealthResponse, NodeInfo, NodeInfoMessage,
    RestartSupport,
};
use super::targets::{NO_ANSWER, TargetWatch};
use super::view::HealthView;
use crate::applications::ApplicationService;
use crate::fd_store;
use crate::incidents::Notifier;
use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use crate::safety::{Clock, Condition, MemberHealth, NoCondition};
use crate::scrub::Scrubber;
use litefs_py_api::Engine;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{BlockStatus, DiskMetrics, ProblemKind, SafetyProblem};
use litefs_py_base::upgrade::UpgradeClaim;
use litefs_py_base::{DatabaseName, NodeId, not_added};
use litefs_py_config::shared_digests;

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a long poll looks for a change of the health.
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);

/// The steps of a self-test run concurrently, with these timeouts.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// Collects this node's health from all its parts.
pub struct OwnHealth {
    context: Arc<NodeContext>,
    /// The last known health of all members, where this node's own is stored too.
    view: Arc<HealthView>,
    config: Arc<RuntimeConfig>,
    applications: Arc<ApplicationService>,
    /// Checks whether this node could use the backup's targets if it became the leader.
    targets: Arc<TargetWatch>,
    /// Looks for resources that run out, and for other problems that the status does not show.
    inspector: Arc<Inspector>,
    /// Sends notifications, and knows which of them fail.
    notifier: Arc<Notifier>,
    /// The engine, which is set by [`Self::start`]. The other nodes can ask before that.
    engine: OnceLock<Weak<dyn Engine>>,
    /// Whether a next daemon can resume this one's mount, and whether that is about to happen.
    restart: Mutex<RestartSupport>,
    /// With this lock, a disk that hangs blocks one thread instead of one for each measurement.
    meter: Arc<tokio::sync::Mutex<CapacityMeter>>,
    /// The result of the last measurement of the free space.
    room: Mutex<Option<Capacity>>,
}

impl OwnHealth {
    pub fn new(
        context: &Arc<NodeContext>,
        view: &Arc<HealthView>,
        config: &Arc<RuntimeConfig>,
        applications: &Arc<ApplicationService>,
        notifier: &Arc<Notifier>,
        scrubber: &Scrubber,
    ) -> Arc<Self> {
        let can_restart = fd_store::is_available();
        Arc::new(Self {
            context: Arc::clone(context),
            view: Arc::clone(view),
            config: Arc::clone(config),
            applications: Arc::clone(applications),
            targets: TargetWatch::new(context, config),
            inspector: Inspector::new(context, config, scrubber),
            notifier: Arc::clone(notifier),
            engine: OnceLock::new(),
            restart: Mutex::new(if can_restart {
                RestartSupport::Possible
            } else {
                RestartSupport::Impossible
            }),
            meter: Arc::default(),
            room: Mutex::default(),
        })
    }

    /// Starts the tasks that measure this node until it stops.
    pub fn start(self: &Arc<Self>, context: &Arc<NodeContext>, engine: &Arc<dyn Engine>) {
        self.engine.get_or_init(|| Arc::downgrade(engine));
        context.tasks.spawn(Arc::clone(&self.targets).run());
        context.tasks.spawn(Arc::clone(&self.inspector).run(Arc::clone(engine)));
        let this = Arc::clone(self);
        context.tasks.spawn(async move {
            loop {
                let condition = this.measure().await;
                // The disk and the round trip stay `None`. The view adds this node's disk when it is read.
                let health = MemberHealth {
                    condition,
                    clock: Some(Clock::at(signed_unix_ms())),
                    witness_clock: this.context.raft.witness_unix_ms().map(Clock::at),
                    ..MemberHealth::unknown(NoCondition::NoAnswer)
                };
                this.view.note(this.context.peers.own_id(), health, this.message().standing);
                this.limit_files();
                sleep(MEASURE_INTERVAL).await;
            }
        });
    }

    pub fn engine(&self) -> Option<Arc<dyn Engine>> {
        self.engine.get()?.upgrade()
    }

    /// Makes this node's health say that its daemon is restarting now.
    pub(super) fn begin_restart(&self) {
        *self.restart.lock() = RestartSupport::Announced;
    }

    /// Answers a request for this node's health. [`HealthRequest::Exercise`] asks for the self-test.
    ///
    /// A long poll is held until the stamp, a hash of the health, differs from the one in the request.
    pub async fn answer(self: &Arc<Self>, request: HealthRequest) -> HealthResponse {
        let began = Instant::now();
        let callers_stamp =
            if let HealthRequest::Change(stamp) = request { Some(stamp) } else { None };
        loop {
            let condition = self.condition(request == HealthRequest::Exercise).await;
            let health = Health { message: self.message(), condition };
            let stamp = health.stamp();
            let has_changed = callers_stamp != Some(stamp);
            if has_changed || began.elapsed() >= HOLD_TIME {
                return HealthResponse {
                    health: has_changed.then_some(health),
                    stamp,
                    held_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
                    sync_ms: self.view.disk.condition().sync_ms,
                    unix_ms: signed_unix_ms(),
                    witness_unix_ms: self.context.raft.witness_unix_ms(),
                    data: self.context.raft.fingerprint(),
                };
            }
            sleep(CHANGE_INTERVAL).await;
        }
    }

    /// Returns the half of the health that never waits for the disk.
    pub fn message(&self) -> NodeInfoMessage {
        let config = self.config.running();
        let standing = NodeInfo {
            digests: shared_digests(&config),
            has_files: config.has_files(),
            restart: *self.restart.lock(),
            room: *self.room.lock(),
            disk: self.view.disk.condition(),
        };
        NodeInfoMessage { standing: Some(standing), ..NodeInfoMessage::default() }
    }

    /// Returns the condition as it was last measured, or as it is after a self-test.
    async fn condition(self: &Arc<Self>, runs_self_test: bool) -> Result<Condition, NoCondition> {
        if !runs_self_test {
            return self.view.member(self.context.peers.own_id()).condition;
        }
        // The node does now what it will have to do when another one has stopped, so that a full disk shows before the
        // stop. The timeouts of `_disk` and `_inspection` are ignored: a slow disk is reported as a fault anyway, and a
        // slow inspection leaves its last findings in place.
        let engine = self.engine().ok_or(NoCondition::NoAnswer)?;
        let (barrier, witness, targets, _disk, _inspection) = tokio::join!(
            engine.barrier(BARRIER_TIMEOUT),
            timeout(STEP_TIMEOUT, self.context.raft.refresh_witness()),
            timeout(STEP_TIMEOUT, self.targets.inspect(CheckDepth::SelfTest)),
            timeout(STEP_TIMEOUT, self.view.disk.inspect(CheckDepth::SelfTest)),
            timeout(STEP_TIMEOUT, self.inspector.inspect(Arc::clone(&engine))),
        );
        let mut condition = self.measure().await?;
        condition.not_ready = condition.not_ready.or(barrier.err().map(|why| why.to_string()));
        condition.backup_obstacle = targets.unwrap_or_else(|_| Some(NO_ANSWER.to_owned()));
        if witness.is_err()
            && let Some(status) = &mut condition.witness
        {
            status.problem = Some("the witness does not answer".to_owned());
        }
        Ok(condition)
    }

    /// Measures the free space and the condition on a thread that may block, and gives up after a timeout.
    async fn measure(self: &Arc<Self>) -> Result<Condition, NoCondition> {
        let this = Arc::clone(self);
        let measured = async move {
            let mut meter = Arc::clone(&this.meter).lock_owned().await;
            let measure = move || {
                let room = this.measure_room(&mut meter);
                *this.room.lock() = room;
                this.measure_condition()
            };
            tokio::task::spawn_blocking(measure).await.map_err(NoCondition::failed)?
        };
        timeout(MEASURE_TIMEOUT, measured).await.unwrap_or(Err(NoCondition::NoAnswer))
    }

    /// Assembles the condition from the engine's status and the node's parts. This may wait for the disk.
    fn measure_condition(&self) -> Result<Condition, NoCondition> {
        let status = self.engine().ok_or(NoCondition::NoAnswer)?.status();
        let joining = || "it began without a log, and may not vote yet".to_owned();
        let not_ready = status
            .stuck
            .or(status.not_ready.into_iter().next())
            .or_else(|| (!self.context.raft.may_vote()).then(joining));
        // If this node's databases contradict its log, the tree cannot be read. The checks that need it are then skipped
        // instead of failing, so that the other members still get a condition that reports the contradiction.
        let files = match self.context.files.get() {
            Some(files) if !self.context.databases.has_other_history() => Some(files),
            _ => None,
        };
        let blocks = match files {
            Some(files) => files.fetcher.count_blocks().map_err(NoCondition::failed)?,
            None => BlockStatus::default(),
        };
        let unreachable = status.members.into_iter().filter(|member| !member.reachable);
        // Collect the problems that the node's parts report.
        let mut problems = self.applications.problems();
        problems.extend(
            self.context.files.get().iter().flat_map(|files| files.locks.problems(&status.name)),
        );
        problems.extend(self.inspector.problems());
        problems.extend(self.notifier.problems());
        problems.extend(container::problems(&status.name));
        if files.map_or(Ok(false), |files| files.has_set_aside()).map_err(NoCondition::failed)? {
            let text = "lost+found on the mount has writes that did not reach their files";
            problems.push(SafetyProblem::new(ProblemKind::LostAndFound, "", text));
        }
        // A file lists the applications that this machine's setup has not added. One that exists by now is no problem.
        for (name, why) in not_added::read(&self.context.config.data_dir) {
            if status.applications.iter().all(|known| known.name != name) {
                let text = format!("{name}: {} has not added it: {why}", status.name);
                problems.push(SafetyProblem::new(ProblemKind::ApplicationNotAdded, &name, text));
            }
        }
        // This file says that the machine has taken its turn in a rolling upgrade.
        let claim =
            UpgradeClaim::read(&self.context.config.data_dir).map_err(NoCondition::failed)?;
        // The status has the differences that all members have found, and this node reports only its own. One that
        // names this node alone is between its files and its log.
        let mut data_differences = self.view.own_data_differences();
        let differences = status.data_differences.into_iter();
        data_differences
            .extend(differences.filter(|difference| difference.nodes == [&*status.name]));
        Ok(Condition {
            not_ready,
            blocks,
            unpublished_files: status.unpublished_files.len(),
            guards: self.applications.findings(),
            problems,
            witness: status.witness,
            upgrade: claim.map(|claim| claim.stage),
            unreachable: unreachable.map(|member| member.name).collect(),
            data_differences,
            backup_obstacle: self.targets.obstacle(),
        })
    }

    /// Measures how much room the disk has for the tree. Returns `None` if the file system does not report its size.
    fn measure_room(&self, meter: &mut CapacityMeter) -> Option<Capacity> {
        // The tree's size is read before the free space. If the tree grows in between, the result is then too small,
        // which is safe, and not too large.
        let tree = self.context.databases.find(&DatabaseName::tree());
        let tree_bytes = tree.map_or(0, |tree| {
            u64::from(tree.store().pages()) * u64::from(tree.store().page_size())
        });
        let disk = rustix::fs::statvfs(&self.context.config.data_dir)
            .ok()
            .filter(|disk| disk.f_blocks > 0)?;
        let [bytes, free] =
            [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        Some(meter.measure(DiskMetrics { bytes, free }, tree_bytes))
    }

    /// Sets the size limit of the tree from the members' last reports, so that files fill no member's disk.
    pub(super) fn limit_files(&self) {
        let Some(files) = self.context.files.get() else { return };
        let known = self.context.peers.known();
        let member = |id: &NodeId| MemberCapacity {
            name: known.name_of(*id),
            is_voter: known.voters.contains(id),
            is_up: self.context.peers.is_up(*id),
            room: self.view.last_room(*id),
        };
        let members: Vec<_> = known.members.keys().map(member).collect();
        files.set_size_limit(size_limit(&members, self.context.peers.witness_votes()));
    }
}
