//! Decides when a node may vote and accept entries, and brings in a node that begins without a log.
//!
//! A voter that has lost its directory does not know which entries it acknowledged and for whom it voted. If it took
//! part at once, its vote could elect a node that lacks committed entries. So the [`Joiner`] task recovers first, as in
//! Viewstamped Replication Revisited §4.3:
//!
//! 1. It asks the other nodes for their [`JoinStatus`]. As many full members as make a majority must answer, so that
//!    one of them knows the highest term in which this node can have voted. Until then this node takes no entries, and
//!    afterwards none of a lower term.
//! 2. It takes entries, or a snapshot, until it has applied everything that was committed when it asked.
//! 3. Only then does it vote, campaign and take over leadership.
//!
//! There is a shortcut for a new group. If all nodes answer, and none has more than the first entry of a group, this
//! node is a full member at once. Answers from a majority are not enough, because this node and a silent one may have
//! committed entries together. The shortcut is not taken if this node knows that its cluster was created before. All
//! nodes have then lost their log, and only an operator can decide.
//!
//! [`Joining`] has the present phase, which the network code checks for each request. A file named `joining` in the Raft
//! directory, written before anything else, says that the node has not caught up yet.
//!
//! # Rules
//! - **A known commit is never voted away.** A process that has heard of a commit helps to elect no candidate that
//!   lacks it, not even itself. Otherwise, while the only intact node restarts, a lagging node and one that was restored
//!   from an old copy could elect a leader and lose the commit. Waiting would have lost nothing.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch::Receiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::members::bootstrap;
use crate::endpoints::{JoiningCall, ReadIndexCall};
use crate::links::{LinkError, Links};
use crate::log::Log;
use crate::state_machine::Raft;
use crate::types::Members;
use litefs_py_base::durable::sync_directory;
use litefs_py_base::{EntryId, NodeId, QuorumSet, panics};
use litefs_py_mesh::Call;
use litefs_py_store::off_worker;

const MARK_FILE: &str = "joining";

/// What a node tells a joining node about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinStatus {
    /// Whether the node is not a full member itself.
    pub joining: bool,
    /// The highest term that it knows of, including those of its own votes.
    pub term: u64,
    /// The last entry of its log.
    pub last: Option<EntryId>,
}

impl JoinStatus {
    /// Whether the node has no more than the first entry of a group.
    pub fn is_new(&self) -> bool {
        self.last.is_none_or(|last| last.index == 0)
    }
}

/// How far this node takes part in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The node asks the others for their status, and takes no part.
    Asking,
    /// The node takes entries of leaders from this term on, but does not vote.
    Following { from_term: u64 },
    /// The node votes, and may lead.
    Member,
    /// The node takes no part any more, because its committed entries contradict its leader's log.
    Halted,
}

/// Says whether this node may vote and accept entries.
pub struct Joining {
    /// The path of the file `joining`.
    mark: PathBuf,
    phase: Mutex<Phase>,
    /// The last entry that any leader has reported as committed to this process.
    known_commit: Mutex<Option<EntryId>>,
}

impl Joining {
    /// Reads the phase from the directory, and must be called before the log is opened. A node with an `empty`
    /// directory has to join, unless it has `nothing_to_forget`: it is alone, or its id was never used before.
    pub fn open(directory: &Path, empty: bool, nothing_to_forget: bool) -> io::Result<Self> {
        let mark = directory.join(MARK_FILE);
        if empty && !nothing_to_forget {
            File::create(&mark)?.sync_all()?;
            sync_directory(directory)?;
        }
        let phase = if mark.exists() { Phase::Asking } else { Phase::Member };
        Ok(Self { mark, phase: Mutex::new(phase), known_commit: Mutex::default() })
    }

    pub fn is_member(&self) -> bool {
        *self.phase.lock() == Phase::Member
    }

    /// Whether this node may vote and lead.
    pub fn may_vote(&self) -> Result<(), LinkError> {
        if self.is_member() {
            return Ok(());
        }
        Err(LinkError::new("no vote: this node began without a log and has not caught up yet"))
    }

    /// Notes the commit index that a leader has reported, which may be beyond this node's log.
    pub fn note_committed(&self, committed: Option<EntryId>) {
        let mut known_commit = self.known_commit.lock();
        *known_commit = committed.max(*known_commit);
    }

    /// Whether a log that ends with this entry lacks one that this process has heard to be committed.
    pub fn lacks_committed(&self, last: Option<EntryId>) -> bool {
        last < *self.known_commit.lock()
    }

    /// Whether this node may help to elect a candidate whose log ends with this entry, which may be itself.
    ///
    /// A candidate that lacks a committed entry can win only with the vote of a node that has forgotten that entry.
    pub fn may_elect(&self, last: Option<EntryId>) -> Result<(), LinkError> {
        self.may_vote()?;
        if self.lacks_committed(last) {
            cov_mark::hit!(candidate_lacks_a_commit);
            return Err(LinkError::new("no vote: the candidate lacks committed entries"));
        }
        Ok(())
    }

    /// Whether this node may take entries of a leader of this term. Entries that it takes count as
    /// acknowledged.
    pub fn may_append(&self, term: u64) -> Result<(), LinkError> {
        match *self.phase.lock() {
            Phase::Member => Ok(()),
            Phase::Following { from_term } if term >= from_term => Ok(()),
            Phase::Halted => Err(halted()),
            _ => {
                Err(LinkError::new("this node began without a log and asks the other nodes first"))
            }
        }
    }

