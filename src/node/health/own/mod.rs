//! Measures this node's health every second, and answers the members that ask for it.
//!
//! A node's [`Health`] has two halves:
//!
//! - The [`NodeInfo`] is known without waiting for the disk, and is put together for each answer.
//! - The [`Condition`] has to be measured: whether the node is ready, which content of large files (*blocks*) it lacks,
//!   and the problems that its parts report. The [`HealthView`] stores the latest one in a [`MemberHealth`], beside
//!   the node's clock.
//!
//! Before another node may stop, this one is asked for a *self-test*, which measures afresh and more thoroughly. A
//! *witness* is a third machine without data, which lets one of two nodes continue alone.

mod tree_size;

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::capacity::CapacityMeter;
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
use crate::safety::{Clock, Condition, MemberHealth, UnknownBecause};
use crate::scrub::Scrubber;
use litefs_py_api::Engine;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{BlockStatus, DataDifference, ProblemKind, SafetyProblem};
use litefs_py_base::not_added;
use litefs_py_base::upgrade::UpgradeClaim;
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
    /// How much space the disk had for ordinary files at the last measurement.
    capacity: Mutex<Option<Capacity>>,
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
            capacity: Mutex::default(),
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
                let condition = this.measure_with_timeout().await;
                // The view adds this node's disk when it is read.
                let health = MemberHealth {
                    condition,
                    clock: Some(Clock::at(signed_unix_ms())),
                    witness_clock: this.context.raft.witness_unix_ms().map(Clock::at),
                    disk: None,
                    round_trip: None,
                };
                this.view.note(this.context.peers.own_id(), health, Some(this.node_info()));
                this.update_file_size_limit();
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

    /// Answers a request for this node's health.
    ///
    /// A long poll is held until the stamp, a hash of the health, differs from the one in the request.
    pub async fn answer(self: &Arc<Self>, request: HealthRequest) -> HealthResponse {
        let began = Instant::now();
        let callers_stamp =
            if let HealthRequest::WaitForChange(stamp) = request { Some(stamp) } else { None };
        loop {
            let condition = if request == HealthRequest::SelfTest {
                self.run_self_test().await
            } else {
                self.view.member(self.context.peers.own_id()).condition
            };
            let health = Health { envelope: self.node_info_message(), condition };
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
                    fingerprint: self.context.raft.fingerprint(),
                };
            }
            sleep(CHANGE_INTERVAL).await;
        }
    }

    /// Returns the [`NodeInfo`] in the wrapper in which it is sent.
    pub fn node_info_message(&self) -> NodeInfoMessage {
        NodeInfoMessage { info: Some(self.node_info()), ..NodeInfoMessage::default() }
    }

    fn node_info(&self) -> NodeInfo {
        let config = self.config.running();
        NodeInfo {
            digests: shared_digests(&config),
            has_files: config.has_files(),
            restart: *self.restart.lock(),
            capacity: *self.capacity.lock(),
            disk: self.view.disk.condition(),
        }
    }

    /// Does now what the node will have to do when another one has stopped, so that a full disk shows before the stop.
    async fn run_self_test(self: &Arc<Self>) -> Result<Condition, UnknownBecause> {
        // The timeouts of `_disk` and `_inspection` are ignored: a slow disk is reported as a fault anyway, and a slow
        // inspection leaves its last findings in place.
        let engine = self.engine().ok_or(UnknownBecause::NoAnswer)?;
        let (barrier, witness, targets, _disk, _inspection) = tokio::join!(
            engine.barrier(BARRIER_TIMEOUT),
            timeout(STEP_TIMEOUT, self.context.raft.refresh_witness()),
            timeout(STEP_TIMEOUT, self.targets.inspect(CheckDepth::SelfTest)),
            timeout(STEP_TIMEOUT, self.view.disk.probe_once(CheckDepth::SelfTest)),
            timeout(STEP_TIMEOUT, self.inspector.inspect(Arc::clone(&engine))),
        );
        let mut condition = self.measure_with_timeout().await?;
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
    async fn measure_with_timeout(self: &Arc<Self>) -> Result<Condition, UnknownBecause> {
        let this = Arc::clone(self);
        let measured = async move {
            let mut meter = Arc::clone(&this.meter).lock_owned().await;
            let measure = move || {
                let capacity = this.measure_capacity(&mut meter);
                *this.capacity.lock() = capacity;
                this.assemble_condition()
            };
            tokio::task::spawn_blocking(measure).await.map_err(UnknownBecause::failed)?
        };
        timeout(MEASURE_TIMEOUT, measured).await.unwrap_or(Err(UnknownBecause::NoAnswer))
    }

    /// Assembles the condition from the engine's status and the node's parts. This may wait for the disk.
    fn assemble_condition(&self) -> Result<Condition, UnknownBecause> {
        let status = self.engine().ok_or(UnknownBecause::NoAnswer)?.status();
        let not_ready = status.stuck.or(status.not_ready.into_iter().next());
        let not_ready = not_ready.or_else(|| self.why_cannot_vote());
        // If this node's databases contradict its log, the ordinary files cannot be read. The checks that need them are
        // then skipped, so that the other members still get a condition that reports the contradiction.
        let files = match self.context.files.get() {
            Some(files) if !self.context.databases.has_other_history() => Some(files),
            _ => None,
        };
        let blocks = match files {
            Some(files) => files.fetcher.count_blocks().map_err(UnknownBecause::failed)?,
            None => BlockStatus::default(),
        };
        let unreachable = status.members.into_iter().filter(|member| !member.reachable);
        let mut problems = self.problems_of_parts(&status.name);
        let has_lost_and_found = match files {
            Some(files) => files.has_lost_and_found_files().map_err(UnknownBecause::failed)?,
            None => false,
        };
        if has_lost_and_found {
            let text = "lost+found on the mount has writes that did not reach their files";
            problems.push(SafetyProblem::new(ProblemKind::LostAndFound, "", text));
        }
        problems.extend(self.applications_not_added(&status.name, &status.applications));
        // This file says that the machine has taken its turn in a rolling upgrade.
        let claim =
            UpgradeClaim::read(&self.context.config.data_dir).map_err(UnknownBecause::failed)?;
        let data_differences = self.own_data_differences(&status.name, status.data_differences);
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

    fn why_cannot_vote(&self) -> Option<String> {
        (!self.context.raft.may_vote())
            .then(|| "it began without a log, and may not vote yet".to_owned())
    }

    fn problems_of_parts(&self, own_name: &str) -> Vec<SafetyProblem> {
        let mut problems = self.applications.problems();
        problems.extend(
            self.context.files.get().iter().flat_map(|files| files.locks.problems(own_name)),
        );
        problems.extend(self.inspector.problems());
        problems.extend(self.notifier.problems());
        problems.extend(container::problems(own_name));
        problems
    }

    /// When this machine's setup fails to add an application to the cluster, it notes that in a file. This reports those
    /// that the cluster still lacks.
    fn applications_not_added(
        &self,
        own_name: &str,
        applications: &[ApplicationStatus],
    ) -> Vec<SafetyProblem> {
        let mut problems = Vec::new();
        for (name, why) in not_added::read(&self.context.config.data_dir) {
            if applications.iter().all(|known| known.name != name) {
                let text = format!("{name}: {own_name} has not added it: {why}");
                problems.push(SafetyProblem::new(ProblemKind::ApplicationNotAdded, &name, text));
            }
        }
        problems
    }

    /// The differences that this node has found itself: between its data and another member's, and between its database
    /// files and its Raft log. The engine reports the latter as differences that name this node alone.
    fn own_data_differences(
        &self,
        own_name: &str,
        from_engine: Vec<DataDifference>,
    ) -> Vec<DataDifference> {
        let mut own = self.view.own_data_differences();
        let is_against_own_log = |difference: &DataDifference| difference.nodes == [own_name];
        own.extend(from_engine.into_iter().filter(is_against_own_log));
        own
    }
}
