//! Whether this node takes part in the group yet.
//!
//! A node that begins without a log must not vote before it has caught up ([`super::joiner`]). A
//! file named `joining` in the Raft directory, written before anything else, says that it has not
//! caught up yet.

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

/// The standing of a node, as it tells the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// It has not caught up yet itself.
    pub joining: bool,
    /// The highest term that it knows of, including those of its own votes.
    pub term: u64,
    pub last: Option<EntryId>,
}

impl Standing {
    /// It has no more than the first entry of a group.
    pub fn is_new(&self) -> bool {
        self.last.is_none_or(|last| last.index == 0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Asks the others for their standing, and takes no part.
    Asking,
    /// Takes entries of leaders from this term on.
    Following {
        from_term: u64,
    },
    Member,
    /// Takes no part any more, because it would have to follow another history (Rule 103).
    Halted,
}

/// How far this node may take part.
pub struct Joining {
    mark: PathBuf,
    phase: Mutex<Phase>,
    /// The last entry that any leader has reported as committed to this process.
    floor: Mutex<Option<EntryId>>,
}

impl Joining {
    /// To be called before the log is opened. Marks an empty directory, unless the node has nothing to
    /// forget: it is alone, or its number was never used before.
    pub fn open(directory: &Path, empty: bool, nothing_to_forget: bool) -> io::Result<Self> {
        let mark = directory.join(MARK_FILE);
        if empty && !nothing_to_forget {
            File::create(&mark)?.sync_all()?;
            sync_directory(directory)?;
        }
        let phase = if mark.exists() { Phase::Asking } else { Phase::Member };
        Ok(Self { mark, phase: Mutex::new(phase), floor: Mutex::default() })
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

    pub fn note_committed(&self, committed: Option<EntryId>) {
        let mut floor = self.floor.lock();
        *floor = committed.max(*floor);
    }

    /// Whether a log that ends with this entry lacks one that this process has heard to be committed.
    pub fn lacks_committed(&self, last: Option<EntryId>) -> bool {
        last < *self.floor.lock()
    }

    /// Whether this node may help to elect a candidate whose log ends with this entry, which may be itself.
    ///
    /// Rule 106: a candidate that lacks a committed entry can win only with the vote of a node that has forgotten it.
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

    pub fn standing(&self, log: &Log) -> Standing {
        let term = log.vote().map_or(0, |vote| vote.term);
        let last = log.last().max(log.purged());
        Standing { joining: !self.is_member(), term, last }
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

    /// From now on this node takes no part. Returns whether it did until now.
    pub fn halt(&self) -> bool {
        std::mem::replace(&mut *self.phase.lock(), Phase::Halted) != Phase::Halted
    }

    fn enter(&self, next: Phase) {
        let mut phase = self.phase.lock();
        if *phase != Phase::Halted {
            *phase = next;
        }
    }
}

pub fn halted() -> LinkError {
    LinkError::new("this node has halted, because its history differs from the leader's")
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
}
