//! Computes the read index (Raft dissertation §6.4): a read at this index sees everything that was committed before it
//! began.
//!
//! The leader takes its commit index, and then asks a quorum with heartbeats whether it still leads. That needs no
//! clock. It does so for each *barrier*, which waits until a node is up to date, and for each renewal of a *grant*,
//! which is a node's right to run an application.
//!
//! In a two-node cluster, the leader may have *borrowed* the vote of the *witness*, a third voter without data, which then
//! votes for nobody else. The other node could be elected only with this node's own vote, so the leader need not ask it.
//!
//! openraft's `ReadPolicy::ReadIndex` is not enough. It treats each answer to an append request as the answer to a
//! heartbeat (`handle_response_stream` in `replication/mod.rs`, 0.10.2). But this crate's network layer makes up some of
//! those answers on the leader, from what the follower has said earlier (`network/shortcut.rs`).
//!
//! # Rules
//! - **Only fresh heartbeats confirm a leader.** A barrier and the renewal of a grant count only answers to heartbeats
//!   that the leader has sent after they began. Otherwise delayed answers could reach a leader that has been replaced.
//!   It would pass a barrier without the newest commits, or renew a grant that its successor gives to another node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use parking_lot::Mutex;

use super::view::CoreState;
use crate::RaftError;
use crate::endpoints::HeartbeatCall;
use crate::links::Links;
use crate::state_machine::Raft;
use crate::types::entry_id;
use crate::wire::{WireAppend, WireAppended, WireVote};
use crate::witness::WitnessProxy;
use litefs_py_base::{EntryId, NodeId, QuorumSet};
use litefs_py_mesh::Call;

const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of the last heartbeat to one voter.
#[derive(Default)]
struct Probe {
    /// The heartbeat is fresh enough for the reads up to this number, which had begun when it was sent.
    covers_reads_up_to: u64,
    /// The leadership that the voter has acknowledged, if any.
    acknowledged: Option<WireVote>,
}

/// Confirms this node's leadership for reads. Each voter has at most one heartbeat in flight, and all reads that arrive
/// meanwhile share the next one.
pub struct ReadIndex {
    own_id: NodeId,
    links: Arc<dyn Links>,
    reads_begun: AtomicU64,
    /// The last heartbeat to each voter. Its lock is held while a heartbeat is in flight.
    probes: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<Probe>>>>,
}

impl ReadIndex {
    pub fn new(own_id: NodeId, links: Arc<dyn Links>) -> Self {
        Self { own_id, links, reads_begun: AtomicU64::new(0), probes: Mutex::default() }
    }

    /// Returns the read index, or fails unless a quorum confirms that this node leads.
    pub async fn read(
        &self,
        raft: &Raft,
        witness_proxy: &WitnessProxy,
    ) -> Result<EntryId, RaftError> {
        let index = unconfirmed_index(raft).await?;
        // In openraft, a committed vote identifies a leader in its term.
        let vote = WireVote { term: index.term, node: self.own_id.0, committed: true };
        let mut server = raft.server_metrics();
        let borrowed_voter = witness_proxy.borrowed_voter_id();
        let view = CoreState::read(raft).await?;
        // The borrowed vote counts only if this node is still the leader of that term.
        let quorum = view.quorum(if view.vote == vote { borrowed_voter } else { None });
        tokio::select! {
            biased;
            confirmed = self.confirm(vote, &quorum) => confirmed.map(|()| index),
            _ = server.wait_until(|now| now.vote.leader_id.term > vote.term) => Err(RaftError::NotLeader),
        }
    }

    /// Waits until a quorum has acknowledged `vote` in answer to heartbeats that were sent after this call.
    async fn confirm(&self, vote: WireVote, quorum: &QuorumSet) -> Result<(), RaftError> {
        let read_number = self.reads_begun.fetch_add(1, Ordering::SeqCst) + 1;
        let mut agreed = BTreeSet::from([self.own_id]);
        let mut answers: FuturesUnordered<_> = quorum
            .voters()
            .difference(&agreed)
            .map(|voter| self.ask(voter.0, vote, read_number))
            .collect();
        while !quorum.is_met(|node| agreed.contains(&node)) {
            let Some(answer) = answers.next().await else { return Err(RaftError::NoQuorum) };
            if let Some(voter) = answer {
                agreed.insert(NodeId(voter));
            }
        }
        Ok(())
    }

    /// Returns the voter if it acknowledges a heartbeat that is sent after the read of this number began.
    async fn ask(&self, voter: u64, vote: WireVote, read_number: u64) -> Option<u64> {
        let probe = Arc::clone(self.probes.lock().entry(voter).or_default());
        let mut probe = probe.lock_owned().await;
        // If the last heartbeat was sent before this read began, a new one is needed. Otherwise its answer is reused.
        if probe.covers_reads_up_to < read_number {
            cov_mark::hit!(read_needs_a_new_heartbeat);
            let links = Arc::clone(&self.links);
            let covers_reads_up_to = self.reads_begun.load(Ordering::SeqCst);
            // The task holds the lock until the voter answers, even if the other voters have confirmed the read by then.
            let sent = tokio::spawn(async move {
                let acknowledged = acknowledges(&*links, voter, vote).await.then_some(vote);
                *probe = Probe { covers_reads_up_to, acknowledged };
                probe
            });
            probe = sent.await.ok()?;
        }
        (probe.acknowledged == Some(vote)).then_some(voter)
    }
}