    /// This node's answer to a node that is joining.
    pub fn join_status(&self, log: &Log) -> JoinStatus {
        let term = log.vote().map_or(0, |vote| vote.term);
        let last = log.last().max(log.purged());
        JoinStatus { joining: !self.is_member(), term, last }
    }

    /// From now on this node takes entries of leaders from this term on.
    pub fn follow(&self, from_term: u64) {
        self.enter(Phase::Following { from_term });
    }

    /// From now on this node is a full member.
    pub fn joined(&self) -> io::Result<()> {
        off_worker(|| {
            fs::remove_file(&self.mark)?;
            self.mark.parent().map_or(Ok(()), sync_directory)
        })?;
        self.enter(Phase::Member);
        Ok(())
    }

    /// Ends this node's part in the group for good. Returns `false` if it had halted before.
    pub fn halt(&self) -> bool {
        std::mem::replace(&mut *self.phase.lock(), Phase::Halted) != Phase::Halted
    }

    /// Changes the phase, unless the node has halted.
    fn enter(&self, next: Phase) {
        let mut phase = self.phase.lock();
        if *phase != Phase::Halted {
            *phase = next;
        }
    }
}

/// The error with which a node in [`Phase::Halted`] refuses requests.
pub fn halted() -> LinkError {
    LinkError::new("this node has halted, because its history differs from the leader's")
}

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
        // Step 1: ask until the answers allow a decision. `new` says whether the whole group is new.
        let new = loop {
            let statuses = self.ask().await;
            let own = self.joining.join_status(&self.log);
            let is_reminder_due = Instant::now() >= reminder_due;
            match next_step(own, &statuses, self.peers.len() + 1, self.founded) {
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
            // Step 2, which takes two rounds. Until its first entries arrive here, the leader may still count the
            // acknowledgements that this node gave before it lost its log, and commit entries with them. After the first
            // round it no longer does, so the second round covers all entries that were committed in that way.
            self.catch_up().await;
            self.catch_up().await;
        }
        // Step 3: vote and campaign from now on.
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

/// Decides the next step from this node's status and the answers of the others, in a group of so many `members`.
fn next_step(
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
    // Only full members count, because a node that is joining may have forgotten its votes too.
    let full_members = others.values().filter(|join_status| !join_status.joining);
    let count = full_members.clone().count();
    let term = full_members.map(|join_status| join_status.term).fold(own.term, u64::max);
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

    #[test]
    fn the_joining_file_stays_until_the_node_has_joined() {
        let directory = tempfile::tempdir().unwrap();
        assert!(Joining::open(directory.path(), true, true).unwrap().is_member(), "it is alone");
        assert!(Joining::open(directory.path(), false, false).unwrap().is_member(), "it has a log");
        assert!(!Joining::open(directory.path(), true, false).unwrap().is_member());
        // The node restarts with only a part of the log.
        let joining = Joining::open(directory.path(), false, false).unwrap();
        assert!(joining.may_vote().is_err());
        assert!(joining.may_append(9).is_err());
        joining.follow(5);
        assert!(joining.may_append(4).is_err());
        assert!(joining.may_append(5).is_ok());
        assert!(joining.may_vote().is_err());
        joining.joined().unwrap();
        assert!(joining.may_vote().is_ok() && joining.may_append(0).is_ok());
        assert!(Joining::open(directory.path(), false, false).unwrap().is_member());
    }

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
        assert_eq!(next_step(NEW, &replies(&[NEW, begun]), 3, false), JoinStep::New);
        // This node has lost its disk, and the one that answers has been down from the first second.
        for answers in [&[NEW][..], &[JoinStatus { joining: false, ..begun }], &[]] {
            assert_eq!(next_step(NEW, &replies(answers), 3, false), JoinStep::Incomplete);
        }
        assert_eq!(next_step(NEW, &replies(&[NEW; 3]), 5, false), JoinStep::Incomplete);
        assert_eq!(next_step(NEW, &replies(&[NEW]), 3, true), JoinStep::Lost);
        // All have lost their disks, so founding again would begin a second history.
        assert_eq!(next_step(NEW, &replies(&[NEW, NEW]), 3, true), JoinStep::Lost);
        assert_eq!(
            next_step(NEW, &replies(&[has(7, 50), has(7, 50)]), 3, true),
            JoinStep::Follow { from_term: 7 }
        );
    }

    /// One of the others has entries, so this one may have had them too, and must catch up before it votes.
    #[test]
    fn a_node_without_a_log_needs_answers_from_a_majority_of_full_members() {
        assert_eq!(
            next_step(NEW, &replies(&[has(7, 50)]), 3, false),
            JoinStep::Wait,
            "the other may know more"
        );
        assert_eq!(
            next_step(NEW, &replies(&[has(7, 50), NEW]), 3, false),
            JoinStep::Wait,
            "it forgot, too"
        );
        let both = replies(&[has(7, 50), has(9, 3)]);
        assert_eq!(next_step(NEW, &both, 3, false), JoinStep::Follow { from_term: 9 });
        assert_eq!(next_step(NEW, &replies(&[has(7, 50), has(7, 50)]), 5, false), JoinStep::Wait);
        assert_eq!(
            next_step(NEW, &replies(&[has(2, 9)]), 2, false),
            JoinStep::Follow { from_term: 2 }
        );
    }
}
