//! Full nodes of which some are restored from older copies. They must neither overwrite an intact history, nor leave a term
//! disputed forever.
//!
//! No timer starts an election here, so each test decides who leads in which term.

use std::collections::BTreeMap;
use std::process::Command as Process;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tempfile::TempDir;

use super::SMALL_LOG;
use super::network::{Net, NetLinks};
use super::witness_cluster::{member, until};
use crate::endpoints::VoteCall;
use crate::group::view::CoreState;
use crate::log::EntryDigest;
use crate::testing::TestReplica;
use crate::wire::{WireVote, WireVoteRequest, encode};
use crate::{
    Compaction, NoStagedFiles, RaftConfig, RaftError, RaftNode, force_new_cluster, inspect_survivor,
};
use litefs_py_base::{Boot, EntryId, NodeId, TransactionId};
use litefs_py_logic::cluster::Command;
use litefs_py_mesh::Call;

struct Group {
    net: Arc<Net>,
    directories: BTreeMap<u64, TempDir>,
    running: BTreeMap<u64, (RaftNode, Arc<TestReplica>)>,
    sequence: u64,
}

type Images = BTreeMap<u64, TempDir>;

impl Group {
    /// Node 1 leads, and all nodes have some entries.
    async fn new(size: u64) -> Self {
        let mut group = Self {
            net: Net::new(0),
            directories: (1..=size).map(|id| (id, tempfile::tempdir().unwrap())).collect(),
            running: BTreeMap::new(),
            sequence: 0,
        };
        group.start(2..=size).await;
        group.found().await;
        group.commit(1, 3).await;
        group
    }

    async fn found(&mut self) {
        let members = self.directories.keys().map(|id| (NodeId(*id), member(*id))).collect();
        let config = RaftConfig { bootstrap: Some(members), ..self.config(1) };
        self.start_with(config).await.unwrap();
        self.until_it_leads(1).await;
    }

    fn config(&self, id: u64) -> RaftConfig {
        RaftConfig {
            heartbeat: Duration::from_millis(20),
            election: (Duration::from_mins(30), Duration::from_hours(1)),
            log: SMALL_LOG,
            compaction: Compaction { trigger_bytes: 1 << 30, keep_bytes: 1, keep_bytes_max: 1 },
            ..RaftConfig::new(NodeId(id), self.directories[&id].path())
        }
    }

    async fn start_with(&mut self, config: RaftConfig) -> Result<(), RaftError> {
        let id = config.id.0;
        let links = Arc::new(NetLinks { net: Arc::clone(&self.net), id });
        let replica = TestReplica::empty();
        let node = RaftNode::start_with(config, links, replica.clone(), Arc::new(NoStagedFiles));
        let node = node.await?;
        self.net.join(id, &node.inner.services);
        self.running.insert(id, (node, replica));
        Ok(())
    }

