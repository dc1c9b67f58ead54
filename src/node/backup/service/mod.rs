//! Runs the backup while this node is the Raft leader.
//!
//! The leader runs one [`Uploader`] thread for each *target*, which is a bucket or a directory, and schedules the test
//! restores (*drills*). [`Backups::run`] restarts the uploaders whenever the leadership or the list of targets changes.
//! An uploader that stops *hands over*: it stores in the target how far each database has come, so that the next leader
//! needs no new full copies.
//!
//! [`status`] reports the progress on every node, [`now`] serves `litefs-py backup now`, and [`targets`] accesses a target
//! without an uploader.

mod now;
mod status;
mod targets;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::status::PolledStatus;
use self::targets::read_from_any;
use super::cluster::BackupCluster;
use super::drills::Drills;
use super::messages::{
    ANSWER_TIMEOUT, BACKUP_METHOD, BackUpNowRequest, DrillCall, NowCall, StatusCall,
};
use crate::health::HealthView;
use crate::leader_metadata::LeaderMetadata;
use crate::parts::NodeContext;
use litefs_py_backup::{HANDOVER_TIMEOUT, UploadProgress, Uploader};
use litefs_py_base::engine::BackupRequest;
use litefs_py_commit::peers::Group;
use litefs_py_config::{BackupSettings, BackupTarget};
use litefs_py_mesh::{Call, HandlerError, Json};

/// The backup service of a node.
pub struct Backups {
    context: Arc<NodeContext>,
    /// What the uploaders see of the cluster. It is a template, which is copied for each term that this node leads.
    cluster: BackupCluster,
    /// The directory for files on their way to or from a target.
    scratch: PathBuf,
    settings: watch::Sender<BackupSettings>,
    drills: Arc<Drills>,
    /// The uploaders, which run only while this node leads.
    uploaders: watch::Sender<Vec<(BackupTarget, Arc<Uploader>)>>,
    /// The progress channels of the uploaders that were stopped last. Each closes when its uploader's thread has handed
    /// over and ended.
    handovers_in_progress: Mutex<Vec<watch::Receiver<UploadProgress>>>,
    /// On a follower, what the leader has last reported on each of this node's targets.
    leader_reports: Mutex<Vec<PolledStatus>>,
}

impl Backups {
    pub fn new(
        context: &Arc<NodeContext>,
        health: &Arc<HealthView>,
        leader_metadata: &LeaderMetadata,
    ) -> Arc<Self> {
        let settings = watch::Sender::<BackupSettings>::default();
        let scratch = context.config.data_dir.join("backup");
        // The previous daemon may have ended during a drill. A failure to clean up does no harm.
        let _ = std::fs::remove_dir_all(&scratch);
        let drills = Drills::new(context, scratch.clone(), settings.subscribe());
        let current_settings = settings.subscribe();
        // Large files are stored in blocks, and the backup is the last resort for a block that no node has. Setting this
        // hook cannot fail, because nothing else sets it.
        let _ = context.blocks.backup.set(Box::new(move |block| {
            let targets = current_settings.borrow().targets.clone();
            read_from_any(&targets, block)
        }));
        Arc::new(Self {
            context: Arc::clone(context),
            cluster: BackupCluster::new(context, health, leader_metadata),
            scratch,
            settings,
            drills,
            uploaders: watch::Sender::default(),
            handovers_in_progress: Mutex::default(),
            leader_reports: Mutex::default(),
        })
    }

    pub fn apply_settings(&self, settings: &BackupSettings) {
        let previous = self.settings.send_replace(settings.clone());
        if previous != *settings {
            for (_, uploader) in self.uploaders.borrow().iter() {
                uploader.replace_settings(settings.clone());
            }
        }
    }

