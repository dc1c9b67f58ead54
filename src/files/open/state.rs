//! What the next daemon has to know of a draft, besides its content.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::tables::{Entry, Locker};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    #[default]
    None,
    /// The file was opened with `O_TRUNC`, and nothing was written since.
    Emptied,
    /// All writes used `O_APPEND`.
    Appended,
    Rewritten,
}

/// The process that opened a handle.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Opener {
    pub pid: u32,
    /// It can change the file through a mapping.
    pub may_map: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the spool")]
pub struct DraftState {
    /// Its version is the one that was opened. Size, time and stamp are the draft's own.
    pub entry: Entry,
    pub base_size: u64,
    pub change: Change,
    /// Whether each handle may write.
    pub handles: BTreeMap<u64, bool>,
    /// An attempt to publish it has failed.
    pub is_overdue: bool,
    /// Nothing of it is published any more.
    pub is_nameless: bool,
    /// It must not become the file's next version: its lock is lost, it came late, or its program never closed it.
    pub is_fenced: bool,
    /// The last request that appended.
    pub last_append: u64,
    /// These two follow the other fields in the spool. Version 0.1.0 neither reads nor writes them.
    #[serde(skip)]
    pub users: Users,
    #[serde(skip)]
    pub edits: Edits,
    /// A program has changed the permissions in `entry`, and they are published with the content. It follows those two.
    #[serde(skip)]
    pub has_new_permissions: bool,
    /// An attempt to publish it has failed with ENOSPC. It follows that one.
    #[serde(skip)]
    pub has_found_no_room: bool,
    /// Rule 86: the file's name was not committed when the draft began, so a missing entry does not mean that the file
    /// was removed. It comes last in the spool.
    #[serde(skip)]
    pub has_new_name: bool,
}

/// The part of the state that stays when the draft is rebased.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Users {
    pub openers: BTreeMap<u64, Opener>,
    /// The path of the file when it was last opened.
    pub path: Vec<u8>,
    /// Something that a program wrote was set aside, and no `close` or `fsync` has said so yet.
    pub has_lost_writes: bool,
}

/// What programs have done since the draft began.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Edits {
    /// The smallest size to which they have cut the file.
    pub cut: Option<u64>,
    /// How many written ranges the spool has, and the one that follows those.
    pub ranges: usize,
    pub last_range: Range<u64>,
    /// The times of the first and the last change.
    pub first_ns: i64,
    pub last_ns: i64,
    /// The newest version of the file that this node knew at the first change.
    pub seen_version: i64,
    /// Rule 45: the locks under which the changes were made. Without them, the draft must not be published.
    pub guards: BTreeSet<Locker>,
}

impl DraftState {
    pub fn is_unpublished(&self) -> bool {
        self.change != Change::None && !self.is_nameless
    }

    /// Whether it goes to `lost+found` if another node removes its file. One that has found no room does not, because
    /// removing the file is the cure for a full disk.
    pub fn outlives_its_file(&self) -> bool {
        self.is_overdue && !self.has_found_no_room
    }

    /// Whether `O_TMPFILE` has made it, and it has never had a name.
    pub fn is_unnamed(&self) -> bool {
        self.entry.name.is_empty()
    }

    pub fn has_writer(&self) -> bool {
        self.handles.values().any(|writes| *writes)
    }

    pub fn may_be_mapped(&self) -> bool {
        self.users.openers.values().any(|opener| opener.may_map)
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let flags = [self.has_new_permissions, self.has_found_no_room, self.has_new_name];
        postcard::to_allocvec(&(self, &self.users, &self.edits, flags)).map_err(io::Error::other)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut state, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        if let Ok((added, rest)) = postcard::take_from_bytes(rest) {
            (state.users, state.edits) = added;
            // Each flag is one byte, and earlier versions wrote fewer.
            [state.has_new_permissions, state.has_found_no_room, state.has_new_name] =
                [0, 1, 2].map(|at| rest.get(at) == Some(&1));
            return Some(state);
        }
        // Version 0.1.0 kept no ranges, and published a draft as a whole.
        let entry = &state.entry;
        let is_whole = matches!(state.change, Change::Emptied | Change::Rewritten);
        state.users.path.clone_from(&entry.name);
        state.users.openers = state
            .handles
            .iter()
            .map(|(handle, writes)| (*handle, Opener { pid: 0, may_map: *writes }))
            .collect();
        state.edits = Edits {
            cut: is_whole.then_some(0),
            last_range: state.base_size..entry.size,
            first_ns: entry.mtime_ns,
            last_ns: entry.mtime_ns,
            seen_version: entry.version,
            ..Edits::default()
        };
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_of_the_first_release_is_read_as_a_whole_new_version() {
        // File 5, "f", mode 0o644, 3 bytes, version 9, rewritten through handle 2, overdue.
        let released =
            [10, 2, 1, b'f', 164, 131, 2, 0, 0, 3, 0, 0, 18, 0, 1, 3, 1, 2, 1, 1, 0, 0, 0];
        let state = DraftState::decode(&released).unwrap();
        assert_eq!((state.entry.id, state.entry.size, state.change), (5, 3, Change::Rewritten));
        assert_eq!(
            (state.is_overdue, state.edits.cut, state.edits.seen_version),
            (true, Some(0), 9)
        );
        let written = state.encode().unwrap();
        assert!(written.starts_with(&released), "that release reads what is written today");
        assert_eq!(DraftState::decode(&written).unwrap().users.path, b"f");
    }
}