    async fn start(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.start_with(self.config(id)).await.unwrap();
        }
    }

    async fn stop(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.net.leave(id);
            self.running.remove(&id).unwrap().0.stop().await;
        }
    }

    async fn stop_all(&mut self) {
        self.stop(self.running.keys().copied().collect::<Vec<_>>()).await;
    }

    fn node(&self, id: u64) -> &RaftNode {
        &self.running[&id].0
    }

    async fn campaign(&self, id: u64) {
        let raft = &self.node(id).inner.raft;
        let vote = CoreState::read(raft).await.unwrap().vote;
        if vote.committed {
            let request = TransferLeaderRequest::new(vote.into_openraft(), id, None);
            raft.handle_transfer_leader(request).await.unwrap().unwrap();
        } else {
            raft.trigger().elect(false).await.unwrap();
        }
    }

    async fn elect(&self, id: u64) {
        self.campaign(id).await;
        self.until_it_leads(id).await;
    }

    async fn until_it_leads(&self, id: u64) {
        until("the election", || self.node(id).leadership().borrow().first_entry_applied).await;
    }

    /// The restart ends the leases, which would last for half an hour here.
    async fn elect_after_stepping_down(&mut self, id: u64, term: u64) {
        until("the next term", || self.node(id).status().term > term).await;
        self.stop_all().await;
        self.start(self.directories.keys().copied().collect::<Vec<_>>()).await;
        self.elect(id).await;
        self.commit(id, 1).await;
    }

    fn next_command(&mut self) -> Command {
        self.sequence += 1;
        let id = TransactionId { node: NodeId(1), boot: Boot(1), sequence: self.sequence };
        Command::Abandon { id }
    }

    /// Returns the last entry, when all nodes that get entries have applied it.
    async fn commit(&mut self, leader: u64, count: usize) -> EntryId {
        let mut last = EntryId::default();
        for _ in 0..count {
            let command = self.next_command();
            let (node, replica) = &self.running[&leader];
            last = replica.propose(node, command).await.unwrap();
        }
        let starved = *self.net.starved.lock().unwrap();
        for id in self.running.keys().filter(|id| Some(**id) != starved) {
            until("the entries", || *self.node(*id).applied().borrow() == Some(last)).await;
        }
        last
    }

    /// Copies the directories of nodes that are stopped.
    fn images(&self, ids: impl IntoIterator<Item = u64>) -> Images {
        let image = |id| {
            let copy = tempfile::tempdir().unwrap();
            let contents = self.directories[&id].path().join(".");
            let copied = Process::new("cp").arg("-a").arg(contents).arg(copy.path()).status();
            assert!(copied.unwrap().success());
            (id, copy)
        };
        ids.into_iter().map(image).collect()
    }

    /// Stops all nodes, and starts only these, from their images.
    async fn restore(&mut self, images: Images) {
        self.stop_all().await;
        let ids: Vec<u64> = images.keys().copied().collect();
        self.directories.extend(images);
        self.start(ids).await;
    }

    async fn purge(&self, id: u64, beyond: EntryId) {
        self.node(id).compact().await.unwrap();
        let purged = || self.node(id).inner.log.purged();
        until("the purge", || purged().is_some_and(|purged| purged.index > beyond.index)).await;
    }

    fn digests(&self, id: u64) -> Vec<EntryDigest> {
        self.node(id).inner.log.digests(0..1000)
    }

    fn has_halted(&self, id: u64) -> bool {
        self.node(id).halted().borrow().is_some()
    }

    /// Starts a node, which has to halt with its log unchanged, and to stay halted.
    async fn assert_halts(&mut self, id: u64) {
        self.net.cut(&[id], &[1, 2, 3, 4, 5]);
        self.start([id]).await;
        let marks = self.digests(id);
        let applied = *self.node(id).applied().borrow();
        self.net.cut(&[], &[]);
        until("a halt, or a change", || self.has_halted(id) || self.digests(id) != marks).await;
        assert!(self.has_halted(id), "it has taken the other history");
        assert!(!self.node(id).may_vote());
        assert_eq!(self.digests(id), marks);
        assert_eq!(*self.node(id).applied().borrow(), applied);
        self.stop([id]).await;
        let refused = self.start_with(self.config(id)).await.unwrap_err();
        assert!(matches!(refused, RaftError::Halted(_)), "{refused}");
    }
}

/// All followers are restored, and node 2 leads them. Node 1 is stopped. Returns the last entry that only it has.
async fn restored_followers(size: u64, lost: usize) -> (Group, EntryId) {
    let mut group = Group::new(size).await;
    group.stop(2..=size).await;
    let images = group.images(2..=size);
    group.start(2..=size).await;
    let last = group.commit(1, lost).await;
    group.restore(images).await;
    group.elect(2).await;
    (group, last)
}

/// Node 1 has led twice in the same term, before and after it was restored together with node 2. Node 3 is stopped. Returns
/// the last entry of the first time.
async fn one_term_twice(lost: usize) -> (Group, EntryId) {
    let mut group = Group::new(3).await;
    group.stop_all().await;
    let images = group.images([1, 2]);
    group.start(1..=3).await;
    group.elect(1).await;
    let last = group.commit(1, lost).await;
    group.restore(images).await;
    group.elect(1).await;
    assert_eq!(group.node(1).status().term, last.term);
    (group, last)
}

