//! Handles the reports of the guards on this machine.
//!
//! A *guard* is the process that supervises one application. It may run an *instance* of it only while this node has a
//! *grant* from the Raft leader. The grant's number is its *epoch*, which is the index of its log entry. The guard
//! reports to this node twice a second, and each report renews the grant's lease. [`Guards::report`] takes these steps:
//!
//! 1. `record_report` stores the report, and refuses a second guard of the same application.
//! 2. `report_for_leader` adds what only the node knows, such as its lag.
//! 3. If the instance has stopped, `replicate_last_writes` commits its last writes before the grant is released.
//! 4. `send_to_leader` passes the report on. Before a new grant, the leader demands a *fence*: no file handle that is
//!    open in the application's directory may write again. The node does that in `fence`, and sends the report once
//!    more.
//! 5. `complete_answer` adds the node's part to the leader's answer. It lets a new instance start only when the
//!    directory is up to date and free of old locks.
//!
//! The last report of each guard also tells where its instance listens, and which problems the guard has found.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::coordinator::Coordinator;
use super::messages::{ReportOutcome, keeps_changing, unavailable};
use super::write_behind::{CommitWait, WriteBehind};
use crate::parts::NodeContext;
use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::{
    ApplicationError, ClientSources, GuardAnswer, GuardFindings, GuardReport, InstanceReport,
};
use litefs_py_base::engine::{ProblemKind, SafetyProblem};
use litefs_py_files::Files;
use litefs_py_logic::cluster::applications::{
    Applications, FenceConfirmation, Grant, Guard, Report,
};
use litefs_py_mesh::client_source::DroppedClients;
use litefs_py_mesh::open_requests::{OpenRequests, RequestTracker};

/// A second guard of the same application is refused unless the first one has been silent for this long.
const SILENCE_OF_DEAD_GUARD: Duration = Duration::from_millis(1500);

/// The warnings of a guard that has been silent for longer are out of date.
const WARNING_AGE_MAX: Duration = Duration::from_secs(10);

/// How long one report waits for this node to catch up. The next one waits again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a new client waits until this node has applied all commits. After that, it is sent elsewhere or waits again.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that is further behind gets no grant.
const LAG_MAX: Duration = Duration::from_secs(2);

/// How often one report may be answered with a demand for a fence. A fence has to be repeated if another guard has
/// changed the application in the meantime.
const FENCES_MAX: usize = 4;

/// How long a stopping node waits for its instances. This covers a guard's default `--stop-timeout`, and leaves time for
/// the rest of the stop within the 30 s that the node's systemd unit and its Compose file allow.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type Result<T> = std::result::Result<T, ApplicationError>;

/// The work that prepares an application's directory for an epoch. Several reports can await the same work. The error
/// says what is in the way.
type Preparation = Shared<BoxFuture<'static, std::result::Result<(), String>>>;

/// A value that is valid for one epoch of an application.
struct ForEpoch<T> {
    epoch: u64,
    value: T,
}

/// What this node knows of the local guard of one application.
struct LocalGuard {
    reported_at: Instant,
    last_report: GuardReport,
    /// Measures how long the application waits for commits, for a note in the status.
    commit_wait: CommitWait,
    /// The requests that other nodes have forwarded to its instance.
    requests: Arc<OpenRequests>,
    /// Tracks the forwarded clients whose connections were dropped, for a note in the status.
    dropped_clients: Arc<DroppedClients>,
    /// Held while a report is handled. Otherwise a delayed report could fence the directory after a later one has let an
    /// instance start, and that instance could not write.
    report_lock: Arc<tokio::sync::Mutex<()>>,
}

/// What the node needs in order to connect a client that another node has forwarded to an instance on this machine.
pub struct InstancePort {
    pub address: SocketAddr,
    /// How the client's own address can be used as the source of the connection, if at all.
    pub sources: Option<ClientSources>,
    pub dropped_clients: Arc<DroppedClients>,
    /// Counts this connection among the instance's open requests.
    pub tracker: RequestTracker,
}

