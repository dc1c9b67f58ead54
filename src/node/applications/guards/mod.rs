//! Receives the reports of the guards on this machine, and keeps the last one of each.
//!
//! A *guard* is the process that supervises one application. It may run an *instance* of it only while this node has a
//! *grant* from the Raft leader. The grant's number is its *epoch*, which is the index of its log entry. The guard
//! reports to this node twice a second, and each report renews the grant's lease.
//!
//! [`Guards::report`] handles a report in these steps:
//!
//! 1. It stores the report as a [`LocalGuard`]. If the last one came from a *rival*, another guard process of the same
//!    application, the new guard is refused unless the rival stays silent ([`Guards::record_report`]).
//! 2. It refuses to renew the lease of an instance that should end while the disk hangs.
//! 3. It turns write-behind on or off, according to the report.
//! 4. It passes the report on to the leader ([`grants`]), whose answer says whether the guard may run the application.
//!    For a new grant, the application's [`directory`] is brought up to date.
//! 5. It forgets a guard that has left or was refused.
//!
//! The stored reports also tell where each instance listens ([`instances`]), and which problems the guards have found
//! ([`problems`]). These four modules add methods to [`Guards`], and use the fields that this file only initializes.

mod directory;
mod grants;
mod instances;
mod problems;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::directory::Preparation;
use super::commit_wait_meter::CommitWaitMeter;
use super::coordinator::Coordinator;
use super::messages::unavailable;
use super::write_behind::WriteBehind;
use crate::parts::NodeContext;
use litefs_py_base::applications::{ApplicationError, GuardAnswer, GuardReport, InstanceReport};
use litefs_py_files::Files;
use litefs_py_mesh::client_source::DroppedClients;
use litefs_py_mesh::open_requests::OpenRequests;

/// A second guard of the same application is refused unless the first one has been silent for this long.
const SILENCE_OF_DEAD_GUARD: Duration = Duration::from_millis(1500);

/// How long one report waits for this node to catch up. The next one waits again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

type Result<T> = std::result::Result<T, ApplicationError>;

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
    commit_wait: CommitWaitMeter,
    /// The requests that other nodes have forwarded to its instance.
    requests: Arc<OpenRequests>,
    /// Tracks the forwarded clients whose connections were dropped, for a note in the status.
    dropped_clients: Arc<DroppedClients>,
    /// Held while a report is handled. A report can *fence* the application's directory, which revokes the write access
    /// of all open file handles. If a delayed report did that after a later one has let an instance start, that instance
    /// could not write.
    report_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The state of all guards on this machine. It exists once the mount is up.
pub struct Guards {
    context: Arc<NodeContext>,
    /// Forwards requests to the leader, and knows the health of this node's disk.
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
    // The next three maps describe epochs. They outlive an entry of `by_name`, because a grant can outlive its guard.
    /// For each application, the work that brings its directory up to date for the last epoch that began here.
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

    /// Handles one report of a guard, and returns whether and in which epoch it may run the application.
    pub async fn report(&self, name: &str, report: GuardReport) -> Result<GuardAnswer> {
        let report_lock = self.record_report(name, &report).await?;
        let report_lock = Arc::new(report_lock.lock_owned().await);
        self.refuse_if_ending_on_hung_disk(name, &report.instance)?;
        self.write_behind.apply_report(&report);
        let answer = self.send_to_leader(name, &report, &report_lock).await;
        if let Ok(GuardAnswer { epoch: Some(epoch), is_ending: true, .. }) = answer {
            self.ending_epochs.lock().insert(name.to_owned(), epoch);
        }
        // Forget a guard that is exiting and has no grant left, or that was refused.
        let has_left =
            is_exiting(&report) && answer.as_ref().is_ok_and(|answer| answer.epoch.is_none());
        if has_left || matches!(answer, Err(ApplicationError::Refused(_))) {
            self.by_name.lock().remove(name);
        }
        answer
    }

