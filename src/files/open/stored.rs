//! The stored format of a [`DraftState`]. A *draft* is an open file with the writes that this node has not committed to
//! the cluster yet, and its state is all that is known of it besides the content.
//!
//! The state is saved in the data directory, and read by the next daemon, which may be a later release. So the format,
//! [`StoredDraft`] in postcard's encoding, is kept apart from the type in memory. Releases have only added fields at
//! its end, and [`old_formats::draft`] reads the shorter forms.
//!
//! [`encode`] and [`decode`] copy most fields, and turn the others into flags and back. Above all, four flags stand for
//! the draft's [`Stage`]:
//!
//! | Stage | Meaning | Flags that are set |
//! |---|---|---|
//! | `Live` | The writes become the file's next version. | None |
//! | `Overdue` | A commit has failed, and is retried. | `is_overdue` |
//! | `Fenced` | Programs get EIO, and the writes go to `lost+found`. | `is_fenced`, and `is_overdue` after a failure |
//! | `Nameless` | The file has no name, and nothing is committed. | `is_nameless` |
//! | `Dead` | Programs get EIO, and nothing is left to keep. | `is_nameless` and `is_fenced` |
//!
//! The fourth, `has_found_no_room`, says which [`Failure`] goes with `is_overdue`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use super::sharing::Sharing;
use super::stage::{Failure, Stage};
use super::state::{Change, DraftState, Edits, HandleDetails, Opener, Origin};
use crate::old_formats;
use crate::tables::Entry;

/// The version of the format. It is written only for later releases. [`decode`] does not look at it, because the
/// formats so far differ in their length.
const VERSION: u8 = 2;

/// Encodes a state in the newest format.
pub fn encode(state: &DraftState) -> io::Result<Vec<u8>> {
    let DraftState {
        entry,
        base_size,
        change,
        stage,
        handles,
        last_append,
        handle_details: users,
        edits,
        ..
    } = state.clone();
    let HandleDetails { openers, path, unreported_handles, sharing } = users;
    let stored = StoredDraft {
        entry,
        base_size,
        change,
        handles,
        is_overdue: stage.is_overdue(),
        is_nameless: !stage.must_reach_cluster(),
        is_fenced: stage.is_fenced(),
        last_append,
        openers,
        path,
        has_lost_writes: !unreported_handles.is_empty(),
        edits,
        has_new_permissions: state.new_permissions.is_some(),
        has_found_no_room: stage.failure() == Some(Failure::NoRoom),
        has_new_name: state.origin == Origin::NewName,
        version: VERSION,
        sharing,
    };
    postcard::to_vec(&stored).map_err(io::Error::other)
}

/// Decodes a state of any release. `None` means that the bytes are incomplete or invalid.
pub fn decode(bytes: &[u8]) -> Option<DraftState> {
    let stored: StoredDraft =
        postcard::from_bytes(bytes).ok().or_else(|| old_formats::draft::decode(bytes))?;
    let stage = stored.stage();
    let StoredDraft { entry, base_size, change, handles, last_append, edits, .. } = stored;
    let StoredDraft { openers, path, sharing, .. } = stored;
    let mut state = DraftState {
        stage,
        origin: if stored.has_new_name { Origin::NewName } else { Origin::Tree },
        new_permissions: stored.has_new_permissions.then_some(entry.permissions),
        entry,
        base_size,
        change,
        handles,
        last_append,
        handle_details: HandleDetails {
            openers,
            path,
            unreported_handles: BTreeSet::new(),
            sharing,
        },
        edits,
    };
    // Only the fact of a loss is stored, so each handle that can write has to report it again.
    if stored.has_lost_writes {
        state.note_lost_writes();
    }
    Some(state)
}

