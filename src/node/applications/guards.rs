//! Handles the reports of the guards on this machine.
//!
//! A *guard* is the process that supervises one application. It may run an *instance* of it only while this node has a
//! *grant* from the Raft leader. The grant's number is its *epoch*, and the guard's regular reports renew its lease.
//! [`Guards::report`] takes each report through these steps:
//!
//! 1. It records the report, and refuses a second guard of the same application.
//! 2. If the instance has stopped, it commits the instance's last writes to a quorum before the grant is released.
//! 3. It adds what only the node knows, such as its lag, and sends the report to the leader.
//! 4. Before a new grant, the leader demands a *fence*: no file handle that is open in the application's directory may
//!    write again. The node fences them, and sends the report once more.
//! 5. With a new grant, it lets the instance start only when the directory is up to date and free of old locks.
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

/// How long a new client waits for this node to show all commits, before it is sent elsewhere or waits again.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that is further behind gets no grant.
const LAG_MAX: Duration = Duration::from_secs(2);

/// Other guards may change the application between a fence and the report that follows it.
const FENCES_MAX: usize = 4;

/// How long a stopping node waits for its instances. This covers a guard's default `--stop-timeout`, and leaves time
/// for the rest of the stop within the 30 s that the unit and the Compose file allow.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type Result<T> = std::result::Result<T, ApplicationError>;

/// The work that prepares an application's directory for an epoch. The error says what is in the way.
type Preparation = Shared<BoxFuture<'static, std::result::Result<(), String>>>;

/// A value that is valid for one epoch of an application.
struct ForEpoch<T> {
    epoch: u64,
    value: T,
}

/// What this node knows of the local guard of one application.
struct LocalGuard {
    reported_at: Instant,
    last: GuardReport,
    commit_wait: CommitWait,
    /// The requests that other nodes have forwarded to its instance.
    requests: Arc<OpenRequests>,
    /// Tracks the forwarded clients whose connections were dropped, for a note in the status.
    dropped_clients: Arc<DroppedClients>,
    /// Reports are handled one at a time, so that a late one never fences an instance that a later one has let start.
    report_lock: Arc<tokio::sync::Mutex<()>>,
}

/// What a tunnel needs in order to connect a forwarded client to an instance on this machine.
pub struct InstancePort {
    pub address: SocketAddr,
    /// How the client's own address can be used as the source of the connection, if at all.
    pub sources: Option<ClientSources>,
    pub dropped_clients: Arc<DroppedClients>,
    /// Counts this connection among the instance's open requests.
    pub exchange: RequestTracker,
}

/// The state of all guards on this machine. It exists once the mount is up.
pub struct Guards {
    context: Arc<NodeContext>,
    coordinator: Arc<Coordinator>,
    files: Arc<Files>,
    pub write_behind: WriteBehind,
    /// The index of the first log entry after this daemon created the mount, or 0 if it resumed an earlier daemon's
    /// mount. An epoch is a log index too, so an instance of a lower epoch has its files open on a mount that is gone.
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

    /// Ends the grants of this node, and waits until they are released. The node gets no new one, because it is
    /// stopping.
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

    /// Returns an application whose grant this node still has. If its guard is dead, the grant expires. Returns `None`
    /// without a quorum, because no guard gets an answer then and no grant can be released.
    fn held_application(&self) -> Option<String> {
        let all = self.coordinator.applications();
        let (name, _) =
            all.all().find(|(_, one)| one.grant_on(self.context.peers.own_id()).is_some())?;
        self.context.membership.reaches_majority().then(|| name.clone())
    }

    /// Returns where the instance of `epoch` listens, if it runs here and is ready. `port` is an index into its ports.
    /// The epoch is checked so that no client reaches an instance of another one.
    pub fn address_of(&self, name: &str, epoch: u64, port: usize) -> Option<InstancePort> {
        let all = self.coordinator.applications();
        all.get(name)
            .filter(|application| !application.is_ending_on(self.context.peers.own_id()))?;
        all.holder_in(name, epoch)?;
        let ready = InstanceReport::Running { epoch, is_ready: true };
        let guards = self.by_name.lock();
        let LocalGuard { last, requests, dropped_clients, .. } = guards.get(name)?;
        if last.instance != ready || last.has_closed_ports() {
            return None;
        }
        let address = last.to.iter().chain(&last.further_to).nth(port)?.parse().ok()?;
        Some(InstancePort {
            address,
            sources: last.sources.clone(),
            dropped_clients: Arc::clone(dropped_clients),
            exchange: requests.track(),
        })
    }

