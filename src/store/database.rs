//! [`Database`], through which the other crates reach the files and the state of one replicated SQLite database.
//!
//! The FUSE mount serves applications from these files, and committed entries of the Raft log are applied to them. Most
//! methods here only hand out a part of the database, or forward to one. They use these terms:
//!
//! - An *LTX file* holds the changed pages of one transaction.
//! - A *position* is a transaction number with the checksum of the database after it.
//! - An *incarnation* is one life of a database name, from its creation to its deletion.
//! - A *slot* is the numbered directory that holds the files of a database.
//! - The *metadata file* in it names the last transaction that is durable without the Raft log. A *pinned file* beside
//!   it holds durable pages that the database file still lacks. [`Checkpoints`] writes both.
//! - The WAL's *tail* consists of the *pending commits*, which are in the WAL before the cluster has accepted them.
//!
//! A transaction is *committed* once the Raft log has it, and *visible* once a new reader sees it. The two differ only
//! between a local writer's COMMIT and that writer's update of the wal-index. The last committed one is the *head*.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use super::apply::append::Appender;
use super::apply::exclusive_use::ExclusiveUse;
use super::apply::file_writer::FileWriter;
use super::apply::in_place::InPlaceApplier;
use super::apply::install_snapshot::SnapshotInstaller;
use super::apply::rollback_overlay::RollbackOverlay;
use super::checkpoint::Checkpoints;
use super::checksums::PageChanges;
use super::commit_time::CommitTime;
use super::error::StoreError;
use super::file_handles::FileHandles;
use super::files::open_files::OpenFiles;
use super::history::History;
use super::journal_choice::JournalChoice;
use super::live_wal::LiveWal;
use super::location::Location;
use super::lock_cache::LockCacheFiles;
use super::metadata::DatabaseMetadata;
use super::pending_frames::PendingFrames;
use super::ports::DaemonServices;
use super::read::point::CommittedPages;
use super::read::reader::ReadContext;
use super::read::scrub::Scrubber;
use super::restart::RestartState;
use super::rollback_journal::RollbackJournal;
use super::state::HistoryState;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, JournalMode, Position};
use litefs_py_logic::sqlite::WalTip;

/// Sizes for the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Bytes of the database file.
    pub database: u64,
    /// Bytes of the WAL file. Part of it may be left from before the WAL was restarted.
    pub wal: u64,
    /// Committed frames in the WAL.
    pub frames: u32,
    /// How many of these frames are in the database file.
    pub backfilled: u32,
}

/// One database of this node: its files, the checksum of every page, and the position that it has reached.
///
/// It owns the parts that hold this state, and lends them to short-lived operations such as [`ReadContext`]. All methods
/// can be called from any thread. Each part has its own lock, and refers only to parts that are declared before it in
/// this struct. So locks are taken from the last field towards the first, which rules out deadlocks.
///
/// # Life cycle
///
/// 1. `Store` creates it empty or from a snapshot, or finds it at startup. The caller connects its [`DaemonServices`] to the
///    lock table and the Raft log at once, and to the kernel's cache when the mount shows the database.
/// 2. A database that was found with commits is *recovering*: the Raft log is replayed into its file, until
///    [`History::finish_recovery`] has compared the checksum or a snapshot has replaced its content. One that is
///    resumed with the open files of the previous daemon needs no recovery. Then applications may use it. Its first
///    commit gives it an incarnation.
/// 3. Its files open when they are needed, and [`Self::close_files`] closes them while it is idle.
/// 4. `Store` deletes it, or moves it to the directory `aside`. After [`Self::release_files`], its files are never
///    opened again.
///
/// # Invariants
///
/// - The database file holds only committed pages. Uncommitted ones are in the [`RollbackOverlay`], in frames that the
///   wal-index does not have yet, or in the pending commits.
/// - The visible position is the committed one, or one local transaction behind it. No other transaction is accepted
///   until that one is visible.
/// - The checksums of the pages add up to that of the committed position, except while the Raft log has yet to complete
///   what a crash left in the file.
/// - The database file and the pinned file together hold every transaction that the metadata file names, durably.
/// - The caller holds the WAL write lock when it appends to the WAL, and the database exclusively when it applies a
///   transaction to the database file.
pub struct Database {
    slot: u64,
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    journal: RollbackJournal,
    services: Arc<DaemonServices>,
    history: Arc<History>,
    journal_choice: Arc<JournalChoice>,
    restart: RestartState,
    overlay: RollbackOverlay,
    checkpoints: Checkpoints,
}

