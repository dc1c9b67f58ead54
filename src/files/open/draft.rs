//! An open file as programs on this node see it: the version that they opened, and what they have written since.
//!
//! Each change is in the spool before it is answered. The kernel repeats what a killed daemon had not answered.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::edits::{joined, take_changes};
use super::overwrites::{Overwrites, by_piece};
use super::sent::Sent;
use super::slots::{SlotContent, Slots};
use super::spool::{PIECES_A_PAGE, RANGES_MAX, Spool};
use super::stage::{Failure, Stage};
use super::state::{Change, DraftState};
use super::stored::{decode, encode};
use super::unseen::Unseen;
use crate::error::{FileError, Result};
use crate::instance::Instance;
use crate::space::check_reserve;
use crate::start::Start;
use crate::tables::{Entry, HOLE, PIECE_BYTES, PieceId, block_of, check_size, is_patch, now_ns};
use crate::tree::Tree;
use litefs_py_blocks::BLOCK_BYTES;

/// A piece that is in the spool.
pub const LOCAL: PieceId = -1;

/// Drafts leave this much of the disk to the log and the databases.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// How many pieces of its first version a draft keeps in memory.
const BASE_COPIES_MAX: usize = 256;

/// Where the drafts of a node are kept.
pub struct DraftDirectory {
    path: PathBuf,
    slots: Slots,
}

pub struct Draft {
    pub(crate) state: DraftState,
    pub(crate) pieces: Vec<PieceId>,
    /// The pieces of the version that it began with. `None`: only the previous daemon knew them.
    pub(crate) base: Option<Vec<PieceId>>,
    /// The content of those among them that expire, by their index. A merge compares the newest version with it.
    pub(crate) base_copies: BTreeMap<usize, Arc<[u8]>>,
    pub(crate) overwrites: Overwrites,
    pub(crate) unseen: Unseen,
    pub(crate) sent: Sent,
    /// When it was first changed. It is also `None` if the change was made under the previous daemon.
    pub(crate) changed_at: Option<Instant>,
    /// A thread whose append may have a second part to come, and when the first one came.
    pub(crate) split_append: Option<(u32, Instant)>,
    /// The thread that wrote last, and the generation of the node's locks for which its guards were noted.
    pub(crate) guarded: Option<(u32, u64)>,
    /// The threads that have changed it. 0 stands for unknown ones, such as those under the previous daemon.
    pub(crate) writers: BTreeSet<u32>,
    directory: Arc<DraftDirectory>,
    instance: Instance,
    serial: u64,
    /// It has a slot until it is changed, and a spool from then on. If the disk has room for neither, programs can still
    /// read.
    slot: Option<u64>,
    spool: Option<Spool>,
}