#[tokio::test]
async fn a_node_halts_until_the_operator_chooses_its_history() {
    for (size, new_entries) in [(3, 1), (5, 20)] {
        let (mut group, lost) = restored_followers(size, 10).await;
        group.commit(2, new_entries).await;
        group.assert_halts(1).await;
        assert_eq!(group.node(2).halted_peers(), [NodeId(1)]);

        group.stop_all().await;
        let directory = group.directories[&1].path();
        force_new_cluster(directory, Arc::new(NoStagedFiles), NodeId(1), member(1)).unwrap();
        group.start([1]).await;
        group.until_it_leads(1).await;
        assert_eq!(group.node(1).inner.log.id_at(lost.index), Some(lost));
    }
}

#[tokio::test]
async fn a_follower_of_an_older_version_notices_a_fork_by_itself() {
    for new_entries in [1, 20] {
        let (mut group, _) = restored_followers(3, 10).await;
        *group.net.has_empty_samples.lock().unwrap() = true;
        group.commit(2, new_entries).await;
        group.assert_halts(1).await;
    }
}

/// The committed mark is not synced, so such entries may have been acknowledged.
#[tokio::test]
async fn the_entries_after_the_committed_mark_stay_too() {
    let mut group = Group::new(3).await;
    *group.net.has_empty_samples.lock().unwrap() = true;
    group.stop([2, 3]).await;
    let images = group.images([2, 3]);
    group.start([2, 3]).await;
    let committed = group.commit(1, 1).await;
    group.stop([2, 3]).await;
    for _ in 0..40 {
        let command = group.next_command();
        group.node(1).submit(NodeId(1), committed.term, command).await.unwrap();
    }
    until("the entries", || group.node(1).inner.log.flushed() == committed.index + 41).await;
    group.restore(images).await;
    group.elect(2).await;
    group.commit(2, 30).await;
    // A new leader searches its log from the end.
    group.stop([2]).await;
    group.start([2]).await;
    group.elect(2).await;
    group.assert_halts(1).await;
    let kept = inspect_survivor(group.directories[&1].path(), Arc::new(NoStagedFiles)).unwrap();
    assert_eq!(kept.last.unwrap().index, committed.index + 40);
}

/// The stale node has to lose entries, but none of them was committed.
#[tokio::test]
async fn a_replaced_leader_and_one_restored_node_follow_without_a_halt() {
    let mut group = Group::new(3).await;
    group.stop([2, 3]).await;
    let image = group.images([3]);
    let term = group.node(1).status().term;
    for _ in 0..10 {
        let command = group.next_command();
        group.node(1).submit(NodeId(1), term, command).await.unwrap();
    }
    until("the entries", || group.digests(1).len() == 15).await;
    group.stop([1]).await;
    group.start([2, 3]).await;
    group.elect(2).await;
    group.commit(2, 5).await;
    group.stop([3]).await;
    group.directories.extend(image);
    group.start([1, 3]).await;
    group.commit(2, 1).await;
    for id in [1, 3] {
        assert!(!group.has_halted(id));
        assert_eq!(group.digests(id), group.digests(2));
    }
}

#[tokio::test]
async fn equal_terms_and_indexes_do_not_hide_a_fork() {
    for new_entries in [1, 5, 80] {
        let (mut group, _) = one_term_twice(5).await;
        group.commit(1, new_entries).await;
        group.assert_halts(3).await;
    }
}

#[tokio::test]
async fn a_leader_that_only_lacks_entries_of_its_own_term_is_noticed() {
    let (mut group, _) = one_term_twice(5).await;
    group.assert_halts(3).await;
}

#[tokio::test]
async fn a_cluster_that_is_founded_again_does_not_replace_the_first_one() {
    let mut group = Group::new(3).await;
    group.restore([(3, tempfile::tempdir().unwrap())].into()).await;
    group.directories.insert(1, tempfile::tempdir().unwrap());
    group.found().await;
    group.commit(1, 10).await;
    group.assert_halts(2).await;
}

#[tokio::test]
async fn a_snapshot_does_not_replace_another_history() {
    let (mut group, lost) = one_term_twice(40).await;
    group.commit(1, 60).await;
    group.purge(1, lost).await;
    group.stop([1]).await;
    group.start([1]).await;
    group.elect(1).await;
    group.assert_halts(3).await;
}

