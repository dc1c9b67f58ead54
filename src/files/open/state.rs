//! What the next daemon has to know of a draft, besides its content.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::stage::Stage;
use crate::choice::Work;
use crate::tables::{Entry, Locker, NewAttributes, Permissions};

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
    /// It has opened the file with `O_TRUNC`, and cannot have read a version since. The next daemon does not know that, and
    /// takes its writes for changes in place.
    #[serde(skip)]
    pub rewrites: bool,
}

/// Rule 141: what programs that can map the file have in common with programs that another node had before them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    #[default]
    Nothing,
    /// These lockers have joined a shared lock.
    Lock(BTreeSet<Locker>),
    /// One of them has also changed the file through a mapping.
    Memory,
}

impl Sharing {
    /// A locker has got its first lock. Returns whether that changes anything.
    pub fn note_lock(&mut self, locker: Locker, has_joined: bool) -> bool {
        let mut lockers = match self {
            Self::Nothing => BTreeSet::new(),
            Self::Lock(lockers) => std::mem::take(lockers),
            Self::Memory => return false,
        };
        let is_new = if has_joined { lockers.insert(locker) } else { lockers.remove(&locker) };
        *self = if lockers.is_empty() { Self::Nothing } else { Self::Lock(lockers) };
        is_new
    }
}

/// Where the file was when the draft began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    #[default]
    Tree,
    /// Rule 86: its name was not committed yet, so a missing entry does not mean that the file was removed.
    NewName,
}

#[derive(Debug, Clone, Default)]
pub struct DraftState {
    /// Its version is the one that was opened. Size, time and stamp are the draft's own.
    pub entry: Entry,
    pub base_size: u64,
    pub change: Change,
    pub stage: Stage,
    pub origin: Origin,
    /// Whether each handle may write.
    pub handles: BTreeMap<u64, bool>,
    /// The last request that appended.
    pub last_append: u64,
    pub users: Users,
    pub edits: Edits,
    /// The permissions that are published with the content. `entry` has them too.
    pub new_permissions: Option<Permissions>,
}

/// The part of the state that stays when the draft is rebased.
#[derive(Debug, Clone, Default)]
pub struct Users {
    pub openers: BTreeMap<u64, Opener>,
    /// The path of the file when it was last opened.
    pub path: Vec<u8>,
    /// The handles whose writes were set aside, and whose `close` or `fsync` has not said so yet.
    pub untold: BTreeSet<u64>,
    pub sharing: Sharing,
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
        self.change != Change::None && self.stage.is_kept()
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

    pub fn work(&self) -> Work {
        let rewrites = |handle| self.users.openers.get(handle).is_some_and(|it| it.rewrites);
        let mut writers = self.handles.iter().filter(|(_, writes)| **writes);
        let is_opened_anew = self.has_writer() && writers.all(|(handle, _)| rewrites(handle));
        // A program that reads a file, empties it and writes it back changes it in place.
        let may_have_read_old =
            self.may_be_mapped() && self.edits.seen_version > self.entry.version;
        match self.change {
            _ if self.users.sharing == Sharing::Memory => Work::SharedMemory,
            Change::Emptied => Work::Emptied,
            Change::Appended => Work::Appended,
            _ if is_opened_anew || (self.edits.cut == Some(0) && !may_have_read_old) => {
                Work::Rewritten
            }
            _ => Work::InPlace,
        }
    }

    /// What was written is set aside. Each handle that may have written a part of it has to learn that.
    pub fn note_lost_writes(&mut self) {
        let writers = self.handles.iter().filter(|(_, writes)| **writes);
        self.users.untold.extend(writers.map(|(handle, _)| *handle));
    }

    /// Changes the attributes in `entry`. New permissions that wait for the content follow.
    pub fn set_attributes(&mut self, new: NewAttributes) {
        new.apply_to(&mut self.entry);
        self.new_permissions = self.new_permissions.and(Some(self.entry.permissions));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_that_rests_on_no_version_is_a_whole_file() {
        // Each writer with whether it can read and whether it has used `O_TRUNC`, the cut, and the newest version.
        for (writers, cut, seen_version, work) in [
            (&[(false, true)][..], None, 1, Work::Rewritten),
            (&[(false, true), (false, false)], None, 0, Work::InPlace),
            (&[(false, false)], Some(0), 1, Work::Rewritten),
            (&[(true, false)], Some(0), 0, Work::Rewritten),
            (&[(true, false)], Some(0), 1, Work::InPlace),
            (&[(false, false)], Some(1), 0, Work::InPlace),
            (&[], None, 0, Work::InPlace),
        ] {
            let edits = Edits { cut, seen_version, ..Edits::default() };
            let mut state =
                DraftState { change: Change::Rewritten, edits, ..DraftState::default() };
            for (handle, &(may_map, rewrites)) in (0..).zip(writers) {
                state.handles.insert(handle, true);
                state.users.openers.insert(handle, Opener { pid: 1, may_map, rewrites });
            }
            assert_eq!(state.work(), work, "{writers:?}, {cut:?}, {seen_version}");
        }
    }
}
