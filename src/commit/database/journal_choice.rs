//! Programs change the journal mode, each node's for itself.
//!
//! SQLite changes it in the header of the file, with a rollback journal, and has the database to itself meanwhile. To
//! leave WAL mode, it removes the WAL first. Between that and its next look at the header it may read and write the file
//! without the WAL, though the header says WAL: for as long as it keeps SHARED. The WAL rests until then, and no other
//! process is let in.

use super::state::{Database, State};
use crate::commit::file_api::{LockRequest, Owner};
use crate::commit::gate::{Hold, covers};
use crate::core::ports::LockFile;
use crate::sqlite::locks;
use crate::store::{JournalMode, StoreError};

impl Database {
    pub(in crate::commit) fn rest_wal(
        &self,
        state: &mut State,
        reader: Option<Owner>,
    ) -> Result<(), StoreError> {
        state.reads_without_wal = reader;
        self.store.rest_wal(reader.is_some());
        self.mode_may_have_changed()?;
        // Rule 3: SQLite truncates a wal-index that nobody else has open.
        state.gate.keep_wal(self.gate_mode());
        self.keep_users(state, false);
        Ok(())
    }

    /// A transaction with a rollback journal was committed. Its application still reads the file.
    pub(in crate::commit) fn read_on_without_wal(
        &self,
        state: &mut State,
    ) -> Result<(), StoreError> {
        let has_wal = !self.store.is_wal_left() && self.store.mode_in_file()? == JournalMode::Wal;
        let writer = state.gate.hold.as_ref().and_then(Hold::application);
        self.rest_wal(state, writer.filter(|_| has_wal))
    }

    /// The application lets go of the database: it has closed it, or looks at the header next.
    pub(in crate::commit) fn stop_reading_without_wal(
        &self,
        state: &mut State,
        request: LockRequest,
    ) {
        let is_over = request.file == LockFile::Database
            && covers(request.range, locks::SHARED_FIRST)
            && state.reads_without_wal == Some(request.owner);
        if is_over {
            self.use_wal_again(state);
        }
    }

    /// Also when another connection of the same process opens the WAL: no lock tells the two apart.
    pub(in crate::commit) fn use_wal_again(&self, state: &mut State) {
        if state.reads_without_wal.is_some()
            && let Err(error) = self.rest_wal(state, None)
        {
            self.stop_after_quorum("going on with the WAL", &error);
        }
    }

    /// A connection waits for the database to itself, to write with a journal. Another of its process had opened the WAL
    /// since it asked to write. That one has gone, and wrote nothing.
    pub(in crate::commit) fn rest_wal_for_writer(&self, state: &mut State, request: LockRequest) {
        let writer =
            state.gate.hold.as_ref().filter(|hold| hold.has_journal()).and_then(Hold::application);
        if self.mode() == JournalMode::Wal
            && request.is_for_whole_database()
            && writer == Some(request.owner)
            && let Err(error) = self.rest_wal(state, writer)
        {
            tracing::warn!(database = %self.name, %error, "the journal mode stays WAL");
        }
    }

    /// `leaves`: programs of this node go on without WAL mode, though the file says WAL.
    pub(in crate::commit) fn choose_journal(&self, leaves: bool) {
        if leaves == self.store.is_wal_left() {
            return;
        }
        self.store.leave_wal(leaves);
        tracing::info!(
            database = %self.name,
            "programs on this node use it {}",
            if leaves { "with a rollback journal from now on" } else { "in WAL mode again" }
        );
        if let Err(error) = self.store.keep_journal_choice() {
            tracing::warn!(database = %self.name, %error, "the journal mode will be WAL after a restart");
        }
    }
}

impl State {
    /// Whether another process would read the header, and open the WAL, while one reads the file without it.
    pub(in crate::commit) fn would_use_wal(&self, request: LockRequest) -> bool {
        request.is_to_read() && self.reads_without_wal.is_some_and(|owner| owner != request.owner)
    }
}
