//! Schedules and runs *drills*, the automatic test restores that prove the backup.
//!
//! The Raft leader uploads to each *target*, which is a bucket or a directory, and runs [`Drills::schedule`] for it.
//! When a drill is due, the leader orders a follower to do it, and polls that node until it has ended. It does the
//! drill itself if no follower sees the same target. A node recognises the target by its *catalog*, the index of the
//! backup, which must have the *claim*, a random number, that the leader has written there.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::messages::{ANSWER_TIMEOUT, DrillCall, DrillOrder, DrillStage};
use crate::parts::NodeContext;
use litefs_py_backup::{
    BackupError, BlockCheck, Catalog, Cluster, DrillFindings, Target, UploadProgress, Uploader,
    drill,
};
use litefs_py_base::{DatabaseName, NodeId, panics};
use litefs_py_config::{BackupSettings, BackupTarget};
use litefs_py_files::TreeCopy;
use litefs_py_mesh::Call;

/// How often the leader checks whether a drill is due or has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The longest delay before a failed drill is retried.
const RETRY_DELAY: Duration = Duration::from_mins(10);

/// Why this node cannot begin a drill.
#[derive(Debug, thiserror::Error)]
enum DrillError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("{url} does not have the leader's catalog")]
    OtherCatalog { url: String },
}

/// Orders drills while this node leads, and runs those that it is ordered to.
pub struct Drills {
    context: Arc<NodeContext>,
    /// The directory into which databases are restored.
    scratch: PathBuf,
    settings: watch::Receiver<BackupSettings>,
    /// This node's last drill of each target, by the target's URL.
    last: Mutex<HashMap<String, LastDrill>>,
}

/// A drill that this node runs, or has run.
struct LastDrill {
    order_id: u64,
    stage: DrillStage,
}

impl Drills {
    pub fn new(
        context: &Arc<NodeContext>,
        scratch: PathBuf,
        settings: watch::Receiver<BackupSettings>,
    ) -> Arc<Self> {
        Arc::new(Self { context: Arc::clone(context), scratch, settings, last: Mutex::default() })
    }

