//! [`State`], everything that the mutex of one database guards, with the operations that concern several of its parts.
//!
//! The main part is the *gate*, the state machine that has SQLite's lock tables and decides who may use the files next.
//! Its `hold` describes the holder of the write lock. The methods here fall into three subjects:
//!
//! - They write the record of open files and locks from which a restarted daemon continues.
//! - They *suspend* the WAL while a program changes the journal mode, and so uses the file without the WAL although the
//!   header says WAL ([`super::journal_mode`]).
//! - They refuse access to files that are damaged, not caught up yet, or at odds with the Raft log.

use std::borrow::Cow;

use super::background::IdleTimer;
use super::group_commits::CommitGroup;
use super::handles::Handles;
use super::journal_mode::JournalChoice;
use super::leader_calls::{HolderTracker, UnresponsiveLeader};
use super::lock_caches::LockCaches;
use super::locking::Requests;
use super::open_transaction::{OpenTransaction, WriteTracker};
use super::restart_state::{ChangedKeys, DatabaseUsers, RestartRecorder, VERSION};
use super::storage::Storage;
use super::withheld::CommitStage;
use crate::file_api::{Errno, LockRequest, Owner};
use litefs_py_base::{EntryId, Position};
use litefs_py_logic::gate::{Gate, Hold, Life, Phase};
use litefs_py_store::{JournalMode, StoreError};

/// The mutable state of one database.
pub(crate) struct State {
    pub gate: Gate,
    /// The transaction of the holder of the write lock.
    pub transaction: Option<OpenTransaction>,
    /// The commits that share one log entry, and the reads that wait for them.
    pub group: CommitGroup,
    /// No writer may begin, because a checkpoint is about to restart the WAL.
    pub are_writers_paused: bool,
    /// The lock requests that wait for the gate's answer.
    pub requests: Requests,
    pub handles: Handles,
    /// The locks that programs keep between their transactions.
    pub lock_caches: LockCaches,
    pub journal_choice: JournalChoice,
    /// Which program holds the write lock, for the status and for warnings.
    pub holders: HolderTracker,
    pub unresponsive_leader: UnresponsiveLeader,
    pub idle: IdleTimer,
    /// The position at which the files were found to be of another history than the log, as after a fork.
    pub diverged_head: Option<Position>,
    restart: RestartRecorder,
    /// The database is deleted, and its files are removed or set aside.
    are_files_removed: bool,
    /// The database is listed in [`crate::visibility::LaggingDatabases`].
    is_lagging: bool,
    /// The log's commit mark (its commit index on disk) was synced when the database was at this entry. An
    /// application's checkpoint needs that, or it could put the file ahead of what the log replays after a power loss.
    marked_at: Option<EntryId>,
}

impl State {
    pub fn new(gate: Gate) -> Self {
        Self {
            gate,
            transaction: None,
            group: CommitGroup::default(),
            are_writers_paused: false,
            requests: Requests::default(),
            handles: Handles::default(),
            lock_caches: LockCaches::default(),
            journal_choice: JournalChoice::default(),
            holders: HolderTracker::default(),
            unresponsive_leader: UnresponsiveLeader::default(),
            idle: IdleTimer::new(),
            diverged_head: None,
            restart: RestartRecorder::default(),
            are_files_removed: false,
            is_lagging: false,
            marked_at: None,
        }
    }

    /// The stage of the COMMIT of the holder of the write lock.
    pub fn stage(&mut self) -> Option<&mut CommitStage> {
        self.transaction.as_mut().map(|transaction| &mut transaction.stage)
    }

    /// Whether nobody has the database open, and nothing is in progress.
    pub fn is_idle(&self) -> bool {
        self.handles.is_empty() && self.gate.is_idle()
    }

    /// Notes that the files were deleted or set aside.
    pub fn note_files_removed(&mut self) {
        self.are_files_removed = true;
    }

    /// Closes the files of a deleted database, unless an application still has one open.
    pub fn close_files_if_gone(&self, storage: &Storage) {
        if self.are_files_removed && self.handles.is_empty() {
            storage.store().let_go_of_files();
        }
    }

    /// Returns whether new readers lack an entry that the log has applied, or `None` if that has not changed since the
    /// last call.
    pub fn take_lagging_change(&mut self) -> Option<bool> {
        let is_lagging = !self.gate.shows(u64::MAX);
        (std::mem::replace(&mut self.is_lagging, is_lagging) != is_lagging).then_some(is_lagging)
    }

    /// Records the entry at which the log's mark was synced. `None` makes the next checkpoint sync it again.
    pub fn set_marked_at(&mut self, entry: Option<EntryId>) {
        self.marked_at = entry;
    }

    /// Whether the synced commit mark covers what an application's checkpoint copies. If an application has the
    /// database to itself, no lock announces its checkpoints, so the mark must be that of the current entry.
    pub fn is_marked(&self, storage: &Storage) -> bool {
        let is_alone = self.gate.locks().exclusive_user().is_some();
        self.marked_at.is_some_and(|entry| !is_alone || entry == storage.store().applied())
    }