impl Database {
    /// Builds the parts, each from those before it.
    pub(super) fn new(slot: u64, handles: FileHandles, state: HistoryState) -> Self {
        let location = Arc::clone(handles.location());
        let handles = Arc::new(handles);
        let journal = RollbackJournal::new(location.clone());
        let services = Arc::new(DaemonServices::new(location.clone()));
        let history = Arc::new(History::new(handles.clone(), state));
        let journal_choice = Arc::new(JournalChoice::new(handles.clone(), history.clone()));
        let restart = RestartState::new(handles.clone(), history.clone());
        let overlay = RollbackOverlay::new(handles.clone(), services.clone(), history.clone());
        let checkpoints = Checkpoints::new(
            handles.clone(),
            services.clone(),
            history.clone(),
            journal_choice.clone(),
        );
        Self {
            slot,
            location,
            handles,
            journal,
            services,
            history,
            journal_choice,
            restart,
            overlay,
            checkpoints,
        }
    }

    /// The database file, the WAL and the wal-index, whether they are open or closed.
    pub fn handles(&self) -> &FileHandles {
        &self.handles
    }

    /// The journal of a local writer.
    pub fn rollback_journal(&self) -> &RollbackJournal {
        &self.journal
    }

    /// The connections to the daemon's lock table, the kernel's cache of the mount, and the Raft log.
    pub fn services(&self) -> &DaemonServices {
        &self.services
    }

    /// The committed and the visible position, with the page checksums.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The journal mode that this node's programs have chosen.
    pub fn journal_choice(&self) -> &JournalChoice {
        &self.journal_choice
    }

    /// The state that is handed to the next daemon when this one restarts.
    pub fn restart_state(&self) -> &RestartState {
        &self.restart
    }

    /// The uncommitted writes of a rollback-journal transaction.
    pub fn overlay(&self) -> &RollbackOverlay {
        &self.overlay
    }

    /// The part that runs checkpoints and writes the metadata file.
    pub fn checkpoints(&self) -> &Checkpoints {
        &self.checkpoints
    }

