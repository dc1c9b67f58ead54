//! The bytes of a [`DraftState`] in a spool or a slot.

use std::collections::BTreeSet;
use std::io;

use super::stage::Failure;
use super::state::{DraftState, Origin, Users};
use super::stored_draft::StoredDraft;
use crate::old_formats;

const VERSION: u8 = 2;

pub fn encode(state: &DraftState) -> io::Result<Vec<u8>> {
    let DraftState { entry, base_size, change, stage, handles, last_append, users, edits, .. } =
        state.clone();
    let Users { openers, path, untold, sharing } = users;
    let stored = StoredDraft {
        entry,
        base_size,
        change,
        handles,
        is_overdue: stage.is_overdue(),
        is_nameless: !stage.is_kept(),
        is_fenced: stage.is_fenced(),
        last_append,
        openers,
        path,
        has_lost_writes: !untold.is_empty(),
        edits,
        has_new_permissions: state.new_permissions.is_some(),
        has_found_no_room: stage.failure() == Some(Failure::NoRoom),
        has_new_name: state.origin == Origin::NewName,
        version: VERSION,
        sharing,
    };
    postcard::to_vec(&stored).map_err(io::Error::other)
}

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
        users: Users { openers, path, untold: BTreeSet::new(), sharing },
        edits,
    };
    if stored.has_lost_writes {
        state.note_lost_writes();
    }
    Some(state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::stage::Stage;
    use crate::open::state::{Change, Sharing};

    /// File 5, "f", mode 0o644, 3 bytes, version 9, rewritten through handle 2. The flags say overdue, nameless, fenced.
    fn head(flags: [u8; 3]) -> Vec<u8> {
        let entry = [10, 2, 1, b'f', 164, 131, 2, 0, 0, 3, 0, 0, 18, 0];
        [&entry[..], &[1, 3, 1, 2, 1], &flags, &[0]].concat()
    }

    #[test]
    fn a_draft_of_the_first_release_is_read_as_a_whole_new_version() {
        let released = head([1, 0, 0]);
        let state = decode(&released).unwrap();
        assert_eq!((state.entry.id, state.entry.size, state.change), (5, 3, Change::Rewritten));
        assert_eq!(
            (state.stage, state.edits.cut, state.edits.seen_version),
            (Stage::Overdue(Failure::Other), Some(0), 9)
        );
        let written = encode(&state).unwrap();
        assert!(decode(&released[..released.len() - 1]).is_none() && decode(&[]).is_none());
        assert_eq!(decode(&written).unwrap().users.path, b"f");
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
            assert_eq!((&state.users.untold, &state.edits.last_range), (&[2].into(), &(1..3)));
            assert_eq!(encode(&state).unwrap(), [&released[..], &[VERSION, 0]].concat());
        }
        assert_eq!(decode(&head([1, 1, 0])).unwrap().stage, Stage::Nameless);
    }

    #[test]
    fn the_next_daemon_knows_that_a_file_is_shared_memory() {
        let mut state = DraftState::default();
        state.users.sharing = Sharing::Memory;
        assert_eq!(decode(&encode(&state).unwrap()).unwrap().users.sharing, Sharing::Memory);
    }
}
