//! The metadata of a *draft*, which is an open file with the writes that only this node has so far.
//!
//! [`DraftState`] says which version was opened, which handles use it, and how they have changed it. The node needs
//! that when it *publishes* the draft (commits it as the file's next version), to resolve conflicts with other nodes.
//! The version that loses a conflict is stored in the directory `lost+found`.
//!
//! The state is saved with each change ([`super::stored`]), so that a restarted daemon can go on with the same handles.
//! After a commit, a new draft takes over the handles and the [`HandleDetails`], and begins with empty [`Edits`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::sharing::Sharing;
use super::stage::Stage;
use crate::choice::WritePattern;
use crate::tables::{Entry, Locker, NewAttributes, Permissions};

/// The kind of change that a draft has, compared with the version that was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    #[default]
    None,
    /// The file was opened with `O_TRUNC`, and nothing was written since.
    Emptied,
    /// All writes used `O_APPEND`.
    Appended,
    /// The file was changed in any other way.
    #[serde(rename = "Rewritten")]
    Other,
}

/// The process that opened a handle.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Opener {
    pub pid: u32,
    /// The handle is open for reading and writing, as a shared, writable mapping requires.
    #[serde(rename = "may_map")]
    pub is_read_write: bool,
    /// The handle was opened with `O_TRUNC`, and cannot have read any committed version since. So what it writes
    /// depends on no earlier content. This is not saved, and is false after a restart of the daemon.
    #[serde(skip)]
    pub rewrites: bool,
}

/// Whether the cluster had the file's name when the draft began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// The name was in the tree, the replicated database of all ordinary files.
    #[default]
    Tree,
    /// The name was not committed yet, so a missing entry does not mean that the file was removed.
    NewName,
}

/// All that is known of a draft, besides its content.
#[derive(Debug, Clone, Default)]
pub struct DraftState {
    /// The file's name and attributes. `entry.version` is the version that was opened, while the size and the
    /// modification time include the draft's writes. `entry.stamp` is a random number that identifies this draft.
    pub entry: Entry,
    /// The size of the version that was opened.
    pub base_size: u64,
    pub change: Change,
    /// Whether the draft can be published as usual, is waiting for a retry, or must not be published.
    pub stage: Stage,
    pub origin: Origin,
    /// The open FUSE handles, each with whether it may write.
    pub handles: BTreeMap<u64, bool>,
    /// The number of the last FUSE request that appended, so that a resent request does not append twice.
    pub last_append: u64,
    pub handle_details: HandleDetails,
    pub edits: Edits,
    /// The permissions to publish with the content, if a program has changed them. They then equal `entry.permissions`.
    pub new_permissions: Option<Permissions>,
}

/// What is known about the open handles, besides whether they may write. The next draft takes it over after a commit.
#[derive(Debug, Clone, Default)]
pub struct HandleDetails {
    /// The process behind each of [`DraftState::handles`].
    pub openers: BTreeMap<u64, Opener>,
    /// The path of the file when it was last opened.
    pub path: Vec<u8>,
    /// The handles whose writes went to `lost+found`, and whose `close` or `fsync` has not reported that yet.
    pub unreported_handles: BTreeSet<u64>,
    /// Whether their programs use the file as shared memory together with programs on another node.
    pub sharing: Sharing,
}

/// What programs have done since the draft began.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Edits {
    /// The smallest size to which they have truncated the file, or `None` if they have not.
    #[serde(rename = "cut")]
    pub truncated_to: Option<u64>,
    /// How many written ranges the draft's spool (its local file) lists.
    #[serde(rename = "ranges")]
    pub listed_range_count: usize,
    /// The most recent written range, which the spool does not list yet.
    pub last_range: Range<u64>,
    /// The times of the first and the last change.
    pub first_ns: i64,
    pub last_ns: i64,
    /// The newest version of the file that this node knew at the first change.
    pub seen_version: i64,
    /// The file locks under which the changes were made. If one of them is lost, the draft must not be published.
    #[serde(rename = "guards")]
    pub lock_owners: BTreeSet<Locker>,
}

impl DraftState {
    /// Whether the draft has changes that still have to reach the cluster, as the file's next version or in
    /// `lost+found`.
    pub fn is_unpublished(&self) -> bool {
        self.change != Change::None && self.stage.must_reach_cluster()
    }

    /// Whether `O_TMPFILE` has made it, and it has never had a name.
    pub fn is_unnamed(&self) -> bool {
        self.entry.name.is_empty()
    }

