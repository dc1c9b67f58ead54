//! Joins a node that begins without a log: a new one, or one that lost its directory.
//!
//! A voter that lost its directory no longer knows which entries it acknowledged and for whom it
//! voted. If it took part at once, its vote could elect a node that lacks committed entries
//! (no-lost-ack, caught-up). So it recovers first, as in Viewstamped Replication Revisited §4.3:
//!
//! 1. It asks the other nodes for their standing. As many full members as make a majority must
//!    answer: one of them knows the highest term in which this node can have voted. Until then this
//!    node takes no entries, and afterwards none of a lower term.
//! 2. It takes entries, or a snapshot, until it has applied everything that was committed when it
//!    asked.
//! 3. Only then does it vote, campaign and take over leadership.
//!
//! If all nodes answer, and none has more than the first entry of a group, the group is new, and this
//! node is a full member at once. A majority is not enough, because this node and a silent one may have
//! committed entries together. Nor does it hold where this node knows that its cluster was created before:
//! then all nodes have lost their log, and only an operator can decide how to go on.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch::Receiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::bootstrap::bootstrap;
use super::joining::{JoinStatus, Joining};
use crate::endpoints::{JoiningCall, ReadIndexCall};
use crate::links::Links;
use crate::log::Log;
use crate::state::machine::Raft;
use crate::types::Members;
use litefs_py_base::{EntryId, NodeId, QuorumSet, panics};
use litefs_py_mesh::Call;

/// The delay before the other nodes are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The other nodes have this long to answer, before a log message says why this one waits.
const FIRST_REMINDER_DELAY: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_mins(1);

/// The next step, given the answers of the other nodes.
#[derive(Debug, PartialEq, Eq)]
enum JoinStep {
    /// Too few nodes have answered to decide.
    Wait,
    /// The whole group is new.
    New,
    /// The nodes that answer are new, but the others may have a log.
    Incomplete,
    /// The group is not new, but no node that answers has its log.
    Lost,
    /// Take entries of leaders from this term on.
    Follow { from_term: u64 },
}

/// The task that takes a node without a log through the steps of joining.
pub struct Joiner {
    pub joining: Arc<Joining>,
    pub raft: Raft,
    pub log: Log,
    pub links: Arc<dyn Links>,
    pub id: NodeId,
    /// The other members, according to the configuration.
    pub peers: Vec<NodeId>,
    /// Whether the cluster was created before, so that it cannot be new.
    pub founded: bool,
    /// The members with which to found the group, if it turns out to be new.
    pub bootstrap: Option<Members>,
    pub applied: Receiver<Option<EntryId>>,
}

impl Joiner {
    /// Joins in a task of its own. `on_fatal` stops the process if the disk fails.
    pub fn start(self, on_fatal: Arc<dyn Fn(String) + Send + Sync>) -> JoinHandle<()> {
        tokio::spawn(async move {
            if let Err(error) = panics::watch_task(self.join()).await {
                on_fatal(format!("cannot join the Raft group: {error}"));
            }
        })
    }

    /// Returns when this node is a member.
    async fn join(mut self) -> io::Result<()> {
        tracing::info!("this node has no log: asking the other nodes for theirs");
        let mut reminder_due = Instant::now() + FIRST_REMINDER_DELAY;
        let new = loop {
            let statuses = self.ask().await;
            let own = self.joining.join_status(&self.log);
            let is_reminder_due = Instant::now() >= reminder_due;
            match next(own, &statuses, self.peers.len() + 1, self.founded) {
                JoinStep::New => break true,
                JoinStep::Follow { from_term } => {
                    self.joining.follow(from_term);
                    break false;
                }
                JoinStep::Lost if is_reminder_due => {
                    reminder_due = Instant::now() + REMINDER_INTERVAL;
                    tracing::error!(
                        "this cluster was created before, but no member that answers has \
                         its log: start a member that has it, or continue with one member \
                         alone (litefs-py recover); to begin a new cluster, use litefs-py \
                         init --replace"
                    );
                }
                JoinStep::Incomplete if is_reminder_due => {
                    reminder_due = Instant::now() + REMINDER_INTERVAL;
                    let silent = self.peers.iter().filter(|peer| !statuses.contains_key(peer));
                    let silent: Vec<u64> = silent.map(|peer| peer.0).collect();
                    tracing::warn!(
                        ?silent,
                        "a new cluster begins only when all members answer, because a silent one \
                         may have data; start them"
                    );
                }
                JoinStep::Wait | JoinStep::Lost | JoinStep::Incomplete => {}
            }
            sleep(RETRY_DELAY).await;
        };
        if !new {
            tracing::info!("joining the group: this node will vote once it has caught up");
            // Until its first entries arrive, an old leader may still count entries that this node
            // acknowledged before it lost its log, and commit with them. After the first round it
            // no longer does, so the second round covers everything that was committed so.
            self.catch_up().await;
            self.catch_up().await;
        }
        self.joining.joined()?;
        self.raft.runtime_config().elect(true);
        if new && let Some(members) = self.bootstrap.take() {
            let begun = bootstrap(&self.raft, members).await;
            begun.map_err(|error| io::Error::other(error.to_string()))?;
        }
        tracing::info!(new, "this node is a full member now");
        Ok(())
    }

