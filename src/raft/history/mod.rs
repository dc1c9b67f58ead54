//! Notices that a leader's Raft log has another history than a follower's, before either changes the other.
//!
//! Raft assumes that no disk goes back in time. If a quorum is restored from older copies, it elects a leader that
//! lacks committed entries, and may use the same terms and indexes for other ones. That is a *fork*. openraft does not
//! notice it, because a follower assumes that any entry up to its commit index equals its own (`has_log_id` in
//! `raft_state/log_state_reader.rs`, 0.10.2).
//!
//! So a leader compares its log with a [`Sample`] of a follower's before it sends entries or a snapshot. The sample has
//! *digests*, each of which is the id and checksum of an entry. [`Landmarks`] are digests that are kept for the part of
//! a log that is purged. A follower also checks each request by itself, because a sample does not cover the whole log.
//! The follower of a fork halts, and only an operator can end that ([`halt`]).
//!
//! # Rules
//! - **Compare before replicating.** Before a leader sends entries or a snapshot over a new stream, it compares its log
//!   with a sample of the follower's, including the checksums of the entries. Otherwise a restored leader could be
//!   elected in the same term a second time, and its new entries would be mistaken for those that the follower has.

pub mod halt;
mod landmarks;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::landmarks::Landmarks;
use crate::endpoints::{FindingCall, SampleCall};
use crate::links::{LinkError, Links};
use crate::log::{EntryDigest, Log, contradict};
use crate::wire::WireVote;
use litefs_py_base::{EntryId, NodeId};
use litefs_py_mesh::Call;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A sample has this many landmarks, this many entries up to the last committed one, and this many at the end of the log.
const SAMPLE_ENTRIES: u64 = 48;

/// Both sides of the comparison: it samples this node's log for a leader, and on the leader it checks the followers'
/// samples.
pub struct ForkDetector {
    log: Log,
    links: Arc<dyn Links>,
    pub landmarks: Landmarks,
    /// The followers that this node has told to halt.
    forked: Mutex<BTreeSet<NodeId>>,
}

impl ForkDetector {
    pub fn open(directory: &Path, log: &Log, links: &Arc<dyn Links>) -> Arc<Self> {
        Arc::new(Self {
            log: log.clone(),
            links: Arc::clone(links),
            landmarks: Landmarks::open(directory, log.clone()),
            forked: Mutex::default(),
        })
    }

    /// Saves the landmarks of this node's own log, and blocks the thread meanwhile. Call this before a purge.
    pub fn save_landmarks(&self) {
        let from_leader = Vec::new();
        self.landmarks.store(from_leader);
    }

    /// On a follower: describes this node's log for the leader.
    pub fn sample(&self) -> Sample {
        // The vote is read after the commit. So `term` is at least the term of the leader that has reported that commit.
        let committed = self.log.known_committed();
        let landmarks = self.landmarks.all().into_iter().rev();
        let mut digests: Vec<EntryDigest> = landmarks.take(SAMPLE_ENTRIES as usize).collect();
        for last in [committed, self.log.last()].into_iter().flatten() {
            let end = last.index + 1;
            digests.extend(self.log.digests(end.saturating_sub(SAMPLE_ENTRIES)..end));
        }
        let term = self.log.vote().map_or(0, |vote| vote.term);
        Sample { term, committed, digests }
    }

    /// On the leader with this vote: compares the follower's history with its own. At a fork, it tells the follower to
    /// halt, and fails. Nothing may be sent to the follower unless this succeeds.
    pub async fn compare(&self, follower: NodeId, vote: WireVote) -> Result<(), LinkError> {
        let sample = SampleCall::call(&*self.links, follower, &(), CALL_TIMEOUT).await?;
        let Some(index) = self.find_fork(&sample) else { return Ok(()) };
        // A difference proves nothing if this leader has been replaced: it lacks later entries then, and the new leader may
        // have truncated the follower's log. Sending does no harm then, because the follower refuses the old term.
        let is_current =
            sample.term <= vote.term && self.log.vote().is_some_and(|now| now.term == vote.term);
        if !is_current {
            return Ok(());
        }
        if self.forked.lock().insert(follower) {
            tracing::error!(
                node = follower.0,
                index,
                "a node has committed entries that this leader lacks, and halts; was this machine \
                 restored from an older copy?"
            );
        }
        FindingCall::call(&*self.links, follower, &Finding::Fork { index }, CALL_TIMEOUT).await?;
        Err(LinkError { why: "the follower has another history".into(), unreachable: true })
    }