    /// Reads and changes the wal-index.
    pub fn wal(&self) -> LiveWal<'_> {
        LiveWal::new(&self.handles)
    }

    /// The shared memory in which programs that load the project's native library into SQLite cache their locks.
    pub fn lock_cache_files(&self) -> LockCacheFiles<'_> {
        LockCacheFiles::new(&self.location)
    }

    /// Writes committed pages into the database file.
    pub fn file_writer(&self) -> FileWriter<'_> {
        FileWriter::new(&self.handles, &self.services, &self.history)
    }

    /// Keeps the wal-index up to date for an application with `locking_mode=EXCLUSIVE`, which does not do so itself.
    pub fn exclusive_use(&self) -> ExclusiveUse<'_> {
        ExclusiveUse::new(self)
    }

    /// Reads and undoes the pending commits.
    pub fn pending_frames(&self) -> PendingFrames<'_> {
        PendingFrames::new(&self.handles, &self.history)
    }

    /// The pages on which the local writer's transaction is based, in WAL mode.
    ///
    /// # Errors
    /// The files cannot be opened, or the wal-index is damaged.
    pub fn committed_pages(&self) -> Result<CommittedPages<'_>, StoreError> {
        CommittedPages::new(&self.handles, &self.history)
    }

    /// Reads the whole database while it is in use.
    pub fn readers(&self) -> ReadContext<'_> {
        ReadContext::new(self)
    }

    /// Finds and repairs corrupted pages.
    pub fn scrubber(&self) -> Scrubber<'_> {
        Scrubber::new(self)
    }

    /// Replaces the content by a snapshot.
    pub fn snapshot_installer(&self) -> SnapshotInstaller<'_> {
        SnapshotInstaller::new(self)
    }

    /// The number of the database's slot. No other database gets it while the daemon runs, so the kernel never shows
    /// the pages of a deleted database as those of a new one.
    pub fn slot(&self) -> u64 {
        self.slot
    }

    pub fn name(&self) -> &DatabaseName {
        self.location.name()
    }

    /// The directory of its files.
    pub fn directory(&self) -> PathBuf {
        self.location.directory()
    }

    /// The incarnation, or `None` until the first commit.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.history.incarnation()
    }

    /// The position of the last transaction that a new reader sees.
    pub fn position(&self) -> Position {
        self.history.visible_position()
    }

    /// The position of the last committed transaction, on which the next one builds. It is ahead of
    /// [`Self::position`] while a local writer has not made its transaction visible yet.
    pub fn committed_position(&self) -> Position {
        self.history.head_position()
    }

    /// The Raft log entry of the last committed transaction.
    pub fn applied(&self) -> EntryId {
        self.history.head_entry()
    }

    /// The page size in bytes, or 0 while the database is empty.
    pub fn page_size(&self) -> u32 {
        self.history.page_size()
    }

    /// Size of the database after the last committed transaction, in pages.
    pub fn pages(&self) -> u32 {
        self.history.pages()
    }

    /// The content of the metadata file, which says up to which transaction the database is durable.
    pub fn metadata(&self) -> DatabaseMetadata {
        self.history.metadata()
    }

    /// The open files. Opens them if they are closed.
    ///
    /// # Errors
    /// The file system reports an error, or too many files are open.
    pub fn files(&self) -> Result<Arc<OpenFiles>, StoreError> {
        self.handles.files()
    }

    /// The journal mode in which this node uses the database.
    pub fn journal_mode(&self) -> Result<JournalMode, StoreError> {
        self.journal_choice.journal_mode()
    }

    /// Appends a transaction to the WAL of a database in WAL mode. New readers see it when this returns, so whoever has
    /// waited for it reads nothing stale. The caller holds the WAL write lock, so that no local writer appends at the
    /// same time. `may_restart` allows restarting the WAL if all of it is in the database file.
    ///
    /// Needs about 40 bytes of memory for each page of the transaction.
    ///
    /// # Errors
    /// After any error nothing of the transaction is visible. `Diverged`: it builds on another
    /// position, or leads to another checksum here than on the node that made it.
    pub fn append(
        &self,
        ltx: impl Read,
        entry: EntryId,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        Appender::new(self).append(ltx, entry, may_restart)
    }

    /// Writes a transaction into the database file, without syncing it. The caller replays the Raft log,
    /// or holds the database exclusively: the EXCLUSIVE lock, and the WAL write lock in WAL mode.
    ///
    /// While the Raft log is replayed, a transaction may be in the file already, and later ones, too. So
    /// only positions are compared then. [`History::finish_recovery`] compares the bytes at the
    /// end, so that a wrong file is never served.
    ///
    /// # Errors
    /// `Diverged`: the transaction builds on another position, or leads to another checksum here
    /// than on the node that made it. The file is unchanged.
    pub fn apply_in_place(&self, ltx: impl Read, entry: EntryId) -> Result<Position, StoreError> {
        self.apply_in_place_with(ltx, entry, &|_, _| Ok(()))
    }

    /// Like [`Self::apply_in_place`], and reports the written bytes to `progress`. If that callback fails, the file is
    /// half written as after a crash, and must not be read.
    pub fn apply_in_place_with(
        &self,
        ltx: impl Read,
        entry: EntryId,
        progress: crate::Progress<'_>,
    ) -> Result<Position, StoreError> {
        InPlaceApplier::new(self).apply_in_place(ltx, entry, progress)
    }

    /// The end of the WAL, as the live wal-index has it. A remembered end would be wrong after an application has
    /// restarted the WAL. Returns `None` if the WAL has no committed frame, so that the next writer begins it with a
    /// new header. The caller holds the WAL write lock.
    pub fn wal_tip(&self) -> Result<Option<WalTip>, StoreError> {
        self.wal().tip()
    }

    /// Begins to describe a transaction after which the database has `pages` pages of `page_size`
    /// bytes. Add the changed pages to the result, then pass it to [`History::preview`].
    pub fn changes(&self, page_size: u32, pages: u32) -> PageChanges {
        PageChanges::new(page_size, pages)
    }

    /// Reserves disk space for a transaction before it is proposed to the cluster. In WAL mode that is space for
    /// `frames` more frames and for their entries in the wal-index, otherwise for a database of `pages` pages of
    /// `page_size` bytes.
    ///
    /// # Rules
    ///
    /// - **Nothing fails after the commit.** Nothing that can fail happens after the quorum has committed, so disk
    ///   space is reserved before. Without that, a full disk refuses what the cluster has committed.
    ///
    /// # Errors
    /// Usually the disk is full. The transaction must not be proposed then.
    pub fn reserve(&self, page_size: u32, pages: u32, frames: u32) -> Result<(), StoreError> {
        if self.journal_mode()? == JournalMode::Wal {
            self.wal().reserve(page_size, frames)
        } else {
            self.handles.reserve_database(u64::from(pages) * u64::from(page_size))
        }
    }

    /// Sizes for the metrics.
    pub fn sizes(&self) -> Result<Sizes, StoreError> {
        let (frames, backfilled) = self.wal().frames_and_backfilled()?;
        let wal = self.handles.wal_len()?;
        Ok(Sizes { database: self.handles.database_len()?, wal, frames, backfilled })
    }

    /// Reads the time of the last commit from the database's directory. Returns `None` if it is missing or damaged.
    pub fn saved_commit_time(&self) -> Option<CommitTime> {
        CommitTime::load(&self.directory())
    }

    pub fn save_commit_time(&self, time: CommitTime) -> Result<(), StoreError> {
        time.save(&self.directory())
    }

    /// Moves the daemon to a copy of the wal-index, and invalidates the old one, when a FUSE mount has ended.
    /// `stop_writes` returns a guard that keeps the daemon from writing, or `None` if the daemon is writing now.
    ///
    /// Applications of the ended mount still map the old wal-index, and the kernel still caches their pages of the
    /// database, which the daemon cannot invalidate any more. An application that could not release its read lock begins
    /// its next transaction without asking the daemon (`unixShmLock`). After a checkpoint it would take stale pages from
    /// that cache for new ones. With an invalid wal-index, it gets an error instead.
    ///
    /// # Errors
    /// `Busy` means that the daemon is writing, so try again. After an I/O error the old wal-index stays in use.
    pub fn replace_index<Guard>(
        &self,
        stop_writes: impl FnOnce() -> Option<Guard>,
    ) -> Result<(), StoreError> {
        let _no_checkpoint = self.checkpoints.pause();
        let _no_writer =
            stop_writes().ok_or_else(|| self.location.busy("a transaction is being applied"))?;
        let Some(old) = self.handles.replace_index()? else { return Ok(()) };
        // The new wal-index comes with an empty file for the state that survives a restart of the daemon.
        self.history.save_progress();
        old.remove_index()
    }

    /// Closes the files if nobody uses them and the WAL is empty, and otherwise returns `None`. The caller makes sure
    /// that no application has one of them open. The caller then also calls [`OpenFiles::remove_index`] on the result,
    /// which is not done here because it can take the disk a while.
    ///
    /// # Errors
    /// The file system reports an error. The files then stay open.
    pub fn close_files(&self) -> Result<Option<OpenFiles>, StoreError> {
        if self.overlay.has_changes() || self.journal.file().is_some() {
            return Ok(None);
        }
        self.history.close_files()
    }

    /// Gives up the files of a database that was deleted or moved away. They are closed as soon as their last user is
    /// done, and are not opened again.
    pub fn release_files(&self) {
        self.handles.release();
        self.journal.close();
    }

    /// Returns the error for this case: the transfer of a Raft snapshot left this database out because the node had it at
    /// the right position already, but the database has fallen behind that position since.
    pub fn skipped_snapshot_error(&self) -> StoreError {
        self.location
            .invalid("it is behind the position that it had when a snapshot of it was skipped")
    }

    /// Records that the database's directory was renamed.
    pub(super) fn moved_to(&self, directory: PathBuf) {
        self.location.moved_to(directory);
    }
}