    /// Orders the drills of one target, and records their results. Runs on the leader, for as long as it uploads there.
    pub async fn schedule(self: &Arc<Self>, url: &str, uploader: &Uploader, cluster: &dyn Cluster) {
        // The time is kept here, because the catalog cannot record a drill while the target is unreachable.
        let mut ordered: Option<Instant> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let settings = self.settings.borrow().clone();
            let progress = uploader.progress().borrow().clone();
            if ordered.is_some_and(|at| at.elapsed() < retry_delay(&settings)) {
                continue;
            }
            let Some(order) = self.due(url, &settings, &progress, cluster.now_ms()) else {
                continue;
            };
            let (node, findings) = self.order(&order).await;
            let node = self.context.peers.name_of(node);
            if let Some(why) = &findings.failure {
                tracing::error!(url, node, why, "a test restore of the backup has failed");
            } else {
                tracing::info!(
                    url,
                    node,
                    databases = findings.proven,
                    "a test restore of the backup has passed"
                );
            }
            uploader.note_drill(node, progress.index, findings);
            ordered = Some(Instant::now());
        }
    }

    /// Returns the drill that is due now, if any. All databases are tested at `drill_interval` and after a failure, and
    /// the changed ones at `drill_changed_interval`.
    fn due(
        &self,
        url: &str,
        settings: &BackupSettings,
        progress: &UploadProgress,
        now_ms: i64,
    ) -> Option<DrillOrder> {
        let is_first_copy = progress.index == 0 && progress.failure.is_none();
        if settings.drill_interval.is_zero() || is_first_copy || progress.databases == 0 {
            return None;
        }
        let age = |ms: i64| Duration::from_millis(u64::try_from(now_ms - ms).unwrap_or_default());
        let order = |only| {
            Some(DrillOrder {
                id: rand::random(),
                url: url.to_owned(),
                claim: progress.claim?,
                only,
            })
        };
        let Some(last) = &progress.drill else { return order(None) };
        if last.failure.is_some() {
            return if age(last.ended_ms) >= retry_delay(settings) { order(None) } else { None };
        }
        if progress.proven_ms.is_none_or(|ms| age(ms) >= settings.drill_interval) {
            return order(None);
        }
        let interval = settings.drill_changed_interval;
        if interval.is_zero() || age(last.ended_ms) < interval || progress.index == last.index {
            return None;
        }
        let state = self.context.raft.state();
        let changed = state
            .databases()
            .filter(|(name, at)| at.index > last.index && !settings.excludes(name));
        let changed: BTreeSet<_> = changed.map(|(name, _)| name.clone()).collect();
        if changed.is_empty() { None } else { order(Some(changed)) }
    }

    /// Asks the other nodes in random order, and then this one, until one has done the drill. Returns that node and its
    /// findings.
    async fn order(self: &Arc<Self>, order: &DrillOrder) -> (NodeId, DrillFindings) {
        let me = self.context.peers.own_id();
        let mut nodes = self.context.peers.others();
        nodes.shuffle(&mut rand::rng());
        let mut failure = None;
        for node in nodes.into_iter().chain([me]) {
            failure = loop {
                let stage = if node == me {
                    self.stage(order)
                } else {
                    DrillCall::call(&self.context.peers, node, order, ANSWER_TIMEOUT)
                        .await
                        .unwrap_or_else(DrillStage::impossible)
                };
                match stage {
                    DrillStage::Running => sleep(POLL_INTERVAL).await,
                    DrillStage::Ended(findings) => return (node, findings),
                    DrillStage::Impossible(why) => break Some(why),
                }
            };
            tracing::warn!(
                url = order.url,
                node = node.0,
                why = failure,
                "a node cannot do the backup's test restore"
            );
        }
        (me, DrillFindings { failure, ..DrillFindings::default() })
    }

    /// Begins the drill on this node, or returns how far it is. While a drill from an earlier leader still runs, the
    /// new one is reported as running too, and begins at a later call.
    pub fn stage(self: &Arc<Self>, order: &DrillOrder) -> DrillStage {
        let mut last = self.last.lock();
        if let Some(LastDrill { order_id, stage }) = last.get(&order.url)
            && (*order_id == order.id || matches!(stage, DrillStage::Running))
        {
            return stage.clone();
        }
        let target =
            self.settings.borrow().targets.iter().find(|target| target.url == order.url).cloned();
        let Some(target) = target else {
            return DrillStage::Impossible("its backup.targets lack this target".into());
        };
        let this = Arc::clone(self);
        let ordered = order.clone();
        let drill = panics::watch(move || {
            let stage =
                this.run(&target, &ordered).map_or_else(DrillStage::impossible, DrillStage::Ended);
            this.last.lock().insert(ordered.url, LastDrill { order_id: ordered.id, stage });
        });
        let thread = std::thread::Builder::new().name("drill".into()).spawn(drill);
        let stage = thread.map_or_else(DrillStage::impossible, |_| DrillStage::Running);
        last.insert(order.url.clone(), LastDrill { order_id: order.id, stage: stage.clone() });
        stage
    }

    /// Restores the ordered databases into the scratch directory, and checks them. This call blocks.
    fn run(&self, target: &BackupTarget, order: &DrillOrder) -> Result<DrillFindings, DrillError> {
        let target = Target::open(target)?;
        let catalog = Catalog::read(&target)?;
        if catalog.summary.claim != order.claim {
            return Err(DrillError::OtherCatalog { url: order.url.clone() });
        }
        // This node's own position of a database, if the backup has the same database and not an earlier one of that
        // name.
        let position_of = |name: &DatabaseName| {
            let own = *self.context.raft.state().database(name)?;
            let line = catalog.live_line(name).filter(|line| !line.is_stale)?;
            (line.incarnation == own.incarnation).then_some(own.position)
        };
        let blocks = BlockCheck { list: &TreeCopy::used_blocks, reads_all: false };
        Ok(drill(&target, &catalog, order.only.as_ref(), &self.scratch, &position_of, blocks))
    }
}

/// The shortest time between two drills.
fn retry_delay(settings: &BackupSettings) -> Duration {
    let intervals = [settings.drill_interval, settings.drill_changed_interval];
    intervals.into_iter().filter(|interval| !interval.is_zero()).fold(RETRY_DELAY, Duration::min)
}
