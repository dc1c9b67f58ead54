//! Hands out the tables of one transaction.

use std::cell::RefCell;

use super::actions::{Action, Actions};
use super::blocks::BlockTable;
use super::contents::Contents;
use super::entries::Entries;
use super::expiry::UnusedRows;
use super::leases::LeaseTable;
use super::lock_waiters::LockWaiters;
use super::locks::LockRows;
use super::loose_files::LooseFiles;
use super::marks::MarkTable;
use super::pages::Pages;
use super::pieces::Pieces;
use super::transaction::Transaction;
use super::voters::VoterTable;
use super::xattrs::Xattrs;
use crate::error::Result;

/// The tree as one transaction sees it. Each table, or group of tables, has a type of its own that owns its SQL, and
/// borrows the [`Transaction`]. Only the expiry of files and of leases deletes rows from the tables of other types.
///
/// # Life cycle
///
/// It is made for one read or change, and dropped after it.
///
/// # Invariants
///
/// - No id, version or renewal is used twice, because all come from [`Self::next_number`].
/// - A change that fails may have changed some rows. The caller rolls it back.
/// - A record has only the changes that went through [`Self::perform`].
pub struct Tables<'a> {
    transaction: Transaction<'a>,
    performed: RefCell<Vec<Action>>,
}

impl<'a> Tables<'a> {
    pub fn of(transaction: Transaction<'a>) -> Self {
        Self { transaction, performed: RefCell::default() }
    }

    /// With the default expiry, and without any blocks.
    pub fn new(sql: &'a rusqlite::Connection, node: i64, now_ns: i64) -> Self {
        Self::of(Transaction::new(sql, node, now_ns))
    }

    /// The same transaction, for a change that this node has made at this time.
    pub fn as_of(&self, node: i64, now_ns: i64) -> Self {
        Self::of(self.transaction.as_of(node, now_ns))
    }

    pub fn transaction(&self) -> &Transaction<'a> {
        &self.transaction
    }

    /// The node that reads or writes.
    pub fn node(&self) -> i64 {
        self.transaction.node()
    }

    pub fn now_ns(&self) -> i64 {
        self.transaction.now_ns()
    }

    pub fn next_number(&self) -> Result<i64> {
        self.transaction.next_number()
    }

    /// Changes the tree, and notes the action for a record.
    pub fn perform(&self, action: Action) -> Result<()> {
        self.actions().apply(&action)?;
        self.performed.borrow_mut().push(action);
        Ok(())
    }

    /// What [`Self::perform`] has done since the last call.
    pub fn take_performed(&self) -> Vec<Action> {
        self.performed.take()
    }

    pub fn entries(&self) -> Entries<'_> {
        Entries::new(&self.transaction)
    }

    pub fn blocks(&self) -> BlockTable<'_> {
        BlockTable::new(&self.transaction)
    }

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
