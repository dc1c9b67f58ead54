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
use super::joining::{Joining, Standing};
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
/// The other nodes have this long to answer, before the log says why this one waits.
const FIRST_REMINDER_DELAY: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_mins(1);

/// The next step, given the answers of the other nodes.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Wait,
    /// The whole group is new.
    New,
    /// The nodes that answer are new, but the others may have a log.
    Incomplete,
    /// The group is not new, but no node that answers has its log.
    Lost,
    /// Take entries of leaders from this term on.
    Follow {
        from_term: u64,
    },
}

pub struct Joiner {
    pub joining: Arc<Joining>,
    pub raft: Raft,
    pub log: Log,
    pub links: Arc<dyn Links>,
    pub id: NodeId,
    /// The other members, according to the configuration.
    pub peers: Vec<NodeId>,
    /// The cluster was created before.
    pub founded: bool,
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
            let standings = self.ask().await;
            let me = self.joining.standing(&self.log);
            let is_reminder_due = Instant::now() >= reminder_due;
            match next(me, &standings, self.peers.len() + 1, self.founded) {
                Next::New => break true,
                Next::Follow { from_term } => {
                    self.joining.follow(from_term);
                    break false;
                }
                Next::Lost if is_reminder_due => {
                    reminder_due = Instant::now() + REMINDER_INTERVAL;
                    tracing::error!(
                        "this cluster was created before, but no member that answers has \
                         its log: start a member that has it, or continue with one member \
                         alone (litefs-py recover); to begin a new cluster, use litefs-py \
                         init --replace"
                    );
                }
                Next::Incomplete if is_reminder_due => {
                    reminder_due = Instant::now() + REMINDER_INTERVAL;
                    let silent = self.peers.iter().filter(|peer| !standings.contains_key(peer));
                    let silent: Vec<u64> = silent.map(|peer| peer.0).collect();
                    tracing::warn!(
                        ?silent,
                        "a new cluster begins only when all members answer, because a silent one \
                         may have data; start them"
                    );
                }
                Next::Wait | Next::Lost | Next::Incomplete => {}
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

    /// The standing of every other node that answers.
    async fn ask(&self) -> BTreeMap<NodeId, Standing> {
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

    async fn read_index(&self) -> Option<u64> {
        let leader = self.raft.metrics().borrow_watched().current_leader?;
        if leader == self.id.0 {
            return None;
        }
        let entry = ReadIndexCall::call(&*self.links, NodeId(leader), &(), CALL_TIMEOUT).await;
        Some(entry.ok()?.index)
    }
}

fn next(me: Standing, others: &BTreeMap<NodeId, Standing>, members: usize, founded: bool) -> Next {
    let majority = QuorumSet::size(members);
    let answers = others.len() + 1;
    if me.is_new() && others.values().all(Standing::is_new) {
        if founded {
            return if answers >= majority { Next::Lost } else { Next::Wait };
        }
        return if answers == members { Next::New } else { Next::Incomplete };
    }
    let recovered = others.values().filter(|standing| !standing.joining);
    let (count, term) = recovered
        .fold((0, me.term), |(count, term), standing| (count + 1, term.max(standing.term)));
    // In a group of two, only one other node can answer.
    if count >= majority.min(members - 1) && others.values().any(|standing| !standing.is_new()) {
        return Next::Follow { from_term: term };
    }
    Next::Wait
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Standing = Standing { joining: true, term: 0, last: None };

    fn has(term: u64, index: u64) -> Standing {
        Standing { joining: false, term, last: Some(EntryId { term, index }) }
    }

    fn of(standings: &[Standing]) -> BTreeMap<NodeId, Standing> {
        (2..).map(NodeId).zip(standings.iter().copied()).collect()
    }

    #[test]
    fn a_new_group_needs_all_members() {
        let begun = Standing { last: Some(EntryId::default()), ..NEW };
        assert_eq!(next(NEW, &of(&[NEW, begun]), 3, false), Next::New);
        // one-history: this node has lost its disk, and the one that answers has been down from the first second.
        for answers in [&[NEW][..], &[Standing { joining: false, ..begun }], &[]] {
            assert_eq!(next(NEW, &of(answers), 3, false), Next::Incomplete);
        }
        assert_eq!(next(NEW, &of(&[NEW; 3]), 5, false), Next::Incomplete);
        assert_eq!(next(NEW, &of(&[NEW]), 3, true), Next::Lost);
        // one-history: all have lost their disks, and one has not.
        assert_eq!(next(NEW, &of(&[NEW, NEW]), 3, true), Next::Lost);
        assert_eq!(
            next(NEW, &of(&[has(7, 50), has(7, 50)]), 3, true),
            Next::Follow { from_term: 7 }
        );
    }

    /// caught-up: one of the others has entries, so that this one may have had them, too.
    #[test]
    fn a_node_without_a_log_needs_answers_from_a_majority_of_full_members() {
        assert_eq!(next(NEW, &of(&[has(7, 50)]), 3, false), Next::Wait, "the other may know more");
        assert_eq!(next(NEW, &of(&[has(7, 50), NEW]), 3, false), Next::Wait, "it forgot, too");
        let both = of(&[has(7, 50), has(9, 3)]);
        assert_eq!(next(NEW, &both, 3, false), Next::Follow { from_term: 9 });
        assert_eq!(next(NEW, &of(&[has(7, 50), has(7, 50)]), 5, false), Next::Wait);
        assert_eq!(next(NEW, &of(&[has(2, 9)]), 2, false), Next::Follow { from_term: 2 });
    }
}
