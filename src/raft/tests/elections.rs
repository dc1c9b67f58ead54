//! do-no-harm: distant nodes elect a leader in one term, because each further term uses up the leases of the applications.

use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::network::{Net, NetLinks};
use super::witness_cluster::{member, until};
use crate::endpoints::VoteCall;
use crate::testing::TestReplica;
use crate::wire::{WireVote, WireVoteRequest};
use crate::{NoStagedFiles, RaftConfig, RaftNode};
use litefs_py_base::NodeId;
use litefs_py_mesh::Call;

/// Two nodes with equal logs, whose leader has stopped. No timer starts an election while a test runs.
struct Survivors {
    net: Arc<Net>,
    nodes: Vec<RaftNode>,
    term: u64,
    _directory: TempDir,
}

const LEADER: NodeId = NodeId(1);

impl Survivors {
    async fn new() -> Self {
        let net = Net::new(0);
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = Vec::new();
        for id in [2, 3, LEADER.0] {
            let members = (1..=3).map(|id| (NodeId(id), member(id))).collect();
            let config = RaftConfig {
                bootstrap: (id == LEADER.0).then_some(members),
                election: (Duration::from_mins(2), Duration::from_mins(3)),
                ..RaftConfig::new(NodeId(id), directory.path().join(id.to_string()))
            };
            let links = Arc::new(NetLinks { net: Arc::clone(&net), id });
            let node =
                RaftNode::start_with(config, links, TestReplica::empty(), Arc::new(NoStagedFiles));
            let node = node.await.unwrap();
            net.join(id, &node.inner.services);
            nodes.push(node);
        }
        let follows = |node: &RaftNode| {
            node.status().leader == Some(LEADER)
                && node.applied().borrow().is_some_and(|id| id.term > 0)
        };
        until("the leader's first entry", || nodes.iter().all(follows)).await;
        net.leave(LEADER.0);
        nodes.pop().unwrap().stop().await;
        *net.latency.lock().unwrap() = Duration::from_millis(200);
        Self { net, term: nodes[0].status().term, nodes, _directory: directory }
    }

    fn has_called(&self, node: &RaftNode, method: u8) -> bool {
        self.net.calls.lock().unwrap().contains_key(&(node.inner.id.0, method))
    }

    async fn assert_leader_in_next_term(self) {
        let leads = |node: &RaftNode| node.leadership().borrow().first_entry_applied;
        until("a new leader", || self.nodes.iter().any(leads)).await;
        for node in self.nodes {
            assert_eq!(node.status().term, self.term + 1);
            node.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_learn_of_a_death_together_do_not_split_the_vote() {
    let survivors = Survivors::new().await;
    for node in &survivors.nodes {
        node.peer_died(LEADER);
    }
    survivors.assert_leader_in_next_term().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_need_not_have_learned_of_the_death_itself() {
    let survivors = Survivors::new().await;
    survivors.nodes[1].peer_died(LEADER);
    survivors.assert_leader_in_next_term().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_grants_no_pre_vote_while_it_waits_for_votes() {
    let survivors = Survivors::new().await;
    let candidate = &survivors.nodes[1].inner;
    let rival = &survivors.nodes[0].inner;
    let vote = WireVote { term: survivors.term + 1, node: rival.id.0, committed: false };
    let request = WireVoteRequest { vote, last: rival.log.last(), transfer: false };
    survivors.nodes[1].peer_died(LEADER);
    until("an election", || survivors.has_called(&survivors.nodes[1], VoteCall::NUMBER)).await;
    let answer = candidate.services.elections.answer_pre_vote(&candidate.raft, &request).await;
    assert!(!answer.unwrap().granted);
    survivors.assert_leader_in_next_term().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_does_not_report_its_dead_leader() {
    let survivors = Survivors::new().await;
    let alone = &survivors.nodes[0];
    let other = &survivors.nodes[1];
    survivors.net.leave(other.inner.id.0);
    other.stop().await;
    alone.peer_died(LEADER);
    until("no leader", || alone.status().leader.is_none()).await;
    alone.stop().await;
}
