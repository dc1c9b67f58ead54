//! Applies writes, appends, truncations and punched holes to a [`Draft`].
//!
//! A *draft* is the opened version of a file, plus the writes that only this node has so far. If another node commits a
//! version meanwhile, the draft is *merged*: only the ranges that were written here are put onto that version. The
//! versions are in the [`Tree`], the replicated database of all files. The edits use these fields of the draft:
//!
//! | Field | Meaning |
//! |---|---|
//! | `pieces` | An id for each 64 KiB: [`HOLE`] for zeros, [`LOCAL`] if it is in the spool, or else the cluster's id |
//! | `overwrites` | Small writes that are in the spool, while the rest of their piece has stayed in the cluster |
//! | `sent` | The pieces that were uploaded ahead of the commit |
//! | `unread_changes` | Other nodes' bytes that a merge has brought in, and that no program has read since |
//! | `state.entry` | The draft's present size and modification time, and the number of the opened version |
//! | `state.change` | The kind of [`Change`] so far. It decides how the draft is committed, and who wins a conflict. |
//! | `state.edits` | When the edits were made, under which file locks, and how far they have truncated the file |
//!
//! The *spool* is the draft's file on this node's disk. [`Draft::write`] shows the four steps of an edit, of which the
//! other edits take those that they need:
//!
//! 1. `refuse_if_unread_changes` checks that the edit undoes no change of another node.
//! 2. `store_bytes` puts the bytes into the spool. It either keeps them as an overwrite, or calls `copy_and_write`,
//!    which first copies the whole pieces there, and so makes them [`LOCAL`].
//! 3. `mark_written` lists the range for a later merge.
//! 4. `finish_edit` updates `state`, and saves it so that the draft survives a restart of the daemon.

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
    /// A merge gives the open file a new draft, while the mapping may still show an old draft. `before_merges` are
    /// those old drafts. A byte of `pages` that equals an old draft's byte is merely outdated, and is not written.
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
        // A merge drops all bytes of another node's version beyond `truncated_to`. So truncating an empty file to 0 is
        // recorded too, because the other node's version need not be empty.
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

    /// Forgets the writer's file locks if the draft is still unchanged.
    ///
    /// The writer's locks are noted before each edit, and the draft is not committed if one of them is lost. If the
    /// edit has then changed nothing, no content depends on those locks, so their loss must not matter.
    pub fn forget_locks_if_unchanged(&mut self) {
        if self.state.change == Change::None {
            self.noted_locks = None;
            self.state.edits.lock_owners.clear();
        }
    }
}