/// The state of all guards on this machine. It exists once the mount is up.
pub struct Guards {
    context: Arc<NodeContext>,
    coordinator: Arc<Coordinator>,
    /// The replicated directories and ordinary files.
    files: Arc<Files>,
    /// Lets an application's changes return before a quorum has them, while its answers to clients wait for that.
    pub write_behind: WriteBehind,
    /// The index of the first log entry after this daemon created the mount, or 0 if it resumed an earlier daemon's
    /// mount. An instance whose epoch is lower was started earlier, and has its files open on a mount that is gone.
    first_index_of_mount: u64,
    /// The guards, by the names of their applications.
    by_name: Mutex<HashMap<String, LocalGuard>>,
    /// For each application, the preparation of the last epoch that began here.
    preparations: Mutex<HashMap<String, ForEpoch<Preparation>>>,
    /// For each application, the last epoch whose guard was told to end it.
    ending_epochs: Mutex<HashMap<String, u64>>,
    /// For each application, the random id of the last restart that an operator requested.
    restarts: Mutex<HashMap<String, ForEpoch<u32>>>,
    /// The node is stopping, so each guard is told to end its instance.
    is_mount_ending: AtomicBool,
}

impl Guards {
    /// `is_new_mount` is false if this daemon has resumed the mount of the previous one.
    pub fn new(
        context: &Arc<NodeContext>,
        coordinator: &Arc<Coordinator>,
        files: Arc<Files>,
        is_new_mount: bool,
    ) -> Self {
        let applied = context.databases.applied().borrow().index;
        let first_index_of_mount = if is_new_mount { applied + 1 } else { 0 };
        Self {
            context: Arc::clone(context),
            coordinator: Arc::clone(coordinator),
            write_behind: WriteBehind {
                databases: Arc::clone(&context.databases),
                files: Arc::clone(&files),
            },
            files,
            first_index_of_mount,
            by_name: Mutex::default(),
            preparations: Mutex::default(),
            ending_epochs: Mutex::default(),
            restarts: Mutex::default(),
            is_mount_ending: AtomicBool::new(false),
        }
    }

