//! Presents the cluster to the *write path*, the code that commits SQLite transactions, by implementing its [`Group`]
//! trait.
//!
//! [`NodeGroup`] forwards proposals and calls to Raft and to the *mesh*, which is the set of TLS connections between
//! the nodes. [`NodeGroup::connect_raft`] also starts two background tasks. One publishes who leads. The other samples
//! Raft's status for two meters, which writers and health checks read: the [`ContactMeter`] knows when this node last
//! reached the cluster, and the [`LagMeter`] how old its applied state is.
//!
//! A *staged* file has the pages of a transaction that is too large for a log entry. The *tree* is the internal
//! database that stores the ordinary files.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::commit_pause::CommitPause;
use super::contact::{ContactMeter, POLL_INTERVAL};
use super::lag::LagMeter;
use super::page_size::resize_for;
use super::raft_port::{RaftPort, leadership_of};
use super::roster::Roster;
use litefs_py_base::{DatabaseName, Incarnation, NodeId, QuorumSet};
use litefs_py_commit::WRITE_METHOD;
use litefs_py_commit::peers::{Group, GroupError, Leadership};
use litefs_py_config::Config;
use litefs_py_logic::cluster::Command;
use litefs_py_mesh::{Mesh, PeerEventKind};
use litefs_py_raft::{IncomingDatabase, RaftNode, StagedFiles};
use litefs_py_supervision::Tasks;

/// A leader counts as up to date if a majority has answered it within this time.
const QUORUM_FRESH: Duration = Duration::from_millis(300);

/// The cluster as the write path of this node sees it. It exists before Raft runs, because Raft replays its log into
/// the write path. Until [`Self::connect_raft`], nobody leads.
pub struct NodeGroup {
    own_id: NodeId,
    /// This node's list of the members.
    roster: Arc<Roster>,
    mesh: Mesh,
    /// The handle of Raft. It is empty until [`Self::connect_raft`], and its calls fail meanwhile.
    raft: RaftPort,
    leadership: watch::Sender<Leadership>,
    /// The interval of the leader's heartbeats.
    heartbeat: Duration,
    election_timeout_min: Duration,
    lag_meter: Mutex<LagMeter>,
    contact_meter: ContactMeter,
    /// Lets the backup hold back the leader's proposals for a moment, so that it can read several databases at one
    /// entry.
    pub pause: CommitPause,
}

impl NodeGroup {
    pub fn new(
        own_id: NodeId,
        roster: Arc<Roster>,
        mesh: Mesh,
        staged: Arc<dyn StagedFiles>,
        config: &Config,
    ) -> Arc<Self> {
        Arc::new(Self {
            own_id,
            roster,
            mesh,
            raft: RaftPort::new(staged),
            leadership: watch::Sender::new(Leadership::default()),
            heartbeat: config.raft.heartbeat,
            election_timeout_min: config.raft.election_timeout_min,
            lag_meter: Mutex::default(),
            contact_meter: ContactMeter::default(),
            pause: CommitPause::default(),
        })
    }

    /// How far this node's log lags behind, or `None` if it was never up to date. It is 0 on a leader with a quorum,
    /// and on a node that has applied everything that its leader has committed.
    pub fn lag(&self) -> Option<Duration> {
        let up_to_date_at = self.lag_meter.lock().up_to_date();
        // Even a follower that is up to date learns that only from a heartbeat, at a later poll. That time, with a margin
        // for a late heartbeat or poll, is no lag.
        let measuring_delay = POLL_INTERVAL * 3 + self.heartbeat * 2;
        up_to_date_at.map(|at| at.elapsed().checked_sub(measuring_delay).unwrap_or_default())
    }

    /// On the leader, how long ago a majority last answered. On a follower, how long ago it was last connected to the
    /// leader. It is `None` if that has never happened.
    pub fn quorum_age(&self) -> Option<Duration> {
        self.contact_meter.quorum_age(self.raft.get()?)
    }

    /// The [`Self::quorum_age`] from which the quorum counts as lost. That is `usual`, unless the heartbeats are so slow
    /// that a pause between two of them could reach it.
    pub fn quorum_age_max(&self, usual: Duration) -> Duration {
        usual.max(self.election_timeout_min)
    }

