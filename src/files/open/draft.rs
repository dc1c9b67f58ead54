//! The content of an open file as programs on this node see it: the version that they opened, and their writes since.
//!
//! Committing each write would be too slow. So the writes collect in a [`Draft`], until [`crate::publish`] *publishes*
//! it, that is, commits it as the file's next version in the *tree*, the replicated SQLite database of all ordinary
//! files. The content is a list of *pieces* of 64 KiB, and the id of each says where its bytes are:
//!
//! | Id | The bytes are |
//! |---|---|
//! | [`HOLE`] (0) | Zeros |
//! | [`LOCAL`] (-1) | In the draft's [`Spool`], a sparse file in the node's data directory |
//! | Above `HOLE` | In the cluster: in the tree, or in a *block*, a file beside the tree with 4 MiB of a large file |
//!
//! # Life cycle
//!
//! 1. [`Draft::new`] begins with the pieces of the opened version, the *base*.
//! 2. [`Draft::write`] copies the pieces that it touches into the spool, and changes them there. Only a small write
//!    into a large file skips the copy: its bytes are kept as an *overwrite* on top of the cluster's piece. The draft
//!    also lists the written ranges, because only those are merged into a version that another node commits meanwhile.
//! 3. After the commit, [`Draft::rebase`] or [`Draft::advance`] starts a new draft, with the new version as its base.
//!
//! Two things can go wrong ([`Stage`]). If the commit fails, the draft is *overdue*, and is tried again. If it must not
//! be published, for example because its program has lost a file lock, it is *fenced*, and goes to `lost+found`.
//!
//! A draft survives a restart of the daemon ([`Draft::load_all`]), because each write is in the spool before it is
//! answered. An unchanged draft needs no spool, and is saved in a *slot* of a file that all drafts share ([`Slots`]).
//! A draft survives a power loss only if its spool was synced, which happens when it cannot be published.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::edits::{Overwrites, UnreadChanges, by_piece, joined, take_changes};
use super::sent::SentParts;
use super::slots::{SlotContent, Slots};
use super::spool::{IDS_PER_PAGE, RANGES_MAX, Spool};
use super::stage::{Failure, Stage};
use super::state::{Change, DraftState};
use super::stored::{decode, encode};
use crate::error::{FileError, Result};
use crate::instance::FileInstance;
use crate::space::check_reserve;
use crate::state::Start;
use crate::tables::{Entry, HOLE, PIECE_BYTES, PieceId, block_of, check_size, is_patch, now_ns};
use crate::tree::Tree;
use litefs_py_blocks::BLOCK_BYTES;

/// The id of a piece whose bytes are in the spool.
pub const LOCAL: PieceId = -1;

/// Drafts leave this much of the disk to the Raft log and the databases.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// How many pieces of its base version a draft keeps in memory.
const BASE_COPIES_MAX: usize = 256;

/// Where the drafts of a node are kept.
pub struct DraftDirectory {
    path: PathBuf,
    slots: Slots,
}

/// An append that the kernel may have split into two requests, of which only the first has arrived.
#[derive(Clone, Copy)]
pub struct SplitAppend {
    pub thread: u32,
    /// When the first request arrived.
    pub at: Instant,
}

/// Caches the lookup of the file locks that a writing thread holds. While the thread and the generation stay the same,
/// `state.edits.guards` has those locks already.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct NotedLocks {
    pub thread: u32,
    /// The generation of the node's list of locks at that time.
    pub generation: u64,
}