    /// Waits until readers on this node see all that was committed in an application's directory before the call. A
    /// client then finds what it has written through the instance of another machine.
    pub async fn barrier(&self, name: &str) -> Result<()> {
        let all = self.coordinator.applications();
        let application =
            all.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        let pass = async {
            let visibility = self.context.databases.visibility();
            let index = visibility
                .until_applied(BARRIER_TIMEOUT)
                .await
                .map_err(|error| unavailable(&error))?;
            visibility.until_directory_shows(&application.options.directory, index).await;
            self.files.cache.until_cache_is_current().await.map_err(|error| unavailable(&error))
        };
        timeout(BARRIER_TIMEOUT, pass)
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
        self.by_name.lock().get(name).is_some_and(|LocalGuard { last, .. }| {
            last.instance == InstanceReport::Running { epoch, is_ready: true }
                && last.findings.as_ref().and_then(|findings| findings.restart) == requested
        })
    }

    /// The port that the application's guard has last reported.
    pub fn port_of(&self, name: &str) -> Option<u16> {
        self.by_name.lock().get(name)?.last.port
    }

    /// The problems that the guards have recently reported. Each text begins with the name of its application and a
    /// colon.
    pub fn problems(&self) -> Vec<SafetyProblem> {
        let guards = self.by_name.lock();
        let node = &self.context.config.node.name;
        let mut found = Vec::new();
        for (name, LocalGuard { reported_at, last, .. }) in &*guards {
            if reported_at.elapsed() >= WARNING_AGE_MAX {
                continue;
            }
            let mut add = |kind, what: String| {
                found.push(SafetyProblem::new(kind, name, format!("{name}: {what}")));
            };
            for why in &last.gaps {
                add(
                    ProblemKind::ApplicationUnprotected,
                    format!("it is not protected on {node}: {why}"),
                );
            }
            if let Some(why) = &last.obstacle {
                add(ProblemKind::NoStandby, format!("{node} is no standby: {why}"));
            }
            if let Some(why) = last.findings.as_ref().and_then(|findings| findings.trouble.as_ref())
            {
                add(
                    ProblemKind::ApplicationUnhealthy,
                    format!("it is not fully working on {node}: {why}"),
                );
            }
        }
        found.sort_by(|one, other| one.text.cmp(&other.text));
        found
    }

    /// What the guards have recently found out about their applications, by name, with this node's own notes added.
    pub fn findings(&self) -> BTreeMap<String, GuardFindings> {
        let guards = self.by_name.lock();
        let recent =
            guards.iter().filter(|(_, guard)| guard.reported_at.elapsed() < WARNING_AGE_MAX);
        let findings = |(name, guard): (&String, &LocalGuard)| {
            let mut findings = guard.last.findings.clone()?;
            findings
                .notes
                .extend(guard.commit_wait.note(Instant::now(), guard.last.commits_behind));
            // The guard has the same note for the clients that it forwards itself.
            let dropped = guard.dropped_clients.note().filter(|it| !findings.notes.contains(it));
            findings.notes.extend(dropped);
            Some((name.clone(), findings))
        };
        recent.filter_map(findings).collect()
    }