#[tokio::test]
async fn a_node_that_got_a_snapshot_knows_the_terms_before_it() {
    let (mut group, lost) = restored_followers(5, 10).await;
    group.stop([5]).await;
    group.commit(2, 30).await;
    group.purge(2, lost).await;
    group.start([5]).await;
    group.commit(2, 1).await;
    let landmarks = |id| group.node(id).inner.services.fork_detector.landmarks.all();
    until("the landmarks", || landmarks(5) == landmarks(2)).await;
    group.stop([2]).await;
    group.elect(5).await;
    group.assert_halts(1).await;
}

#[tokio::test]
async fn a_node_that_has_heard_of_a_commit_elects_nobody_without_it() {
    cov_mark::check!(candidate_lacks_a_commit);
    let mut group = Group::new(3).await;
    group.stop([2, 3]).await;
    let image = group.images([2]);
    *group.net.starved.lock().unwrap() = Some(3);
    group.start([2, 3]).await;
    let last = group.commit(1, 5).await;
    let heard = || group.node(3).leader_committed().map(|(_, index)| index);
    until("a heartbeat", || heard() == Some(last.index)).await;
    group.stop([1, 2]).await;
    group.directories.extend(image);
    group.start([2]).await;

    // The restored node and the lagging one are a quorum, and their logs are equal.
    let vote = WireVote { term: last.term + 1, node: 2, committed: false };
    let request = WireVoteRequest { vote, last: group.node(2).inner.log.last(), transfer: true };
    let services = Arc::clone(&group.node(3).inner.services);
    assert!(services.answer(2, VoteCall::NUMBER, &encode(&request)).await.is_err());
    group.campaign(3).await;
    until("its campaign", || group.node(3).status().term > last.term).await;
    assert_eq!([2, 3].map(|id| group.node(id).lacks_committed()), [false, true]);

    *group.net.starved.lock().unwrap() = None;
    group.start([1]).await;
    group.elect(1).await;
    group.commit(1, 1).await;
    assert_eq!(group.net.calls.lock().unwrap().get(&(3, VoteCall::NUMBER)), None);
    until("its log", || !group.node(3).lacks_committed()).await;
}

#[tokio::test]
async fn a_node_that_knows_another_leader_of_the_term_follows_in_the_next_one() {
    let mut group = Group::new(3).await;
    group.stop_all().await;
    let images = group.images([1, 2]);
    *group.net.starved.lock().unwrap() = Some(3);
    group.start(1..=3).await;
    group.elect(1).await;
    let term = group.node(1).status().term;
    let heard =
        || group.node(3).leader_committed().is_some() && group.node(3).status().term == term;
    until("a heartbeat", heard).await;
    group.restore(images).await;
    group.elect(2).await;
    assert_eq!(group.node(2).status().term, term);

    *group.net.starved.lock().unwrap() = None;
    group.start([3]).await;
    group.elect_after_stepping_down(2, term).await;
    assert_eq!(group.digests(3), group.digests(2));
}

#[tokio::test]
async fn the_first_leader_of_the_term_follows_only_in_the_next_one() {
    let mut group = Group::new(3).await;
    group.stop_all().await;
    let images = group.images([2, 3]);
    group.start(1..=3).await;
    group.elect(1).await;
    let term = group.node(1).status().term;
    group.restore(images).await;
    group.elect(2).await;
    assert_eq!(group.node(2).status().term, term);

    group.start([1]).await;
    group.elect_after_stepping_down(2, term).await;
    assert_eq!(group.digests(1), group.digests(2));
}

#[tokio::test]
async fn a_restored_leader_skips_the_term_that_it_has_forgotten() {
    let mut group = Group::new(3).await;
    group.stop_all().await;
    let images = group.images([1, 2]);
    *group.net.starved.lock().unwrap() = Some(3);
    for _ in 0..2 {
        group.stop_all().await;
        group.start(1..=3).await;
        group.elect(1).await;
    }
    let forgotten = group.node(1).status().term;
    until("its vote", || group.node(3).status().term == forgotten).await;
    group.restore(images).await;
    group.elect(1).await;
    assert!(group.node(1).status().term < forgotten);

    *group.net.starved.lock().unwrap() = None;
    group.start([3]).await;
    group.elect_after_stepping_down(1, forgotten).await;
    assert_eq!(group.digests(3), group.digests(1));
}
