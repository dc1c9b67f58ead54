//! Copies pieces from the cluster into a draft, because they are about to be changed here, or to be deleted there.
//!
//! A *draft* is an open file's uncommitted state, a list of *pieces* of 64 KiB. A copied piece is [`LOCAL`]: its bytes
//! are in the *spool*, the draft's file on this node's disk. The *overwrites* of a piece are small writes that the
//! spool has without the rest of the piece.

use std::borrow::Cow;
use std::io;

use super::{Draft, FREE_BYTES_MIN, LOCAL};
use crate::error::Result;
use crate::space::check_reserve;
use crate::tables::{HOLE, PIECE_BYTES, PieceId};
use crate::tree::Tree;

/// How many pieces of its base version a draft keeps in memory.
const BASE_COPIES_MAX: usize = 256;

impl Draft {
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
    pub fn rescue_piece(&mut self, tree: &Tree, index: usize, bytes: Vec<u8>) -> Result<()> {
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

    pub(super) fn set_piece(&mut self, index: usize, id: PieceId) -> io::Result<()> {
        self.ensure_spool()?.write_piece_ids(index, &[id])?;
        self.pieces[index] = id;
        self.overwrites.remove(index);
        Ok(())
    }

    /// Prepares a piece for a change: makes it local, and forgets any upload of its old content.
    pub(super) fn prepare_piece_for_edit(&mut self, tree: &Tree, index: usize) -> Result<()> {
        let was_uploaded = self.sent.forget(index);
        if was_uploaded {
            self.sent.unsent_bytes += PIECE_BYTES;
        }
        self.make_local(tree, index)
    }
}
