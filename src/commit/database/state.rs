//! [`State`], everything that the mutex of one database guards, with the operations that concern several of its parts.
//!
//! The main part is the *gate*, the state machine that has SQLite's lock tables and decides who may use the files next.
//! Its `hold` describes the holder of the write lock. Besides accessors, the methods here fall into three subjects:
//!
//! - They store the open files and locks, so that a restarted daemon can continue with them.
//! - They *suspend* the WAL. A program that changes the journal mode uses the database file without a WAL for a while,
//!   although the header says WAL. The mount hides the `-wal` file during that time, and other processes are locked out
//!   ([`super::journal_mode`]).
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
use litefs_py_logic::gate::{Gate, Hold, LifeStage, Phase};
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
    /// The open FUSE file handles.
    pub handles: Handles,
    /// The locks that programs keep between their transactions.
    pub lock_caches: LockCaches,
    /// The program for which the WAL is suspended, if there is one.
    pub journal_choice: JournalChoice,
    /// Which program holds the write lock, for the status and for warnings.
    pub holders: HolderTracker,
    /// The Raft leader that has not answered the last request for the cluster-wide write lock.
    pub unresponsive_leader: UnresponsiveLeader,
    /// Decides when the files of an unused database are closed.
    pub idle: IdleTimer,
    /// Set when the files were found to have transactions that the Raft log does not have, which is called being *of
    /// another history*. It is the files' position (transaction number and checksum) at that time.
    pub diverged_head: Option<Position>,
    restart: RestartRecorder,
    /// The database is deleted, and its files are removed or moved away.
    are_files_removed: bool,
    /// The database is listed in [`crate::lagging::LaggingDatabases`], because its readers are behind the log.
    is_lagging: bool,
    /// The database's last entry at the time when the log's *mark*, its commit index on disk, was last synced for an
    /// application's checkpoint. Without that sync, a power loss could leave the database file with transactions that
    /// the log does not replay.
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

    /// Notes that the files were deleted or moved away.
    pub fn note_files_removed(&mut self) {
        self.are_files_removed = true;
    }

    /// Closes the files of a deleted database, unless an application still has one open.
    pub fn close_files_if_gone(&self, storage: &Storage) {
        if self.are_files_removed && self.handles.is_empty() {
            storage.store().release_files();
        }
    }

    /// Updates `is_lagging`, which says whether new readers lack an entry that the log has applied. Returns the new
    /// value, or `None` if it has not changed since the last call.
    pub fn take_lagging_change(&mut self) -> Option<bool> {
        let is_lagging = !self.gate.is_visible_up_to(u64::MAX);
        let was_lagging = std::mem::replace(&mut self.is_lagging, is_lagging);
        (was_lagging != is_lagging).then_some(is_lagging)
    }

    /// Records the entry at which the log's mark was synced. It is reset to `None` when an application gets the
    /// checkpoint lock, so that each checkpoint syncs the mark once.
    pub fn set_marked_at(&mut self, entry: Option<EntryId>) {
        self.marked_at = entry;
    }

    /// Whether the log's mark has been synced for the checkpoint that an application is making.
    ///
    /// With `locking_mode=EXCLUSIVE`, a program takes no checkpoint lock, so nothing resets `marked_at`. The sync then
    /// counts only if the database has had no commit since.
    pub fn is_mark_synced(&self, storage: &Storage) -> bool {
        let has_exclusive_user = self.gate.locks().exclusive_user().is_some();
        self.marked_at
            .is_some_and(|entry| !has_exclusive_user || entry == storage.store().applied())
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
        // In WAL mode, the daemon keeps a lock on the wal-index, because SQLite truncates a wal-index that nobody else
        // has open. This takes that lock if the database is in WAL mode now.
        self.gate.keep_wal(storage.gate_mode());
        self.record_for_restart(storage);
        Ok(())
    }

    /// Suspends the WAL or ends the suspension, after a commit with a rollback journal.
    ///
    /// If the commit has switched this node to WAL mode, its writer still reads the file without a WAL until it
    /// unlocks. So the WAL is suspended for that writer. After any other commit, there is no WAL to suspend.
    pub fn update_wal_suspension(&mut self, storage: &Storage) -> Result<(), StoreError> {
        // `is_wal_left` means that this node has chosen a rollback journal, whatever the replicated header says.
        let is_wal_mode = !storage.store().journal_choice().is_wal_left()
            && storage.store().handles().mode_in_file()? == JournalMode::Wal;
        let writer = self.gate.hold.as_ref().and_then(Hold::application);
        self.suspend_wal(storage, if is_wal_mode { writer } else { None })
    }

    /// Ends the suspension of the WAL, if there is one, and stops the daemon if that fails.
    ///
    /// This is called when the program unlocks, and also when another connection of the same process opens the WAL.
    /// That connection cannot be locked out, because POSIX locks do not tell the connections of one process apart.
    pub fn resume_wal(&mut self, storage: &Storage) {
        if self.journal_choice.reader_without_wal().is_some()
            && let Err(error) = self.suspend_wal(storage, None)
        {
            storage.log().stop_after_quorum("resuming the WAL", &error);
        }
    }

    /// Suspends the WAL again, if `request` continues a transaction with a rollback journal whose suspension was ended:
    ///
    /// 1. Connection A takes RESERVED to write with a journal, while the WAL is suspended.
    /// 2. Connection B of the same process opens the WAL, which ends the suspension, and closes it without writing.
    /// 3. A asks for the EXCLUSIVE lock to write its pages, which is `request`.
    ///
    /// If the WAL has frames, it stays in use, because the database file alone is outdated. The same sequence of locks
    /// then comes from a connection that is about to checkpoint: `sqlite3PagerSetJournalMode` (pager.c) keeps RESERVED
    /// if it finds a WAL.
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

    /// Whether the holder of the write lock uses a rollback journal and has uncommitted changes: written pages, or a
    /// journal that SQLite would play back.
    pub fn has_uncommitted_journal_changes(&self, storage: &Storage) -> bool {
        let Some(hold) = self.gate.hold.as_ref().filter(|hold| hold.has_journal()) else {
            return false;
        };
        let dirty = match self.transaction.as_ref().map(|transaction| &transaction.tracker) {
            Some(WriteTracker::Journal(tracker)) => tracker.dirty,
            _ => false,
        };
        !matches!(hold.phase, Phase::Committed { .. }) && (dirty || storage.journal_is_hot())
    }

    /// Whether the files contradict the log. That ends when a snapshot replaces them, and so changes their position.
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
            LifeStage::Serving | LifeStage::Deleted => return self.refuse_other_history(storage),
            LifeStage::Lost { .. } => {
                "its files were damaged, and are being fetched from another node; try again later"
            }
            LifeStage::Replaying { .. } => "this node has not caught up yet; try again later",
        };
        storage.log().refuse("use before it is whole", 0, why);
        Err(Errno(libc::EIO))
    }
}