/// One open version of a file, with the writes that programs on this node have made to it.
pub struct Draft {
    /// The metadata, which is saved for the next daemon. `state.entry` has the present size, and the base's version.
    pub(crate) state: DraftState,
    /// The present content, with one id for each piece.
    pub(crate) pieces: Vec<PieceId>,
    /// The pieces of the version that the draft began with, its *base*. `None` means that only the previous daemon knew
    /// them.
    pub(crate) base: Option<Vec<PieceId>>,
    /// Copies of the base's pieces that the cluster is about to delete, by their index. A merge needs them to tell what
    /// another node has changed.
    pub(crate) base_copies: BTreeMap<usize, Arc<[u8]>>,
    pub(crate) overwrites: Overwrites,
    /// The bytes of other nodes that merges have put into the content, and that no program has read since.
    pub(crate) unread_changes: UnreadChanges,
    /// What was uploaded ahead of the commit, and how much is left. Each change has to update this.
    pub(crate) sent: SentParts,
    /// When it was first changed. It is `None` if it is unchanged, or was changed under the previous daemon.
    pub(crate) changed_at: Option<Instant>,
    /// While this is set, publishing waits, so that it does not commit half of a write.
    pub(crate) split_append: Option<SplitAppend>,
    pub(crate) noted_locks: Option<NotedLocks>,
    /// The threads that have changed it. 0 stands for unknown ones, such as those under the previous daemon.
    pub(crate) writers: BTreeSet<u32>,
    directory: Arc<DraftDirectory>,
    /// Identifies this draft among the versions of the file that are open on this node.
    instance: FileInstance,
    /// It rises with each rebase, so that the next daemon can tell the newest spool or slot of the instance.
    serial: u64,
    /// A draft has a slot until it is changed, and a spool from then on. If the disk is full, it may have neither, and
    /// can still be read.
    slot: Option<u64>,
    spool: Option<Spool>,
}

