//! The content of an open file as programs on this node see it: the version that they opened, and their writes since.
//!
//! A [`Draft`] lasts until it is *published*, that is, committed as the file's next version in the *tree*, the
//! replicated SQLite database of all ordinary files. It is then *rebased*: replaced by a new draft of that version.
//!
//! The content is a list of *pieces* of 64 KiB. Each piece is a [`HOLE`], the id of content that the cluster has (in
//! the tree, or in a *block* of a large file), or [`LOCAL`]. A write copies its pieces into the draft's [`Spool`], a
//! sparse file in the data directory, and makes them local. Only a small write into a large file skips that copy, and
//! is kept as an *overwrite* on top of the cluster's piece. The draft also lists the written ranges, because only those
//! are merged into a version that another node has committed meanwhile.
//!
//! A draft survives a restart of the daemon. Each change is in the spool before it is answered, and the kernel repeats
//! what a killed daemon had not answered. An unchanged draft has only a *slot* in a shared file ([`Slots`]). A spool is
//! synced only when the draft cannot be published, which makes it *overdue* ([`Stage`]).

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
use super::spool::{PIECES_A_PAGE, RANGES_MAX, Spool};
use super::stage::{Failure, Stage};
use super::state::{Change, DraftState};
use super::stored::{decode, encode};
use crate::error::{FileError, Result};
use crate::instance::Instance;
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

/// Says for which writer the file locks were last noted in a draft, so that its next write need not look them up again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct NotedLocks {
    pub thread: u32,
    /// The generation of the node's list of locks at that time.
    pub generation: u64,
}

/// One open version of a file, with the writes that programs on this node have made to it.
pub struct Draft {
    /// The part that is saved for the next daemon, besides the content.
    pub(crate) state: DraftState,
    /// The present content, with one id for each piece.
    pub(crate) pieces: Vec<PieceId>,
    /// The pieces of the version that the draft began with, its *base*. `None` means that only the previous daemon knew
    /// them.
    pub(crate) base: Option<Vec<PieceId>>,
    /// Copies of the base's pieces that the cluster is about to delete, by their index. A merge compares the newest
    /// version with them.
    pub(crate) base_copies: BTreeMap<usize, Arc<[u8]>>,
    pub(crate) overwrites: Overwrites,
    /// What merges have taken over from other nodes, and the programs have not read since.
    pub(crate) unread_changes: UnreadChanges,
    /// The parts that were uploaded ahead of the commit.
    pub(crate) sent: SentParts,
    /// When it was first changed. It is `None` if it is unchanged, or was changed under the previous daemon.
    pub(crate) changed_at: Option<Instant>,
    /// While this is set, publishing waits, so that it does not commit half of a write.
    pub(crate) split_append: Option<SplitAppend>,
    pub(crate) noted_locks: Option<NotedLocks>,
    /// The threads that have changed it. 0 stands for unknown ones, such as those under the previous daemon.
    pub(crate) writers: BTreeSet<u32>,
    directory: Arc<DraftDirectory>,
    instance: Instance,
    /// It rises with each rebase, so that the next daemon can tell the newest spool or slot of the instance.
    serial: u64,
    /// A draft has a slot until it is changed, and a spool from then on. If the disk has room for neither, programs can
    /// still read.
    slot: Option<u64>,
    spool: Option<Spool>,
}

