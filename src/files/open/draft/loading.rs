//! Reads the drafts that the previous daemon has left on the disk.
//!
//! A *draft* is a committed version of a file, its *base*, plus the writes that only this node has. Its content is a list
//! of *pieces* of 64 KiB. A changed draft was [saved](super::saving) in a *spool*, a file of its own, and an unchanged
//! one in a *slot* of a shared file. Both have the draft's metadata (`state`) and the ids of its pieces.
//!
//! An *instance* is one open version of a file. It gets a new draft after each commit, with the next `serial` number. The
//! new draft of a large file reuses the old spool: it writes its state there, and then puts the version of its base into
//! the spool's name. It syncs neither step.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Draft, DraftDirectory, LOCAL};
use crate::instance::FileInstance;
use crate::open::overwrites::Overwrites;
use crate::open::slots::{SlotContent, Slots};
use crate::open::spool::{RANGES_MAX, Spool};
use crate::open::state::{Change, DraftState};
use crate::open::stored::decode;
use crate::state::Start;
use crate::tables::{Entry, PieceId};

/// The id in [`Draft::writers`] for threads that wrote under the previous daemon.
const UNKNOWN_THREAD: u32 = 0;

/// Whether a power loss has kept the new name of a reused spool, but not its new state. The old state then describes a
/// draft that was committed long ago. A spool whose commit has failed (it is *overdue*) was synced, and can be trusted.
fn is_stale_after_power_loss(spool: &Spool, state: &DraftState, start: Start) -> bool {
    start == Start::NewMount
        && !state.stage.is_overdue()
        && spool.base_version().is_some_and(|version| version != state.entry.version)
}

/// Whether a saved draft has exactly the pieces of its base: it is unchanged, and no piece is in its spool ([`LOCAL`]).
fn equals_base(state: &DraftState, pieces: &[PieceId]) -> bool {
    state.change == Change::None && !pieces.contains(&LOCAL)
}

/// Derives the small writes whose pieces were not copied into the spool. Their list is not saved, but that of all
/// written ranges is. The latest of those is in the state, and the others are in the spool.
fn read_overwrites(
    spool: &Spool,
    state: &DraftState,
    pieces: &[PieceId],
) -> io::Result<Overwrites> {
    let mut written = spool.ranges(state.edits.listed_range_count)?;
    // If the spool's list is full, the latest range also covers unwritten bytes, so it is left out.
    if state.edits.listed_range_count < RANGES_MAX {
        written.push(state.edits.last_range.clone());
    }
    Ok(Overwrites::from_written_ranges(written, pieces))
}

impl Draft {
    /// Loads the drafts that the previous daemon left in the directory `path`. `start` says whether this daemon takes
    /// over the previous one's mount, or makes a new one, as after a reboot.
    pub fn load_all(path: &Path, start: Start) -> io::Result<(Arc<DraftDirectory>, Vec<Self>)> {
        let (slots, saved_slots) = Slots::load(path, start)?;
        let directory = Arc::new(DraftDirectory { path: path.to_owned(), slots });
        let mut drafts = Vec::new();
        for (instance, serial, spool) in Spool::open_all(path)? {
            drafts.extend(Self::from_spool(&directory, instance, serial, spool, start)?);
        }
        for (slot, SlotContent { file, number, serial, state, pieces, .. }) in saved_slots {
            if let Some(state) = decode(&state) {
                let instance = FileInstance { file, number };
                let draft = Self::from_saved(&directory, instance, serial, state, pieces);
                drafts.push(Self { slot: Some(slot), ..draft });
            }
        }
        // The previous daemon may have ended between saving a new draft and removing the old one. Keep one draft of
        // each instance: a spool before a slot, and then the highest serial. Preferring even an older spool is safe,
        // because committing a draft twice does no harm.
        drafts.sort_by_key(|draft| (draft.instance, draft.spool.is_none(), Reverse(draft.serial)));
        drafts.dedup_by(|candidate, kept| {
            let is_duplicate = candidate.instance == kept.instance;
            if is_duplicate {
                candidate.discard();
            }
            is_duplicate
        });
        Ok((directory, drafts))
    }

    /// Loads the draft in a spool of the previous daemon. If the spool has no valid one, this removes the spool and
    /// returns `None`.
    fn from_spool(
        directory: &Arc<DraftDirectory>,
        instance: FileInstance,
        serial: u64,
        mut spool: Spool,
        start: Start,
    ) -> io::Result<Option<Self>> {
        let state = decode(&spool.state()?);
        let Some(state) = state.filter(|state| !is_stale_after_power_loss(&spool, state, start))
        else {
            spool.remove();
            return Ok(None);
        };
        // The state is valid, but the name may have an older version, if the daemon was killed just before it renamed
        // the spool. Remove that, or the draft would be dropped as stale after a later reboot.
        spool.remove_version_from_name(instance, serial)?;
        let pieces = spool.piece_ids(state.entry.size)?;
        if equals_base(&state, &pieces) {
            // A reused spool may still have the bytes of the previous draft.
            spool.drop_written_bytes()?;
        }
        let overwrites = read_overwrites(&spool, &state, &pieces)?;
        let draft = Self::from_saved(directory, instance, serial, state, pieces);
        Ok(Some(Self { spool: Some(spool), overwrites, ..draft }))
    }

    /// Builds a draft from what the previous daemon has saved, without a slot or a spool.
    fn from_saved(
        directory: &Arc<DraftDirectory>,
        instance: FileInstance,
        serial: u64,
        state: DraftState,
        pieces: Vec<PieceId>,
    ) -> Self {
        Self {
            // The pieces of the base are not saved, so they are known only if the draft still has them.
            base: equals_base(&state, &pieces).then(|| pieces.clone()),
            writers: if state.is_unpublished() {
                BTreeSet::from([UNKNOWN_THREAD])
            } else {
                BTreeSet::new()
            },
            state,
            serial,
            ..Self::new(directory, instance, Entry::default(), pieces)
        }
    }
}