    /// The lowest index at which the sample is known to differ from this node's history. There are two kinds of evidence:
    /// the follower has committed an entry that this node lacks, or both have an entry with one id and different content.
    fn find_fork(&self, sample: &Sample) -> Option<u64> {
        let landmarks = self.landmarks.all();
        let is_committed =
            |id: &EntryId| sample.committed.is_some_and(|committed| id.index <= committed.index);
        let ids = sample.digests.iter().map(|digest| digest.id).chain(sample.committed);
        let lacked = ids.filter(|id| is_committed(id) && self.lacks(*id, &landmarks));
        let changed =
            sample.digests.iter().filter(|theirs| self.has_other_content(theirs, &landmarks));
        lacked.chain(changed.map(|digest| digest.id)).map(|id| id.index).min()
    }

    /// Whether this entry is certainly not in this node's history.
    fn lacks(&self, id: EntryId, landmarks: &[EntryDigest]) -> bool {
        if let Some(own) = self.log.id_at(id.index) {
            return own != id;
        }
        // The log does not have this index. If it is not purged either, it is beyond the end of the log.
        let Some(purged) = self.log.purged().filter(|purged| id.index <= purged.index) else {
            return true;
        };
        // The entry is purged here, but its id can still contradict a known one, because terms never decrease along a
        // log. For example, no log has both entry 5 of term 3 and entry 9 of term 2.
        contradict(id, purged) || landmarks.iter().any(|own| contradict(id, own.id))
    }

    /// Whether this node has an entry with the same id and another checksum. The entry of term 0 does not count,
    /// because each founder writes it by itself, from its own configuration.
    fn has_other_content(&self, theirs: &EntryDigest, landmarks: &[EntryDigest]) -> bool {
        let index = theirs.id.index;
        let in_log = self.log.digests(index..index.saturating_add(1));
        let mut own = in_log.iter().chain(landmarks);
        theirs.id.term > 0 && own.any(|own| own.id == theirs.id && own.crc != theirs.crc)
    }

    /// On the leader: sends its landmarks to a follower that has installed a snapshot, and so has never seen the entries
    /// that they describe. A follower that misses the call notices fewer forks.
    pub async fn share_landmarks(&self, follower: NodeId) {
        let finding = Finding::Landmarks(self.landmarks.all());
        if let Err(error) = FindingCall::call(&*self.links, follower, &finding, CALL_TIMEOUT).await
        {
            tracing::debug!(node = follower.0, %error, "cannot send the landmarks of the log");
        }
    }

    /// The followers that this node has told to halt, and that have not reconnected since.
    pub fn forked(&self) -> BTreeSet<NodeId> {
        self.forked.lock().clone()
    }

    /// Forgets the fork of a node that has reconnected. A halted node starts again only after an operator has resolved the
    /// fork.
    pub fn forget_fork_of(&self, node: NodeId) {
        self.forked.lock().remove(&node);
    }
}

/// What a follower shows of its history.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    /// The term of the follower's vote. Each leader from that term on must have `committed`.
    pub term: u64,
    pub committed: Option<EntryId>,
    /// The digests of its newest landmarks, and of the entries before `committed` and before the end of its log.
    #[serde(rename = "marks")]
    pub digests: Vec<EntryDigest>,
}

/// What a leader tells a follower about their histories.
#[derive(Debug, Serialize, Deserialize)]
pub enum Finding {
    /// The histories differ at this index, and perhaps before it.
    Fork { index: u64 },
    /// The landmarks of the entries that a snapshot has replaced.
    Landmarks(Vec<EntryDigest>),
}
