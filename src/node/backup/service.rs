//! Runs the backup while this node is the Raft leader, and reports its progress on every node.
//!
//! The leader runs one [`Uploader`] thread for each *target*, which is a bucket or a directory, and schedules the test
//! restores (*drills*). [`Backups::run`] restarts the uploaders whenever the leadership or the list of targets changes.
//! A follower polls the leader instead, so that its status has the same figures. [`Backups::back_up_now`] serves
//! `litefs-py backup now`.
//!
//! An uploader works in *rounds*, each of which sends what has changed. It keeps one *line* for each database: a full
//! copy and the changes after it. An uploader that stops *hands its lines over*, by storing in the target how far each
//! has come. The next leader can then continue them, and needs no new full copies.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join_all, select_ok, try_join_all};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::cluster::BackupCluster;
use super::drills::Drills;
use super::messages::{
    ANSWER_TIMEOUT, BACKUP_METHOD, BackUpNowRequest, DrillCall, NowCall, PeerError, StatusCall,
    TargetReport,
};
use crate::health::HealthView;
use crate::leader_metadata::LeaderMetadata;
use crate::parts::NodeContext;
use litefs_py_backup::{
    BackupError, HANDOVER_TIMEOUT, Target, UploadProgress, Uploader, check_target, read_block,
};
use litefs_py_base::NodeId;
use litefs_py_base::engine::{BackupRefusal, BackupRequest, BackupStatus, Naming};
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_commit::peers::Group;
use litefs_py_config::{BackupSettings, BackupTarget, ChangeError};
use litefs_py_mesh::{Call, HandlerError, Json};

/// How often a follower asks the leader how far the backup is.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// How long a follower waits for a report before it calls that a failure. A new leader needs a moment.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(5);

/// How long a new target may take for its check. The API gives up after ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// The least time that naming a restore point may take, however long the upload before it has taken.
const NAMING_TIMEOUT_MIN: Duration = Duration::from_secs(4);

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
    /// its lines over and ended.
    stopped: Mutex<Vec<watch::Receiver<UploadProgress>>>,
    /// On a follower, what the leader has last reported on each of this node's targets.
    leader_reports: Mutex<Vec<LeaderReport>>,
}

/// A follower's copy of the status of one target.
#[derive(Clone, Default)]
struct LeaderReport {
    status: BackupStatus,
    /// Since when the leader has not reported on the target. `None` if the last poll succeeded.
    missing_since: Option<Instant>,
}