    /// Returns the status of every other node that answers.
    async fn ask(&self) -> BTreeMap<NodeId, JoinStatus> {
        let asked = self.peers.iter().map(|peer| async move {
            Some((*peer, JoiningCall::call(&*self.links, *peer, &(), CALL_TIMEOUT).await.ok()?))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns when this node has applied everything that was committed at some time after the
    /// call.
    async fn catch_up(&mut self) {
        loop {
            if let Some(index) = self.read_index().await {
                let reached = self.applied.wait_for(|id| id.is_some_and(|id| id.index >= index));
                // If that leader is gone, the next one will send what it had committed.
                if timeout(CALL_TIMEOUT, reached).await.is_ok_and(|done| done.is_ok()) {
                    return;
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Asks the leader for its read index, or returns `None` if no other node answers as the leader.
    async fn read_index(&self) -> Option<u64> {
        let leader = self.raft.metrics().borrow_watched().current_leader?;
        if leader == self.id.0 {
            return None;
        }
        let entry = ReadIndexCall::call(&*self.links, NodeId(leader), &(), CALL_TIMEOUT).await;
        Some(entry.ok()?.index)
    }
}

/// Decides the next step from this node's status and the answers of the others, in a group of so many `members`.
fn next(
    own: JoinStatus,
    others: &BTreeMap<NodeId, JoinStatus>,
    members: usize,
    founded: bool,
) -> JoinStep {
    let majority = QuorumSet::size(members);
    let answers = others.len() + 1;
    if own.is_new() && others.values().all(JoinStatus::is_new) {
        if founded {
            return if answers >= majority { JoinStep::Lost } else { JoinStep::Wait };
        }
        return if answers == members { JoinStep::New } else { JoinStep::Incomplete };
    }
    let recovered = others.values().filter(|join_status| !join_status.joining);
    let (count, term) = recovered
        .fold((0, own.term), |(count, term), join_status| (count + 1, term.max(join_status.term)));
    // In a group of two, only one other node can answer.
    if count >= majority.min(members - 1)
        && others.values().any(|join_status| !join_status.is_new())
    {
        return JoinStep::Follow { from_term: term };
    }
    JoinStep::Wait
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: JoinStatus = JoinStatus { joining: true, term: 0, last: None };

    fn has(term: u64, index: u64) -> JoinStatus {
        JoinStatus { joining: false, term, last: Some(EntryId { term, index }) }
    }

    fn replies(statuses: &[JoinStatus]) -> BTreeMap<NodeId, JoinStatus> {
        (2..).map(NodeId).zip(statuses.iter().copied()).collect()
    }

    #[test]
    fn a_new_group_needs_all_members() {
        let begun = JoinStatus { last: Some(EntryId::default()), ..NEW };
        assert_eq!(next(NEW, &replies(&[NEW, begun]), 3, false), JoinStep::New);
        // This node has lost its disk, and the one that answers has been down from the first second.
        for answers in [&[NEW][..], &[JoinStatus { joining: false, ..begun }], &[]] {
            assert_eq!(next(NEW, &replies(answers), 3, false), JoinStep::Incomplete);
        }
        assert_eq!(next(NEW, &replies(&[NEW; 3]), 5, false), JoinStep::Incomplete);
        assert_eq!(next(NEW, &replies(&[NEW]), 3, true), JoinStep::Lost);
        // All have lost their disks, so founding again would begin a second history.
        assert_eq!(next(NEW, &replies(&[NEW, NEW]), 3, true), JoinStep::Lost);
        assert_eq!(
            next(NEW, &replies(&[has(7, 50), has(7, 50)]), 3, true),
            JoinStep::Follow { from_term: 7 }
        );
    }

    /// One of the others has entries, so this one may have had them too, and must catch up before it votes.
    #[test]
    fn a_node_without_a_log_needs_answers_from_a_majority_of_full_members() {
        assert_eq!(
            next(NEW, &replies(&[has(7, 50)]), 3, false),
            JoinStep::Wait,
            "the other may know more"
        );
        assert_eq!(
            next(NEW, &replies(&[has(7, 50), NEW]), 3, false),
            JoinStep::Wait,
            "it forgot, too"
        );
        let both = replies(&[has(7, 50), has(9, 3)]);
        assert_eq!(next(NEW, &both, 3, false), JoinStep::Follow { from_term: 9 });
        assert_eq!(next(NEW, &replies(&[has(7, 50), has(7, 50)]), 5, false), JoinStep::Wait);
        assert_eq!(next(NEW, &replies(&[has(2, 9)]), 2, false), JoinStep::Follow { from_term: 2 });
    }
}