impl Draft {
    /// Returns an unchanged draft of the version with this entry and these pieces. The draft gets a random stamp, which
    /// its commit stores in the tree. A retried commit finds out from that stamp that the first attempt has succeeded.
    pub fn new(
        directory: &Arc<DraftDirectory>,
        instance: FileInstance,
        entry: Entry,
        pieces: Vec<PieceId>,
    ) -> Self {
        let state = DraftState {
            base_size: entry.size,
            entry: Entry { stamp: rand::random(), ..entry },
            ..DraftState::default()
        };
        Self {
            state,
            base: Some(pieces.clone()),
            pieces,
            base_copies: BTreeMap::new(),
            overwrites: Overwrites::default(),
            unread_changes: UnreadChanges::default(),
            sent: SentParts::default(),
            changed_at: None,
            split_append: None,
            noted_locks: None,
            writers: BTreeSet::new(),
            directory: Arc::clone(directory),
            instance,
            serial: 0,
            slot: None,
            spool: None,
        }
    }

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
        // `advance` reuses a spool without syncing it, and puts the new base's version into its file name. After a
        // power loss, the name may be newer than the state inside, which is then that of a draft that was published
        // long ago. The spool of an overdue draft was synced, and can be trusted.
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
        spool.remove_version_from_name(instance, serial)?;
        let pieces = spool.pieces(state.entry.size)?;
        if state.change == Change::None && !pieces.contains(&LOCAL) {
            // A reused spool may still have the content of the previous draft.
            spool.truncate(0)?;
        }
        // The overwrites are not saved, and are derived from the written ranges. If the spool's list of ranges is full,
        // the last range also covers bytes that were never written (see `mark_written`), so it is left out.
        let mut written = spool.ranges(state.edits.ranges)?;
        if state.edits.ranges < RANGES_MAX {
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

    pub fn instance(&self) -> FileInstance {
        self.instance
    }

    /// Returns all pieces that the draft refers to: those of its content, its base, its upload and its unread changes.
    pub fn referenced_pieces(&self) -> impl Iterator<Item = PieceId> {
        let content_and_base = self.pieces.iter().chain(self.base.iter().flatten());
        content_and_base
            .chain(self.sent.pieces.values())
            .copied()
            .chain(self.unread_changes.pieces())
    }

    /// Starts a new draft from this version, for the same programs. Returns the old draft, which can still be read.
    pub fn rebase(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let new = self.successor(entry, pieces);
        self.replace_with(new)
    }

    /// Like [`Self::rebase`], for a version with exactly the content of this draft. The new draft of a large file
    /// reuses the spool, which saves writing the ids of all pieces into a new one. A spool that was synced is not
    /// reused, so that its removal is synced too.
    pub fn advance(&mut self, entry: Entry, pieces: Vec<PieceId>) {
        let mut new = self.successor(entry, pieces);
        if new.pieces.len() > IDS_PER_PAGE
            && new.pieces.len() == self.pieces.len()
            && let Some(spool) = self.spool.as_mut().filter(|spool| !spool.is_durable())
        {
            match new.move_into(spool, &self.pieces) {
                Ok(()) => new.spool = self.spool.take(),
                Err(error) => tracing::debug!(%error, "a draft needs a new spool"),
            }
        }
        self.replace_with(new);
    }

    /// Rewrites the previous draft's spool, which has the ids `old_pieces`, for this draft. After each step, the spool
    /// describes the same content as before, so the daemon may be killed in between.
    fn move_into(&self, spool: &mut Spool, old_pieces: &[PieceId]) -> io::Result<()> {
        spool.change_pieces(old_pieces, &self.pieces)?;
        spool.write_state(&encode(&self.state)?)?;
        spool.truncate(0)?;
        spool.add_version_to_name(self.instance, self.serial, self.state.entry.version)
    }

    /// Returns a new draft of this version, which takes over the handles and all else that outlasts a rebase.
    fn successor(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let mut new = Self::new(&self.directory, self.instance, entry, pieces);
        new.serial = self.serial + 1;
        new.state.handles = std::mem::take(&mut self.state.handles);
        new.state.users = std::mem::take(&mut self.state.users);
        // `rewrites` says that a handle was opened with `O_TRUNC`, and that its writes depend on no earlier version.
        // That ends for a handle that can also read (`may_map`), because it can read the new base.
        for opener in new.state.users.openers.values_mut() {
            opener.rewrites &= !opener.may_map;
        }
        new.unread_changes = std::mem::take(&mut self.unread_changes);
        new.state.last_append = self.state.last_append;
        new.state.stage = self.state.stage.rebased();
        new
    }

    /// Saves `new`, puts it in this draft's place, and removes the old slot and spool. Returns the old draft.
    fn replace_with(&mut self, mut new: Self) -> Self {
        new.save_best_effort();
        let mut old = std::mem::replace(self, new);
        old.clear_slot();
        old.spool.iter().for_each(Spool::remove);
        old
    }

    /// Switches to `packed`, the new ids of the base's pieces. In the background, the leader *packs* large files: it
    /// moves their content into blocks, without changing their version. The old pieces are deleted soon afterwards.
    pub fn follow_packing(&mut self, packed: Vec<PieceId>) -> io::Result<()> {
        if self.base.as_ref() == Some(&packed) {
            return Ok(());
        }
        // The draft's pieces that are in the cluster are those that it still shares with the base.
        for (id, packed_id) in self.pieces.iter_mut().zip(&packed).filter(|(id, _)| **id > HOLE) {
            *id = *packed_id;
        }
        self.base = Some(packed);
        if let Some(spool) = &self.spool {
            return spool.write_pieces(0, &self.pieces);
        }
        if self.slot.is_some() {
            self.save_best_effort();
        }
        Ok(())
    }

    /// Whether reading these bytes may need a block. A patch, a piece that is stored as its differences from another
    /// piece, may be based on a block.
    pub fn reads_blocks(&self, offset: u64, len: u64) -> bool {
        let mut indices = offset / PIECE_BYTES..offset.saturating_add(len).div_ceil(PIECE_BYTES);
        indices.end = indices.end.min(self.pieces.len() as u64);
        indices
            .map(|index| self.pieces[index as usize])
            .any(|id| block_of(id).is_some() || is_patch(id))
    }

    /// Removes the draft's slot and spool, so that the next daemon does not find it.
    pub fn discard(&mut self) {
        self.clear_slot();
        if let Some(spool) = self.spool.take() {
            spool.remove();
        }
    }

    fn clear_slot(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.directory.slots.clear(slot);
        }
    }

