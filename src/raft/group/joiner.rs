//! Brings in a node that begins without a log.
//!
//! A voter that has lost its directory does not know which entries it acknowledged and for whom it voted. If it took
//! part at once, its vote could elect a node that lacks committed entries. So the [`Joiner`] task recovers first, as in
//! Viewstamped Replication Revisited §4.3:
//!
//! 1. It asks the other nodes for their [`JoinStatus`]. As many full members as make a majority must answer, so that
//!    one of them knows the highest term in which this node can have voted. Until then this node takes no entries, and
//!    afterwards none of a lower term.
//! 2. It takes entries, or a snapshot, until it has applied everything that the leader has committed. It does that
//!    twice, because during the first round the leader may still commit with this node's forgotten acknowledgements.
//! 3. Only then does it vote, campaign and take over leadership.
//!
//! There is a shortcut for a new group. If all nodes answer, and none has more than the first entry of a group, this
//! node is a full member at once. Answers from a majority are not enough, because this node and a silent one may have
//! committed entries together. The shortcut is not taken if this node knows that its cluster was created before. All
//! nodes have then lost their log, and only an operator can decide.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch::Receiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::joining::{JoinStatus, Participation};
use super::members::bootstrap;
use crate::endpoints::{JoiningCall, ReadIndexCall};
use crate::links::Links;
use crate::log::Log;
use crate::state_machine::Raft;
use crate::types::Members;
use litefs_py_base::{EntryId, NodeId, QuorumSet, panics};
use litefs_py_mesh::Call;

/// The delay before the other nodes are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The other nodes have this long to answer, before a log message says why this one waits.
const FIRST_REMINDER_DELAY: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_mins(1);

/// What the answers of the other nodes say about the group.
#[derive(Debug, PartialEq, Eq)]
enum Assessment {
    /// Too few nodes have answered to decide.
    TooFewAnswers,
    /// The whole group is new.
    GroupIsNew,
    /// The nodes that answer are new, but the others may have a log.
    MayBeNew,
    /// The group is not new, but no node that answers has its log.
    LogIsLost,
    /// Take entries of leaders from this term on.
    Follow { from_term: u64 },
}

/// The task that takes a node without a log through the steps of joining.
pub struct Joiner {
    pub participation: Arc<Participation>,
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
        // Step 1: ask until the answers allow a decision. `new` says whether the whole group is new.
        let new = loop {
            let statuses = self.ask().await;
            let own = self.participation.join_status(&self.log);
            let is_reminder_due = Instant::now() >= reminder_due;
            match assess(own, &statuses, self.peers.len() + 1, self.founded) {
                Assessment::GroupIsNew => break true,
                Assessment::Follow { from_term } => {
                    self.participation.follow(from_term);
                    break false;
                }
                Assessment::LogIsLost if is_reminder_due => {
                    reminder_due = Instant::now() + REMINDER_INTERVAL;
                    tracing::error!(
                        "this cluster was created before, but no member that answers has \
                         its log: start a member that has it, or continue with one member \
                         alone (litefs-py recover); to begin a new cluster, use litefs-py \
                         init --replace"
                    );
                }
                Assessment::MayBeNew if is_reminder_due => {
                    reminder_due = Instant::now() + REMINDER_INTERVAL;
                    let silent = self.peers.iter().filter(|peer| !statuses.contains_key(peer));
                    let silent: Vec<u64> = silent.map(|peer| peer.0).collect();
                    tracing::warn!(
                        ?silent,
                        "a new cluster begins only when all members answer, because a silent one \
                         may have data; start them"
                    );
                }
                Assessment::TooFewAnswers | Assessment::LogIsLost | Assessment::MayBeNew => {}
            }
            sleep(RETRY_DELAY).await;
        };
        if !new {
            tracing::info!("joining the group: this node will vote once it has caught up");
            // Step 2, which takes two rounds. Until its first entries arrive here, the leader may still count the
            // acknowledgements that this node gave before it lost its log, and commit entries with them. After the first
            // round it no longer does, so the second round covers all entries that were committed in that way.
            self.catch_up().await;
            self.catch_up().await;
        }
        // Step 3: vote and campaign from now on.
        self.participation.become_full_member()?;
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
                // If the entries do not arrive in time, the leader may be gone, and the next one is asked.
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

/// Assesses the group from this node's status and the answers of the others, in a group of so many `members`.
fn assess(
    own: JoinStatus,
    others: &BTreeMap<NodeId, JoinStatus>,
    members: usize,
    founded: bool,
) -> Assessment {
    let majority = QuorumSet::size(members);
    let answers_with_own = others.len() + 1;
    if own.is_new() && others.values().all(JoinStatus::is_new) {
        if founded {
            return if answers_with_own >= majority {
                Assessment::LogIsLost
            } else {
                Assessment::TooFewAnswers
            };
        }
        return if answers_with_own == members {
            Assessment::GroupIsNew
        } else {
            Assessment::MayBeNew
        };
    }
    // Only full members count, because a node that is joining may have forgotten its votes too.
    let full_members = others.values().filter(|join_status| !join_status.joining);
    let other_full_members = full_members.clone().count();
    let term = full_members.map(|join_status| join_status.term).fold(own.term, u64::max);
    // This node does not count itself here. In a group of two, only one other node can answer.
    if other_full_members >= majority.min(members - 1)
        && others.values().any(|join_status| !join_status.is_new())
    {
        return Assessment::Follow { from_term: term };
    }
    Assessment::TooFewAnswers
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
        assert_eq!(assess(NEW, &replies(&[NEW, begun]), 3, false), Assessment::GroupIsNew);
        // This node has lost its disk, and the one that answers has been down from the first second.
        for answers in [&[NEW][..], &[JoinStatus { joining: false, ..begun }], &[]] {
            assert_eq!(assess(NEW, &replies(answers), 3, false), Assessment::MayBeNew);
        }
        assert_eq!(assess(NEW, &replies(&[NEW; 3]), 5, false), Assessment::MayBeNew);
        assert_eq!(assess(NEW, &replies(&[NEW]), 3, true), Assessment::LogIsLost);
        // All have lost their disks, so founding again would begin a second history.
        assert_eq!(assess(NEW, &replies(&[NEW, NEW]), 3, true), Assessment::LogIsLost);
        assert_eq!(
            assess(NEW, &replies(&[has(7, 50), has(7, 50)]), 3, true),
            Assessment::Follow { from_term: 7 }
        );
    }

    /// One of the others has entries, so this one may have had them too, and must catch up before it votes.
    #[test]
    fn a_node_without_a_log_needs_answers_from_a_majority_of_full_members() {
        assert_eq!(
            assess(NEW, &replies(&[has(7, 50)]), 3, false),
            Assessment::TooFewAnswers,
            "the other may know more"
        );
        assert_eq!(
            assess(NEW, &replies(&[has(7, 50), NEW]), 3, false),
            Assessment::TooFewAnswers,
            "it forgot, too"
        );
        let both = replies(&[has(7, 50), has(9, 3)]);
        assert_eq!(assess(NEW, &both, 3, false), Assessment::Follow { from_term: 9 });
        assert_eq!(
            assess(NEW, &replies(&[has(7, 50), has(7, 50)]), 5, false),
            Assessment::TooFewAnswers
        );
        assert_eq!(
            assess(NEW, &replies(&[has(2, 9)]), 2, false),
            Assessment::Follow { from_term: 2 }
        );
    }
}