    /// Connects Raft after it has replayed its log, and starts the two background tasks.
    pub fn connect_raft(self: &Arc<Self>, raft: Arc<RaftNode>, tasks: &Tasks) {
        let mut leadership = raft.leadership();
        if !self.raft.connect(&raft) {
            // Raft was connected before, so the tasks are running already.
            return;
        }
        tasks.spawn(Arc::clone(self).feed_meters(raft));
        let group = Arc::clone(self);
        tasks.spawn(async move {
            loop {
                let latest = leadership_of(*leadership.borrow_and_update());
                group.publish_leadership(latest);
                if leadership.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    fn publish_leadership(&self, latest: Leadership) {
        // A leader exists only if a majority has elected it. This node counts itself as one only when it is `ready`,
        // that is, when a majority has also committed the first entry of its term.
        if latest.ready || latest.leader.is_some_and(|leader| leader != self.own_id) {
            self.contact_meter.note_majority();
        }
        self.leadership.send_if_modified(|published| {
            let changed = *published != latest;
            *published = latest;
            changed
        });
    }

    /// Samples Raft's status for the two meters, forever.
    async fn feed_meters(self: Arc<Self>, raft: Arc<RaftNode>) {
        // While this node leads: when the latest heartbeat that a majority has acknowledged was sent.
        let mut acknowledged_sent_at = None;
        loop {
            let status = raft.status();
            let now = Instant::now();
            match status.leader {
                Some(leader) if leader == self.own_id => {
                    self.contact_meter.on_leader_poll(&raft, now, &mut acknowledged_sent_at);
                    if self.quorum_age().is_some_and(|age| age < QUORUM_FRESH) {
                        self.lag_meter.lock().note_quorum(now);
                    }
                    self.lag_meter.lock().forget_reports();
                }
                // This node follows a leader to which it is connected.
                Some(leader) if self.mesh.peer_state(leader) == Some(PeerEventKind::Up) => {
                    self.contact_meter.note_contact();
                    let applied = status.applied.map(|entry| entry.index);
                    if let Some(committed) = raft.leader_committed() {
                        self.lag_meter.lock().note_report(committed, applied);
                    }
                    acknowledged_sent_at = None;
                }
                // There is no leader, or no connection to it.
                _ => {
                    acknowledged_sent_at = None;
                    self.lag_meter.lock().forget_reports();
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Group for NodeGroup {
    fn own_id(&self) -> NodeId {
        self.own_id
    }

    fn others(&self) -> Vec<NodeId> {
        self.roster.others(self.own_id)
    }

    fn quorum_set(&self) -> QuorumSet {
        self.roster.current().quorum_set()
    }

    /// Whether this node is one of two, and is a quorum by itself. It has then borrowed the vote of their *witness*, a
    /// third voter without data.
    fn works_alone(&self) -> bool {
        self.raft.get().is_some_and(|raft| raft.works_alone())
    }

    fn can_reach(&self, node: NodeId) -> bool {
        node == self.own_id || self.mesh.peer_state(node) == Some(PeerEventKind::Up)
    }

    /// Whether this node has lately led a majority, or had an open connection to the leader.
    fn has_quorum_contact(&self) -> bool {
        self.contact_meter.is_in_touch()
    }

    /// The time by which the next sign of a quorum is overdue, or the maximum if this node is out of touch. Unlike
    /// [`Self::has_quorum_contact`], this goes by the leader's heartbeats, and not by an open connection.
    fn time_without_quorum_contact(&self) -> Duration {
        let last_heartbeat =
            self.raft.get().and_then(|raft| raft.leader_committed()).map(|(at, _)| at);
        self.contact_meter.majority_overdue_by(last_heartbeat, self.heartbeat)
    }

    /// How long a sync of the Raft log to the disk takes at present.
    fn sync_latency(&self) -> Duration {
        self.raft.get().map_or(Duration::ZERO, |raft| raft.sync_timer().latency())
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Tells Raft that a program on `node` waits for the log, so that no message to that node is delayed for batching.
    fn skip_batching_for(&self, node: NodeId) {
        if let Ok(raft) = self.raft.running() {
            raft.expedite(node);
        }
    }

    /// Queues a command for the log, if this node leads `term`.
    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            let raft = self.raft.running()?;
            // If the transaction changes its database's page size, the log has to get that change first.
            if let Some(commit) = command.single_commit() {
                resize_for(raft, commit).await?;
            }
            let is_own_tree =
                command.id().node == self.own_id && command.databases().any(DatabaseName::is_tree);
            // The backup's pause holds back only commands that change data: transactions, and batches of file changes.
            // This node's own commits to the tree are exempt while the backup itself makes them during the pause.
            if !command.commits().is_empty() || command.batch().is_some() {
                self.pause.wait_unless_exempt(is_own_tree).await;
            }
            // The outcome is not returned, because only the applied log shows it. An earlier answer could turn out false.
            Ok(raft.submit(self.own_id, term, command).await?)
        })
    }

    fn call(
        &self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, GroupError>> {
        Box::pin(async move {
            self.mesh.call(to, WRITE_METHOD, request, timeout).await.map_err(GroupError::call)
        })
    }

    fn keep_staged(&self, sha256: [u8; 32], len: u64) {
        self.raft.keep_staged(sha256, len);
    }

    fn fetch_staged(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        len: u64,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(self.raft.fetch_staged(from, sha256, len))
    }

    fn fetch_database(
        &self,
        from: NodeId,
        name: DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> BoxFuture<'_, Result<IncomingDatabase, GroupError>> {
        Box::pin(self.raft.fetch_database(from, name, incarnation, at_least))
    }

    fn read_index(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, GroupError>> {
        Box::pin(self.raft.read_index(timeout))
    }

    /// The lag in milliseconds. A node that was never up to date reports `i32::MAX`.
    fn lag_ms(&self) -> i64 {
        self.lag()
            .map_or(i64::from(i32::MAX), |lag| i64::try_from(lag.as_millis()).unwrap_or(i64::MAX))
    }

    /// Syncs the log's commit index to disk, and blocks the thread meanwhile.
    fn sync_committed_mark(&self) -> io::Result<()> {
        self.raft.sync_committed_mark()
    }
}
