//! Adjusts the header in page 1 before a commit with a rollback journal, so that it is right for the other nodes too.
//!
//! The changed pages wait in the *overlay*, a layer above the database file, and are adjusted there. There are two cases:
//!
//! - The journal mode is a choice of each node, so this node can use a rollback journal while the replicated header says
//!   WAL. SQLite then writes "rollback journal" into the header, and the daemon writes "WAL" back.
//! - While SQLite keeps its lock, it increments the change counter only for the first transaction. Connections on other
//!   nodes drop their cached pages only when the counter changes, so the daemon increments it.

use super::open_transaction::OpenTransaction;
use litefs_py_logic::capture::JournalCommit;
use litefs_py_store::{self as store, JournalMode, StoreError};

impl OpenTransaction {
    /// Makes the adjustment that this transaction needs, if any.
    pub fn prepare_first_page(
        &mut self,
        store: &store::Database,
        commit: &mut JournalCommit,
    ) -> Result<(), StoreError> {
        // `dirty` has the numbers of the written pages, in ascending order.
        let writes_first_page = commit.dirty.first() == Some(&1);
        // The replicated header says WAL, but this node has left WAL mode or is changing the mode.
        let uses_journal_only_here = store.journal_choice().overrides_to_rollback();
        if uses_journal_only_here {
            // The second case does not arise, because no node relies on the counter of such a database. In WAL mode SQLite
            // uses the wal-index, and a node that has left WAL mode shows the transaction number in the counter's place.
            if writes_first_page {
                self.mode_after = Some(keep_wal_in_header(store)?);
            }
        } else if self.reuses_lock && changes_anything(store, commit)? {
            store.overlay().increment_change_counter()?;
            if !writes_first_page {
                commit.dirty.insert(0, 1);
            }
        }
        Ok(())
    }

    /// Whether [`Self::prepare_first_page`] may have changed the page that the program wrote.
    pub fn may_have_adjusted_first_page(&self) -> bool {
        self.reuses_lock || self.mode_after.is_some()
    }
}

/// Writes "WAL" back into the header in the overlay, and returns the mode that the writer had put there.
fn keep_wal_in_header(store: &store::Database) -> Result<JournalMode, StoreError> {
    let was_overwritten = store.overlay().preserve_mode_in_header()?;
    if !was_overwritten {
        return Ok(JournalMode::Wal);
    }
    let had_left_wal_mode = store.journal_choice().has_left_wal_mode();
    if !had_left_wal_mode {
        // This transaction leaves WAL mode. That may have been its only change, and a transaction without a change would
        // not be committed.
        store.overlay().increment_change_counter()?;
    }
    Ok(JournalMode::Rollback)
}

/// Whether the overlay differs from the database file, so that the end of the journal is a commit and not a ROLLBACK.
pub fn changes_anything(
    store: &store::Database,
    commit: &JournalCommit,
) -> Result<bool, StoreError> {
    let size = commit.page_size as usize;
    let mut written = vec![0; size];
    let mut committed = vec![0; size];
    if store.overlay().size()? != store.sizes()?.database {
        return Ok(true);
    }
    for pgno in &commit.dirty {
        let offset = u64::from(pgno - 1) * size as u64;
        store.overlay().read(offset, &mut written)?;
        store.handles().read_database(offset, &mut committed)?;
        if written != committed {
            return Ok(true);
        }
    }
    Ok(false)
}
