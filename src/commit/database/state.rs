//! [`State`], everything that the mutex of one database guards.
//!
//! The main part is the *gate*, the state machine that has SQLite's lock tables and decides who may use the files next.
//! Its `hold` describes the holder of the write lock. Most other parts have a module of their own. The methods here are
//! those that read several parts, to answer a question about the database or to store its open files and locks for a
//! restart of the daemon.

use std::borrow::Cow;

use super::error_log::UNKNOWN_PID;
use super::group_commits::CommitGroup;
use super::handles::Handles;
use super::idle_close::IdleTimer;
use super::leader_calls::UnresponsiveLeader;
use super::lock_caches::LockCaches;
use super::lock_holder::HolderTracker;
use super::locking::Requests;
use super::open_transaction::OpenTransaction;
use super::restart_state::{ChangedKeys, RestartRecord, RestartRecorder, VERSION};
use super::storage::Storage;
use super::wal_suspension::WalSuspension;
use super::withheld::CommitStage;
use super::write_tracker::WriteTracker;
use crate::file_api::Errno;
use litefs_py_base::{EntryId, Position};
use litefs_py_logic::gate::{Gate, LifeStage, Phase};
use litefs_py_store::JournalMode;

/// The mutable state of one database.
pub(crate) struct State {
    pub gate: Gate,
    /// The transaction of the holder of the write lock.
    pub transaction: Option<OpenTransaction>,
    /// The commits that share one log entry, and the reads that wait for them.
    pub group_commit: CommitGroup,
    /// No writer may begin, because a checkpoint is about to restart the WAL.
    pub are_writers_paused: bool,
    /// The lock requests that wait for the gate's answer.
    pub requests: Requests,
    /// The open FUSE file handles.
    pub handles: Handles,
    /// The locks that programs keep between their transactions.
    pub lock_caches: LockCaches,
    /// The program from which the WAL is hidden while it changes the journal mode, if there is one.
    pub wal_suspension: WalSuspension,
    /// Which program holds the write lock, for the status and for warnings.
    pub holder_tracker: HolderTracker,
    /// The Raft leader that has not answered the last request for the cluster-wide write lock.
    pub unresponsive_leader: UnresponsiveLeader,
    /// Decides when the files of an unused database are closed.
    pub idle: IdleTimer,
    /// Set when the files were found to have *diverged*: they have transactions that the Raft log does not have. It is
    /// the files' position (transaction number and checksum) at that time.
    pub diverged_head: Option<Position>,
    restart: RestartRecorder,
    /// The database is deleted, and its files are removed or moved away.
    are_files_removed: bool,
    /// The database is listed in [`crate::lagging::LaggingDatabases`], because its readers are behind the log.
    is_lagging: bool,
    /// Set when the Raft log's commit index is synced for a program's checkpoint, to the database's last log entry at that
    /// time. It is reset whenever a program gets the checkpoint lock, so that each checkpoint syncs once.
    pub entry_at_commit_index_sync: Option<EntryId>,
}

impl State {
    pub fn new(gate: Gate) -> Self {
        Self {
            gate,
            transaction: None,
            group_commit: CommitGroup::default(),
            are_writers_paused: false,
            requests: Requests::default(),
            handles: Handles::default(),
            lock_caches: LockCaches::default(),
            wal_suspension: WalSuspension::default(),
            holder_tracker: HolderTracker::default(),
            unresponsive_leader: UnresponsiveLeader::default(),
            idle: IdleTimer::new(),
            diverged_head: None,
            restart: RestartRecorder::default(),
            are_files_removed: false,
            is_lagging: false,
            entry_at_commit_index_sync: None,
        }
    }

    /// The stage of the COMMIT of the holder of the write lock.
    pub fn commit_stage_mut(&mut self) -> Option<&mut CommitStage> {
        self.transaction.as_mut().map(|transaction| &mut transaction.stage)
    }

    /// Like [`Self::commit_stage_mut`], but only if the previous daemon has proposed that COMMIT.
    pub fn inherited_stage_mut(&mut self) -> Option<&mut CommitStage> {
        self.commit_stage_mut().filter(|stage| stage.was_proposed_before_restart())
    }

    /// The process that holds the write lock, or [`UNKNOWN_PID`] if there is none or the daemon cannot see it.
    pub fn writer_pid(&self) -> u32 {
        self.gate.hold.map_or(UNKNOWN_PID, |hold| hold.pid)
    }

    /// Whether the holder of the write lock has the database to itself, as with `locking_mode=EXCLUSIVE`.
    pub fn has_exclusive_writer(&self) -> bool {
        self.gate.hold.is_some_and(|hold| self.gate.writes_alone(&hold))
    }

