//! Applies writes and truncations to a *draft*: an open file's version, plus the writes that only this node has.
//!
//! Each edit takes up to four steps:
//!
//! 1. It checks that it undoes no change of another node ([`Draft::refuse_if_unread_changes`]).
//! 2. It [stores the bytes](super::spooling) in the *spool*, the draft's file on this node's disk. The content is a list
//!    of *pieces* of 64 KiB, each of which is a [`HOLE`], [`LOCAL`] (in the spool), or stored in the cluster.
//! 3. It [lists the written range](super::written). If another node commits a version meanwhile, the draft is *merged*
//!    into it, which means that only the listed ranges are written onto that version.
//! 4. It saves the draft's metadata, with the kind of [`Change`] that the draft now has ([`Draft::finish_edit`]). That
//!    kind decides later how the draft is committed, and who wins a conflict.

use std::ops::Range;
use std::time::Instant;

use super::{Draft, LOCAL};
use crate::error::{FileError, Result};
use crate::open::changed_ranges::apply_mapped_pages;
use crate::open::state::Change;
use crate::tables::{HOLE, PIECE_BYTES, now_ns};
use crate::tree::Tree;

impl Draft {
    /// Writes bytes at an offset.
    pub fn write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset + bytes.len() as u64;
        self.refuse_if_unread_changes(tree, &range)?;
        self.store_bytes(tree, offset, bytes)?;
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
    /// changed. Returns the offset of the first of these, or `None` if there is none.
    ///
    /// A merge gives the open file a new draft, while the mapping may still show an old one. `before_merges` are those
    /// old drafts. A byte that equals theirs is only outdated, and is no change.
    pub fn write_mapped(
        &mut self,
        tree: &Tree,
        offset: u64,
        pages: &[u8],
        before_merges: &[Self],
    ) -> Result<Option<u64>> {
        let read = |draft: &Self| draft.read(tree, offset, pages.len() as u64);
        let mut bytes = read(self)?;
        let outdated_pages = before_merges.iter().map(read).collect::<Result<Vec<_>>>()?;
        let changes = apply_mapped_pages(&mut bytes, pages, &outdated_pages);
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else { return Ok(None) };
        let start = offset + first.start as u64;
        self.store_bytes(tree, start, &bytes[first.start..last.end])?;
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
        // A merge keeps nothing of another node's version beyond `truncated_to`. Truncating an empty file counts too,
        // because that version need not be empty.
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
            // If the spool has bytes of the piece, they are zeroed even if the piece becomes a hole. A later write makes
            // the piece local again without clearing it, and the old bytes would reappear.
            let has_bytes_in_spool = self.pieces[index] == LOCAL || self.overwrites.has(index);
            let is_partly_zeroed = len < PIECE_BYTES && self.pieces[index] != HOLE;
            if has_bytes_in_spool || is_partly_zeroed {
                self.copy_and_write(tree, position, &zeros[..len as usize])?;
            }
            if len == PIECE_BYTES {
                // Any upload of the piece's old content is of no use now.
                self.sent.forget(index);
                self.set_piece(index, HOLE)?;
            }
            position += len;
        }
        self.mark_written(range.start.min(end)..end)?;
        self.finish_edit(tree, Change::Other)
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

    /// Forgets the writer's file locks if the draft is still unchanged. They are noted before each edit, so that losing
    /// one keeps the draft from being committed. But an edit that has changed nothing depends on no lock.
    pub fn forget_locks_if_unchanged(&mut self) {
        if self.state.change == Change::None {
            self.noted_locks = None;
            self.state.edits.lock_owners.clear();
        }
    }
}
