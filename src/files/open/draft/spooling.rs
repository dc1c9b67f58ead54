//! Stores written bytes in the *spool*, the file on this node's disk that holds an open file's uncommitted writes.
//!
//! The file's content is a list of *pieces* of 64 KiB, most of which are stored in the cluster. The written bytes always
//! go to the spool, in one of two ways:
//!
//! - Normally the touched pieces are first [copied](super::copying) there as a whole.
//! - A small write into a large file skips that copy. It is listed in `overwrites`, and each read lays it over the
//!   cluster's piece.
//!
//! A large file is uploaded while it is still being written, and `sent` tracks that upload. So a write forgets the
//! upload of each piece that it changes. It also adds each piece that newly needs an upload to `sent.unsent_bytes`, an
//! estimate by which a fast writer is slowed down.

use std::ops::Range;

use super::{Draft, FREE_BYTES_MIN, is_in_cluster};
use crate::error::Result;
use crate::open::overwrites::by_piece;
use crate::open::stage::Stage;
use crate::space::check_reserve;
use crate::tables::{HOLE, PIECE_BYTES, check_size};
use crate::tree::Tree;
use litefs_py_blocks::BLOCK_BYTES;

impl Draft {
    /// Stores the bytes of a write in the cheaper of the two ways that is allowed.
    pub(super) fn store_bytes(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset.saturating_add(bytes.len() as u64);
        if self.can_skip_copy(&range) {
            self.write_without_copy(tree, range, bytes)
        } else {
            self.copy_and_write(tree, offset, bytes)
        }
    }

    /// Whether a write of this range may leave the rest of its pieces in the cluster.
    ///
    /// That has a risk. If the draft cannot be committed for long, the cluster may delete those pieces, and the draft's
    /// copy in `lost+found` has zeros in their place. So a small file, which is cheap to copy, never skips the copy, and
    /// nor does a draft that is no longer on its normal way to a commit ([`Stage::Live`]).
    fn can_skip_copy(&self, range: &Range<u64>) -> bool {
        let size = self.state.entry.size;
        let is_large_file = size > BLOCK_BYTES;
        let is_inside_file = range.end <= size && !range.is_empty();
        let can_take_overwrite = |(index, part): (usize, Range<u64>)| {
            is_in_cluster(self.pieces[index]) && self.overwrites.has_room(index, &part)
        };
        is_large_file
            && is_inside_file
            && self.state.stage == Stage::Live
            // The next daemon derives the overwrites from the written ranges, so their list must not fill up.
            && !self.is_range_list_filling_up()
            && by_piece(range.clone()).all(can_take_overwrite)
    }

    /// Writes only `bytes` into the spool, and lists their `range` in `overwrites`.
    fn write_without_copy(&mut self, tree: &Tree, range: Range<u64>, bytes: &[u8]) -> Result<()> {
        check_reserve(&self.directory.path, FREE_BYTES_MIN)?;
        for (index, _) in by_piece(range.clone()).filter(|(index, _)| !self.overwrites.has(*index))
        {
            // A write into a piece that cannot be read has to fail now, because it could never be committed.
            tree.read(|tables| tables.pieces().read(self.pieces[index]))?;
        }
        self.ensure_spool()?.write(range.start, bytes)?;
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
    pub(super) fn copy_and_write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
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
            // The upload sends *blocks* of 4 MiB. It can begin with each one whose last byte this write has reached.
            let filled_blocks = offset / BLOCK_BYTES..end / BLOCK_BYTES;
            self.sent.filled.extend(filled_blocks.map(|index| index as usize));
        }
        written
    }

    /// Sets the size, and drops the pieces beyond it or adds holes.
    pub(super) fn resize(&mut self, size: u64) -> Result<()> {
        check_size(size)?;
        let old_count = self.pieces.len();
        let new_count = size.div_ceil(PIECE_BYTES) as usize;
        if size < self.state.entry.size {
            self.ensure_spool()?.truncate(size)?;
            self.sent.forget_from(new_count);
            self.overwrites.remove_from(new_count);
        }
        self.ensure_spool()?
            .write_piece_ids(old_count, &vec![HOLE; new_count.saturating_sub(old_count)])?;
        self.pieces.resize(new_count, HOLE);
        self.state.entry.size = size;
        Ok(())
    }
}
