//! The content of an open file as programs on this node see it: the version that they opened, and their writes since.
//!
//! Committing each write would be too slow. So the writes collect in a [`Draft`], until the node *publishes* it, that
//! is, commits it as the file's next version in the *tree*, the replicated SQLite database of all ordinary files.
//!
//! The content is a list of *pieces* of 64 KiB. [`Draft::read`] finds the bytes of each piece by its id:
//!
//! | Id | The bytes are |
//! |---|---|
//! | [`HOLE`] (0) | Zeros |
//! | [`LOCAL`] (-1) | In the draft's [`Spool`], a sparse file on this node's disk, at their offset in the file |
//! | Above `HOLE` | In the cluster, and are read through the tree |
//!
//! Say a program opens a file with the pieces `[7, 8]`. That version is the draft's *base*. If the program rewrites the
//! second piece, the content becomes `[7, LOCAL]`. If it changes a few bytes of the first piece, the id may stay 7. The
//! spool then has only those bytes, an *overwrite*, which a read lays over piece 7.
//!
//! If another node commits a version meanwhile, the draft is *merged* into that version. A draft is also saved on the
//! disk, because programs keep their files open while the daemon restarts. This file has the type and its reads, and
//! these modules have the other operations:
//!
//! - [`editing`] applies writes and truncations, with the help of [`spooling`], [`copying`] and [`written`].
//! - [`saving`] writes the draft to the disk, and [`loading`] reads it after a restart.
//! - [`rebasing`] starts the next draft after a commit, with the new version as its base.

mod copying;
mod editing;
mod loading;
mod rebasing;
mod saving;
mod spooling;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use crate::error::{FileError, Result};
use crate::instance::FileInstance;
use crate::open::overwrites::Overwrites;
use crate::open::sent::SentParts;
use crate::open::slots::Slots;
use crate::open::spool::Spool;
use crate::open::state::DraftState;
use crate::open::unread_changes::UnreadChanges;
use crate::tables::{Entry, HOLE, PIECE_BYTES, PieceId, block_of, is_patch};
use crate::tree::Tree;

/// The id of a piece whose bytes are in the spool.
pub const LOCAL: PieceId = -1;

/// Drafts leave this much of the disk to the Raft log and the databases.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// Whether the cluster stores the bytes of this piece, so that it is neither [`LOCAL`] nor a [`HOLE`].
fn is_in_cluster(id: PieceId) -> bool {
    id > HOLE
}

/// Where the drafts of a node are kept.
pub struct DraftDirectory {
    path: PathBuf,
    /// One shared file with a small slot for each unchanged draft. That saves creating a spool for every `open`.
    slots: Slots,
}

/// An append that the kernel may have split into two requests, of which only the first has arrived.
#[derive(Clone, Copy)]
pub struct SplitAppend {
    pub thread: u32,
    /// When the first request arrived.
    pub at: Instant,
}

/// Says for which writer a draft has last noted its file locks.
///
/// A draft must not be published if a lock under which it was written is lost, so it lists those locks. Finding them is
/// skipped while the same thread writes, and the node has neither taken nor lost a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct NotedLocks {
    pub thread: u32,
    /// A counter that rises with each lock that the node takes or loses.
    pub generation: u64,
}

/// One open version of a file, with the writes that programs on this node have made to it.
pub struct Draft {
    // The content.
    /// The metadata, which is saved for the next daemon. `state.entry` has the present size, and the base's version.
    pub(crate) state: DraftState,
    /// The present content, with one id for each piece.
    pub(crate) pieces: Vec<PieceId>,
    /// The writes into pieces that have stayed in the cluster.
    pub(crate) overwrites: Overwrites,

    // What a merge needs.
    /// The pieces of the base. They are `None` if a restart of the daemon has lost them.
    pub(crate) base: Option<Vec<PieceId>>,
    /// Copies of the base's pieces that the cluster is about to delete, by their index. A merge needs them to tell what
    /// another node has changed.
    pub(crate) base_copies: BTreeMap<usize, Arc<[u8]>>,
    /// The bytes of other nodes that merges have put into the content, and that no program has read since. A write to
    /// them is refused, because its program has computed it from the older bytes.
    pub(crate) unread_changes: UnreadChanges,

    // What publishing needs.
    /// What was uploaded ahead of the commit, and how much is left. Each change has to update this.
    pub(crate) sent: SentParts,
    /// When it was first changed. It is `None` if it is unchanged, or was changed under the previous daemon.
    pub(crate) changed_at: Option<Instant>,
    /// While this is set, publishing waits, so that it does not commit half of a write.
    pub(crate) split_append: Option<SplitAppend>,
    pub(crate) noted_locks: Option<NotedLocks>,
    /// The threads that have changed it. 0 stands for unknown ones, such as those under the previous daemon. A `close`
    /// uses this to tell whether the changes are those of other processes, which still have the file open.
    pub(crate) writers: BTreeSet<u32>,

    // Where the draft is saved.
    directory: Arc<DraftDirectory>,
    /// The file's id, and a number that tells apart the versions of the file that are open on this node.
    instance: FileInstance,
    /// It rises with each draft that follows a commit, so that the next daemon can tell which saved one is the newest.
    serial: u64,
    /// The draft has one of the directory's slots until it is changed, and a spool from then on. If the disk is full, it
    /// may have neither, and can still be read.
    slot: Option<u64>,
    spool: Option<Spool>,
}

impl Draft {
    /// Returns an unchanged draft of the version with these pieces and this `entry` (its name and attributes).
    ///
    /// The draft gets a random `stamp`, which its commit stores in the tree. A retried commit that finds the stamp
    /// there knows that the first attempt has succeeded.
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

    pub fn instance(&self) -> FileInstance {
        self.instance
    }

    /// Returns all pieces that the draft refers to, and that the cluster must not delete: those of its content, its
    /// base, its upload and its unread changes.
    pub fn referenced_pieces(&self) -> impl Iterator<Item = PieceId> {
        let content_and_base = self.pieces.iter().chain(self.base.iter().flatten());
        content_and_base
            .chain(self.sent.pieces.values())
            .copied()
            .chain(self.unread_changes.pieces())
    }

    /// Whether [`Self::read`] of these bytes may be slow, so that the caller should run it on another thread.
    ///
    /// The tree keeps the pieces of a large file in *blocks*, separate files of 4 MiB, and reading one may wait for the
    /// disk. A *patch* counts too. It is stored as the differences from another piece, which may be in a block.
    pub fn reads_blocks(&self, offset: u64, len: u64) -> bool {
        let mut indices = offset / PIECE_BYTES..offset.saturating_add(len).div_ceil(PIECE_BYTES);
        indices.end = indices.end.min(self.pieces.len() as u64);
        indices
            .map(|index| self.pieces[index as usize])
            .any(|id| block_of(id).is_some() || is_patch(id))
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
                    // This finds the piece in the tree's own rows or in a block. It may be short, and zeros follow it.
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
}