    /// Returns the spool, and creates it if the draft has none yet.
    fn ensure_spool(&mut self) -> io::Result<&mut Spool> {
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
    fn save(&mut self) -> io::Result<()> {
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
    pub fn forget_changes(&mut self) {
        self.state.stage = self.state.stage.removed();
        self.save_best_effort();
    }

    /// Marks the draft as overdue after a failed attempt to publish it, and syncs it, so that it survives a power loss.
    pub fn make_durable(&mut self, failure: Failure) -> io::Result<()> {
        self.state.stage = self.state.stage.failed(failure);
        self.sync()
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.save()?;
        self.ensure_spool()?.sync()
    }

    /// Returns the ranges that programs have written, sorted and joined.
    pub fn written(&mut self) -> io::Result<Vec<Range<u64>>> {
        let count = self.state.edits.ranges;
        let last = self.state.edits.last_range.clone();
        let mut ranges = self.ensure_spool()?.ranges(count)?;
        ranges.push(last);
        Ok(joined(ranges))
    }

    /// Whether the spool is running out of room for written ranges.
    pub fn is_scattered(&self) -> bool {
        self.state.edits.ranges > RANGES_MAX / 2
    }

    /// Adds a range to the written ones. The latest range is kept in the state, where adjacent writes extend it. It
    /// moves to the spool's list when a write comes that does not touch it.
    fn mark_written(&mut self, range: Range<u64>) -> io::Result<()> {
        let count = self.state.edits.ranges;
        let last = self.state.edits.last_range.clone();
        let touches_last = range.start <= last.end && last.start <= range.end;
        // If the list is full, the last range is widened in any case, and then covers bytes that were not written. A
        // scattered draft is published long before that, unless it is overdue. And an overdue draft is never merged
        // into a version that came after its first change, so the extra bytes cannot undo another node's write.
        let is_list_full = count == RANGES_MAX;
        self.state.edits.last_range = if last.is_empty() {
            range
        } else if is_list_full || touches_last {
            last.start.min(range.start)..last.end.max(range.end)
        } else {
            self.ensure_spool()?.write_range(count, &last)?;
            self.state.edits.ranges += 1;
            range
        };
        Ok(())
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    pub fn read(&self, tree: &Tree, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len.min(self.state.entry.size.saturating_sub(offset)) as usize];
        let mut unfilled = bytes.as_mut_slice();
        let mut position = offset;
        while !unfilled.is_empty() {
            let index = (position / PIECE_BYTES) as usize;
            let offset_in_piece = (position % PIECE_BYTES) as usize;
            let id = self.pieces.get(index).copied().unwrap_or(HOLE);
            // Each round reads from one piece, or from a run of local pieces, which lie next to each other in the
            // spool.
            let following =
                self.pieces.iter().skip(index + 1).take(unfilled.len() / PIECE_BYTES as usize);
            let piece_count =
                1 + following.take_while(|next| id == LOCAL && **next == LOCAL).count();
            let part_len = unfilled.len().min(piece_count * PIECE_BYTES as usize - offset_in_piece);
            let (part, rest) = unfilled.split_at_mut(part_len);
            match id {
                HOLE => {}
                LOCAL => self.spool.as_ref().ok_or(FileError::PieceGone)?.read(position, part)?,
                id => {
                    // A stored piece may be short. Zeros follow its bytes.
                    let piece = tree.read(|tables| tables.pieces().read(id))?;
                    let stored_end = piece.len().min(offset_in_piece + part.len());
                    let stored = piece.get(offset_in_piece..stored_end).unwrap_or_default();
                    part[..stored.len()].copy_from_slice(stored);
                    if let Some(spool) = &self.spool {
                        self.overwrites.apply_to(part, position, spool)?;
                    }
                }
            }
            position += part.len() as u64;
            unfilled = rest;
        }
        Ok(bytes)
    }

    /// Copies a piece into the spool, unless it is there.
    pub fn make_local(&mut self, tree: &Tree, index: usize) -> Result<()> {
        let Some(id) = self.pieces.get(index).copied().filter(|id| *id != LOCAL) else {
            return Ok(());
        };
        let bytes =
            if id == HOLE { Vec::new() } else { tree.read(|tables| tables.pieces().read(id))? };
        self.store_copies(&[(index, &bytes)])
    }

    /// Copies the pieces that have overwrites, so that all changed pieces are [`LOCAL`].
    pub fn copy_overwritten(&mut self, tree: &Tree) -> Result<()> {
        self.overwrites.indices().into_iter().try_for_each(|index| self.make_local(tree, index))
    }

    /// Like [`Self::make_local`], for a piece that the cluster is about to delete. If the file may still be written, it
    /// also keeps the piece's `bytes` for a later merge.
    pub fn keep_piece(&mut self, tree: &Tree, index: usize, bytes: Vec<u8>) -> Result<()> {
        if self.state.has_writer() && self.base_copies.len() < BASE_COPIES_MAX {
            self.base_copies.insert(index, bytes.into());
        }
        self.make_local(tree, index)
    }

    /// Makes pieces local, given the index and the cluster's content of each. Overwrites are applied on top.
    pub fn store_copies(&mut self, copies: &[(usize, &[u8])]) -> Result<()> {
        check_reserve(&self.directory.path, FREE_BYTES_MIN)?;
        for (index, bytes) in copies {
            // The cluster's last piece may have bytes beyond the end of the base, which must not be copied.
            let offset = *index as u64 * PIECE_BYTES;
            let len = self.state.base_size.saturating_sub(offset).min(bytes.len() as u64);
            let mut bytes = Cow::from(&bytes[..len as usize]);
            if let Some(spool) = &self.spool
                && self.overwrites.has(*index)
            {
                self.overwrites.apply_to(bytes.to_mut(), offset, spool)?;
            }
            self.ensure_spool()?.write(offset, &bytes)?;
        }
        // After a power loss, an overdue draft is still published. So the copies must be on the disk before the ids
        // below refer to them, or the file would get zeros in their place.
        if self.state.stage.is_overdue() && copies.iter().any(|(_, bytes)| !bytes.is_empty()) {
            self.ensure_spool()?.sync()?;
        }
        // A local piece has to be uploaded. One with overwrites was counted at its first overwrite.
        let uncounted = copies.iter().filter(|(index, _)| !self.overwrites.has(*index));
        self.sent.unsent_bytes += uncounted.count() as u64 * PIECE_BYTES;
        Ok(copies.iter().try_for_each(|(index, _)| self.set_piece(*index, LOCAL))?)
    }

    /// Puts zeros in place of pieces that neither the cluster nor this node has any more. Their overwrites stay. The
    /// draft is fenced, because such content may only go to `lost+found`.
    pub fn give_up_pieces(&mut self, indices: &[usize]) -> io::Result<()> {
        self.state.stage = self.state.stage.fenced();
        self.sync()?;
        indices.iter().try_for_each(|index| {
            self.set_piece(*index, if self.overwrites.has(*index) { LOCAL } else { HOLE })
        })
    }

    fn set_piece(&mut self, index: usize, id: PieceId) -> io::Result<()> {
        self.ensure_spool()?.write_pieces(index, &[id])?;
        self.pieces[index] = id;
        self.overwrites.remove(index);
        Ok(())
    }

    /// Prepares a piece for a change: makes it local, and forgets any upload of its old content.
    fn edit_piece(&mut self, tree: &Tree, index: usize) -> Result<()> {
        let was_uploaded = self.sent.forget(index);
        if was_uploaded {
            self.sent.unsent_bytes += PIECE_BYTES;
        }
        self.make_local(tree, index)
    }

    /// Writes bytes at an offset.
    pub fn write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset + bytes.len() as u64;
        self.refuse_if_unread_changes(tree, &range)?;
        self.overwrite_or_copy(tree, offset, bytes)?;
        self.mark_written(range)?;
        self.finish_edit(tree, Change::Rewritten)
    }

    /// Fails if a merge has put another node's bytes into this range, and no program has read them since. The write may
    /// be computed from the old bytes, and would undo the other node's change.
    ///
    /// Writes under a file lock are exempt, because taking the lock has switched the file to its newest version.
    fn refuse_if_unread_changes(&self, tree: &Tree, range: &Range<u64>) -> Result<()> {
        let read = |id| tree.read(|tables| tables.pieces().read(id));
        let is_under_lock = !self.state.edits.guards.is_empty();
        if !is_under_lock && self.unread_changes.touches(range, read)? {
            let why = "another node has changed these bytes since the program read them; open the file again, or use a lock";
            return Err(FileError::refused(libc::EIO, why));
        }
        Ok(())
    }

    /// Writes the `pages` that the kernel writes back from a mapping, but only the bytes that a program has changed.
    /// Returns the offset of the first of these, or `None` if there is none. `earlier` are the replaced drafts from
    /// which the kernel may have read the pages.
    pub fn write_mapped(
        &mut self,
        tree: &Tree,
        offset: u64,
        pages: &[u8],
        earlier: &[Self],
    ) -> Result<Option<u64>> {
        let read = |draft: &Self| draft.read(tree, offset, pages.len() as u64);
        let mut bytes = read(self)?;
        let earlier = earlier.iter().map(read).collect::<Result<Vec<_>>>()?;
        let changes = take_changes(&mut bytes, pages, &earlier);
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else { return Ok(None) };
        let start = offset + first.start as u64;
        self.overwrite_or_copy(tree, start, &bytes[first.start..last.end])?;
        for range in changes {
            self.mark_written(offset + range.start as u64..offset + range.end as u64)?;
        }
        self.finish_edit(tree, Change::Rewritten).map(|()| Some(start))
    }

    /// Appends bytes, and returns the offset at which they begin. `request` is the number of the FUSE request. The
    /// kernel resends an unanswered request after a restart of the daemon, and that must not append twice.
    pub fn append(&mut self, tree: &Tree, request: u64, bytes: &[u8]) -> Result<u64> {
        if self.state.last_append != request {
            let start = self.state.entry.size;
            self.copy_and_write(tree, start, bytes)?;
            self.mark_written(start..self.state.entry.size)?;
            self.state.last_append = request;
            let only_appends = matches!(self.state.change, Change::None | Change::Appended);
            self.finish_edit(
                tree,
                if only_appends { Change::Appended } else { Change::Rewritten },
            )?;
        }
        Ok(self.state.entry.size.saturating_sub(bytes.len() as u64))
    }

    /// Stores a small write into a large file as an overwrite, and passes any other write to [`Self::copy_and_write`].
    ///
    /// An overwrite depends on the cluster's piece, which may be deleted before a delayed draft reaches `lost+found`.
    /// Copying is cheap for a small file, so that risk is not taken there.
    fn overwrite_or_copy(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset.saturating_add(bytes.len() as u64);
        let can_take_overwrite = |(index, part): (usize, Range<u64>)| {
            self.pieces[index] > HOLE && self.overwrites.has_room(index, &part)
        };
        let size = self.state.entry.size;
        let is_overwrite = size > BLOCK_BYTES
            && range.end <= size
            && !range.is_empty()
            // The draft is neither overdue nor fenced, and its file has a name.
            && self.state.stage == Stage::Live
            // The next daemon derives the overwrites from the written ranges, so their list must not fill up.
            && !self.is_scattered()
            && by_piece(range.clone()).all(can_take_overwrite);
        if !is_overwrite {
            return self.copy_and_write(tree, offset, bytes);
        }
        check_reserve(&self.directory.path, FREE_BYTES_MIN)?;
        for (index, _) in by_piece(range.clone()).filter(|(index, _)| !self.overwrites.has(*index))
        {
            // A write into a piece that cannot be read has to fail now, because it could never be published.
            tree.read(|tables| tables.pieces().read(self.pieces[index]))?;
        }
        self.ensure_spool()?.write(offset, bytes)?;
        for (index, part) in by_piece(range) {
            let was_uploaded = self.sent.forget(index);
            if was_uploaded || !self.overwrites.has(index) {
                self.sent.unsent_bytes += PIECE_BYTES;
            }
            self.overwrites.add(index, part);
        }
        Ok(())
    }

    /// Copies the touched pieces into the spool and writes the bytes there. After a failure the size is as before.
    fn copy_and_write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let old_size = self.state.entry.size;
        let end = offset.saturating_add(bytes.len() as u64);
        self.resize(old_size.max(end))?;
        let mut touched = offset / PIECE_BYTES..end.div_ceil(PIECE_BYTES);
        let copied = touched.try_for_each(|index| self.edit_piece(tree, index as usize));
        let written = copied.and_then(|()| Ok(self.ensure_spool()?.write(offset, bytes)?));
        if written.is_err() {
            self.resize(old_size)?;
        } else {
            // Note each 4 MiB range whose last byte this write has reached, so that its upload can begin early.
            let filled_ranges = offset / BLOCK_BYTES..end / BLOCK_BYTES;
            self.sent.filled.extend(filled_ranges.map(|range| range as usize));
        }
        written
    }