    /// Tells the guards to end their instances, and waits until this node's grants are released. The node gets no new
    /// one, because it is stopping.
    pub async fn hand_over(&self) {
        self.is_mount_ending.store(true, Ordering::Relaxed);
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while let Some(application) = self.held_application() {
            if Instant::now() >= deadline {
                return tracing::warn!(
                    application,
                    "an application has not stopped in time, and loses its files"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns an application whose grant this node still has, and whose release is worth waiting for. Even with a dead
    /// guard it is, because the grant then expires. Without a quorum no grant can be released, so the result is `None`.
    fn held_application(&self) -> Option<String> {
        let applications = self.coordinator.applications();
        let own_id = self.context.peers.own_id();
        let (name, _) =
            applications.all().find(|(_, application)| application.grant_on(own_id).is_some())?;
        self.context.membership.reaches_majority().then(|| name.clone())
    }

    /// Returns where the instance of `epoch` listens, if it runs here and takes new clients. The epoch is checked so
    /// that no client reaches an instance of another one. `port_index` selects one of the application's ports.
    pub fn address_of(&self, name: &str, epoch: u64, port_index: usize) -> Option<InstancePort> {
        let applications = self.coordinator.applications();
        let is_ending = applications.get(name)?.is_ending_on(self.context.peers.own_id());
        if is_ending || applications.holder_in(name, epoch).is_none() {
            return None;
        }
        let ready = InstanceReport::Running { epoch, is_ready: true };
        let guards = self.by_name.lock();
        let LocalGuard { last_report, requests, dropped_clients, .. } = guards.get(name)?;
        // A guard closes the ports while a new release is being tested, and before it stops its instance.
        if last_report.instance != ready || last_report.has_closed_ports() {
            return None;
        }
        // `to` is the address of the first port, and `further_to` has those of the others.
        let mut addresses = last_report.to.iter().chain(&last_report.further_to);
        let address = addresses.nth(port_index)?.parse().ok()?;
        Some(InstancePort {
            address,
            sources: last_report.sources.clone(),
            dropped_clients: Arc::clone(dropped_clients),
            tracker: requests.track(),
        })
    }

    /// Waits until readers on this node see all that was committed in an application's directory before the call. A
    /// client then finds what it has written through the instance of another machine.
    pub async fn barrier(&self, name: &str) -> Result<()> {
        let applications = self.coordinator.applications();
        let application =
            applications.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        // Wait for the Raft log, then for the directory's databases, and then for the kernel's cache of ordinary files.
        let catch_up = async {
            let visibility = self.context.databases.visibility();
            let index = visibility
                .until_applied(BARRIER_TIMEOUT)
                .await
                .map_err(|error| unavailable(&error))?;
            visibility.until_directory_shows(&application.options.directory, index).await;
            self.files.cache.until_cache_is_current().await.map_err(|error| unavailable(&error))
        };
        timeout(BARRIER_TIMEOUT, catch_up)
            .await
            .map_err(|_| unavailable("this node is behind its leader"))?
    }

    /// Puts a new restart id into the answers to the guard, which then restarts the instance of `epoch`.
    pub fn request_restart(&self, name: &str, epoch: u64) {
        self.restarts.lock().insert(name.to_owned(), ForEpoch { epoch, value: rand::random() });
    }

    fn requested_restart(&self, name: &str, epoch: u64) -> Option<u32> {
        self.restarts
            .lock()
            .get(name)
            .filter(|restart| restart.epoch == epoch)
            .map(|restart| restart.value)
    }

    /// Whether an instance is ready that was started after the last [`Self::request_restart`].
    pub fn has_restarted(&self, name: &str, epoch: u64) -> bool {
        let requested = self.requested_restart(name, epoch);
        self.by_name.lock().get(name).is_some_and(|LocalGuard { last_report, .. }| {
            last_report.instance == InstanceReport::Running { epoch, is_ready: true }
                && last_report.findings.as_ref().and_then(|findings| findings.restart) == requested
        })
    }

    /// The port that the application's guard has last reported.
    pub fn port_of(&self, name: &str) -> Option<u16> {
        self.by_name.lock().get(name)?.last_report.port
    }

    /// The problems that the guards have recently reported. Each text begins with the name of its application and a
    /// colon.
    pub fn problems(&self) -> Vec<SafetyProblem> {
        let guards = self.by_name.lock();
        let node = &self.context.config.node.name;
        let mut problems = Vec::new();
        for (name, LocalGuard { reported_at, last_report, .. }) in &*guards {
            if reported_at.elapsed() >= WARNING_AGE_MAX {
                continue;
            }
            let mut add = |kind, what: String| {
                problems.push(SafetyProblem::new(kind, name, format!("{name}: {what}")));
            };
            for why in &last_report.gaps {
                add(
                    ProblemKind::ApplicationUnprotected,
                    format!("it is not protected on {node}: {why}"),
                );
            }
            if let Some(why) = &last_report.obstacle {
                add(ProblemKind::NoStandby, format!("{node} is no standby: {why}"));
            }
            if let Some(why) =
                last_report.findings.as_ref().and_then(|findings| findings.trouble.as_ref())
            {
                add(
                    ProblemKind::ApplicationUnhealthy,
                    format!("it is not fully working on {node}: {why}"),
                );
            }
        }
        problems.sort_by(|one, other| one.text.cmp(&other.text));
        problems
    }

    /// What the guards have recently found out about their applications, by name, with this node's own notes added.
    pub fn findings(&self) -> BTreeMap<String, GuardFindings> {
        let guards = self.by_name.lock();
        let recent =
            guards.iter().filter(|(_, guard)| guard.reported_at.elapsed() < WARNING_AGE_MAX);
        let findings = |(name, guard): (&String, &LocalGuard)| {
            let mut findings = guard.last_report.findings.clone()?;
            findings
                .notes
                .extend(guard.commit_wait.note(Instant::now(), guard.last_report.commits_behind));
            // The guard may have the same note already, for the clients that it forwards itself.
            let dropped =
                guard.dropped_clients.note().filter(|note| !findings.notes.contains(note));
            findings.notes.extend(dropped);
            Some((name.clone(), findings))
        };
        recent.filter_map(findings).collect()
    }

    /// Handles one report of a guard, and returns whether and in which epoch it may run the application.
    pub async fn report(&self, name: &str, from_guard: GuardReport) -> Result<GuardAnswer> {
        let report_lock = self.record_report(name, &from_guard).await?;
        let report_lock = Arc::new(report_lock.lock_owned().await);
        self.check_disk(name, &from_guard.instance)?;
        self.write_behind.apply_report(&from_guard);
        let answer = self.send_to_leader(name, &from_guard, &report_lock).await;
        if let Ok(GuardAnswer { epoch: Some(epoch), is_ending: true, .. }) = answer {
            self.ending_epochs.lock().insert(name.to_owned(), epoch);
        }
        // Forget a guard that is exiting and has no grant left, or that was refused. A guard with an obstacle also sets
        // `is_leaving`, but only to get no grant, and it keeps running.
        let is_exiting = from_guard.is_leaving && from_guard.obstacle.is_none();
        let has_left = is_exiting && answer.as_ref().is_ok_and(|answer| answer.epoch.is_none());
        if has_left || matches!(answer, Err(ApplicationError::Refused(_))) {
            self.by_name.lock().remove(name);
        }
        answer
    }

    /// Refuses to renew the lease of an instance that was told to end, while the disk or the mount hangs. Such an
    /// instance may never finish stopping, so it gets only the rest of its lease for that.
    fn check_disk(&self, name: &str, instance: &InstanceReport) -> Result<()> {
        let InstanceReport::Running { epoch, .. } = instance else { return Ok(()) };
        let is_ending = self.ending_epochs.lock().get(name) == Some(epoch);
        if is_ending && let Some(fault) = self.coordinator.health.disk.blocking_fault() {
            return Err(unavailable(&format!(
                "the node does not renew the lease, because {fault}"
            )));
        }
        Ok(())
    }

    /// Records a report, and returns the lock that serializes this application's reports. If the last report came from
    /// another guard process, this waits to see whether that rival is dead, and fails if it is not.
    async fn record_report(
        &self,
        name: &str,
        report: &GuardReport,
    ) -> Result<Arc<tokio::sync::Mutex<()>>> {
        // Each guard process has a random number, `report.guard`.
        let last_report_of_rival = |guards: &HashMap<String, LocalGuard>| {
            guards
                .get(name)
                .filter(|guard| guard.last_report.guard != report.guard)
                .map(|guard| guard.reported_at)
        };
        let rival_report_before_wait = last_report_of_rival(&self.by_name.lock());
        if let Some(reported_at) = rival_report_before_wait {
            sleep(SILENCE_OF_DEAD_GUARD.saturating_sub(reported_at.elapsed())).await;
        }
        // The rival is alive if it has reported again during the wait, or if a report of it is still being handled.
        let mut guards = self.by_name.lock();
        let previous = guards.get(name);
        let is_report_in_progress =
            previous.is_some_and(|guard| guard.report_lock.try_lock().is_err());
        let is_rival_alive = last_report_of_rival(&guards).is_some_and(|reported_at| {
            Some(reported_at) != rival_report_before_wait || is_report_in_progress
        });
        if is_rival_alive {
            return Err(ApplicationError::Refused(format!(
                "cannot run {name}: another guard of it is running on this machine; stop that one first"
            )));
        }

        // Store the report, and carry the rest of the state over from the previous one.
        let report_lock = previous.map_or_default(|guard| Arc::clone(&guard.report_lock));
        let reported_at = Instant::now();
        let mut commit_wait = match previous {
            Some(guard) if guard.last_report.commits_behind == report.commits_behind => {
                guard.commit_wait
            }
            // The measurement starts anew when write-behind for commits is turned on or off.
            _ => CommitWait::default(),
        };
        commit_wait.measure(reported_at, || {
            self.context.databases.commit_wait_in(&report.options.directory)
        });
        let requests = previous.map_or_default(|guard| Arc::clone(&guard.requests));
        requests.set_draining(report.has_closed_ports());
        let guard = LocalGuard {
            reported_at,
            last_report: report.clone(),
            commit_wait,
            requests,
            dropped_clients: previous.map_or_default(|guard| Arc::clone(&guard.dropped_clients)),
            report_lock: Arc::clone(&report_lock),
        };
        guards.insert(name.to_owned(), guard);
        Ok(report_lock)
    }

    /// Sends a report to the leader, and fences the directory as often as the leader demands that.
    async fn send_to_leader(
        &self,
        name: &str,
        from_guard: &GuardReport,
        report_lock: &Arc<tokio::sync::OwnedMutexGuard<()>>,
    ) -> Result<GuardAnswer> {
        let mut report = self.report_for_leader(name, from_guard)?;
        self.replicate_last_writes(&report).await?;
        for _ in 0..FENCES_MAX {
            match self.coordinator.send_report(&report).await? {
                ReportOutcome::Guard(answer) => {
                    return Ok(self.complete_answer(&report, from_guard, answer).await);
                }
                ReportOutcome::Fence { index } => {
                    report.fenced = self.fence(name, index, report_lock).await?;
                }
            }
        }
        Err(keeps_changing())
    }

    /// Converts a guard's report into the one for the leader, and adds what only the node knows. Fails if the guard's
    /// options are not possible in this cluster.
    fn report_for_leader(&self, name: &str, report: &GuardReport) -> Result<Report> {
        let GuardReport { options, version, instance, is_leaving, is_cut_off, .. } = report.clone();
        // `--prefer` has to name a member. Options that the cluster has already are not checked again, so that an
        // application keeps running when its preferred member is removed.
        let has_new_options = self
            .coordinator
            .applications()
            .get(name)
            .is_none_or(|application| application.options != options);
        if has_new_options && let Some(preferred) = options.preferred.as_deref() {
            self.coordinator.member(preferred)?;
        }
        if report.every_machine {
            let cluster_version = self.context.raft.cluster_version();
            cluster_version
                .require(ClusterVersion::V6, "--every-machine")
                .map_err(|error| unavailable(&error))?;
        }
        let is_preferred = options.preferred.as_ref() == Some(&self.context.config.node.name);
        // A node is fit for a grant if it may write, and its data is current and agrees with the Raft log.
        let is_fit = !self.context.databases.shared().is_read_only()
            && !self.context.databases.is_catching_up()
            && !self.context.databases.has_other_history()
            && !self.context.tasks.is_stopping()
            && self.context.group.lag().is_some_and(|lag| lag < LAG_MAX);
        // `steady_for` says for how long the disk has been faulty, or else healthy.
        let (disk_fault, steady_for) = self.coordinator.health.disk.steady_fault();
        let findings = report.findings.as_ref();
        Ok(Report {
            name: name.to_owned(),
            node: self.context.peers.own_id(),
            options,
            every_machine: report.every_machine,
            guard: Guard { version, is_preferred },
            instance,
            is_leaving,
            is_fit,
            is_cut_off,
            has_disk_fault: disk_fault.is_some(),
            disk_steady_ms: u64::try_from(steady_for.as_millis()).unwrap_or(u64::MAX),
            fenced: None,
            // The applications that have to run on the same machine.
            with: findings.map_or_default(|findings| findings.with.clone()),
            revision: findings.and_then(|findings| findings.revision),
            definition: findings.and_then(|findings| findings.definition.clone()),
            // A path outside the mount with data, which a move would leave behind.
            left_behind: findings.and_then(|findings| findings.left_behind.first().cloned()),
            holds_clients: findings.is_some_and(|findings| findings.can_close_ports),
        })
    }

    /// If the report gives up this node's grant, waits until a quorum has the stopped instance's last writes. The leader
    /// releases the grant on this report, and the next instance must find those writes.
    async fn replicate_last_writes(&self, report: &Report) -> Result<()> {
        let applications = self.coordinator.applications();
        let Some(application) = applications.get(&report.name) else { return Ok(()) };
        // `Idle` means that no instance runs, and that the guard will use no epoch up to `last_epoch`.
        let InstanceReport::Idle { last_epoch, .. } = &report.instance else { return Ok(()) };
        let is_given_up = |grant: &Grant| grant.epoch <= *last_epoch;
        let Some(grant) = application.grant_on(report.node).filter(is_given_up) else {
            return Ok(());
        };
        // First commit the writes to ordinary files. That runs on a thread of its own, because it must not be cancelled
        // halfway when this future is dropped.
        let files = Arc::clone(&self.files);
        let directory = application.options.directory.clone();
        let task = tokio::task::spawn_blocking(move || {
            futures::executor::block_on(files.epochs.publish_directory(&directory))
        });
        let published = task.await.map_err(|error| unavailable(&error))?;
        published.map_err(|error| unavailable(&error))?;
        // Then wait for the changes that have returned early because of write-behind.
        self.write_behind.settle_epoch(grant.epoch).await
    }

    /// Fences the handles in the application's directory, so that no earlier instance overwrites what a later one
    /// writes. `index` is the log entry that last changed the application, as the leader saw it. Returns `None` if the
    /// application has changed again since.
    async fn fence(
        &self,
        name: &str,
        index: u64,
        report_lock: &Arc<tokio::sync::OwnedMutexGuard<()>>,
    ) -> Result<Option<FenceConfirmation>> {
        let has_reached = |applications: &Applications| {
            applications.get(name).is_some_and(|application| application.index >= index)
        };
        let reached = timeout(CATCH_UP_TIMEOUT, self.coordinator.until(has_reached)).await;
        let applications = reached.map_err(|_| unavailable("this node is behind its leader"))?;
        let Some(application) =
            applications.get(name).filter(|application| application.index == index)
        else {
            return Ok(None);
        };
        let directory = application.options.directory.clone();
        let report_lock = Arc::clone(report_lock);
        let files = Arc::clone(&self.files);
        let databases = Arc::clone(&self.context.databases);
        let fence = move || {
            // The thread goes on if this future is dropped, so it has to keep the next report out by itself.
            let _report_lock = report_lock;
            files.epochs.fence_directory(&directory).map_err(|error| unavailable(&error))?;
            Result::Ok(databases.fence_directory(&directory))
        };
        // The result is the id of this node's first transaction that cannot have come through a fenced handle.
        let first =
            tokio::task::spawn_blocking(fence).await.map_err(|error| unavailable(&error))??;
        Ok(Some(FenceConfirmation { index, first }))
    }

    /// Adds this node's part to the leader's answer, if the node has a grant.
    async fn complete_answer(
        &self,
        report: &Report,
        from_guard: &GuardReport,
        mut answer: GuardAnswer,
    ) -> GuardAnswer {
        let Some(epoch) = answer.epoch else { return answer };
        answer.restart = self.requested_restart(&report.name, epoch);
        // Before a guard stops its instance, it closes the ports and waits for the open requests. Only the node knows of
        // those that other machines have forwarded.
        if from_guard.has_closed_ports() {
            let guards = self.by_name.lock();
            let silence =
                guards.get(&report.name).and_then(|guard| guard.requests.shortest_silence());
            answer.request_silence_ms = silence.map(|silence| silence.as_millis() as u64);
        }

        // Order the end of an instance that cannot go on: its mount is gone or about to go, the node cannot write, or
        // commits that have returned to the instance were lost.
        let databases = &self.context.databases;
        let loses_files =
            epoch < self.first_index_of_mount || self.is_mount_ending.load(Ordering::Relaxed);
        if loses_files
            || databases.shared().is_read_only()
            || self.write_behind.has_lost_commits(epoch)
        {
            answer.is_ending = true;
        }
        if answer.is_ending || !matches!(report.instance, InstanceReport::Idle { .. }) {
            return answer;
        }

        // The guard is about to start an instance. With write-behind, it needs an *output gate*, which holds the answers
        // to clients until a quorum has the changes before them. An `obstacle` delays the start.
        answer.output_gate =
            if from_guard.write_behind { self.write_behind.create_gate(epoch) } else { None };
        answer.obstacle = match timeout(CATCH_UP_TIMEOUT, self.preparation(report, epoch)).await {
            Ok(Ok(())) => None,
            Ok(Err(why)) => {
                // The next report starts a new attempt.
                self.preparations.lock().remove(&report.name);
                Some(why)
            }
            Err(_timed_out) => Some(
                "the node has not caught up, or a program keeps one of the databases locked"
                    .to_owned(),
            ),
        };
        answer
    }

    /// Returns the preparation of the directory for `epoch`, and creates it at the first call. It waits until this node
    /// has applied the commits of earlier instances, so that the new one reads no old data. Then it frees their file
    /// locks.
    ///
    /// All reports of an epoch share one preparation. A report can still be on its way when the instance starts, and a
    /// second preparation would free the locks that the instance has taken.
    fn preparation(&self, report: &Report, epoch: u64) -> Preparation {
        let mut preparations = self.preparations.lock();
        if let Some(existing) =
            preparations.get(&report.name).filter(|existing| existing.epoch == epoch)
        {
            return existing.value.clone();
        }
        let files = Arc::clone(&self.files);
        let databases = Arc::clone(&self.context.databases);
        let directory = report.options.directory.clone();
        let every_machine = report.every_machine;
        let prepare = async move {
            // The epoch is the log index of the grant, which follows all commits of earlier epochs.
            databases.visibility().until_directory_shows(&directory, epoch).await;
            // If the application runs on every machine, the locks belong to the other instances, and have to stay.
            if every_machine {
                return Ok(());
            }
            files.epochs.begin_epoch(&directory).await.map_err(|error| error.to_string())
        };
        let preparation = prepare.boxed().shared();
        preparations.insert(report.name.clone(), ForEpoch { epoch, value: preparation.clone() });
        preparation
    }

    /// Makes sure that no earlier instance changes the files of a stopped application.
    ///
    /// It takes the same step as the start of an epoch. `begin_epoch` frees the directory's locks in a transaction,
    /// after which the Raft log refuses each change of files that was built before, and may still be on its way.
    pub async fn close_epoch(&self, directory: &str) -> Result<()> {
        if self.context.databases.shared().is_read_only() {
            return Ok(());
        }
        self.files.epochs.begin_epoch(directory).await.map_err(|error| unavailable(&error))
    }
}