    /// Whether the holder of the write lock uses a rollback journal.
    pub fn has_journal_writer(&self) -> bool {
        self.gate.hold.is_some_and(|hold| hold.has_journal())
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
    pub fn close_files_if_deleted(&self, storage: &Storage) {
        if self.are_files_removed && self.handles.is_empty() {
            storage.store().release_files();
        }
    }

    /// Updates `is_lagging`, which says whether new readers lack an entry that the log has applied. Returns the new
    /// value, or `None` if it has not changed since the last call.
    pub fn take_lagging_change(&mut self) -> Option<bool> {
        let any_index = u64::MAX;
        let is_lagging = !self.gate.is_visible_up_to(any_index);
        let was_lagging = std::mem::replace(&mut self.is_lagging, is_lagging);
        (was_lagging != is_lagging).then_some(is_lagging)
    }

    /// Whether the log's commit index has been synced for the checkpoint that a program is making. Without that sync, a
    /// power loss could leave the database file with transactions that the log does not replay.
    ///
    /// With `locking_mode=EXCLUSIVE`, a program takes no checkpoint lock, so nothing resets `entry_at_commit_index_sync`.
    /// The sync then counts only if the database has had no commit since.
    pub fn is_commit_index_synced(&self, storage: &Storage) -> bool {
        let has_exclusive_user = self.gate.locks().exclusive_user().is_some();
        self.entry_at_commit_index_sync
            .is_some_and(|entry| !has_exclusive_user || entry == storage.store().applied())
    }

    /// Records the applications' open files and locks for the next daemon.
    pub fn record_for_restart(&mut self, storage: &Storage) {
        let changed = ChangedKeys {
            owners: self.gate.take_changed_owners(),
            handles: self.handles.take_changed(),
        };
        let transaction = self.transaction.as_ref();
        let mode_after_commit = transaction.and_then(|transaction| transaction.mode_after);
        let record = RestartRecord {
            locks: Cow::Borrowed(self.gate.locks()),
            hold: self.gate.hold,
            base_position: transaction.map(|transaction| transaction.base),
            cluster_lock: self.gate.cluster_lock,
            open: Cow::Borrowed(self.handles.all_open()),
            // The kernel knows the wal-index by this id, for FUSE passthrough.
            backing_id: self.handles.backing_id(),
            wal_suspended_for: self.wal_suspension.owner(),
            leaves_wal: mode_after_commit.map(|mode| mode == JournalMode::Rollback),
            // These handles belong to an earlier run of their application, and must not write.
            fenced: Cow::Borrowed(self.handles.fenced()),
            version: VERSION,
        };
        self.restart.record(storage, &record, changed);
    }

    /// Like [`Self::record_for_restart`], when no application had the database open until now.
    pub fn record_first_open_for_restart(&mut self, storage: &Storage) {
        self.restart.begin(storage);
        self.record_for_restart(storage);
    }

    /// Whether the holder of the write lock uses a rollback journal and has uncommitted changes: written pages, or a
    /// journal that SQLite would play back.
    pub fn has_uncommitted_journal_changes(&self, storage: &Storage) -> bool {
        let Some(hold) = self.gate.hold.as_ref().filter(|hold| hold.has_journal()) else {
            return false;
        };
        let has_written = match self.transaction.as_ref().map(|transaction| &transaction.tracker) {
            Some(WriteTracker::Journal(tracker)) => tracker.has_changed_pages,
            _ => false,
        };
        !matches!(hold.phase, Phase::Committed { .. }) && (has_written || storage.journal_is_hot())
    }

    /// Whether the files contradict the log. That ends when a snapshot replaces them, and so changes their position.
    pub fn is_diverged(&self, storage: &Storage) -> bool {
        self.diverged_head.is_some_and(|head| head == storage.store().committed_position())
    }

    /// Fails with `EIO` if the files have diverged, so that nobody reads rows that the cluster does not have.
    pub fn refuse_if_diverged(&self, storage: &Storage) -> Result<(), Errno> {
        if !self.is_diverged(storage) {
            return Ok(());
        }
        let why = "this node has other data than its log says; litefs-py status says what to do";
        storage.error_log().refusal("use of another history", UNKNOWN_PID, why);
        Err(Errno(libc::EIO))
    }

    /// Fails with `EIO` until the files are known to match the log, so that no damaged or outdated page is served.
    pub fn refuse_if_unavailable(&self, storage: &Storage) -> Result<(), Errno> {
        let why = match self.gate.stage {
            LifeStage::Serving | LifeStage::Deleted => return self.refuse_if_diverged(storage),
            LifeStage::Lost { .. } => {
                "its files were damaged, and are being fetched from another node; try again later"
            }
            LifeStage::Replaying { .. } => "this node has not caught up yet; try again later",
        };
        storage.error_log().refusal("use before it is whole", UNKNOWN_PID, why);
        Err(Errno(libc::EIO))
    }
}