impl Draft {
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
            unseen: Unseen::default(),
            sent: Sent::default(),
            changed_at: None,
            split_append: None,
            guarded: None,
            writers: BTreeSet::new(),
            directory: Arc::clone(directory),
            instance,
            serial: 0,
            slot: None,
            spool: None,
        }
    }

    /// Loads the drafts that the previous daemon left.
    pub fn load_all(path: &Path, start: Start) -> io::Result<(Arc<DraftDirectory>, Vec<Self>)> {
        let (slots, records) = Slots::load(path, start)?;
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
            // After a power loss, a spool that was passed on may have the state of a draft that was published long ago.
            let is_stale = |state: &DraftState| {
                start == Start::NewMount
                    && !state.stage.is_overdue()
                    && spool.version().is_some_and(|version| version != state.entry.version)
            };
            if let Some(state) = decode(&spool.state()?).filter(|state| !is_stale(state)) {
                spool.forget_version(instance, serial)?;
                let pieces = spool.pieces(state.entry.size)?;
                if state.change == Change::None && !pieces.contains(&LOCAL) {
                    // It may still have the content of the draft before.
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
        for (slot, SlotContent { file, number, serial, state, pieces, .. }) in records {
            let instance = Instance { file, number };
            let draft = |state| Self { slot: Some(slot), ..load(instance, serial, state, pieces) };
            drafts.extend(decode(&state).map(draft));
        }
        // The previous daemon may have ended before it removed what a later spool or slot has replaced. A spool always wins over a
        // slot, because a draft can be published twice.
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

    /// The pieces that it has, that it began with, that it has sent, and that merges have put beneath its programs.
    pub fn named_pieces(&self) -> impl Iterator<Item = PieceId> {
        let own = self.pieces.iter().chain(self.base.iter().flatten());
        own.chain(self.sent.pieces.values()).copied().chain(self.unseen.pieces())
    }

    /// Starts a new draft from this version, for the same programs. Returns the old draft, which can still be read.
    pub fn rebase(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let new = self.successor(entry, pieces);
        self.replace_with(new)
    }

    /// Like [`Self::rebase`], for a version with the content of this draft. The draft of a large file passes its spool on,
    /// because a new one would need the ids of all pieces.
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

    /// After each step, the spool has the same content as before, so the daemon may be killed in between.
    fn move_into(&self, spool: &mut Spool, earlier: &[PieceId]) -> io::Result<()> {
        spool.change_pieces(earlier, &self.pieces)?;
        spool.write_state(&encode(&self.state)?)?;
        spool.truncate(0)?;
        spool.name_version(self.instance, self.serial, self.state.entry.version)
    }

    fn successor(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let mut new = Self::new(&self.directory, self.instance, entry, pieces);
        new.serial = self.serial + 1;
        new.state.handles = std::mem::take(&mut self.state.handles);
        new.state.users = std::mem::take(&mut self.state.users);
        for opener in new.state.users.openers.values_mut() {
            opener.rewrites &= !opener.may_map;
        }
        new.unseen = std::mem::take(&mut self.unseen);
        new.state.last_append = self.state.last_append;
        new.state.stage = self.state.stage.rebased();
        new
    }

    fn replace_with(&mut self, mut new: Self) -> Self {
        new.note();
        let mut old = std::mem::replace(self, new);
        old.clear_slot();
        old.spool.iter().for_each(Spool::remove);
        old
    }

    /// Rule 67: the version that it began with has these pieces now, with the same content. The old ones would expire
    /// beneath the draft.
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
            self.note();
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

    fn save(&mut self) -> io::Result<()> {
        let state = encode(&self.state)?;
        if self.spool.is_none() && self.state.change == Change::None {
            let Instance { file, number } = self.instance;
            let serial = self.serial;
            let state = state.clone();
            let pieces = self.pieces.clone();
            let record = SlotContent { file, number, serial, has_blocks: true, state, pieces };
            if self.directory.slots.write(&mut self.slot, &record)? {
                return Ok(());
            }
        }
        self.spool()?.write_state(&state)
    }

    /// Saves a change of the state that no program depends on while this daemon runs.
    pub fn note(&mut self) {
        if let Err(error) = self.save() {
            tracing::debug!(%error, "the next daemon will not know of an open file");
        }
    }

    pub fn fence(&mut self) {
        self.state.stage = self.state.stage.fenced();
        self.note();
    }

    /// The file has lost its last name, with all that was written to it.
    pub fn forget_changes(&mut self) {
        self.state.stage = self.state.stage.removed();
        self.note();
    }

    /// Rule 34: makes the draft survive a power loss until it is published.
    pub fn make_durable(&mut self, failure: Failure) -> io::Result<()> {
        self.state.stage = self.state.stage.failed(failure);
        self.sync()
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.save()?;
        self.spool()?.sync()
    }

    /// The ranges that programs have written, in order.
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

    fn mark_written(&mut self, range: Range<u64>) -> io::Result<()> {
        let count = self.state.edits.ranges;
        let last = self.state.edits.last_range.clone();
        self.state.edits.last_range = if last.is_empty() {
            range
        } else if count == RANGES_MAX || (range.start <= last.end && last.start <= range.end) {
            // The spool only fills up while the draft is overdue. Such a draft is never merged, because it must not
            // replace newer versions (Rule 44).
            last.start.min(range.start)..last.end.max(range.end)
        } else {
            self.spool()?.write_range(count, &last)?;
            self.state.edits.ranges += 1;
            range
        };
        Ok(())
    }

    /// Returns fewer bytes only at the end of the file.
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

    /// Like [`Self::make_local`], for a piece that is about to expire with these bytes.
    pub fn keep_piece(&mut self, tree: &Tree, index: usize, bytes: Vec<u8>) -> Result<()> {
        if self.state.has_writer() && self.base_copies.len() < BASE_COPIES_MAX {
            self.base_copies.insert(index, bytes.into());
        }
        self.make_local(tree, index)
    }

    /// Makes pieces local. Each comes with its index and its present content.
    pub fn store_copies(&mut self, copies: &[(usize, &[u8])]) -> Result<()> {
        check_reserve(&self.directory.path, FREE_BYTES_MIN)?;
        for (index, bytes) in copies {
            // The last piece may be longer than the version of this draft.
            let offset = *index as u64 * PIECE_BYTES;
            let len = self.state.base_size.saturating_sub(offset).min(bytes.len() as u64);
            let mut bytes = Cow::from(&bytes[..len as usize]);
            if let Some(spool) = self.spool.as_ref().filter(|_| self.overwrites.has(*index)) {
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

    /// Puts zeros in place of pieces that nobody has any more. The draft can only be set aside then.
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

    /// Makes a piece ready to be changed.
    fn edit_piece(&mut self, tree: &Tree, index: usize) -> Result<()> {
        if self.sent.forget(index) {
            self.sent.unsent_bytes += PIECE_BYTES;
        }
        self.make_local(tree, index)
    }

    pub fn write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset + bytes.len() as u64;
        self.check_seen(tree, &range)?;
        self.put_in_place(tree, offset, bytes)?;
        self.mark_written(range)?;
        self.changed(tree, Change::Rewritten)
    }

    /// Rule 140: fails if a merge has changed these bytes since the programs could read them. The holder of a lock has seen
    /// the newest version.
    fn check_seen(&self, tree: &Tree, range: &Range<u64>) -> Result<()> {
        let read = |id| tree.read(|tables| tables.pieces().read(id));
        if self.state.edits.guards.is_empty() && self.unseen.touches(range, read)? {
            let why = "another node has changed these bytes since the program read them; open the file again, or use a lock";
            return Err(FileError::refused(libc::EIO, why));
        }
        Ok(())
    }

    /// Takes pages of a mapping, and returns the first byte that they change. `earlier`: the drafts from which the kernel may
    /// have read them.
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

    /// Returns where the bytes begin.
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

    /// Like [`Self::put`], but a small write into a large file copies no piece. A small file is copied, so that all of it can
    /// go to `lost+found` however late that is.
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

    pub fn truncate(&mut self, tree: &Tree, size: u64, change: Change) -> Result<()> {
        let shrinks = size < self.state.entry.size;
        if change == Change::Emptied {
            self.unseen.clear();
        } else if shrinks {
            self.check_seen(tree, &(size..self.state.entry.size))?;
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
        self.check_seen(tree, &range)?;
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
