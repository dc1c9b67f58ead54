//! Schedules and runs *drills*, the automatic test restores that prove the backup.
//!
//! The Raft leader uploads to each *target*, which is a bucket or a directory, and runs [`Drills::schedule`] for it:
//!
//! 1. [`Drills::due_request`] decides whether a drill is due, and of which databases.
//! 2. [`Drills::run_on_some_node`] sends that request to a follower, and repeats it as a poll until the drill has ended.
//!    The leader does the drill itself if no follower can.
//! 3. On the chosen node, [`Drills::start_or_poll`] runs the drill on a thread.
//!
//! The same URL may lead to another place on another machine, as a local directory does. So the request has the leader's
//! *claim*, a random number that the leader has written into the backup's index, the *catalog*. A node does the drill
//! only if it finds that claim.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::messages::{ANSWER_TIMEOUT, DrillCall, DrillRequest, DrillStage};
use crate::parts::NodeContext;
use litefs_py_backup::{
    BackupError, Catalog, Cluster, DrillFindings, DrillOptions, Target, UploadProgress, Uploader,
    drill,
};
use litefs_py_base::{DatabaseName, NodeId, panics};
use litefs_py_config::{BackupSettings, BackupTarget};
use litefs_py_files::TreeCopy;
use litefs_py_mesh::Call;

/// How often the leader checks whether a drill is due or has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The delay before a failed drill is retried, unless the settings have a shorter interval.
const RETRY_DELAY: Duration = Duration::from_mins(10);

/// Why this node cannot begin a drill.
#[derive(Debug, thiserror::Error)]
enum DrillError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("{url} does not have the leader's catalog")]
    OtherCatalog { url: String },
}

/// Requests drills while this node leads, and runs those that are requested of it.
pub struct Drills {
    context: Arc<NodeContext>,
    /// The directory into which databases are restored.
    scratch: PathBuf,
    settings: watch::Receiver<BackupSettings>,
    /// This node's last drill of each target, by the target's URL.
    last_by_url: Mutex<HashMap<String, LastDrill>>,
}

/// A drill that this node runs, or has run.
struct LastDrill {
    request_id: u64,
    stage: DrillStage,
}