impl Draft {
    /// Returns an unchanged draft of the version with this entry and these pieces. It gets a random stamp, by which a
    /// retried commit recognises the version that this draft has made.
    pub fn new(
        directory: &Arc<DraftDirectory>,
        instance: Instance,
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

    /// Loads the drafts that the previous daemon left in the directory `path`.
    pub fn load_all(path: &Path, start: Start) -> io::Result<(Arc<DraftDirectory>, Vec<Self>)> {
        let (slots, saved) = Slots::load(path, start)?;
        let directory = Arc::new(DraftDirectory { path: path.to_owned(), slots });
        let load = |instance, serial, state: DraftState, pieces: Vec<_>| Self {
            base: (state.change == Change::None && !pieces.contains(&LOCAL))
                .then(|| pieces.clone()),
            writers: state.is_unpublished().then_some(0).into_iter().collect(),
            state,
            serial,
            ..Self::new(&directory, instance, Entry::default(), pieces)
        };
        let mut drafts = Vec::new();
        for (instance, serial, mut spool) in Spool::open_all(path)? {
            // After a power loss, a spool that was reused (see `advance`) may have the state of a draft that was
            // published long ago. The version in its file name reveals that.
            let is_stale = |state: &DraftState| {
                start == Start::NewMount
                    && !state.stage.is_overdue()
                    && spool.version().is_some_and(|version| version != state.entry.version)
            };
            if let Some(state) = decode(&spool.state()?).filter(|state| !is_stale(state)) {
                spool.forget_version(instance, serial)?;
                let pieces = spool.pieces(state.entry.size)?;
                if state.change == Change::None && !pieces.contains(&LOCAL) {
                    // A reused spool may still have the content of the previous draft.
                    spool.truncate(0)?;
                }
                let mut written = spool.ranges(state.edits.ranges)?;
                // The last range of a full spool also covers bytes that were not written.
                if state.edits.ranges < RANGES_MAX {
                    written.push(state.edits.last_range.clone());
                }
                let overwrites = Overwrites::among(written, &pieces);
                let draft = load(instance, serial, state, pieces);
                drafts.push(Self { spool: Some(spool), overwrites, ..draft });
            } else {
                spool.remove();
            }
        }
        for (slot, SlotContent { file, number, serial, state, pieces, .. }) in saved {
            let instance = Instance { file, number };
            let draft = |state| Self { slot: Some(slot), ..load(instance, serial, state, pieces) };
            drafts.extend(decode(&state).map(draft));
        }
        // The previous daemon may have ended before it removed what a later spool or slot has replaced. A spool always
        // wins over a slot, because publishing a draft twice does no harm.
        drafts.sort_by_key(|draft| (draft.instance, draft.spool.is_none(), Reverse(draft.serial)));
        drafts.dedup_by(|earlier, later| {
            let is_replaced = earlier.instance == later.instance;
            if is_replaced {
                earlier.discard();
            }
            is_replaced
        });
        Ok((directory, drafts))
    }

    pub fn instance(&self) -> Instance {
        self.instance
    }

    /// Returns all pieces that the draft refers to: those of its content, its base, its upload and its unread changes.
    pub fn named_pieces(&self) -> impl Iterator<Item = PieceId> {
        let own = self.pieces.iter().chain(self.base.iter().flatten());
        own.chain(self.sent.pieces.values()).copied().chain(self.unread_changes.pieces())
    }

    /// Starts a new draft from this version, for the same programs. Returns the old draft, which can still be read.
    pub fn rebase(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let new = self.successor(entry, pieces);
        self.replace_with(new)
    }

    /// Like [`Self::rebase`], for a version with exactly the content of this draft. The new draft of a large file
    /// reuses the spool, because a new spool would need the ids of all pieces.
    pub fn advance(&mut self, entry: Entry, pieces: Vec<PieceId>) {
        let mut new = self.successor(entry, pieces);
        if new.pieces.len() > PIECES_A_PAGE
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

    /// Rewrites the previous draft's spool, which has the pieces `earlier`, for this draft. After each step, the spool
    /// describes the same content as before, so the daemon may be killed in between.
    fn move_into(&self, spool: &mut Spool, earlier: &[PieceId]) -> io::Result<()> {
        spool.change_pieces(earlier, &self.pieces)?;
        spool.write_state(&encode(&self.state)?)?;
        spool.truncate(0)?;
        spool.name_version(self.instance, self.serial, self.state.entry.version)
    }

    /// Returns a new draft of this version, which takes over the handles and all else that outlasts a rebase.
    fn successor(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let mut new = Self::new(&self.directory, self.instance, entry, pieces);
        new.serial = self.serial + 1;
        new.state.handles = std::mem::take(&mut self.state.handles);
        new.state.users = std::mem::take(&mut self.state.users);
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

    /// Switches to the ids that the base has since the leader *packed* it, which moves the same content into blocks.
    /// The old pieces would expire while the draft still uses them.
    pub fn follow_packing(&mut self, packed: Vec<PieceId>) -> io::Result<()> {
        if self.base.as_ref() == Some(&packed) {
            return Ok(());
        }
        for (own, packed) in self.pieces.iter_mut().zip(&packed).filter(|(own, _)| **own > HOLE) {
            *own = *packed;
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

    /// Whether reading these bytes may need a block.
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
    fn spool(&mut self) -> io::Result<&mut Spool> {
        let spool = if let Some(spool) = self.spool.take() {
            spool
        } else {
            let spool = Spool::create(&self.directory.path, self.instance, self.serial)?;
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
            let Instance { file, number } = self.instance;
            let serial = self.serial;
            let state = state.clone();
            let pieces = self.pieces.clone();
            let content = SlotContent { file, number, serial, has_blocks: true, state, pieces };
            if self.directory.slots.write(&mut self.slot, &content)? {
                return Ok(());
            }
        }
        self.spool()?.write_state(&state)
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
        self.spool()?.sync()
    }

    /// Returns the ranges that programs have written, sorted and joined.
    pub fn written(&mut self) -> io::Result<Vec<Range<u64>>> {
        let count = self.state.edits.ranges;
        let last = self.state.edits.last_range.clone();
        let mut ranges = self.spool()?.ranges(count)?;
        ranges.push(last);
        Ok(joined(ranges))
    }

    /// Whether the spool is running out of room for written ranges.
    pub fn is_scattered(&self) -> bool {
        self.state.edits.ranges > RANGES_MAX / 2
    }

    /// Adds a range to the written ones. The last range is kept in the state, where adjacent writes extend it.
    fn mark_written(&mut self, range: Range<u64>) -> io::Result<()> {
        let count = self.state.edits.ranges;
        let last = self.state.edits.last_range.clone();
        self.state.edits.last_range = if last.is_empty() {
            range
        } else if count == RANGES_MAX || (range.start <= last.end && last.start <= range.end) {
            // A full spool widens the last range, which then covers unwritten bytes. That happens only while the draft
            // is overdue. Such a draft is never merged into versions that came later, because it must not replace them.
            last.start.min(range.start)..last.end.max(range.end)
        } else {
            self.spool()?.write_range(count, &last)?;
            self.state.edits.ranges += 1;
            range
        };
        Ok(())
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    pub fn read(&self, tree: &Tree, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len.min(self.state.entry.size.saturating_sub(offset)) as usize];
        let mut rest = bytes.as_mut_slice();
        let mut at = offset;
        while !rest.is_empty() {
            let index = (at / PIECE_BYTES) as usize;
            let within = (at % PIECE_BYTES) as usize;
            let id = self.pieces.get(index).copied().unwrap_or(HOLE);
            // The spool gives several pieces in one call.
            let following =
                self.pieces.iter().skip(index + 1).take(rest.len() / PIECE_BYTES as usize);
            let count = 1 + following.take_while(|next| id == LOCAL && **next == LOCAL).count();
            let (part, after) =
                rest.split_at_mut(rest.len().min(count * PIECE_BYTES as usize - within));
            match id {
                HOLE => {}
                LOCAL => self.spool.as_ref().ok_or(FileError::PieceGone)?.read(at, part)?,
                id => {
                    let piece = tree.read(|tables| tables.pieces().read(id))?;
                    let stored =
                        piece.get(within..piece.len().min(within + part.len())).unwrap_or_default();
                    part[..stored.len()].copy_from_slice(stored);
                    if let Some(spool) = &self.spool {
                        self.overwrites.apply_to(part, at, spool)?;
                    }
                }
            }
            at += part.len() as u64;
            rest = after;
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
            // The last piece may be longer than the version of this draft.
            let offset = *index as u64 * PIECE_BYTES;
            let len = self.state.base_size.saturating_sub(offset).min(bytes.len() as u64);
            let mut bytes = Cow::from(&bytes[..len as usize]);
            if let Some(spool) = &self.spool
                && self.overwrites.has(*index)
            {
                self.overwrites.apply_to(bytes.to_mut(), offset, spool)?;
            }
            self.spool()?.write(offset, &bytes)?;
        }
        // After a power loss an overdue draft is published, and must not have zeros in place of these bytes.
        if self.state.stage.is_overdue() && copies.iter().any(|(_, bytes)| !bytes.is_empty()) {
            self.spool()?.sync()?;
        }
        let unchanged = copies.iter().filter(|(index, _)| !self.overwrites.has(*index));
        self.sent.unsent_bytes += unchanged.count() as u64 * PIECE_BYTES;
        Ok(copies.iter().try_for_each(|(index, _)| self.set_piece(*index, LOCAL))?)
    }

    /// Puts zeros in place of pieces that nobody has any more, and fences the draft, which can only go to `lost+found`.
    pub fn give_up_pieces(&mut self, indices: &[usize]) -> io::Result<()> {
        self.state.stage = self.state.stage.fenced();
        self.sync()?;
        indices.iter().try_for_each(|index| {
            self.set_piece(*index, if self.overwrites.has(*index) { LOCAL } else { HOLE })
        })
    }

    fn set_piece(&mut self, index: usize, id: PieceId) -> io::Result<()> {
        self.spool()?.write_pieces(index, &[id])?;
        self.pieces[index] = id;
        self.overwrites.remove(index);
        Ok(())
    }

    /// Prepares a piece for a change: makes it local, and forgets any upload of its old content.
    fn edit_piece(&mut self, tree: &Tree, index: usize) -> Result<()> {
        if self.sent.forget(index) {
            self.sent.unsent_bytes += PIECE_BYTES;
        }
        self.make_local(tree, index)
    }

    /// Writes bytes at an offset.
    pub fn write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset + bytes.len() as u64;
        self.check_not_unread(tree, &range)?;
        self.put_in_place(tree, offset, bytes)?;
        self.mark_written(range)?;
        self.changed(tree, Change::Rewritten)
    }

    /// Fails if a merge has changed these bytes since the programs could read them, because the write may be computed
    /// from the old ones. Writes under a file lock (a *guard*) are exempt: a lock shows its holder the newest version.
    fn check_not_unread(&self, tree: &Tree, range: &Range<u64>) -> Result<()> {
        let read = |id| tree.read(|tables| tables.pieces().read(id));
        if self.state.edits.guards.is_empty() && self.unread_changes.touches(range, read)? {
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
        self.put_in_place(tree, start, &bytes[first.start..last.end])?;
        for range in changes {
            self.mark_written(offset + range.start as u64..offset + range.end as u64)?;
        }
        self.changed(tree, Change::Rewritten).map(|()| Some(start))
    }

    /// Appends bytes, unless this FUSE `request` was carried out before. Returns the offset at which the bytes begin.
    pub fn append(&mut self, tree: &Tree, request: u64, bytes: &[u8]) -> Result<u64> {
        if self.state.last_append != request {
            let start = self.state.entry.size;
            self.put(tree, start, bytes)?;
            self.mark_written(start..self.state.entry.size)?;
            self.state.last_append = request;
            let only_appends = matches!(self.state.change, Change::None | Change::Appended);
            self.changed(tree, if only_appends { Change::Appended } else { Change::Rewritten })?;
        }
        Ok(self.state.entry.size.saturating_sub(bytes.len() as u64))
    }

    /// Like [`Self::put`], but a small write into a large file becomes an overwrite, and copies no piece. The pieces of
    /// a small file are copied, so that all of it can go to `lost+found` however late that is.
    fn put_in_place(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset.saturating_add(bytes.len() as u64);
        let is_small = |(index, part): (usize, Range<u64>)| {
            self.pieces[index] > HOLE && self.overwrites.has_room(index, &part)
        };
        let size = self.state.entry.size;
        let is_overwrite = size > BLOCK_BYTES
            && range.end <= size
            && !range.is_empty()
            && self.state.stage == Stage::Live
            && !self.is_scattered()
            && by_piece(range.clone()).all(is_small);
        if !is_overwrite {
            return self.put(tree, offset, bytes);
        }
        check_reserve(&self.directory.path, FREE_BYTES_MIN)?;
        for (index, _) in by_piece(range.clone()).filter(|(index, _)| !self.overwrites.has(*index))
        {
            // A write into a piece that cannot be read has to fail now, because it could never be published.
            tree.read(|tables| tables.pieces().read(self.pieces[index]))?;
        }
        self.spool()?.write(offset, bytes)?;
        for (index, part) in by_piece(range) {
            if self.sent.forget(index) || !self.overwrites.has(index) {
                self.sent.unsent_bytes += PIECE_BYTES;
            }
            self.overwrites.add(index, part);
        }
        Ok(())
    }

    /// Copies the touched pieces into the spool and writes the bytes there. After a failure the size is as before.
    fn put(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let size = self.state.entry.size;
        let end = offset.saturating_add(bytes.len() as u64);
        self.resize(size.max(end))?;
        let mut touched = offset / PIECE_BYTES..end.div_ceil(PIECE_BYTES);
        let done = touched.try_for_each(|index| self.edit_piece(tree, index as usize));
        let done = done.and_then(|()| Ok(self.spool()?.write(offset, bytes)?));
        if done.is_err() {
            self.resize(size)?;
        } else {
            self.sent
                .filled
                .extend((offset / BLOCK_BYTES..end / BLOCK_BYTES).map(|at| at as usize));
        }
        done
    }

    /// Sets the size of the file. `change` is [`Change::Emptied`] for `O_TRUNC`, and otherwise [`Change::Rewritten`].
    pub fn truncate(&mut self, tree: &Tree, size: u64, change: Change) -> Result<()> {
        let shrinks = size < self.state.entry.size;
        if change == Change::Emptied {
            self.unread_changes.clear();
        } else if shrinks {
            self.check_not_unread(tree, &(size..self.state.entry.size))?;
        }
        if shrinks && !size.is_multiple_of(PIECE_BYTES) {
            self.edit_piece(tree, (size / PIECE_BYTES) as usize)?;
        }
        self.resize(size)?;
        if shrinks || size == 0 {
            self.state.edits.cut = Some(self.state.edits.cut.map_or(size, |cut| cut.min(size)));
        }
        self.changed(tree, change)
    }

    /// Fills a range with zeros, up to the end of the file. Whole pieces become holes.
    pub fn punch_hole(&mut self, tree: &Tree, range: Range<u64>) -> Result<()> {
        self.check_not_unread(tree, &range)?;
        let mut at = range.start;
        let end = range.end.min(self.state.entry.size);
        let zeros = vec![0; PIECE_BYTES as usize];
        while at < end {
            let index = (at / PIECE_BYTES) as usize;
            let len = (PIECE_BYTES - at % PIECE_BYTES).min(end - at);
            // A piece that is made local again must find zeros in the spool.
            if self.pieces[index] == LOCAL
                || self.overwrites.has(index)
                || (len < PIECE_BYTES && self.pieces[index] != HOLE)
            {
                self.put(tree, at, &zeros[..len as usize])?;
            }
            if len == PIECE_BYTES {
                self.sent.forget(index);
                self.set_piece(index, HOLE)?;
            }
            at += len;
        }
        self.mark_written(range.start.min(end)..end)?;
        self.changed(tree, Change::Rewritten)
    }

    fn resize(&mut self, size: u64) -> Result<()> {
        check_size(size)?;
        let old = self.pieces.len();
        let new = size.div_ceil(PIECE_BYTES) as usize;
        if size < self.state.entry.size {
            self.spool()?.truncate(size)?;
            self.sent.forget_from(new);
            self.overwrites.remove_from(new);
        }
        self.spool()?.write_pieces(old, &vec![HOLE; new.saturating_sub(old)])?;
        self.pieces.resize(new, HOLE);
        self.state.entry.size = size;
        Ok(())
    }

    /// Ends each edit: sets the kind of change and the times, and saves the state.
    fn changed(&mut self, tree: &Tree, change: Change) -> Result<()> {
        let now_ns = now_ns();
        let state = &mut self.state;
        if state.change == Change::None {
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
            let instance = Instance { file: 5, number: 0 };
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
