//! The bytes of a [`DraftState`] in a spool or a slot. Each release has added fields at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use super::stage::{Failure, Stage};
use super::state::{Change, DraftState, Edits, Opener, Origin, Sharing, Users};
use crate::tables::Entry;

/// All that version 0.1.0 wrote.
#[derive(Serialize, Deserialize)]
struct Head {
    entry: Entry,
    base_size: u64,
    change: Change,
    handles: BTreeMap<u64, bool>,
    is_overdue: bool,
    is_nameless: bool,
    is_fenced: bool,
    last_append: u64,
}

/// Up to three bytes follow it, each with one flag, and then a [`Sharing`], unless that is `Nothing`.
#[derive(Serialize, Deserialize)]
struct Tail {
    openers: BTreeMap<u64, Opener>,
    path: Vec<u8>,
    has_lost_writes: bool,
    edits: Edits,
}

impl Head {
    fn stage(&self, failure: Failure) -> Stage {
        let stage = if self.is_overdue { Stage::Overdue(failure) } else { Stage::Live };
        let stage = if self.is_fenced { stage.fenced() } else { stage };
        if self.is_nameless { stage.removed() } else { stage }
    }

    /// Version 0.1.0 kept no ranges, and published a draft as a whole.
    fn implied_tail(&self) -> Tail {
        let opener = |(handle, writes): (&u64, &bool)| {
            (*handle, Opener { may_map: *writes, ..Opener::default() })
        };
        let entry = &self.entry;
        Tail {
            openers: self.handles.iter().map(opener).collect(),
            path: entry.name.clone(),
            has_lost_writes: false,
            edits: Edits {
                cut: matches!(self.change, Change::Emptied | Change::Rewritten).then_some(0),
                last_range: self.base_size..entry.size,
                first_ns: entry.mtime_ns,
                last_ns: entry.mtime_ns,
                seen_version: entry.version,
                ..Edits::default()
            },
        }
    }
}

pub fn encode(state: &DraftState) -> io::Result<Vec<u8>> {
    let DraftState { entry, base_size, change, stage, handles, last_append, users, edits, .. } =
        state.clone();
    let head = Head {
        entry,
        base_size,
        change,
        handles,
        is_overdue: stage.is_overdue(),
        is_nameless: !stage.is_kept(),
        is_fenced: stage.is_fenced(),
        last_append,
    };
    let Users { openers, path, untold, sharing } = users;
    let tail = Tail { openers, path, has_lost_writes: !untold.is_empty(), edits };
    let flags = [
        state.new_permissions.is_some(),
        stage.failure() == Some(Failure::NoRoom),
        state.origin == Origin::NewName,
    ];
    let encoded = match sharing {
        Sharing::Nothing => postcard::to_allocvec(&(head, tail, flags)),
        _ => postcard::to_allocvec(&(head, tail, flags, sharing)),
    };
    encoded.map_err(io::Error::other)
}

pub fn decode(bytes: &[u8]) -> Option<DraftState> {
    let (head, rest) = postcard::take_from_bytes::<Head>(bytes).ok()?;
    let (Tail { openers, path, has_lost_writes, edits }, flags) =
        postcard::take_from_bytes(rest).unwrap_or_else(|_| (head.implied_tail(), &[]));
    let [has_new_permissions, has_found_no_room, has_new_name] =
        [0, 1, 2].map(|at| flags.get(at) == Some(&1));
    let sharing =
        flags.get(3..).and_then(|rest| postcard::from_bytes(rest).ok()).unwrap_or_default();
    let mut state = DraftState {
        stage: head.stage(if has_found_no_room { Failure::NoRoom } else { Failure::Other }),
        origin: if has_new_name { Origin::NewName } else { Origin::Tree },
        new_permissions: has_new_permissions.then_some(head.entry.permissions),
        entry: head.entry,
        base_size: head.base_size,
        change: head.change,
        handles: head.handles,
        last_append: head.last_append,
        users: Users { openers, path, untold: BTreeSet::new(), sharing },
        edits,
    };
    if has_lost_writes {
        state.note_lost_writes();
    }
    Some(state)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(written.starts_with(&released), "that release reads what is written today");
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
            assert_eq!(encode(&state).unwrap(), released);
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