    /// Sets the size of the file. `change` is [`Change::Emptied`] for `O_TRUNC`, and otherwise [`Change::Rewritten`].
    pub fn truncate(&mut self, tree: &Tree, size: u64, change: Change) -> Result<()> {
        let shrinks = size < self.state.entry.size;
        if change == Change::Emptied {
            self.unread_changes.clear();
        } else if shrinks {
            self.refuse_if_unread_changes(tree, &(size..self.state.entry.size))?;
        }
        // A piece that is cut in the middle becomes local, so that it can be shortened in the spool.
        if shrinks && !size.is_multiple_of(PIECE_BYTES) {
            self.edit_piece(tree, (size / PIECE_BYTES) as usize)?;
        }
        self.resize(size)?;
        // `cut` is the smallest size that the file has had. From there on, a merge keeps nothing of another node's
        // version.
        if shrinks || size == 0 {
            self.state.edits.cut = Some(self.state.edits.cut.map_or(size, |cut| cut.min(size)));
        }
        self.finish_edit(tree, change)
    }

    /// Fills a range with zeros, up to the end of the file. Whole pieces become holes.
    pub fn punch_hole(&mut self, tree: &Tree, range: Range<u64>) -> Result<()> {
        self.refuse_if_unread_changes(tree, &range)?;
        let mut position = range.start;
        let end = range.end.min(self.state.entry.size);
        let zeros = vec![0; PIECE_BYTES as usize];
        while position < end {
            let index = (position / PIECE_BYTES) as usize;
            let len = (PIECE_BYTES - position % PIECE_BYTES).min(end - position);
            // Bytes in the spool are zeroed even if their piece becomes a hole. A later write makes the piece local
            // again without clearing it, and the old bytes would reappear.
            let has_bytes_in_spool = self.pieces[index] == LOCAL || self.overwrites.has(index);
            let is_partly_zeroed = len < PIECE_BYTES && self.pieces[index] != HOLE;
            if has_bytes_in_spool || is_partly_zeroed {
                self.copy_and_write(tree, position, &zeros[..len as usize])?;
            }
            if len == PIECE_BYTES {
                self.sent.forget(index);
                self.set_piece(index, HOLE)?;
            }
            position += len;
        }
        self.mark_written(range.start.min(end)..end)?;
        self.finish_edit(tree, Change::Rewritten)
    }