    /// Uploads while this node leads, and polls the leader otherwise. Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut settings = self.settings.subscribe();
        let mut leadership = self.context.group.leadership();
        loop {
            let targets = settings.borrow().targets.clone();
            let role = *leadership.borrow();
            let work = async {
                // `ready` means that this node leads, and has applied the first entry of its term.
                if role.ready {
                    self.lead(&targets, role.term).await;
                } else {
                    // A later leadership of this node may continue the backup only if it has heard from a leader before.
                    tokio::join!(
                        self.cluster.until_first_leader_contact(),
                        self.poll_leader(&targets, role.leader)
                    );
                }
                // Without targets, those calls return at once.
                std::future::pending().await
            };
            // A change drops `work`, which stops the uploaders. A closed channel means that the node is stopping.
            let is_node_running = tokio::select! {
                never = work => never,
                changed = settings.wait_for(|new| new.targets != targets) => changed.is_ok(),
                changed = leadership.wait_for(|new| *new != role) => changed.is_ok(),
            };
            if !is_node_running {
                return;
            }
        }
    }

    /// Tells the uploaders to stop, without waiting for them.
    fn stop_uploaders(&self) {
        let mut stopped = self.handovers_in_progress.lock();
        let uploaders = self.uploaders.send_replace(Vec::new());
        if !uploaders.is_empty() {
            *stopped = uploaders.iter().map(|(_, uploader)| uploader.stop()).collect();
        }
    }

    /// Stops the uploaders before the daemon ends, and waits briefly until they have handed over.
    pub async fn hand_over(&self) {
        self.stop_uploaders();
        let stopped = std::mem::take(&mut *self.handovers_in_progress.lock());
        let until_closed = stopped
            .into_iter()
            .map(|mut progress| async move { while progress.changed().await.is_ok() {} });
        // After a timeout, the next leader continues as if this one had died.
        let _ = tokio::time::timeout(HANDOVER_TIMEOUT, join_all(until_closed)).await;
    }

    /// Starts an uploader for each target, and schedules the drills until this future is dropped.
    async fn lead(&self, targets: &[BackupTarget], term: u64) {
        /// Ends the uploaders however this task ends.
        struct Leading<'a>(&'a Backups);
        impl Drop for Leading<'_> {
            fn drop(&mut self) {
                self.0.stop_uploaders();
            }
        }

        let cluster = self.cluster.in_term(term);
        let _leading = Leading(self);
        self.leader_reports.lock().clear();
        let uploaders = {
            // This borrow blocks `apply_settings` until the uploaders are listed, so that they miss no change.
            let settings = self.settings.borrow();
            let start = |target: &BackupTarget| {
                let uploader = Uploader::start(
                    cluster.clone(),
                    target.clone(),
                    settings.clone(),
                    self.scratch.clone(),
                );
                (target.clone(), Arc::new(uploader))
            };
            let uploaders: Vec<_> = targets.iter().map(start).collect();
            self.uploaders.send_replace(uploaders.clone());
            uploaders
        };
        join_all(
            uploaders
                .iter()
                .map(|(target, uploader)| self.drills.schedule(&target.url, uploader, &*cluster)),
        )
        .await;
    }

    /// Answers another node's call about the backup.
    pub async fn answer(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        match Json::tag(request) {
            StatusCall::TAG => {
                // A node that has just been elected has no uploaders yet, and would seem to have no targets. So wait
                // for them, for half of the time that the caller waits for this answer.
                let count = self.settings.borrow().targets.len();
                let mut uploaders = self.uploaders.subscribe();
                let started = async { uploaders.wait_for(|all| all.len() == count).await.is_ok() };
                let started = tokio::time::timeout(ANSWER_TIMEOUT / 2, started).await;
                started.map_err(|_| HandlerError::failed("it has not begun to lead yet"))?;
                StatusCall::write_answer(&self.uploader_reports())
            }
            NowCall::TAG => {
                let BackUpNowRequest { takes_over, timeout, any_target, point } =
                    NowCall::read_request(request)?;
                let request = BackupRequest { take_over: takes_over, any_target, point };
                NowCall::write_answer(&self.back_up_as_leader(request, timeout).await)
            }
            DrillCall::TAG => DrillCall::write_answer(
                &self.drills.start_or_poll(&DrillCall::read_request(request)?),
            ),
            _ => Err(HandlerError::UnknownTag(BACKUP_METHOD)),
        }
    }
}
