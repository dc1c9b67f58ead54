//! Presents the cluster to the *write path*, the code that commits SQLite transactions, by implementing its [`Group`]
//! trait.
//!
//! [`NodeGroup`] forwards proposals and calls to Raft and to the *mesh*, which is the set of TLS connections between
//! the nodes. [`NodeGroup::follow`] also starts two background tasks, which keep track of the leader and take three
//! measurements for writers and health checks:
//!
//! | Measurement | On the leader | On a follower | Read by |
//! |---|---|---|---|
//! | Last contact | A majority has answered a heartbeat | The connection to the leader is open | `in_touch`, `quorum_age` |
//! | Last sign of a majority | The same | An election has ended, or a heartbeat has arrived | `silence` |
//! | Lag ([`LagMeter`]) | 0 while a majority answers | How old the applied state is | `lag` |
//!
//! A *staged* file has the pages of a transaction that is too large for a log entry. The *tree* is the internal
//! database that stores the ordinary files.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::commit_pause::CommitPause;
use super::raft_port::{RaftPort, leadership_of};
use super::roster::Roster;
use litefs_py_base::{DatabaseName, Incarnation, NodeId, QuorumSet};
use litefs_py_commit::WRITE_METHOD;
use litefs_py_commit::peers::{Group, GroupError, Leadership};
use litefs_py_config::Config;
use litefs_py_logic::cluster::{Change, Command, Commit, Resize};
use litefs_py_mesh::{Mesh, PeerEventKind};
use litefs_py_raft::{IncomingDatabase, RaftNode, StagedFiles};
use litefs_py_supervision::Tasks;

/// How often the node checks its contact with the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A leader is up to date if a majority has answered it within this time, which is a few heartbeats.
const QUORUM_FRESH: Duration = Duration::from_millis(300);

/// The upper limit of the measured `round_trip`. An answer that took longer was held up by an outage, not by distance.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// The time at which a heartbeat was sent is computed from its age, so it varies by up to this much.
const CLOCK_NOISE: Duration = Duration::from_millis(1);

