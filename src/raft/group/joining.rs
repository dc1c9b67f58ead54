//! Decides whether this node may vote and accept entries. The network code asks [`Participation`] for each request.
//!
//! Normally it may do both. There are two exceptions, which [`Phase`] tracks:
//!
//! - A node that begins without a log has forgotten its votes and acknowledgements. It is *joining* until the `joiner`
//!   task has caught up with the others. A file named `joining` in the Raft directory, written before anything else,
//!   remembers that across restarts.
//! - A node whose committed entries contradict its leader's log has *halted* for good.
//!
//! # Rules
//! - **A known commit is never voted away.** A process that has heard of a commit helps to elect no candidate that
//!   lacks it, not even itself. Otherwise, while the only intact node restarts, a lagging node and one that was restored
//!   from an old copy could elect a leader and lose the commit. Waiting would have lost nothing.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::links::LinkError;
use crate::log::Log;
use litefs_py_base::EntryId;
use litefs_py_base::durable::sync_directory;
use litefs_py_store::off_worker;

const MARK_FILE: &str = "joining";

/// What a node tells a joining node about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinStatus {
    /// Whether the node is joining too, or has halted.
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
pub struct Participation {
    /// The path of the file `joining`.
    mark: PathBuf,
    phase: Mutex<Phase>,
    /// The last entry that any leader has reported as committed to this process.
    known_commit: Mutex<Option<EntryId>>,
}

impl Participation {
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

    pub fn is_full_member(&self) -> bool {
        *self.phase.lock() == Phase::Member
    }

    /// Whether this node may vote and lead.
    pub fn may_vote(&self) -> Result<(), LinkError> {
        if self.is_full_member() {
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
    pub fn check_may_vote_for(&self, last: Option<EntryId>) -> Result<(), LinkError> {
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
        JoinStatus { joining: !self.is_full_member(), term, last }
    }

    /// From now on this node takes entries of leaders from this term on.
    pub fn follow(&self, from_term: u64) {
        self.enter(Phase::Following { from_term });
    }

    /// From now on this node is a full member.
    pub fn become_full_member(&self) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_joining_file_stays_until_the_node_has_joined() {
        let directory = tempfile::tempdir().unwrap();
        assert!(
            Participation::open(directory.path(), true, true).unwrap().is_full_member(),
            "it is alone"
        );
        assert!(
            Participation::open(directory.path(), false, false).unwrap().is_full_member(),
            "it has a log"
        );
        assert!(!Participation::open(directory.path(), true, false).unwrap().is_full_member());
        // The node restarts with only a part of the log.
        let joining = Participation::open(directory.path(), false, false).unwrap();
        assert!(joining.may_vote().is_err());
        assert!(joining.may_append(9).is_err());
        joining.follow(5);
        assert!(joining.may_append(4).is_err());
        assert!(joining.may_append(5).is_ok());
        assert!(joining.may_vote().is_err());
        joining.become_full_member().unwrap();
        assert!(joining.may_vote().is_ok() && joining.may_append(0).is_ok());
        assert!(Participation::open(directory.path(), false, false).unwrap().is_full_member());
    }
}
