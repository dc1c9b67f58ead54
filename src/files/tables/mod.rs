//! The SQL of the *tree*, the SQLite database that stores all directories, ordinary files and file locks. Nothing here
//! knows of the cluster or the kernel.
//!
//! [`Tables`] stands for one transaction, and hands out one type for each table. All of them run their statements
//! through the [`Transaction`], and [`schema`] has the definitions.
//!
//! - [`entries`] has the names and attributes, one [`Entry`] for each, and [`xattrs`] the extended attributes.
//! - [`contents`] gives a file its list of *pieces* of 64 KiB ([`layout`]). These are rows of [`pieces`], or parts of
//!   [`blocks`], which are files of up to 4 MiB outside the tree. [`loose_files`] lists what should move into blocks.
//! - [`expiry`] deletes the rows that nothing uses, and [`pages`] gives the free pages back to the disk.
//! - [`locks`] has the file locks of all nodes.
//! - [`actions`] describes changes as data. A list of actions can be replicated as a *record*, which each node replays,
//!   and which is cheaper than replicating the changed pages. [`marks`] says which records are applied already.

mod actions;
mod blocks;
mod contents;
mod entries;
mod entry;
mod expiry;
#[cfg(test)]
pub mod fixtures;
mod layout;
mod locks;
mod loose_files;
mod marks;
mod pages;
mod patch;
mod permissions;
mod pieces;
pub mod schema;
mod subject;
mod transaction;
mod upload_stamp;
mod voters;
mod xattrs;

pub use actions::{Action, NewAttributes, NewContent, NewPiece};
pub use entry::{Entry, ExpectedKind, FileId, Name, ROOT, TOMBSTONE, join, stamp_of_whole_file};
pub use expiry::{ExpiryTimers, UnusedRow};
pub use layout::{
    HOLE, PieceId, RANGE_PIECES, block_of, can_be_patched, differences, from_bytes, in_block,
    is_loose, is_patch, is_worth_a_block, patch_id, pieces_of_range, row_id_of_block,
    row_id_of_piece, to_bytes,
};
pub use locks::{FileLock, Locker, WantedLock};
pub use patch::Patch;
pub use permissions::Permissions;
pub use pieces::Piece;
pub use schema::{FILE_BYTES_MAX, check_size};
pub use subject::Subject;
pub use transaction::{EXPIRY, Transaction, now_ns};

pub use litefs_py_blocks::PIECE_BYTES;

use std::cell::RefCell;

use crate::error::Result;
use actions::Actions;
use blocks::BlockTable;
use contents::Contents;
use entries::Entries;
use expiry::UnusedRows;
use locks::{LeaseTable, LockRows, LockWaiters};
use loose_files::LooseFiles;
use marks::MarkTable;
use pages::Pages;
use pieces::Pieces;
use voters::VoterTable;
use xattrs::Xattrs;

/// The tree as one transaction sees it. Each table, or group of tables, has a type of its own that owns its SQL, and
/// borrows the [`Transaction`]. Only the expiry of removed files and of leases deletes rows from another type's tables.
///
/// # Life cycle
///
/// It is made for one read or change, and dropped after it.
///
/// # Invariants
///
/// - No number is used twice as an id or a version, because all come from [`Self::next_number`].
/// - A change that fails may have changed some rows. The caller rolls it back.
/// - A [record](crate::records) has only the changes that went through [`Self::perform`].
pub struct Tables<'a> {
    transaction: Transaction<'a>,
    performed: RefCell<Vec<Action>>,
}

impl<'a> Tables<'a> {
    pub fn from_transaction(transaction: Transaction<'a>) -> Self {
        Self { transaction, performed: RefCell::default() }
    }

    /// Returns tables with the default settings of [`Transaction::new`], which cannot read the content of blocks.
    pub fn new(sql: &'a rusqlite::Connection, node: i64, now_ns: i64) -> Self {
        Self::from_transaction(Transaction::new(sql, node, now_ns))
    }

    /// Returns the same SQLite transaction, for replaying a change that `node` has made at this time.
    pub fn acting_as(&self, node: i64, now_ns: i64) -> Self {
        Self::from_transaction(self.transaction.acting_as(node, now_ns))
    }

    pub fn transaction(&self) -> &Transaction<'a> {
        &self.transaction
    }

    /// Returns the id of the node that reads or writes.
    pub fn node(&self) -> i64 {
        self.transaction.node()
    }

    pub fn now_ns(&self) -> i64 {
        self.transaction.now_ns()
    }

    /// Allocates a number that is higher than all earlier ones, for an id or a version.
    pub fn next_number(&self) -> Result<i64> {
        self.transaction.next_number()
    }

    /// Applies an action, and remembers it in case the change is replicated as a record.
    pub fn perform(&self, action: Action) -> Result<()> {
        self.actions().apply(&action)?;
        self.performed.borrow_mut().push(action);
        Ok(())
    }

    /// Returns the actions that [`Self::perform`] has applied since the last call.
    pub fn take_performed(&self) -> Vec<Action> {
        self.performed.take()
    }

    pub fn entries(&self) -> Entries<'_> {
        Entries::new(&self.transaction)
    }

    pub fn blocks(&self) -> BlockTable<'_> {
        BlockTable::new(&self.transaction)
    }

    /// The Raft voters of which a quorum must have each new block.
    pub fn voters(&self) -> VoterTable<'_> {
        VoterTable::new(&self.transaction)
    }

    pub fn pieces(&self) -> Pieces<'_> {
        Pieces::new(&self.transaction)
    }

    pub fn loose_files(&self) -> LooseFiles<'_> {
        LooseFiles::new(&self.transaction)
    }

    pub fn contents(&self) -> Contents<'_> {
        Contents::new(&self.transaction)
    }

    pub fn xattrs(&self) -> Xattrs<'_> {
        Xattrs::new(&self.transaction)
    }

    pub fn actions(&self) -> Actions<'_> {
        Actions::new(&self.transaction)
    }

    pub fn locks(&self) -> LockRows<'_> {
        LockRows::new(&self.transaction)
    }

    pub fn lock_waiters(&self) -> LockWaiters<'_> {
        LockWaiters::new(&self.transaction)
    }

    /// The leases that nodes have to renew in order to keep their file locks.
    pub fn leases(&self) -> LeaseTable<'_> {
        LeaseTable::new(&self.transaction)
    }

    pub fn marks(&self) -> MarkTable<'_> {
        MarkTable::new(&self.transaction)
    }

    pub fn unused_rows(&self) -> UnusedRows<'_> {
        UnusedRows::new(&self.transaction)
    }

    pub fn pages(&self) -> Pages<'_> {
        Pages::new(&self.transaction)
    }
}