    /// Records a report, and returns the lock that serializes this application's reports. If the last report came from
    /// another guard process, this waits to see whether that rival is dead, and fails if it is not.
    async fn record_report(
        &self,
        name: &str,
        report: &GuardReport,
    ) -> Result<Arc<tokio::sync::Mutex<()>>> {
        let rival_last_seen = self.wait_for_rival(name, report).await;
        let mut guards = self.by_name.lock();
        let previous = guards.get(name);
        if previous.is_some_and(|previous| previous.is_live_rival(report, rival_last_seen)) {
            return Err(ApplicationError::Refused(format!(
                "cannot run {name}: another guard of it is running on this machine; stop that one first"
            )));
        }
        let guard = self.updated_guard(previous, report);
        let report_lock = Arc::clone(&guard.report_lock);
        guards.insert(name.to_owned(), guard);
        Ok(report_lock)
    }

    /// If the last report came from another guard process, gives that rival time to report again, and returns when it
    /// had last reported before the wait.
    async fn wait_for_rival(&self, name: &str, report: &GuardReport) -> Option<Instant> {
        let reported_at =
            self.by_name.lock().get(name).filter(|guard| guard.is_rival(report))?.reported_at;
        sleep(SILENCE_OF_DEAD_GUARD.saturating_sub(reported_at.elapsed())).await;
        Some(reported_at)
    }

    /// Returns the entry for a new report. It keeps the lock and the measurements of the previous entry.
    fn updated_guard(&self, previous: Option<&LocalGuard>, report: &GuardReport) -> LocalGuard {
        let report_lock = previous.map_or_default(|guard| Arc::clone(&guard.report_lock));
        let reported_at = Instant::now();
        let mut commit_wait = match previous {
            Some(guard) if guard.last_report.commits_behind == report.commits_behind => {
                guard.commit_wait
            }
            // The measurement starts anew when write-behind for commits is turned on or off.
            _ => CommitWaitMeter::default(),
        };
        commit_wait.measure(reported_at, || {
            self.context.databases.commit_wait_in(&report.options.directory)
        });
        let requests = previous.map_or_default(|guard| Arc::clone(&guard.requests));
        // An instance that has closed its ports is *draining*: it only finishes the requests that it has.
        requests.set_draining(report.has_closed_ports());
        LocalGuard {
            reported_at,
            last_report: report.clone(),
            commit_wait,
            requests,
            dropped_clients: previous.map_or_default(|guard| Arc::clone(&guard.dropped_clients)),
            report_lock,
        }
    }

    /// Refuses to renew the lease of an instance that was told to end, while the disk or the mount hangs. Such an
    /// instance may never finish stopping, so it gets only the rest of its lease for that.
    fn refuse_if_ending_on_hung_disk(&self, name: &str, instance: &InstanceReport) -> Result<()> {
        let InstanceReport::Running { epoch, .. } = instance else { return Ok(()) };
        let is_ending = self.ending_epochs.lock().get(name) == Some(epoch);
        if is_ending && let Some(fault) = self.coordinator.health.disk.blocking_fault() {
            return Err(unavailable(&format!(
                "the node does not renew the lease, because {fault}"
            )));
        }
        Ok(())
    }
}

impl LocalGuard {
    /// Whether this is another process than the sender of `report`. The field `guard` is a process's random id.
    fn is_rival(&self, report: &GuardReport) -> bool {
        self.last_report.guard != report.guard
    }

    /// Whether this is a rival that has reported again since `rival_last_seen`, or whose report is still being handled.
    fn is_live_rival(&self, report: &GuardReport, rival_last_seen: Option<Instant>) -> bool {
        let is_report_in_progress = self.report_lock.try_lock().is_err();
        self.is_rival(report)
            && (Some(self.reported_at) != rival_last_seen || is_report_in_progress)
    }
}

/// Whether the guard's process is about to end. A guard that cannot run the application also sets `is_leaving`, in order
/// to get no grant. But it gives the reason as `obstacle`, and keeps running.
fn is_exiting(report: &GuardReport) -> bool {
    report.is_leaving && report.obstacle.is_none()
}
