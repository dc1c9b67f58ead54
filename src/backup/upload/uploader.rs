//! The node's handle of the thread that keeps one backup *target* (a bucket or a directory) up to date while this node
//! is the Raft leader.
//!
//! An [`Uploader`] sends [`Event`]s to the thread, which [`Worker`] implements, and gets an [`UploadProgress`] back. The
//! thread works in *rounds*, about one each second. A round uploads what has changed, and records a restore point. The
//! *catalog* is the target's index.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::job::Job;
use super::worker::Worker;
use crate::cluster::Cluster;
use crate::drill::DrillFindings;
use crate::error::{BackupError, io_at};
use crate::layout::DrillResult;
use litefs_py_base::engine::Naming;
use litefs_py_base::panics;
use litefs_py_config::{BackupSettings, BackupTarget};
use litefs_py_logic::cluster::BackupClaim;

/// How long a new leader waits for the previous leader's handover.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The status of the backup to one target.
#[derive(Debug, Clone, Default)]
pub struct UploadProgress {
    /// A restore finds everything up to this entry of the Raft log.
    pub index: u64,
    /// Since when the target has lacked committed changes. It is `None` while the target is up to date.
    pub behind_since: Option<Instant>,
    /// Why the backup fails at present, for the whole target or for one database.
    pub failure: Option<String>,
    /// The start of the last round that is over, because all its jobs have ended or because the target has failed. A
    /// caller of [`Uploader::back_up_now`] can tell from it whether `failure` is the result of its own request.
    pub last_finished_round_start: Option<Instant>,
    /// The start of the last round that has brought the catalog up to date. Jobs of that round may still be running.
    pub last_recorded_round_start: Option<Instant>,
    /// The time of the newest state in the target. Like the fields below, it comes from the catalog.
    pub stored_ms: Option<i64>,
    /// The earliest time to which everything can be restored.
    pub restorable_from_ms: Option<i64>,
    /// The token with which this leader has claimed the catalog.
    pub claim: Option<BackupClaim>,
    /// How many databases the backup has.
    pub databases: usize,
    /// The result of the last drill, which is a test restore.
    pub drill: Option<DrillResult>,
    /// When a drill of all databases last found nothing wrong.
    pub last_good_drill_ms: Option<i64>,
}

/// A message to the thread.
pub enum Event {
    /// A job has ended with this outcome. The claim is the token under which this leader has started the job.
    Finished(BackupClaim, Job, Result<(), BackupError>),
    /// The settings have changed.
    Settings(BackupSettings),
    /// Somebody waits for the backup. With `takes_over`, the target is claimed even from another cluster.
    BackUpNow {
        takes_over: bool,
    },
    /// A test restore has ended. See [`Uploader::note_drill`].
    Drilled {
        node: String,
        index: u64,
        findings: DrillFindings,
    },
    /// An operator wants to give a restore point a name, or to forget a name.
    Naming(Naming, NamingAnswer),
    Stop,
}

/// The channel that gets the result of an [`Event::Naming`].
pub type NamingAnswer = oneshot::Sender<Result<(), BackupError>>;

/// The handle of the thread for one target. The thread ends when this is dropped.
pub struct Uploader {
    events: Sender<Event>,
    progress: watch::Receiver<UploadProgress>,
}

impl Uploader {
    /// Starts the thread. `scratch` is a directory for temporary files.
    pub fn start(
        cluster: Arc<dyn Cluster>,
        target: BackupTarget,
        settings: BackupSettings,
        scratch: PathBuf,
    ) -> Self {
        let (events, inbox) = channel();
        let progress = watch::Sender::new(UploadProgress {
            behind_since: Some(Instant::now()),
            ..UploadProgress::default()
        });
        let worker =
            Worker::new(cluster, target, settings, scratch, events.clone(), progress.clone());
        if let Err(error) = spawn(move || worker.run(&inbox)) {
            progress.send_modify(|status| status.failure = Some(error.to_string()));
        }
        Self { events, progress: progress.subscribe() }
    }

    pub fn progress(&self) -> watch::Receiver<UploadProgress> {
        self.progress.clone()
    }

    pub fn replace_settings(&self, settings: BackupSettings) {
        self.send(Event::Settings(settings));
    }

    /// Begins a round at once. With `takes_over`, it does so even if the target belongs to another cluster or history.
    pub fn back_up_now(&self, takes_over: bool) -> watch::Receiver<UploadProgress> {
        self.send(Event::BackUpNow { takes_over });
        self.progress()
    }

    /// Gives the next restore point that has all databases a name, or forgets a name. Dropping the returned receiver
    /// cancels the request.
    pub fn name_or_forget_restore_point(
        &self,
        naming: Naming,
    ) -> oneshot::Receiver<Result<(), BackupError>> {
        let (answer, answered) = oneshot::channel();
        self.send(Event::Naming(naming, answer));
        answered
    }

    /// Records the result of a test restore in the catalog. `node` has run it, and began when the target had the Raft log
    /// up to the entry `index`.
    pub fn note_drill(&self, node: String, index: u64, findings: DrillFindings) {
        self.send(Event::Drilled { node, index, findings });
    }

    /// Tells the thread to write its handover and end. The returned channel closes when the thread has ended.
    pub fn stop(&self) -> watch::Receiver<UploadProgress> {
        self.send(Event::Stop);
        self.progress()
    }

    fn send(&self, event: Event) {
        // Sending fails if the thread has ended, or never started. In the second case, `progress` has the error.
        let _ = self.events.send(event);
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        self.send(Event::Stop);
    }
}

/// Starts a detached thread, for the [`Worker`] or for one job.
pub fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), BackupError> {
    let thread = std::thread::Builder::new().name("backup".into()).spawn(panics::watch(work));
    thread.map(drop).map_err(io_at("starting a thread for", "the backup".as_ref()))
}
