//! Applies writes and truncations to a *draft*: an open file's version, plus the writes that only this node has.
//!
//! The content is a list of *pieces* of 64 KiB. A piece is a [`HOLE`], or [`LOCAL`] (in the *spool*, the draft's file
//! on this node's disk), or stored in the cluster (any id above `HOLE`). Each edit takes the same steps:
//!
//! 1. It changes the bytes. Normally it [copies](super::copying) the touched pieces into the spool, and changes them
//!    there. Only a small write into a large file skips the copy: its bytes are kept as an *overwrite* on top of
//!    the cluster's piece.
//! 2. It [lists the written range](super::written), because only those ranges are merged into a version that another
//!    node commits meanwhile.
//! 3. It saves the draft's metadata ([`Draft::finish_edit`]).
//!
//! A large draft is uploaded while it is written, and `sent` tracks that. So an edit forgets any upload of a piece that
//! it changes. It also adds each piece that newly needs an upload to `sent.unsent_bytes`, an estimate by which a fast
//! writer is slowed down.
//!
//! A draft is *overdue* after a failed attempt to *publish* (commit) it, and *fenced* if it may only go to
//! `lost+found`.

use std::ops::Range;
use std::time::Instant;

use super::{Draft, FREE_BYTES_MIN, LOCAL};
use crate::error::{FileError, Result};
use crate::open::changed_ranges::apply_mapped_pages;
use crate::open::overwrites::by_piece;
use crate::open::stage::Stage;
use crate::open::state::Change;
use crate::space::check_reserve;
use crate::tables::{HOLE, PIECE_BYTES, check_size, now_ns};
use crate::tree::Tree;
use litefs_py_blocks::BLOCK_BYTES;

impl Draft {
    /// Writes bytes at an offset.
    pub fn write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset + bytes.len() as u64;
        self.refuse_if_unread_changes(tree, &range)?;
        self.overwrite_or_copy(tree, offset, bytes)?;
        self.mark_written(range)?;
        self.finish_edit(tree, Change::Other)
    }

    /// Fails if a merge has put another node's bytes into this range, and no program has read them since. The write may
    /// be computed from the old bytes, and would undo the other node's change.
    ///
    /// Writes under a file lock are exempt, because taking the lock has switched the file to its newest version.
    fn refuse_if_unread_changes(&self, tree: &Tree, range: &Range<u64>) -> Result<()> {
        let read = |id| tree.read(|tables| tables.pieces().read(id));
        let is_under_lock = !self.state.edits.lock_owners.is_empty();
        if !is_under_lock && self.unread_changes.touches(range, read)? {
            let why = "another node has changed these bytes since the program read them; open the file again, or use a lock";
            return Err(FileError::refused(libc::EIO, why));
        }
        Ok(())
    }

    /// Writes the `pages` that the kernel writes back from a memory mapping, but only the bytes that a program has
    /// changed. Returns the offset of the first of these, or `None` if there is none. `earlier` are the replaced drafts
    /// from which the kernel may have read the pages.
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
        let changes = apply_mapped_pages(&mut bytes, pages, &earlier);
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else { return Ok(None) };
        let start = offset + first.start as u64;
        self.overwrite_or_copy(tree, start, &bytes[first.start..last.end])?;
        for range in changes {
            self.mark_written(offset + range.start as u64..offset + range.end as u64)?;
        }
        self.finish_edit(tree, Change::Other).map(|()| Some(start))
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
            self.finish_edit(tree, if only_appends { Change::Appended } else { Change::Other })?;
        }
        Ok(self.state.entry.size.saturating_sub(bytes.len() as u64))
    }

    /// Sets the size of the file. `change` is [`Change::Emptied`] for `O_TRUNC`, and otherwise [`Change::Other`].
    pub fn truncate(&mut self, tree: &Tree, size: u64, change: Change) -> Result<()> {
        let shrinks = size < self.state.entry.size;
        if change == Change::Emptied {
            self.unread_changes.clear();
        } else if shrinks {
            self.refuse_if_unread_changes(tree, &(size..self.state.entry.size))?;
        }
        // A piece that is cut in the middle becomes local, so that it can be shortened in the spool.
        if shrinks && !size.is_multiple_of(PIECE_BYTES) {
            self.prepare_piece_for_edit(tree, (size / PIECE_BYTES) as usize)?;
        }
        self.resize(size)?;
        // From the smallest size that the file has had, a merge keeps nothing of another node's version.
        if shrinks || size == 0 {
            self.state.edits.truncated_to =
                Some(self.state.edits.truncated_to.map_or(size, |cut| cut.min(size)));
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
        self.finish_edit(tree, Change::Other)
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
            && !self.is_range_list_filling_up()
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
        let copied =
            touched.try_for_each(|index| self.prepare_piece_for_edit(tree, index as usize));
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

    /// Forgets the file locks that were noted for an edit which has changed nothing, because the draft depends on none.
    pub fn forget_locks_if_unchanged(&mut self) {
        if self.state.change == Change::None {
            self.noted_locks = None;
            self.state.edits.lock_owners.clear();
        }
    }
}