impl Drills {
    pub fn new(
        context: &Arc<NodeContext>,
        scratch: PathBuf,
        settings: watch::Receiver<BackupSettings>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            scratch,
            settings,
            last_by_url: Mutex::default(),
        })
    }

    /// Requests the drills of one target, and records their results. Runs on the leader, for as long as it uploads there.
    pub async fn schedule(self: &Arc<Self>, url: &str, uploader: &Uploader, cluster: &dyn Cluster) {
        // The catalog has the time of the last drill too, but cannot record it while the target is unreachable.
        let mut last_ended: Option<Instant> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let settings = self.settings.borrow().clone();
            let progress = uploader.progress().borrow().clone();
            if last_ended.is_some_and(|ended| ended.elapsed() < pause_between_drills(&settings)) {
                continue;
            }
            let Some(request) = self.due_request(url, &settings, &progress, cluster.now_ms())
            else {
                continue;
            };
            let (node, findings) = self.run_on_some_node(&request).await;
            let node = self.context.peers.name_of(node);
            if let Some(why) = &findings.failure {
                tracing::error!(url, node, why, "a test restore of the backup has failed");
            } else {
                tracing::info!(
                    url,
                    node,
                    databases = findings.intact_count,
                    "a test restore of the backup has passed"
                );
            }
            uploader.note_drill(node, progress.index, findings);
            last_ended = Some(Instant::now());
        }
    }

    /// Returns the drill that is due now, if any. All databases are tested at `drill_interval` and after a failure, and
    /// the changed ones at `drill_changed_interval`. If the first is zero there are no drills at all, and if the second
    /// is zero there are none of changed databases.
    fn due_request(
        &self,
        url: &str,
        settings: &BackupSettings,
        progress: &UploadProgress,
        now_ms: i64,
    ) -> Option<DrillRequest> {
        // `progress.index` is the entry of the Raft log up to which the target has everything.
        let is_first_upload_running = progress.index == 0 && progress.failure.is_none();
        if settings.drill_interval.is_zero() || is_first_upload_running || progress.databases == 0 {
            return None;
        }
        let age = |ms: i64| Duration::from_millis(u64::try_from(now_ms - ms).unwrap_or_default());
        // Without a claim, the uploader has not reached the target yet, and there is no request.
        let request_for = |only| {
            Some(DrillRequest {
                id: rand::random(),
                url: url.to_owned(),
                claim: progress.claim?,
                only,
            })
        };
        let request_for_all = || request_for(None);

        let Some(last_drill) = &progress.drill else { return request_for_all() };
        if last_drill.failure.is_some() {
            let is_retry_due = age(last_drill.ended_ms) >= pause_between_drills(settings);
            return if is_retry_due { request_for_all() } else { None };
        }
        // A drill of changed databases does not count for `last_good_drill_ms`.
        if progress.last_good_drill_ms.is_none_or(|ms| age(ms) >= settings.drill_interval) {
            return request_for_all();
        }

        let interval = settings.drill_changed_interval;
        let has_new_uploads = progress.index != last_drill.index;
        if interval.is_zero() || age(last_drill.ended_ms) < interval || !has_new_uploads {
            return None;
        }
        let state = self.context.raft.state();
        let changed: BTreeSet<_> = state
            .databases()
            .filter(|(name, database)| {
                database.index > last_drill.index && !settings.excludes(name)
            })
            .map(|(name, _)| name.clone())
            .collect();
        if changed.is_empty() { None } else { request_for(Some(changed)) }
    }

    /// Asks the other nodes in random order, and then this one, until one has done the drill. Returns that node and its
    /// findings. If no node can do it, the findings have this node's reason as their failure.
    async fn run_on_some_node(self: &Arc<Self>, request: &DrillRequest) -> (NodeId, DrillFindings) {
        let own_id = self.context.peers.own_id();
        let mut nodes = self.context.peers.others();
        nodes.shuffle(&mut rand::rng());
        let mut failure = None;
        for node in nodes.into_iter().chain([own_id]) {
            failure = match self.run_on(node, request).await {
                Ok(findings) => return (node, findings),
                Err(why) => Some(why),
            };
            tracing::warn!(
                url = request.url,
                node = node.0,
                why = failure,
                "a node cannot do the backup's test restore"
            );
        }
        (own_id, DrillFindings { failure, ..DrillFindings::default() })
    }

    /// Polls `node` until it has done the drill. The error says why it cannot.
    async fn run_on(
        self: &Arc<Self>,
        node: NodeId,
        request: &DrillRequest,
    ) -> Result<DrillFindings, String> {
        loop {
            let stage = if node == self.context.peers.own_id() {
                self.start_or_poll(request)
            } else {
                DrillCall::call(&self.context.peers, node, request, ANSWER_TIMEOUT)
                    .await
                    .unwrap_or_else(DrillStage::impossible)
            };
            match stage {
                DrillStage::Running => sleep(POLL_INTERVAL).await,
                DrillStage::Ended(findings) => return Ok(findings),
                DrillStage::Impossible(why) => return Err(why),
            }
        }
    }

    /// Begins the drill on this node if the request is new, and returns how far it is. While a drill from an earlier
    /// leader still runs, the new one is reported as running too, and begins at a later call.
    pub fn start_or_poll(self: &Arc<Self>, request: &DrillRequest) -> DrillStage {
        let mut last_by_url = self.last_by_url.lock();
        if let Some(LastDrill { request_id, stage }) = last_by_url.get(&request.url)
            && (*request_id == request.id || matches!(stage, DrillStage::Running))
        {
            return stage.clone();
        }
        let target =
            self.settings.borrow().targets.iter().find(|target| target.url == request.url).cloned();
        let Some(target) = target else {
            return DrillStage::Impossible("its backup.targets lack this target".into());
        };
        let this = Arc::clone(self);
        let thread_request = request.clone();
        // With `panics::watch`, a panic on the thread ends the daemon.
        let drill = panics::watch(move || {
            let stage = match this.restore_and_check(&target, &thread_request) {
                Ok(findings) => DrillStage::Ended(findings),
                Err(error) => DrillStage::impossible(error),
            };
            this.last_by_url
                .lock()
                .insert(thread_request.url, LastDrill { request_id: thread_request.id, stage });
        });
        let thread = std::thread::Builder::new().name("drill".into()).spawn(drill);
        let stage = thread.map_or_else(DrillStage::impossible, |_| DrillStage::Running);
        // The lock is still held, so the thread can store its result only after this.
        last_by_url.insert(
            request.url.clone(),
            LastDrill { request_id: request.id, stage: stage.clone() },
        );
        stage
    }

    /// Restores the requested databases into the scratch directory, and checks them. This call blocks.
    fn restore_and_check(
        &self,
        target: &BackupTarget,
        request: &DrillRequest,
    ) -> Result<DrillFindings, DrillError> {
        let target = Target::open(target)?;
        let catalog = Catalog::read(&target)?;
        if catalog.summary.claim != request.claim {
            return Err(DrillError::OtherCatalog { url: request.url.clone() });
        }
        // The drill compares the backup with this node's own *position* of each database: its transaction and checksum.
        let position_of = |name: &DatabaseName| {
            let local = *self.context.raft.state().database(name)?;
            // A *line* is the backed-up history of one database. Another cluster may have continued a stale one.
            let line = catalog.live_line(name).filter(|line| !line.is_stale)?;
            // The `incarnation` tells the database from an earlier one of the same name.
            (line.incarnation == local.incarnation).then_some(local.position)
        };
        // The drill also checks the blocks in which large files are stored, but does not read all of them each time.
        let options = DrillOptions { list_blocks: &TreeCopy::used_blocks, is_exhaustive: false };
        Ok(drill(&target, &catalog, request.only.as_ref(), &self.scratch, &position_of, options))
    }
}

/// The shortest time between two drills: [`RETRY_DELAY`], or the shortest interval in the settings if that is less.
fn pause_between_drills(settings: &BackupSettings) -> Duration {
    let intervals = [settings.drill_interval, settings.drill_changed_interval];
    intervals.into_iter().filter(|interval| !interval.is_zero()).fold(RETRY_DELAY, Duration::min)
}