    pub fn has_writer(&self) -> bool {
        self.handles.values().any(|writes| *writes)
    }

    pub fn is_writing_handle(&self, handle: u64) -> bool {
        self.handles.get(&handle) == Some(&true)
    }

    pub fn has_writer_besides(&self, handle: u64) -> bool {
        self.handles.iter().any(|(other, writes)| *other != handle && *writes)
    }

    pub fn opener_pid(&self, handle: u64) -> Option<u32> {
        self.handle_details.openers.get(&handle).map(|opener| opener.pid)
    }

    /// Whether a handle is open for both reading and writing.
    pub fn has_read_write_handle(&self) -> bool {
        self.handle_details.openers.values().any(|opener| opener.is_read_write)
    }

    /// Whether a program may have a shared, writable memory mapping of the file, which needs a read-write handle.
    pub fn may_be_mapped(&self) -> bool {
        self.has_read_write_handle()
    }

    /// Classifies the changes for the conflict policy in [`crate::choice`].
    ///
    /// The main question is whether the new content may be computed from an old version (`InPlace`), or depends on none
    /// (`Rewritten`). Only content that depends on none may replace bytes that another node has changed meanwhile.
    pub fn write_pattern(&self) -> WritePattern {
        if self.handle_details.sharing == Sharing::StaleMemory {
            // Programs on two nodes have changed the file through mappings, which cannot be kept consistent.
            return WritePattern::SharedMemory;
        }
        let rewrites =
            |handle| self.handle_details.openers.get(handle).is_some_and(|opener| opener.rewrites);
        let mut writers = self.handles.iter().filter(|(_, writes)| **writes);
        let all_writers_rewrite = self.has_writer() && writers.all(|(handle, _)| rewrites(handle));
        // A truncation to zero normally begins a whole new content. But a program may also read the file, truncate it
        // and write it back. That is suspected if a writer can read, and the file had a newer version than the opened
        // one at the first change.
        let may_have_read_outdated =
            self.has_read_write_handle() && self.edits.seen_version > self.entry.version;
        let has_begun_anew = self.edits.truncated_to == Some(0) && !may_have_read_outdated;
        match self.change {
            Change::Emptied => WritePattern::Emptied,
            // The policy sees an append only if that could not be added to the end of the newest version.
            Change::Appended => WritePattern::FailedAppend,
            _ if all_writers_rewrite || has_begun_anew => WritePattern::Rewritten,
            _ => WritePattern::InPlace,
        }
    }

    /// Forgets all handles, because they have ended with their mount.
    pub fn forget_handles(&mut self) {
        self.handles.clear();
        self.handle_details.openers.clear();
        self.handle_details.unreported_handles.clear();
    }

    /// Notes that the writes went to `lost+found`, which each handle that can write has to report.
    pub fn note_lost_writes(&mut self) {
        let writers = self.handles.iter().filter(|(_, writes)| **writes);
        self.handle_details.unreported_handles.extend(writers.map(|(handle, _)| *handle));
    }

    /// Changes the attributes in `entry`, and updates `new_permissions` if that is set.
    pub fn set_attributes(&mut self, new: NewAttributes) {
        new.apply_to(&mut self.entry);
        if self.new_permissions.is_some() {
            self.new_permissions = Some(self.entry.permissions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_that_rests_on_no_version_is_a_whole_file() {
        // Each writer with whether it can read and whether it has used `O_TRUNC`, the cut, and the newest version.
        for (writers, cut, seen_version, work) in [
            (&[(false, true)][..], None, 1, WritePattern::Rewritten),
            (&[(false, true), (false, false)], None, 0, WritePattern::InPlace),
            (&[(false, false)], Some(0), 1, WritePattern::Rewritten),
            (&[(true, false)], Some(0), 0, WritePattern::Rewritten),
            (&[(true, false)], Some(0), 1, WritePattern::InPlace),
            (&[(false, false)], Some(1), 0, WritePattern::InPlace),
            (&[], None, 0, WritePattern::InPlace),
        ] {
            let edits = Edits { truncated_to: cut, seen_version, ..Edits::default() };
            let mut state = DraftState { change: Change::Other, edits, ..DraftState::default() };
            for (handle, &(may_map, rewrites)) in (0..).zip(writers) {
                state.handles.insert(handle, true);
                state
                    .handle_details
                    .openers
                    .insert(handle, Opener { pid: 1, is_read_write: may_map, rewrites });
            }
            assert_eq!(state.write_pattern(), work, "{writers:?}, {cut:?}, {seen_version}");
        }
    }
}
