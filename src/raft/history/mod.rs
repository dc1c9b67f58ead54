//! Notices that a leader's history is not this node's, before either changes the other (Rules 103 to 105).
//!
//! Raft assumes that no disk goes back in time. If a quorum is restored from older copies, it elects a leader that lacks
//! committed entries, and may use the same terms and indexes for other ones. That is a *fork*. openraft does not notice it: it
//! takes every entry up to its commit index for its own (`has_log_id` in `raft_state/log_state_reader.rs`, 0.10.2).
//!
//! So a leader compares its log with a [`Sample`] of a follower's before it sends entries or a snapshot. [`Landmarks`] stand in
//! for the part of a log that is purged. A follower also checks each request by itself, because a sample does not
//! cover the whole log. The follower of a fork halts, and only an operator can end that ([`halt`]).

pub mod halt;
mod landmarks;
pub mod messages;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::landmarks::Landmarks;
use self::messages::{Finding, Sample};
use crate::endpoints::{FindingCall, SampleCall};
use crate::links::{LinkError, Links};
use crate::log::{Log, Mark, contradict};
use crate::wire::WireVote;
use litefs_py_base::{EntryId, NodeId};
use litefs_py_mesh::Call;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A sample has this many landmarks, this many entries up to the last committed one, and this many at the end of the log.
const SAMPLE_ENTRIES: u64 = 48;

pub struct History {
    log: Log,
    links: Arc<dyn Links>,
    pub landmarks: Landmarks,
    /// The followers that this node has told to halt.
    forked: Mutex<BTreeSet<NodeId>>,
}

impl History {
    pub fn open(directory: &Path, log: &Log, links: &Arc<dyn Links>) -> Arc<Self> {
        Arc::new(Self {
            log: log.clone(),
            links: Arc::clone(links),
            landmarks: Landmarks::open(directory, log.clone()),
            forked: Mutex::default(),
        })
    }

    pub fn sample(&self) -> Sample {
        // The vote is read last, so it is at least that of the leader which has reported the commit.
        let committed = self.log.known_committed();
        let landmarks = self.landmarks.all().into_iter().rev();
        let mut marks: Vec<Mark> = landmarks.take(SAMPLE_ENTRIES as usize).collect();
        for last in [committed, self.log.last()].into_iter().flatten() {
            let end = last.index + 1;
            marks.extend(self.log.marks(end.saturating_sub(SAMPLE_ENTRIES)..end));
        }
        let term = self.log.vote().map_or(0, |vote| vote.term);
        Sample { term, committed, marks }
    }

    /// Compares the histories, on the leader with this vote. Rule 104: nothing may be sent to the follower unless this
    /// succeeds, or a restored leader's entries could pass for those that the follower has.
    pub async fn compare(&self, follower: NodeId, vote: WireVote) -> Result<(), LinkError> {
        let sample = SampleCall::call(&*self.links, follower, &(), CALL_TIMEOUT).await?;
        // A leader that has been replaced lacks later entries, and its successor may have shortened its log by now.
        let fork = self.find_fork(&sample).filter(|_| {
            sample.term <= vote.term && self.log.vote().is_some_and(|now| now.term == vote.term)
        });
        let Some(index) = fork else { return Ok(()) };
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

    /// The lowest index at which the sample is known to differ from this node's history.
    fn find_fork(&self, sample: &Sample) -> Option<u64> {
        let landmarks = self.landmarks.all();
        let committed = sample.committed.map(|id| id.index);
        let ids = sample.marks.iter().map(|mark| mark.id).chain(sample.committed);
        let lacked = ids.filter(|id| Some(id.index) <= committed && self.lacks(*id, &landmarks));
        let changed =
            sample.marks.iter().filter(|theirs| self.has_other_content(theirs, &landmarks));
        lacked.chain(changed.map(|mark| mark.id)).map(|id| id.index).min()
    }

    fn lacks(&self, id: EntryId, landmarks: &[Mark]) -> bool {
        if let Some(own) = self.log.id_at(id.index) {
            return own != id;
        }
        let Some(purged) = self.log.purged().filter(|purged| id.index <= purged.index) else {
            return true;
        };
        contradict(id, purged) || landmarks.iter().any(|own| contradict(id, own.id))
    }

    /// Each founder writes the entry of term 0 by itself, from its own configuration.
    fn has_other_content(&self, theirs: &Mark, landmarks: &[Mark]) -> bool {
        let index = theirs.id.index;
        let in_log = self.log.marks(index..index.saturating_add(1));
        let mut own = in_log.iter().chain(landmarks);
        theirs.id.term > 0 && own.any(|own| own.id == theirs.id && own.crc != theirs.crc)
    }

    /// On the leader, after a snapshot. A follower that misses the call notices fewer forks.
    pub async fn share_landmarks(&self, follower: NodeId) {
        let finding = Finding::Landmarks(self.landmarks.all());
        if let Err(error) = FindingCall::call(&*self.links, follower, &finding, CALL_TIMEOUT).await
        {
            tracing::debug!(node = follower.0, %error, "cannot send the landmarks of the log");
        }
    }

    pub fn forked(&self) -> BTreeSet<NodeId> {
        self.forked.lock().clone()
    }

    /// A node that has halted does not start again with the same history.
    pub fn note_return(&self, node: NodeId) {
        self.forked.lock().remove(&node);
    }
}
