//! Keeps a *draft*, an open file with the writes that only this node has, on the disk for the next daemon.
//!
//! A changed draft is in a *spool*, a file of its own, which has each write before that is answered. An unchanged draft
//! needs no spool, and is in a *slot* of a file that all drafts share. Both hold the draft's metadata, its `state`, and
//! the ids of its *pieces* (64 KiB of content each).
//!
//! Neither is normally synced, so they survive a restart of the daemon, but no power loss. The spool is synced only
//! when the draft cannot be *published* (committed as the file's next version). The draft is then *overdue*.
//!
//! An open file gets a new draft after each commit, with the same `instance` and the next `serial`.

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
use crate::open::stage::Failure;
use crate::open::state::{Change, DraftState};
use crate::open::stored::{decode, encode};
use crate::state::Start;
use crate::tables::{Entry, PieceId};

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
        // because publishing a draft twice does no harm.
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
        // After a commit, the next draft of a large file reuses the spool: it writes its own state into it, and adds
        // the version that it begins with to the file name, but syncs nothing. After a power loss, the name may have
        // reached the disk without the state, which is then that of a draft that was published long ago. The spool of
        // an overdue draft was synced, and can be trusted.
        let is_published_already = |state: &DraftState| {
            start == Start::NewMount
                && !state.stage.is_overdue()
                && spool.version().is_some_and(|version| version != state.entry.version)
        };
        let Some(state) = decode(&spool.state()?).filter(|state| !is_published_already(state))
        else {
            spool.remove();
            return Ok(None);
        };
        // If the daemon was killed before that renaming, the name has an older version, which would fail this test
        // later.
        spool.remove_version_from_name(instance, serial)?;
        let pieces = spool.pieces(state.entry.size)?;
        if state.change == Change::None && !pieces.contains(&LOCAL) {
            // A reused spool may still have the content of the previous draft.
            spool.truncate(0)?;
        }
        // The overwrites (small writes whose pieces were not copied into the spool) are not saved, and are derived from
        // the written ranges. If their list is full, the last range also covers unwritten bytes, so it is left out.
        let mut written = spool.ranges(state.edits.listed_range_count)?;
        if state.edits.listed_range_count < RANGES_MAX {
            written.push(state.edits.last_range.clone());
        }
        let overwrites = Overwrites::from_written_ranges(written, &pieces);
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
        // The base is not saved. It is known only if the draft still has exactly the base's pieces.
        let equals_base = state.change == Change::None && !pieces.contains(&LOCAL);
        let unknown_thread = 0;
        Self {
            base: equals_base.then(|| pieces.clone()),
            writers: if state.is_unpublished() {
                BTreeSet::from([unknown_thread])
            } else {
                BTreeSet::new()
            },
            state,
            serial,
            ..Self::new(directory, instance, Entry::default(), pieces)
        }
    }

    /// Removes the draft's slot and spool, so that the next daemon does not find it.
    pub fn discard(&mut self) {
        self.clear_slot();
        if let Some(spool) = self.spool.take() {
            spool.remove();
        }
    }

    pub(super) fn clear_slot(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.directory.slots.clear(slot);
        }
    }

    /// Returns the spool, and creates it if the draft has none yet.
    pub(super) fn ensure_spool(&mut self) -> io::Result<&mut Spool> {
        let spool = if let Some(spool) = self.spool.take() {
            spool
        } else {
            let spool = Spool::create(&self.directory.path, self.instance, self.serial)?;
            // A new spool has no ids yet, so this writes all of them.
            spool.change_pieces(&[], &self.pieces)?;
            spool.write_state(&encode(&self.state)?)?;
            self.clear_slot();
            spool
        };
        Ok(self.spool.insert(spool))
    }

    /// Writes the state to a slot if the draft is unchanged and small enough, and otherwise to the spool.
    pub(super) fn save(&mut self) -> io::Result<()> {
        let state = encode(&self.state)?;
        if self.spool.is_none() && self.state.change == Change::None {
            let FileInstance { file, number } = self.instance;
            let serial = self.serial;
            let state = state.clone();
            let pieces = self.pieces.clone();
            // `has_blocks` is always true, and remains only as a part of the stored format.
            let content = SlotContent { file, number, serial, has_blocks: true, state, pieces };
            let has_fitted = self.directory.slots.write(&mut self.slot, &content)?;
            if has_fitted {
                return Ok(());
            }
        }
        self.ensure_spool()?.write_state(&state)
    }

    /// Saves a change of the state that only the next daemon needs. A failure is only logged.
    pub fn save_best_effort(&mut self) {
        if let Err(error) = self.save() {
            tracing::debug!(%error, "the next daemon will not know of an open file");
        }
    }

    /// Keeps the draft from becoming the file's next version. Its writes go to `lost+found`, and its handles get EIO.
    pub fn fence(&mut self) {
        self.state.stage = self.state.stage.fenced();
        self.save_best_effort();
    }

    /// Gives up publishing the draft, because the file has lost its last name.
    pub fn mark_removed(&mut self) {
        self.state.stage = self.state.stage.removed();
        self.save_best_effort();
    }

    /// Marks the draft as overdue after a failed attempt to publish it, and syncs it, so that it survives a power loss.
    pub fn mark_overdue_and_sync(&mut self, failure: Failure) -> io::Result<()> {
        self.state.stage = self.state.stage.failed(failure);
        self.sync()
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.save()?;
        self.ensure_spool()?.sync()
    }
}