    /// Records the applications' open files and locks for the next daemon.
    pub fn record_for_restart(&mut self, storage: &Storage) {
        let changed = ChangedKeys {
            owners: self.gate.take_changed_owners(),
            handles: self.handles.take_changed(),
        };
        let transaction = self.transaction.as_ref();
        let users = DatabaseUsers {
            locks: Cow::Borrowed(self.gate.locks()),
            hold: self.gate.hold,
            base: transaction.map(|transaction| transaction.base),
            cluster: self.gate.cluster,
            open: Cow::Borrowed(self.handles.open()),
            backing_id: self.handles.backing_id(),
            reads_without_wal: self.journal_choice.reader_without_wal(),
            leaves_wal: transaction.and_then(|transaction| transaction.leaves_wal),
            fenced: Cow::Borrowed(self.handles.fenced()),
            version: VERSION,
        };
        self.restart.record(storage, &users, changed);
    }

    /// Like [`Self::record_for_restart`], when no application had the database open until now.
    pub fn record_first_user(&mut self, storage: &Storage) {
        self.restart.begin(storage);
        self.record_for_restart(storage);
    }

    /// Suspends the WAL while `reader` uses the file without it. `None` ends the suspension.
    pub fn suspend_wal(
        &mut self,
        storage: &Storage,
        reader: Option<Owner>,
    ) -> Result<(), StoreError> {
        self.journal_choice.set_reader_without_wal(storage, reader)?;
        // The daemon keeps its own locks while there is a WAL: SQLite truncates a wal-index that nobody else has open.
        self.gate.keep_wal(storage.gate_mode());
        self.record_for_restart(storage);
        Ok(())
    }

    /// Updates the suspension after a commit with a rollback journal. If the header says WAL afterwards, the writer
    /// still reads the file without the WAL, which is therefore suspended for it.
    pub fn read_on_without_wal(&mut self, storage: &Storage) -> Result<(), StoreError> {
        let has_wal = !storage.store().journal_choice().is_wal_left()
            && storage.store().handles().mode_in_file()? == JournalMode::Wal;
        let writer = self.gate.hold.as_ref().and_then(Hold::application);
        self.suspend_wal(storage, if has_wal { writer } else { None })
    }

    /// Ends the suspension of the WAL. That is also needed when another connection of the same process opens the WAL,
    /// because no lock tells the two connections apart.
    pub fn resume_wal(&mut self, storage: &Storage) {
        if self.journal_choice.reader_without_wal().is_some()
            && let Err(error) = self.suspend_wal(storage, None)
        {
            storage.log().stop_after_quorum("resuming the WAL", &error);
        }
    }

    /// Suspends the WAL again for a connection that asks for the exclusive lock to write with a journal. Another
    /// connection of its process had opened the WAL after it asked to write, and has closed it without writing.
    ///
    /// A WAL with frames stays in use, because the file alone is stale. The same locks come from a connection that is
    /// about to checkpoint it: `sqlite3PagerSetJournalMode` (pager.c) keeps RESERVED if it finds a WAL.
    pub fn suspend_wal_for_writer(&mut self, storage: &Storage, request: LockRequest) {
        let writer =
            self.gate.hold.as_ref().filter(|hold| hold.has_journal()).and_then(Hold::application);
        if storage.mode() == JournalMode::Wal
            && request.is_for_whole_database()
            && writer == Some(request.owner)
            && storage.store().wal_tip().is_ok_and(|tip| tip.is_none())
            && let Err(error) = self.suspend_wal(storage, writer)
        {
            tracing::warn!(database = %storage.name(), %error, "the journal mode stays WAL");
        }
    }

    /// Whether the writer with a rollback journal has changed pages, or left a journal that SQLite would play back.
    pub fn has_leftovers(&self, storage: &Storage) -> bool {
        let Some(hold) = self.gate.hold.as_ref().filter(|hold| hold.has_journal()) else {
            return false;
        };
        let dirty = match self.transaction.as_ref().map(|transaction| &transaction.tracker) {
            Some(WriteTracker::Journal(tracker)) => tracker.dirty,
            _ => false,
        };
        !matches!(hold.phase, Phase::Committed { .. }) && (dirty || storage.journal_is_hot())
    }

    /// Whether the files are still at the position at which they contradicted the log. A snapshot that replaces them
    /// ends this.
    pub fn is_of_other_history(&self, storage: &Storage) -> bool {
        self.diverged_head.is_some_and(|head| head == storage.store().head())
    }

    /// Fails with `EIO` if the files are of another history, so that nobody reads rows that the cluster does not have.
    pub fn refuse_other_history(&self, storage: &Storage) -> Result<(), Errno> {
        if !self.is_of_other_history(storage) {
            return Ok(());
        }
        let why = "this node has other data than its log says; litefs-py status says what to do";
        storage.log().refuse("use of another history", 0, why);
        Err(Errno(libc::EIO))
    }

    /// Fails with `EIO` until the files are known to match the log, so that no damaged or outdated page is served.
    pub fn refuse_if_closed(&self, storage: &Storage) -> Result<(), Errno> {
        let why = match self.gate.life {
            Life::Serving | Life::Deleted => return self.refuse_other_history(storage),
            Life::Lost { .. } => {
                "its files were damaged, and are being fetched from another node; try again later"
            }
            Life::Replaying { .. } => "this node has not caught up yet; try again later",
        };
        storage.log().refuse("use before it is whole", 0, why);
        Err(Errno(libc::EIO))
    }
}