    /// Sets the size, and drops the pieces beyond it or adds holes.
    fn resize(&mut self, size: u64) -> Result<()> {
        check_size(size)?;
        let old_count = self.pieces.len();
        let new_count = size.div_ceil(PIECE_BYTES) as usize;
        if size < self.state.entry.size {
            self.ensure_spool()?.truncate(size)?;
            self.sent.forget_from(new_count);
            self.overwrites.remove_from(new_count);
        }
        self.ensure_spool()?
            .write_pieces(old_count, &vec![HOLE; new_count.saturating_sub(old_count)])?;
        self.pieces.resize(new_count, HOLE);
        self.state.entry.size = size;
        Ok(())
    }

    /// Ends each edit: sets the kind of change and the times, and saves the state.
    fn finish_edit(&mut self, tree: &Tree, change: Change) -> Result<()> {
        let now_ns = now_ns();
        let state = &mut self.state;
        if state.change == Change::None {
            // This is the first edit. In a conflict, it matters whether another node's version came before or after it.
            let newest = tree.entry(self.instance.file).ok().flatten();
            state.edits.seen_version = newest.map_or(state.entry.version, |entry| entry.version);
            state.edits.first_ns = now_ns;
            self.changed_at = Some(Instant::now());
        }
        state.change = change;
        state.entry.mtime_ns = now_ns;
        state.edits.last_ns = now_ns;
        Ok(self.save()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spool_that_was_passed_on_brings_no_published_draft_back_after_a_power_loss() {
        for (start, versions) in [(Start::ResumedMount, vec![1]), (Start::NewMount, vec![])] {
            let directory = tempfile::tempdir().unwrap();
            let (drafts, _) = Draft::load_all(directory.path(), Start::NewMount).unwrap();
            let entry = |version| Entry { size: 1000 * PIECE_BYTES, version, ..Entry::default() };
            let instance = FileInstance { file: 5, number: 0 };
            let mut draft = Draft::new(&drafts, instance, entry(1), vec![HOLE; 1000]);
            draft.state.change = Change::Rewritten;
            draft.save().unwrap();
            let published = encode(&draft.state).unwrap();
            draft.advance(entry(2), vec![7; 1000]);
            let spool = draft.spool.as_ref().unwrap();
            assert_eq!(spool.version(), Some(2));
            assert_eq!(spool.pieces(entry(2).size).unwrap(), [7; 1000]);
            spool.write_state(&published).unwrap();
            // A draft that a resumed mount has kept must not be taken for stale later.
            for start in [start, Start::NewMount] {
                let (_, found) = Draft::load_all(directory.path(), start).unwrap();
                let found: Vec<_> = found.iter().map(|draft| draft.state.entry.version).collect();
                assert_eq!(found, versions);
            }
        }
    }
}
