//! Reads the drafts that the previous daemon has left on the disk, so that open files survive a restart.
//!
//! A [`Draft`] is an open file as this node sees it: a committed version, its *base*, plus the writes that are not
//! committed yet. It has metadata (`state`), and a list with one id for each *piece* of 64 KiB. That id either names
//! content that the cluster stores, or is [`LOCAL`] if only this node has the bytes. The open file is identified by a
//! [`FileInstance`]. After each commit it gets a new draft, with the next `serial` number.
//!
//! The previous daemon has saved the state and the list in one of two ways:
//!
//! - A changed draft has a file of its own, its *spool*, which also holds the written bytes.
//! - An unchanged draft needs only a *slot* in a file that all drafts share.
//!
//! [`Draft::load_all`] reads all spools ([`Draft::from_spool`]) and all slots, and keeps one draft for each open file.
//!
//! Most checks in `from_spool` exist because the next draft of a large file reuses the spool of the last one. It first
//! writes its state, which has the version of its base, say 71. Then it renames the spool, so that the name ends in 71
//! instead of 70. Neither step is synced, so the two can disagree:
//!
//! | State | Name | Cause | What happens here |
//! |---|---|---|---|
//! | 70 | 71 | A power loss has kept only the rename | The spool is removed ([`is_stale_after_power_loss`]) |
//! | 71 | 70 | The daemon was killed between the steps, and its mount has survived | The draft is loaded |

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

/// Rebuilds the draft's *overwrites*. After a small write into a piece that the cluster stores, the spool has only the
/// written bytes, and the piece keeps its id instead of becoming [`LOCAL`].
///
/// The list of overwrites is not saved, but it follows from the byte ranges that programs have written. The latest of
/// those ranges is in the state, and the earlier ones are listed in the spool.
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
        // each open file: a spool before a slot, and then the highest serial. A spool that is older than the slot may
        // have been committed already. It is safe to prefer it all the same, because a second commit does no harm.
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
        // The state is valid, but the name may still have an older version (the second row of the table above). Take
        // the version out of the name. Otherwise a later reboot would find that the two differ, and drop the draft as
        // stale.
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
            // A merge needs the piece ids of the base. They are not saved separately, so they are known only if the
            // draft is unchanged.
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