/// The fields of a draft's state, in the order in which they are stored. A field with the name of one in [`DraftState`]
/// or [`HandleDetails`] is a copy of that. Add a new field at the end, and let [`old_formats::draft`] read the form
/// without it.
#[derive(Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "it is a stored format")]
pub struct StoredDraft {
    /// The file's name and attributes. The size and the modification time include the draft's writes.
    pub entry: Entry,
    /// The size of the version that was opened.
    pub base_size: u64,
    /// The kind of change. `edits` has its details.
    pub change: Change,
    /// The open FUSE handles, each with whether it may write.
    pub handles: BTreeMap<u64, bool>,
    /// An attempt to commit the draft has failed. This and the next two flags stand for the [`Stage`].
    pub(super) is_overdue: bool,
    /// Nothing of the draft has to be stored any more, usually because its file has lost its last name.
    pub(super) is_nameless: bool,
    /// The draft may only go to `lost+found`.
    pub(super) is_fenced: bool,
    /// The number of the last FUSE request that appended.
    pub(super) last_append: u64,
    pub openers: BTreeMap<u64, Opener>,
    pub path: Vec<u8>,
    /// Writes have gone to `lost+found`, and a handle has still to report that.
    pub(super) has_lost_writes: bool,
    pub edits: Edits,
    /// The permissions in `entry` were changed, and have to be committed with the content.
    pub(super) has_new_permissions: bool,
    /// The failure of an overdue draft was a full disk.
    pub(super) has_found_no_room: bool,
    /// The file's name was not committed when the draft began ([`Origin::NewName`]).
    pub(super) has_new_name: bool,
    /// [`VERSION`]. Version 1 had no such number, and ends before this field.
    pub(super) version: u8,
    pub(super) sharing: Sharing,
}

impl StoredDraft {
    /// Returns the stage that the flags stand for.
    pub(super) fn stage(&self) -> Stage {
        let failure = if self.has_found_no_room { Failure::NoRoom } else { Failure::Other };
        let stage = if self.is_overdue { Stage::Overdue(failure) } else { Stage::Live };
        let stage = if self.is_fenced { stage.fenced() } else { stage };
        if self.is_nameless { stage.removed() } else { stage }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::stage::Stage;
    use crate::open::state::Change;

    /// File 5, "f", mode 0o644, 3 bytes, version 9, rewritten through handle 2. The flags say overdue, nameless,
    /// fenced.
    fn head(flags: [u8; 3]) -> Vec<u8> {
        let entry = [10, 2, 1, b'f', 164, 131, 2, 0, 0, 3, 0, 0, 18, 0];
        [&entry[..], &[1, 3, 1, 2, 1], &flags, &[0]].concat()
    }

    #[test]
    fn a_draft_of_the_first_release_is_read_as_a_whole_new_version() {
        let released = head([1, 0, 0]);
        let state = decode(&released).unwrap();
        assert_eq!((state.entry.id, state.entry.size, state.change), (5, 3, Change::Other));
        assert_eq!(
            (state.stage, state.edits.truncated_to, state.edits.seen_version),
            (Stage::Overdue(Failure::Other), Some(0), 9)
        );
        let written = encode(&state).unwrap();
        assert!(decode(&released[..released.len() - 1]).is_none() && decode(&[]).is_none());
        assert_eq!(decode(&written).unwrap().handle_details.path, b"f");
    }

    #[test]
    fn the_flags_of_version_0_4_are_read_as_stages_and_written_unchanged() {
        // Process 7 has opened "d/f", has lost writes, and has written the bytes 1 to 3 since.
        let tail = [1, 2, 7, 1, 3, b'd', b'/', b'f', 1, 0, 0, 1, 3, 2, 4, 18, 0];
        for (flags, no_room, stage) in [
            ([0, 0, 0], 0, Stage::Live),
            ([1, 0, 0], 0, Stage::Overdue(Failure::Other)),
            ([1, 0, 0], 1, Stage::Overdue(Failure::NoRoom)),
            ([0, 0, 1], 0, Stage::Fenced(None)),
            ([1, 0, 1], 0, Stage::Fenced(Some(Failure::Other))),
            ([1, 0, 1], 1, Stage::Fenced(Some(Failure::NoRoom))),
            ([0, 1, 0], 0, Stage::Nameless),
            ([0, 1, 1], 0, Stage::Dead),
        ] {
            let released = [&head(flags)[..], &tail, &[1, no_room, 1]].concat();
            let state = decode(&released).unwrap();
            assert_eq!((state.stage, state.origin), (stage, Origin::NewName));
            assert_eq!(state.new_permissions, Some(state.entry.permissions));
            assert_eq!(
                (&state.handle_details.unreported_handles, &state.edits.last_range),
                (&[2].into(), &(1..3))
            );
            assert_eq!(encode(&state).unwrap(), [&released[..], &[VERSION, 0]].concat());
        }
        assert_eq!(decode(&head([1, 1, 0])).unwrap().stage, Stage::Nameless);
    }

    #[test]
    fn the_next_daemon_knows_that_a_file_is_shared_memory() {
        let mut state = DraftState::default();
        state.handle_details.sharing = Sharing::StaleMemory;
        assert_eq!(
            decode(&encode(&state).unwrap()).unwrap().handle_details.sharing,
            Sharing::StaleMemory
        );
    }
}