/// Sends one heartbeat, and returns whether the voter accepts this leader.
async fn acknowledges(links: &dyn Links, voter: u64, vote: WireVote) -> bool {
    let heartbeat =
        WireAppend { vote, previous: None, commit: None, entries: Vec::new(), quiet: false };
    let answer = HeartbeatCall::call(links, NodeId(voter), &heartbeat, HEARTBEAT_TIMEOUT).await;
    matches!(answer, Ok(WireAppended::Success))
}

/// The commit index, or the first entry of this leader's term if that is later.
///
/// openraft refuses this on a leader that has not heard from a quorum lately. Such a leader therefore sends no
/// heartbeats for reads, which would renew the followers' leases and delay the election of a successor.
async fn unconfirmed_index(raft: &Raft) -> Result<EntryId, RaftError> {
    // These options ask openraft only for the index, and leave the confirmation to `ReadIndex::confirm`.
    match raft.get_read_log_id(LinearizerOption::new(None, true)).await {
        Ok((read, _)) => Ok(entry_id(read.log_id())),
        Err(error) => match error.forward_to_leader() {
            Some(forward) => match forward.leader_id {
                Some(leader) => Err(RaftError::Peer {
                    node: NodeId(leader),
                    why: "that node is the leader, and this one is not".into(),
                }),
                None => Err(RaftError::NoLeader),
            },
            None if error.api_error().is_some() => Err(RaftError::NoQuorum),
            None => Err(RaftError::Stopped(error.to_string())),
        },
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::{mpsc, oneshot};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::testing::TestLinks;

    const VOTE: WireVote = WireVote { term: 3, node: 1, committed: true };
    const REPLACED: WireAppended =
        WireAppended::HigherVote(WireVote { term: 4, node: 2, committed: true });

    type Call = (u64, oneshot::Sender<WireAppended>);

    /// A leader that hands each call to the test, which answers it.
    fn leader() -> (Arc<ReadIndex>, mpsc::UnboundedReceiver<Call>) {
        let (sender, calls) = mpsc::unbounded_channel();
        let call = Box::new(move |to| {
            let (tell, answer) = oneshot::channel();
            sender.send((to, tell)).unwrap();
            async move { Ok(crate::wire::encode(&answer.await.unwrap())) }.boxed()
        });
        (
            Arc::new(ReadIndex::new(
                NodeId(1),
                Arc::new(TestLinks { call, ..TestLinks::default() }),
            )),
            calls,
        )
    }

    fn read(leader: &Arc<ReadIndex>, sets: &[&[u64]]) -> JoinHandle<bool> {
        let quorum = QuorumSet::joint(sets.iter().map(|set| set.iter().copied().map(NodeId)));
        let leader = Arc::clone(leader);
        tokio::spawn(async move { leader.confirm(VOTE, &quorum).await.is_ok() })
    }

    /// A delayed answer must not let a replaced leader confirm a stale read.
    #[tokio::test]
    async fn an_answer_to_an_earlier_heartbeat_confirms_no_later_read() {
        cov_mark::check!(read_needs_a_new_heartbeat);
        let (leader, mut calls) = leader();
        let first = read(&leader, &[&[1, 2]]);
        let (_, held) = calls.recv().await.unwrap();
        let later = [read(&leader, &[&[1, 2]]), read(&leader, &[&[1, 2]])];
        while leader.reads_begun.load(Ordering::SeqCst) < 3 {
            tokio::task::yield_now().await;
        }
        held.send(WireAppended::Success).unwrap();
        assert!(first.await.unwrap());
        // Both later reads share one heartbeat.
        tokio::spawn(async move { calls.recv().await.unwrap().1.send(REPLACED) });
        for read in later {
            assert!(!read.await.unwrap());
        }
    }

    #[tokio::test]
    async fn a_read_needs_a_majority_of_the_old_and_of_the_new_voters() {
        for (agreeing, is_confirmed) in [([2, 3], false), ([4, 5], false), ([2, 5], true)] {
            let (leader, mut calls) = leader();
            let read = read(&leader, &[&[1, 2, 3], &[1, 4, 5]]);
            for _ in 0..4 {
                let (voter, answer) = calls.recv().await.unwrap();
                let agrees = agreeing.contains(&voter);
                answer.send(if agrees { WireAppended::Success } else { REPLACED }).unwrap();
            }
            assert_eq!(read.await.unwrap(), is_confirmed, "{agreeing:?}");
        }
    }
}
