//! [`Upload`], the content of a file's next version as the committing transaction gets it.
//!
//! The content is a list of *pieces* of 64 KiB. [`crate::sending`] has sent all but the last few to the cluster.

use std::collections::BTreeMap;

use super::error::Result;
use super::open::LOCAL;
use super::tables::{HOLE, PIECE_BYTES, Piece, PieceId, Tables};

/// The content of a new version, of which all but the last few pieces were sent to the cluster ahead of the commit.
pub struct Upload {
    /// The id of each piece, or [`LOCAL`] if only this node has the piece so far.
    pub pieces: Vec<PieceId>,
    /// The content of those local pieces, by their index. The committing transaction stores the ones that it needs.
    pub unstored: BTreeMap<usize, Piece>,
    /// Large content is sent to a quorum of the Raft voters as *blocks*, outside the log. This identifies the
    /// set of voters at that time. It is `None` if no block was sent.
    pub voter_set_id: Option<i64>,
}

impl Upload {
    /// Fails if the voters have changed since the blocks were sent, because a quorum of the new ones may lack them.
    pub fn check_voters(&self, tables: &Tables<'_>) -> Result<()> {
        self.voter_set_id.map_or(Ok(()), |number| tables.voters().check(number))
    }

    /// Returns the size of the pieces that the committing transaction has to store.
    pub fn unstored_bytes(&self) -> u64 {
        self.unstored.values().map(|piece| piece.bytes().len() as u64).sum()
    }

    /// Returns the id of a piece that is not local. A piece beyond the end is a hole.
    fn stored_id(&self, index: usize) -> PieceId {
        self.pieces.get(index).copied().filter(|id| *id != LOCAL).unwrap_or(HOLE)
    }

    /// Returns the id of one piece, and first stores the piece if it is local.
    pub fn store_piece(&self, tables: &Tables<'_>, index: usize) -> Result<PieceId> {
        match self.unstored.get(&index) {
            Some(piece) => tables.pieces().store_uploaded(piece),
            None => Ok(self.stored_id(index)),
        }
    }

    /// Stores all local pieces, and returns the ids of the whole content.
    pub fn store(&self, tables: &Tables<'_>) -> Result<Vec<PieceId>> {
        self.check_voters(tables)?;
        (0..self.pieces.len()).map(|index| self.store_piece(tables, index)).collect()
    }

    /// Returns the bytes of one piece, padded with zeros to the full size.
    pub fn read_piece(&self, tables: &Tables<'_>, index: usize) -> Result<Vec<u8>> {
        match self.unstored.get(&index) {
            Some(piece) => Ok(padded(piece.bytes().to_vec())),
            None => tables.pieces().read(self.stored_id(index)).map(padded),
        }
    }
}

/// Fills a piece with zeros up to the full size.
pub fn padded(mut piece: Vec<u8>) -> Vec<u8> {
    piece.resize(PIECE_BYTES as usize, 0);
    piece
}