/// Without an answer of the other nodes for this long, no application gets the write lock.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster as the write path of this node sees it. It exists before Raft runs, because Raft replays its log into
/// the write path. Until [`Self::follow`] connects Raft, nobody leads.
pub struct NodeGroup {
    own_id: NodeId,
    /// This node's list of the members.
    roster: Arc<Roster>,
    mesh: Mesh,
    /// The handle of Raft. It is empty until [`Self::follow`], and its calls fail meanwhile.
    raft: RaftPort,
    leadership: watch::Sender<Leadership>,
    /// The interval of the leader's heartbeats.
    heartbeat: Duration,
    election_timeout_min: Duration,
    lag_meter: Mutex<LagMeter>,
    /// When this node last had a connection to a leader, or led a majority.
    last_contact: Mutex<Option<Instant>>,
    /// When a majority last answered this node, or elected a leader.
    last_majority: Mutex<Option<Instant>>,
    /// On a leader, the time that a majority took to answer the last heartbeat.
    round_trip: Mutex<Duration>,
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
            last_contact: Mutex::new(None),
            last_majority: Mutex::new(None),
            round_trip: Mutex::default(),
            pause: CommitPause::default(),
        })
    }

    /// How far this node's log lags behind, or `None` if it was never up to date. It is 0 on a leader with a quorum,
    /// and on a node that has applied everything that its leader has committed.
    pub fn lag(&self) -> Option<Duration> {
        let up_to_date_at = self.lag_meter.lock().up_to_date();
        // Even a follower that is up to date learns that only from a heartbeat, at a later poll. That time is no lag.
        let measuring_delay = POLL_INTERVAL * 3 + self.heartbeat * 2;
        up_to_date_at.map(|at| at.elapsed().checked_sub(measuring_delay).unwrap_or_default())
    }

    /// On the leader, how long ago a majority last answered. On a follower, how long ago it was last connected to the
    /// leader. It is `None` if that has never happened.
    pub fn quorum_age(&self) -> Option<Duration> {
        let raft = self.raft.get()?;
        if raft.leadership().borrow().is_leader {
            // Raft counts from when the heartbeat was sent. Subtracting the round trip counts from the answer instead.
            Some(raft.quorum_age()?.saturating_sub(*self.round_trip.lock()))
        } else {
            self.last_contact.lock().map(|at| at.elapsed())
        }
    }

    /// The [`Self::quorum_age`] from which the quorum counts as lost. That is `usual`, unless the heartbeats are so slow
    /// that a pause between two of them could reach it.
    pub fn quorum_age_max(&self, usual: Duration) -> Duration {
        usual.max(self.election_timeout_min)
    }

    fn note_contact(&self) {
        *self.last_contact.lock() = Some(Instant::now());
    }

    /// Notes a sign of a majority, which is also a contact.
    fn note_majority(&self) {
        self.note_contact();
        *self.last_majority.lock() = Some(Instant::now());
    }

    /// Samples Raft's status forever, and updates the times of the last contact and the lag.
    async fn measure_contact(self: Arc<Self>, raft: Arc<RaftNode>) {
        // On a leader: when the heartbeat was sent that a majority acknowledged last.
        let mut acknowledged = None;
        loop {
            let status = raft.status();
            let now = Instant::now();
            match status.leader {
                Some(leader) if leader == self.own_id => {
                    let heartbeat_age = raft.quorum_age();
                    let sent = heartbeat_age.and_then(|age| now.checked_sub(age));
                    // Has a majority answered a later heartbeat than at the last poll? That counts as a sign of a
                    // majority now, even if the answer was slow. (`None` compares as less than any time.)
                    let is_new_answer = sent > acknowledged.map(|last: Instant| last + CLOCK_NOISE);
                    if is_new_answer {
                        acknowledged = sent;
                        // The answer may have arrived up to one poll ago, which is not part of the round trip.
                        let round_trip =
                            heartbeat_age.unwrap_or_default().saturating_sub(POLL_INTERVAL);
                        *self.round_trip.lock() = round_trip.min(ROUND_TRIP_MAX);
                        self.note_majority();
                    }
                    if self.quorum_age().is_some_and(|age| age < QUORUM_FRESH) {
                        self.lag_meter.lock().note_quorum(now);
                    }
                    self.lag_meter.lock().forget_reports();
                }
                // This node follows a leader to which it is connected.
                Some(leader) if self.mesh.peer_state(leader) == Some(PeerEventKind::Up) => {
                    self.note_contact();
                    let applied = status.applied.map(|entry| entry.index);
                    if let Some(committed) = raft.leader_committed() {
                        self.lag_meter.lock().note_report(committed, applied);
                    }
                    acknowledged = None;
                }
                // There is no leader, or no connection to it.
                _ => {
                    acknowledged = None;
                    self.lag_meter.lock().forget_reports();
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Connects Raft after it has replayed its log, and follows its leadership until the node stops.
    pub fn follow(self: &Arc<Self>, raft: Arc<RaftNode>, tasks: &Tasks) {
        let mut leadership = raft.leadership();
        if !self.raft.connect(&raft) {
            // Raft was connected before, so the tasks are running already.
            return;
        }
        tasks.spawn(Arc::clone(self).measure_contact(raft));
        let group = Arc::clone(self);
        tasks.spawn(async move {
            loop {
                let latest = leadership_of(*leadership.borrow_and_update());
                // A leader exists only if a majority has elected it. This node counts itself as one only when it is
                // `ready`, that is, when a majority has also committed the first entry of its term.
                if latest.ready || latest.leader.is_some_and(|leader| leader != group.own_id) {
                    group.note_majority();
                }
                group.leadership.send_if_modified(|published| {
                    let changed = *published != latest;
                    *published = latest;
                    changed
                });
                if leadership.changed().await.is_err() {
                    return;
                }
            }
        });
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
        self.roster.now().quorum_set()
    }

    /// Whether this node is one of two, and is a quorum by itself because it has borrowed their witness's vote.
    fn works_alone(&self) -> bool {
        self.raft.get().is_some_and(|raft| raft.works_alone())
    }

    fn reaches(&self, node: NodeId) -> bool {
        node == self.own_id || self.mesh.peer_state(node) == Some(PeerEventKind::Up)
    }

    fn in_touch(&self) -> bool {
        self.last_contact.lock().is_some_and(|at| at.elapsed() < CONTACT_TIMEOUT)
    }

    /// The time by which the next sign of a quorum is overdue, or the maximum if this node is out of touch. Unlike
    /// `in_touch`, this goes by the leader's heartbeats, and not by an open connection.
    fn silence(&self) -> Duration {
        let last_heartbeat =
            self.raft.get().and_then(|raft| raft.leader_committed()).map(|(at, _)| at);
        // This is the later of the two times.
        let last_majority = self.last_majority.lock().max(last_heartbeat);
        match last_majority {
            Some(at) if self.in_touch() => at.elapsed().saturating_sub(self.heartbeat),
            _ => Duration::MAX,
        }
    }

    /// How long a sync of the Raft log to the disk takes at present.
    fn sync_latency(&self) -> Duration {
        self.raft.get().map_or(Duration::ZERO, |raft| raft.sync_timer().latency())
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Tells Raft that a program on `node` waits for the log, so that no message to that node is delayed for batching.
    fn expedite(&self, node: NodeId) {
        if let Ok(raft) = self.raft.running() {
            raft.expedite(node);
        }
    }

    /// Queues a command for the log, if this node leads `term`.
    fn propose_here(&self, term: u64, command: Command) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            let raft = self.raft.running()?;
            if let Some(commit) = command.commit() {
                self.resize_for(raft, commit).await?;
            }
            let is_own_tree =
                command.id().node == self.own_id && command.databases().any(DatabaseName::is_tree);
            // The backup's pause holds back only commands that change data: transactions, and batches of file changes.
            // The backup may need this node to commit to the tree during the pause, so `pass` can exempt that.
            if !command.commits().is_empty() || command.batch().is_some() {
                self.pause.pass(is_own_tree).await;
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

    fn sync_committed_mark(&self) -> io::Result<()> {
        self.raft.sync_committed_mark()
    }
}

/// How long the leader waits to apply the entries that a transaction with another page size builds on.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeGroup {
    /// On the leader: proposes a change of the page size, if a transaction's page size differs from its database's.
    ///
    /// The state machine accepts only transactions with the page size that it knows, so [`Change::Resize`] has to come
    /// first. If the transaction then never arrives, the next one changes the size back in the same way.
    pub(super) async fn resize_for(
        &self,
        raft: &RaftNode,
        commit: &Commit,
    ) -> Result<(), GroupError> {
        // `commit.base` is the position of the database on which the transaction builds. This closure returns `None` if
        // no resize is needed, `Some(true)` if the applied database is at that position, and `Some(false)` if it is
        // not.
        let is_at_base = |raft: &RaftNode| {
            let state = raft.state();
            let present = state.database(&commit.database)?;
            let is_resized = present.page_size != commit.page_size;
            is_resized.then_some(present.position == commit.base)
        };
        // The previous transaction may still be on its way through the log, so wait briefly for it.
        let mut applied = raft.applied();
        let base_reached =
            async { while is_at_base(raft) == Some(false) && applied.changed().await.is_ok() {} };
        // A timeout needs no handling, because the log refuses a transaction whose base does not match.
        let _ = timeout(APPLY_TIMEOUT, base_reached).await;
        if is_at_base(raft) != Some(true) {
            return Ok(());
        }
        // A database without an incarnation is only created by this transaction, so there is nothing to resize.
        let Some(incarnation) = commit.incarnation else { return Ok(()) };
        let database = commit.database.clone();
        let base = commit.base;
        let page_size = commit.page_size;
        let resize = Resize { database, incarnation, base, page_size };
        let changed = raft.change_registry(Change::Resize(resize)).await;
        // `drop` ignores a refusal of the resize. The database has changed then, and the log refuses the transaction
        // too.
        Ok(changed.map(drop)?)
    }
}

/// When this many reports of the leader are stored, every second one is dropped.
const REPORTS_MAX: usize = 4096;

/// Measures how far a node lags, in time.
///
/// Each heartbeat of the leader is a *report*: "at this time, my commit index was N". When the node has applied entry
/// N, it is up to date as of that time. For example, the leader reports index 8 at 12:00:01 and index 9 at 12:00:05.
/// A node that has applied entry 8 is up to date as of 12:00:01.
#[derive(Debug, Default)]
pub struct LagMeter {
    /// The leader's commit indexes that this node has not applied yet, each with the time when the leader last reported
    /// it.
    reports: VecDeque<(Instant, u64)>,
    up_to_date: Option<Instant>,
}

impl LagMeter {
    /// The moment as of which this node is up to date, or `None` if it never was. It never moves backwards.
    pub fn up_to_date(&self) -> Option<Instant> {
        self.up_to_date
    }

    /// On a follower: notes the leader's last report, which is a time and a commit index, and this node's applied index.
    pub fn note_report(&mut self, committed: (Instant, u64), applied: Option<u64>) {
        // While the leader commits nothing, each report replaces the previous one, which has the same index.
        self.reports.pop_back_if(|last| last.1 == committed.1);
        if self.reports.len() >= REPORTS_MAX {
            self.reports = self.reports.iter().step_by(2).copied().collect();
        }
        self.reports.push_back(committed);
        // Remove the reports whose entry is applied by now. The newest of them says as of when the node is up to date.
        let is_applied = |index| applied.is_some_and(|applied| applied >= index);
        let reached =
            std::iter::from_fn(|| self.reports.pop_front_if(|report| is_applied(report.1)));
        let newest_reached = reached.last().map(|(at, _)| at);
        // The time must not go back. A leader that was just deposed still has a report from before it was elected.
        self.up_to_date = self.up_to_date.max(newest_reached);
    }

    /// On a leader: notes that a quorum answers it, which means that it is up to date.
    pub fn note_quorum(&mut self, now: Instant) {
        self.up_to_date = Some(now);
    }

    /// Drops the reports, because the node has stopped following the leader that has made them.
    pub fn forget_reports(&mut self) {
        self.reports.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn report(
        meter: &mut LagMeter,
        committed: (Instant, u64),
        applied: Option<u64>,
    ) -> Option<Instant> {
        meter.note_report(committed, applied);
        meter.up_to_date()
    }

    #[test]
    fn the_lag_is_measured_by_what_the_leader_committed() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut lag_meter = LagMeter::default();
        assert_eq!(report(&mut lag_meter, (at(0), 7), None), None, "it has nothing yet");
        assert_eq!(report(&mut lag_meter, (at(1), 7), Some(7)), Some(at(1)));
        // Heartbeats arrive, but no entries: it is not up to date.
        assert_eq!(report(&mut lag_meter, (at(2), 8), Some(7)), Some(at(1)));
        assert_eq!(report(&mut lag_meter, (at(900), 9), Some(7)), Some(at(1)));
        // Under load there is always more to apply, and it keeps up all the same.
        assert_eq!(report(&mut lag_meter, (at(950), 12), Some(8)), Some(at(2)));
        assert_eq!(report(&mut lag_meter, (at(960), 13), Some(12)), Some(at(950)));
        assert_eq!(report(&mut lag_meter, (at(970), 13), Some(13)), Some(at(970)));
        // After a long time without entries it gets nearly all at once.
        for second in 1..=100 {
            assert_eq!(
                report(&mut lag_meter, (at(second * 1000), 13 + second), Some(13)),
                Some(at(970))
            );
        }
        assert_eq!(report(&mut lag_meter, (at(100_050), 114), Some(112)), Some(at(99_000)));
    }

    #[test]
    fn a_deposed_leader_does_not_lag_by_its_whole_term() {
        let elected = Instant::now();
        let deposed = elected + Duration::from_hours(1);
        let mut lag_meter = LagMeter::default();
        lag_meter.note_quorum(deposed);
        assert_eq!(report(&mut lag_meter, (elected, 7), Some(900)), Some(deposed));
    }
}