    /// Handles one report of a guard, and returns whether and in which epoch it may run the application.
    pub async fn report(&self, name: &str, from_guard: GuardReport) -> Result<GuardAnswer> {
        let report_lock = self.admit(name, &from_guard).await?;
        let report_lock = Arc::new(report_lock.lock_owned().await);
        self.check_disk(name, &from_guard.instance)?;
        self.write_behind.follow(&from_guard);
        let answer = self.send_to_leader(name, &from_guard, &report_lock).await;
        if let Ok(GuardAnswer { epoch: Some(epoch), is_ending: true, .. }) = answer {
            self.ending_epochs.lock().insert(name.to_owned(), epoch);
        }
        let is_exiting = from_guard.is_leaving && from_guard.obstacle.is_none();
        let has_left = is_exiting && answer.as_ref().is_ok_and(|it| it.epoch.is_none());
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

    /// Records a report, and returns the lock that serializes this application's reports. If another guard process has
    /// reported before, this waits to see whether that one is dead, and fails if it is not.
    async fn admit(&self, name: &str, report: &GuardReport) -> Result<Arc<tokio::sync::Mutex<()>>> {
        let other_reported_at = |all: &HashMap<String, LocalGuard>| {
            all.get(name)
                .filter(|known| known.last.guard != report.guard)
                .map(|known| known.reported_at)
        };
        let before = other_reported_at(&self.by_name.lock());
        if let Some(reported_at) = before {
            sleep(SILENCE_OF_DEAD_GUARD.saturating_sub(reported_at.elapsed())).await;
        }
        let mut all = self.by_name.lock();
        let is_reporting = all.get(name).is_some_and(|known| known.report_lock.try_lock().is_err());
        if other_reported_at(&all)
            .is_some_and(|reported_at| Some(reported_at) != before || is_reporting)
        {
            return Err(ApplicationError::Refused(format!(
                "cannot run {name}: another guard of it is running on this machine; stop that one first"
            )));
        }
        let report_lock = all.get(name).map_or_default(|known| Arc::clone(&known.report_lock));
        let reported_at = Instant::now();
        let known =
            all.get(name).filter(|known| known.last.commits_behind == report.commits_behind);
        let mut commit_wait = known.map_or_default(|known| known.commit_wait);
        commit_wait.measure(reported_at, || {
            self.context.databases.commit_wait_in(&report.options.directory)
        });
        let requests = all.get(name).map_or_default(|known| Arc::clone(&known.requests));
        requests.set_draining(report.has_closed_ports());
        let guard = LocalGuard {
            reported_at,
            last: report.clone(),
            commit_wait,
            requests,
            dropped_clients: all
                .get(name)
                .map_or_default(|known| Arc::clone(&known.dropped_clients)),
            report_lock: Arc::clone(&report_lock),
        };
        all.insert(name.to_owned(), guard);
        Ok(report_lock)
    }

    /// Sends a report to the leader, and fences the directory as often as the leader demands that.
    async fn send_to_leader(
        &self,
        name: &str,
        from_guard: &GuardReport,
        report_lock: &Arc<tokio::sync::OwnedMutexGuard<()>>,
    ) -> Result<GuardAnswer> {
        let mut report = self.complete(name, from_guard)?;
        self.publish_before_release(&report).await?;
        for _ in 0..FENCES_MAX {
            match self.coordinator.send_report(&report).await? {
                ReportOutcome::Guard(answer) => {
                    return Ok(self.prepare(&report, from_guard, answer).await);
                }
                ReportOutcome::Fence { index } => {
                    report.fenced = self.fence(name, index, report_lock).await?;
                }
            }
        }
        Err(keeps_changing())
    }

    /// Completes a guard's report with what only the node knows.
    fn complete(&self, name: &str, report: &GuardReport) -> Result<Report> {
        let GuardReport { options, version, instance, is_leaving, is_cut_off, .. } = report.clone();
        let is_new =
            self.coordinator.applications().get(name).is_none_or(|it| it.options != options);
        if is_new && let Some(preferred) = options.preferred.as_deref() {
            self.coordinator.member(preferred)?;
        }
        if report.every_machine {
            let version = self.context.raft.cluster_version();
            version
                .require(ClusterVersion::V6, "--every-machine")
                .map_err(|error| unavailable(&error))?;
        }
        let is_preferred = options.preferred.as_ref() == Some(&self.context.config.node.name);
        let is_fit = !self.context.databases.shared().is_read_only()
            && !self.context.databases.is_catching_up()
            && !self.context.databases.has_other_history()
            && !self.context.tasks.is_stopping()
            && self.context.group.lag().is_some_and(|lag| lag < LAG_MAX);
        let (disk_fault, steady_for) = self.coordinator.health.disk.steady_fault();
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
            with: report.findings.iter().flat_map(|findings| findings.with.clone()).collect(),
            revision: report.findings.as_ref().and_then(|findings| findings.revision),
            definition: report.findings.as_ref().and_then(|findings| findings.definition.clone()),
            left_behind: report.findings.as_ref().and_then(|it| it.left_behind.first().cloned()),
            holds_clients: report
                .findings
                .as_ref()
                .is_some_and(|findings| findings.can_close_ports),
        })
    }

    /// If the report says that the instance has stopped, waits until a quorum has its last writes. The leader releases
    /// the grant on this report, and the next instance must find them.
    async fn publish_before_release(&self, report: &Report) -> Result<()> {
        let all = self.coordinator.applications();
        let Some(application) = all.get(&report.name) else { return Ok(()) };
        let InstanceReport::Idle { last_epoch, .. } = &report.instance else { return Ok(()) };
        let is_ending = |grant: &Grant| grant.epoch <= *last_epoch;
        let Some(grant) = application.grant_on(report.node).filter(is_ending) else {
            return Ok(());
        };
        // This runs on a thread of its own, because a publication must not be cancelled halfway.
        let files = Arc::clone(&self.files);
        let directory = application.options.directory.clone();
        let published = tokio::task::spawn_blocking(move || {
            futures::executor::block_on(files.epochs.publish_directory(&directory))
        });
        let published = published.await.map_err(|error| unavailable(&error))?;
        published.map_err(|error| unavailable(&error))?;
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
        let has_reached = |all: &Applications| all.get(name).is_some_and(|it| it.index >= index);
        let all = timeout(CATCH_UP_TIMEOUT, self.coordinator.until(has_reached)).await;
        let all = all.map_err(|_| unavailable("this node is behind its leader"))?;
        let Some(application) = all.get(name).filter(|it| it.index == index) else {
            return Ok(None);
        };
        let directory = application.options.directory.clone();
        let report_lock = Arc::clone(report_lock);
        let files = Arc::clone(&self.files);
        let databases = Arc::clone(&self.context.databases);
        let fence = move || {
            let _report_lock = report_lock;
            files.epochs.fence_directory(&directory).map(|()| databases.fence_directory(&directory))
        };
        let first =
            tokio::task::spawn_blocking(fence).await.map_err(|error| unavailable(&error))?;
        Ok(Some(FenceConfirmation { index, first: first.map_err(|error| unavailable(&error))? }))
    }

    /// Completes the leader's answer for the guard. It orders the end of an instance that has lost its files or its
    /// commits. It also holds a new instance back until this node shows all that the earlier ones have committed,
    /// because that instance would otherwise read old data.
    async fn prepare(
        &self,
        report: &Report,
        from_guard: &GuardReport,
        mut answer: GuardAnswer,
    ) -> GuardAnswer {
        let Some(epoch) = answer.epoch else { return answer };
        answer.restart = self.requested_restart(&report.name, epoch);
        if from_guard.has_closed_ports() {
            let guards = self.by_name.lock();
            let silence = guards.get(&report.name).and_then(|it| it.requests.shortest_silence());
            answer.request_silence_ms = silence.map(|it| it.as_millis() as u64);
        }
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
        answer.output_gate =
            from_guard.write_behind.then(|| self.write_behind.offer_gate(epoch)).flatten();
        answer.obstacle = match timeout(CATCH_UP_TIMEOUT, self.preparation(report, epoch)).await {
            Ok(Ok(())) => None,
            Ok(Err(why)) => {
                self.preparations.lock().remove(&report.name);
                Some(why)
            }
            Err(_) => Some(
                "the node has not caught up, or a program keeps one of the databases locked"
                    .to_owned(),
            ),
        };
        answer
    }

    /// Returns the preparation of the directory for `epoch`, which waits for earlier commits and frees old locks.
    ///
    /// All reports of an epoch share one preparation. A report can still be on its way when the instance starts, and a
    /// second preparation would free the locks that the instance has taken.
    fn preparation(&self, report: &Report, epoch: u64) -> Preparation {
        let mut all = self.preparations.lock();
        if let Some(begun) = all.get(&report.name).filter(|begun| begun.epoch == epoch) {
            return begun.value.clone();
        }
        let files = Arc::clone(&self.files);
        let databases = Arc::clone(&self.context.databases);
        let directory = report.options.directory.clone();
        let every_machine = report.every_machine;
        let prepare = async move {
            databases.visibility().until_directory_shows(&directory, epoch).await;
            // The locks in the directory are those of the other machines' instances.
            if every_machine {
                return Ok(());
            }
            files.epochs.begin_epoch(&directory).await.map_err(|error| error.to_string())
        };
        let preparation = prepare.boxed().shared();
        all.insert(report.name.clone(), ForEpoch { epoch, value: preparation.clone() });
        preparation
    }

    /// Makes sure that no earlier instance changes the files of a stopped application.
    pub async fn close_epoch(&self, directory: &str) -> Result<()> {
        if self.context.databases.shared().is_read_only() {
            return Ok(());
        }
        self.files.epochs.begin_epoch(directory).await.map_err(|error| unavailable(&error))
    }
}