impl LeaderReport {
    /// Returns the status as of now. While the leader does not report, the backup counts as falling behind, by at least
    /// 1 ms. That is shown as a failure only after [`REPORT_DELAY_MAX`].
    fn into_current_status(self) -> BackupStatus {
        let Self { status, missing_since } = self;
        let Some(missing_since) = missing_since else { return status };
        let is_recent = missing_since.elapsed() < REPORT_DELAY_MAX;
        BackupStatus {
            behind_ms: status.behind_ms + elapsed_ms(Some(missing_since)).max(1),
            failure: if is_recent { None } else { status.failure },
            ..status
        }
    }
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
            stopped: Mutex::default(),
            leader_reports: Mutex::default(),
        })
    }

    /// Applies changed settings.
    pub fn set(&self, settings: &BackupSettings) {
        let previous = self.settings.send_replace(settings.clone());
        if previous != *settings {
            for (_, uploader) in self.uploaders.borrow().iter() {
                uploader.set(settings.clone());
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
                    tokio::join!(
                        self.cluster.note_first_contact(),
                        self.follow(&targets, role.leader)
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
        let mut stopped = self.stopped.lock();
        let uploaders = self.uploaders.send_replace(Vec::new());
        if !uploaders.is_empty() {
            *stopped = uploaders.iter().map(|(_, uploader)| uploader.stop()).collect();
        }
    }

    /// Stops the uploaders before the daemon ends, and waits briefly until they have handed their lines over.
    pub async fn hand_over(&self) {
        self.stop_uploaders();
        let stopped = std::mem::take(&mut *self.stopped.lock());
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
            // This borrow blocks `set` until the uploaders are listed, so that they miss no change of the settings.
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

    /// Polls the leader for the status of the targets, until this future is dropped.
    async fn follow(&self, targets: &[BackupTarget], leader: Option<NodeId>) {
        if targets.is_empty() {
            return self.leader_reports.lock().clear();
        }
        loop {
            let reports = match leader.filter(|id| *id != self.context.peers.own_id()) {
                Some(leader) => StatusCall::call(&self.context.peers, leader, &(), ANSWER_TIMEOUT)
                    .await
                    .map_err(PeerError::Call),
                None => Err(PeerError::NoLeader),
            };
            self.record_reports(targets, reports.as_deref());
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Stores the result of a poll. A target without a report keeps its last status, with the reason as its failure.
    fn record_reports(
        &self,
        targets: &[BackupTarget],
        reports: Result<&[TargetReport], &PeerError>,
    ) {
        let mut stored = self.leader_reports.lock();
        let updated_report = |BackupTarget { url, .. }: &BackupTarget| {
            let why = match reports.map(|all| all.iter().find(|(status, _)| status.url == *url)) {
                Ok(Some((status, _))) => return LeaderReport { status: status.clone(), missing_since: None },
                Ok(None) => {
                    "the leader does not have this target; litefs-py config set gives it to all nodes"
                        .to_owned()
                }
                Err(why) => format!("the leader cannot be asked: {why}"),
            };
            let last =
                stored.iter().find(|last| last.status.url == *url).cloned().unwrap_or_default();
            LeaderReport {
                status: BackupStatus { url: url.clone(), failure: Some(why), ..last.status },
                missing_since: last.missing_since.or(Some(Instant::now())),
            }
        };
        *stored = targets.iter().map(updated_report).collect();
    }

    /// Returns the status of each target, from this node's uploaders or else from the leader's reports.
    pub fn status(&self) -> Vec<BackupStatus> {
        let from_leader =
            self.leader_reports.lock().clone().into_iter().map(LeaderReport::into_current_status);
        let statuses: Vec<_> = self
            .uploader_reports()
            .into_iter()
            .map(|(status, _)| status)
            .chain(from_leader)
            .collect();
        let status_of = |BackupTarget { url, .. }: &BackupTarget| {
            let status = statuses.iter().find(|status| status.url == *url).cloned();
            // A target without any report yet counts as 1 ms behind, because 0 would mean that it is up to date.
            status.unwrap_or(BackupStatus { url: url.clone(), behind_ms: 1, ..Default::default() })
        };
        self.settings.borrow().targets.iter().map(status_of).collect()
    }

    /// The status of this node's own uploaders. There are none on a follower. Each status is paired with the uploader's
    /// `claim`, which no node reads, because release 0.5.0 expects such a pair in the answer.
    fn uploader_reports(&self) -> Vec<TargetReport> {
        let report_of = |(target, uploader): &(BackupTarget, Arc<Uploader>)| {
            let UploadProgress {
                behind_since,
                failure,
                stored_ms,
                restorable_from_ms,
                claim,
                committed_round_began: confirmed,
                drill,
                proven_ms,
                ..
            } = uploader.progress().borrow().clone();
            let (drill_node, drill_failure) =
                drill.map_or_default(|drill| (Some(drill.node), drill.failure));
            let url = target.url.clone();
            // Until a first round has reached the target, it counts as at least 1 ms behind.
            let behind_ms_min = u64::from(confirmed.is_none());
            let behind_ms = elapsed_ms(behind_since).max(behind_ms_min);
            (
                BackupStatus {
                    url,
                    behind_ms,
                    failure,
                    stored_ms,
                    restorable_from_ms,
                    proven_ms,
                    drill_node,
                    drill_failure,
                },
                claim,
            )
        };
        self.uploaders.borrow().iter().map(report_of).collect()
    }

    /// Asks the leader to upload at once, and returns when the targets have all that was committed before the call.
    pub async fn back_up_now(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> Result<Vec<BackupStatus>, BackupRefusal> {
        let leader = self
            .context
            .membership
            .leader()
            .map_err(|why| BackupRefusal::Unavailable(why.to_string()))?;
        if leader == self.context.peers.own_id() {
            return self.back_up_as_leader(request, timeout).await;
        }
        let BackupRequest { take_over: takes_over, any_target, point } = request;
        let request = BackUpNowRequest { takes_over, timeout, any_target, point };
        let answer =
            NowCall::call(&self.context.peers, leader, &request, timeout + ANSWER_TIMEOUT).await;
        answer.map_err(|why| BackupRefusal::Unavailable(why.to_string()))?
    }

    /// Does the work of [`Self::back_up_now`] on the leader. If the request has a `point`, it afterwards names the
    /// uploaded state as a restore point, or removes such a name.
    pub async fn back_up_as_leader(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> Result<Vec<BackupStatus>, BackupRefusal> {
        let targets = self.settings.borrow().targets.clone();
        if targets.is_empty() {
            return Err(BackupRefusal::Failed(
                "there is no backup: the leader's backup.targets is empty".into(),
            ));
        }
        let late =
            |_| BackupRefusal::Unavailable("the backup is still under way; try again".into());
        let began = Instant::now();
        let upload = self.upload_now(&targets, &request);
        let statuses = tokio::time::timeout(timeout, upload).await.map_err(late)??;
        if let Some(naming) = &request.point {
            let time_left = timeout.saturating_sub(began.elapsed()).max(NAMING_TIMEOUT_MIN);
            self.change_name(naming, &statuses, time_left).await?;
        }
        Ok(statuses)
    }

    /// Starts a round of each uploader, and waits until the targets have all that is committed now. Returns their
    /// statuses. With `request.any_target`, the first target that succeeds is enough, and only its status is returned.
    async fn upload_now(
        &self,
        targets: &[BackupTarget],
        request: &BackupRequest,
    ) -> Result<Vec<BackupStatus>, BackupRefusal> {
        let leader_changed = |_| {
            BackupRefusal::Unavailable("the leader or its targets have changed; try again".into())
        };
        let applied = self.context.databases.visibility().until_applied(ANSWER_TIMEOUT);
        let commit_index =
            applied.await.map_err(|error| BackupRefusal::Unavailable(error.to_string()))?;
        // After an election or a change of the targets, the uploaders may not have started yet.
        let mut uploaders = self.uploaders.subscribe();
        let started = uploaders.wait_for(|all| all.iter().map(|(target, _)| target).eq(targets));
        let asked_at = Instant::now();
        let is_new_round =
            move |began: Option<Instant>| began.is_some_and(|began| began >= asked_at);
        // Starts a round of one uploader. The future yields the target's URL when that has the commits, or else the
        // failure.
        let start_round = |(target, uploader): &(BackupTarget, Arc<Uploader>)| {
            let url = target.url.clone();
            let mut progress = uploader.back_up_now(request.take_over);
            Box::pin(async move {
                // `confirmed` is the start of the last round that reached the target, and `settled` that of the last
                // round that has ended, whether or not it succeeded.
                let has_succeeded = |progress: &UploadProgress| {
                    is_new_round(progress.committed_round_began) && progress.index >= commit_index
                };
                let has_failed = |progress: &UploadProgress| {
                    is_new_round(progress.ended_round_began) && progress.failure.is_some()
                };
                let ended =
                    progress.wait_for(|progress| has_succeeded(progress) || has_failed(progress));
                let outcome = ended.await.map_err(leader_changed)?;
                if has_succeeded(&outcome) {
                    return Ok(url);
                }
                Err(BackupRefusal::Failed(outcome.failure.clone().unwrap_or_default()))
            })
        };
        let rounds: Vec<_> =
            started.await.map_err(leader_changed)?.iter().map(start_round).collect();
        if request.any_target {
            let (url, _) = select_ok(rounds).await?;
            return Ok(self.status().into_iter().filter(|target| target.url == url).collect());
        }
        for round in rounds {
            round.await?;
        }
        Ok(self.status())
    }

    /// Names a restore point in all of these targets, or removes the name from those that have it.
    ///
    /// Each error is `Failed`, and never `Unavailable`, after which the caller would retry. Some targets may have taken
    /// the change by then.
    async fn change_name(
        &self,
        naming: &Naming,
        targets: &[BackupStatus],
        timeout: Duration,
    ) -> Result<(), BackupRefusal> {
        let mut uploaders = self.uploaders.borrow().clone();
        uploaders.retain(|(target, _)| targets.iter().any(|status| status.url == target.url));
        let requests = uploaders.iter().map(|(_, uploader)| uploader.change_name(naming.clone()));
        let answers = match tokio::time::timeout(timeout, try_join_all(requests)).await {
            Ok(Ok(answers)) if !answers.is_empty() => answers,
            // The time is up, or the uploaders have stopped.
            _ => {
                return Err(BackupRefusal::Failed(
                    "not every target has confirmed the change of the name; litefs-py backup list shows what it has".into(),
                ));
            }
        };
        let is_done_somewhere = answers.iter().any(Result::is_ok);
        for error in answers.into_iter().filter_map(Result::err) {
            // A name that is to be removed may be missing in some targets, as long as one has had it.
            let is_harmless = is_done_somewhere && matches!(error, BackupError::NoName(_));
            if !is_harmless {
                return Err(BackupRefusal::Failed(error.to_string()));
            }
        }
        Ok(())
    }

    /// Refuses new settings with a target that this node could not use. Only new targets are checked, so that an
    /// existing one that is failing does not block other changes.
    pub async fn check_settings(&self, new: BackupSettings) -> Result<(), ChangeError> {
        let refuse =
            |key: &str, why: String| ChangeError::Invalid(vec![format!("backup.{key}: {why}")]);
        let old = self.settings.borrow().clone();
        for target in new.targets.into_iter().filter(|target| !old.targets.contains(target)) {
            let url = target.url.clone();
            let check = tokio::task::spawn_blocking(move || check_target(&target));
            let why = match tokio::time::timeout(CHECK_TIMEOUT, check).await {
                Ok(Ok(Ok(()))) => continue,
                Ok(Ok(Err(error))) => error.to_string(),
                Ok(Err(join_error)) => join_error.to_string(),
                Err(_timed_out) => format!("{url} has not answered within {CHECK_TIMEOUT:?}"),
            };
            return Err(refuse("targets", why));
        }
        Ok(())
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

fn elapsed_ms(since: Option<Instant>) -> u64 {
    since.map_or(0, |since| since.elapsed().as_millis() as u64)
}

/// Reads a block of a large file from the backup, for when no node can provide it. Returns `None` if every target has
/// answered and none has an intact copy. This call blocks.
pub fn read_from_any(
    targets: &[BackupTarget],
    block: &Block,
) -> Result<Option<Content>, BlockError> {
    let mut failure = None;
    for target in targets {
        match Target::open(target).and_then(|opened| read_block(&opened, block)) {
            Ok(content) => {
                let url = &target.url;
                let block = block.file_name();
                tracing::warn!(
                    url,
                    block,
                    "no other node could provide a block; it comes from the backup"
                );
                return Ok(Some(content));
            }
            // The block is missing or corrupt in this target.
            Err(error) if error.is_damage() => {}
            Err(error) => {
                failure = Some(BlockError::Backup { block: *block, why: error.to_string() });
            }
        }
    }
    failure.map_or(Ok(None), Err)
}
