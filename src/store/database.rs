//! One database of this node.
//!
//! [`Database`] owns the files of a database, the checksum of every page, and the position that it
//! has reached. The other modules of this crate add methods to it: `apply` for transactions, `read`
//! for readers of a whole database, `checkpoint` for what reaches the disk.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};

use super::changed_pages::PageWatches;
use super::checksum_file::{self, ChecksumFile};
use super::checksums::{ChangeError, Changes, ChecksumTable, Preview};
use super::error::{StoreError, io_at};
use super::files::bytes::{file_len, read_full, remove_if_there, reserve_space};
use super::files::left_wal;
use super::files::open_files::{self, Closed, Files};
use super::files::overlay::Overlay;
use super::files::restart_file::Inherited;
use super::files::shm::View;
use super::progress::AppliedState;
use super::record::Record;
use super::state::{HistoryPoint, State};
use super::waiting::DiskMutex;
use litefs_py_base::durable::sync_error;
use litefs_py_base::ports::{
    ByteRange, CommittedMark, DaemonLocks, KernelCache, LockFile, LockKind, NoKernelCache, NoMark,
};
use litefs_py_base::{DatabaseName, EntryId, Incarnation, JournalMode, Position, Txid};
use litefs_py_logic::ltx::LtxError;
use litefs_py_logic::sqlite::wal_index::{self, regions_for};
use litefs_py_logic::sqlite::{DatabaseHeader, IndexError, WalTip, wal};

/// The lock owner ([`DaemonLocks`]) under which this crate takes read locks to restart a WAL. The
/// caller holds byte 120 under another owner.
pub const APPLIER_LOCK_OWNER: u64 = 1;

/// Lock owners from this number on belong to this crate. Each checkpoint and each snapshot gets its
/// own.
pub const FIRST_LOCK_OWNER: u64 = 1 << 32;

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

/// One database of this node. All methods can be called from any thread.
///
/// The caller holds byte 120 of the shm when it appends to the WAL, and the database exclusively
/// when it writes to the database file.
pub struct Database {
    pub(super) id: u64,
    name: DatabaseName,
    folder: Mutex<PathBuf>,
    pub(super) files: DiskMutex<Files>,
    /// Uncommitted writes of a rollback-journal transaction.
    pub(super) overlay: Mutex<Option<Overlay>>,
    pub(super) journal: Mutex<Option<Arc<File>>>,
    state: DiskMutex<State>,
    ports: RwLock<(Arc<dyn DaemonLocks>, Arc<dyn KernelCache>)>,
    mark: RwLock<Arc<dyn CommittedMark>>,
    /// Held during a checkpoint and while the record is written.
    pub(super) checkpointing: Mutex<()>,
    /// The state that the previous daemon left for this one.
    pub(super) inherited: Mutex<Option<Inherited>>,
    /// Programs of this node use a rollback journal, though the file says WAL.
    pub(super) wal_left: AtomicBool,
    /// An application reads the file without the WAL, though the file says WAL.
    pub(super) wal_rests: AtomicBool,
    /// Programs of this node see a WAL, whatever the file says.
    pub(super) wal_shown: AtomicBool,
}

/// Grants every lock. It is used while the log is replayed, before any application can open the
/// database.
struct NoLocks;

impl DaemonLocks for NoLocks {
    fn lock(&self, _: u64, _: LockFile, _: ByteRange, _: LockKind) -> bool {
        true
    }

    fn is_locked_exclusively(&self, _: LockFile, _: ByteRange) -> bool {
        false
    }
}

/// A new lock owner for this crate.
pub(super) fn new_lock_owner() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(FIRST_LOCK_OWNER);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Database {
    /// Reads the database file of a slot and computes its checksums. The files stay closed until
    /// they are needed.
    pub(super) fn open(
        id: u64,
        folder: &Path,
        generation: u64,
        record: Record,
    ) -> Result<Self, StoreError> {
        Self::open_at(id, folder, generation, record, None)
    }

    /// Like [`Self::open`]. `applied` is set if the file is ahead of the record, and says how far.
    pub(super) fn open_at(
        id: u64,
        folder: &Path,
        generation: u64,
        record: Record,
        applied: Option<AppliedState>,
    ) -> Result<Self, StoreError> {
        let recorded = HistoryPoint {
            entry: record.applied,
            position: record.position,
            pages: record.pages,
            tip: None,
        };
        let (incarnation, page_size, head) = match applied {
            Some(progress) => (progress.incarnation, progress.page_size, progress.head),
            None => (record.incarnation, record.page_size, recorded),
        };
        let at = folder.join("database");
        let main = open_files::open(&at)?;
        // Pages beyond that size belong to transactions that the log will replay.
        let len = u64::from(page_size) * u64::from(head.pages);
        if file_len(&main, &at)? > len {
            main.set_len(len).map_err(io_at("truncating", &at))?;
        }
        let loaded = checksum_file::load(folder, page_size, head.pages);
        let checksums_from_file = loaded.is_some();
        let scan = || ChecksumTable::scan(&main, page_size, head.pages);
        let table =
            loaded.map_or_else(scan, Ok).map_err(io_at("computing the checksums of", &at))?;
        let mode = open_files::journal_mode(&main).map_err(io_at("reading", &at))?;
        let closed = Closed { mode, len: file_len(&main, &at)? };
        let sums = if checksums_from_file { ChecksumFile::Closed } else { ChecksumFile::Missing };
        let state = State {
            table,
            sums,
            checksums_from_file,
            incarnation,
            head,
            visible: head,
            recovering: incarnation.is_some(),
            watches: PageWatches::default(),
            record,
        };
        Ok(Self::of(id, folder, Files { open: None, closed, generation, gone: false }, state))
    }

    pub(super) fn of(id: u64, folder: &Path, files: Files, state: State) -> Self {
        Self {
            id,
            name: state.record.name.clone(),
            folder: Mutex::new(folder.to_owned()),
            files: DiskMutex::new(files),
            overlay: Mutex::new(None),
            journal: Mutex::new(None),
            state: DiskMutex::new(state),
            ports: RwLock::new((Arc::new(NoLocks), Arc::new(NoKernelCache))),
            mark: RwLock::new(Arc::new(NoMark)),
            checkpointing: Mutex::new(()),
            inherited: Mutex::new(None),
            wal_left: AtomicBool::new(left_wal::was_left(folder)),
            wal_rests: AtomicBool::new(false),
            wal_shown: AtomicBool::new(false),
        }
    }

    /// Sets the lock table and the kernel cache to use from now on.
    pub fn connect(&self, locks: Arc<dyn DaemonLocks>, cache: Arc<dyn KernelCache>) {
        *self.ports.write() = (locks, cache);
    }

    /// Sets the log whose committed mark is synced before the database file is changed (Rule 10).
    pub fn use_mark(&self, mark: Arc<dyn CommittedMark>) {
        *self.mark.write() = mark;
    }

    /// Syncs the committed mark of the log (Rule 10). Blocks.
    pub fn sync_mark(&self) -> Result<(), StoreError> {
        let mark = self.mark.read().clone();
        mark.sync().map_err(|e| self.io("syncing the log's committed mark", "", sync_error(e)))
    }

    /// Like [`Self::sync_mark`], but does nothing if the mark covers this entry already. That saves
    /// a sync per entry while the log is replayed.
    pub(super) fn sync_mark_up_to(&self, entry: EntryId) -> Result<(), StoreError> {
        let mark = self.mark.read().clone();
        if mark.covers(entry.index) { Ok(()) } else { self.sync_mark() }
    }

    /// The number of its slot. No other database gets it while the daemon runs (Rule 17).
    pub fn slot(&self) -> u64 {
        self.id
    }

    pub fn name(&self) -> &DatabaseName {
        &self.name
    }

    /// The directory of its files.
    pub fn folder(&self) -> PathBuf {
        self.folder.lock().clone()
    }

    /// `None` until the first commit.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state().incarnation
    }

    /// The position of the last transaction that a new reader sees (Rule 18).
    pub fn position(&self) -> Position {
        let mut state = self.state();
        self.see_published(&mut state);
        state.visible.position
    }

    /// The position of the last committed transaction, on which the next one builds. It is ahead of
    /// [`Database::position`] while a local writer has not made its transaction visible yet.
    pub fn head(&self) -> Position {
        self.state().head.position
    }

    /// The log entry of the last committed transaction.
    pub fn applied(&self) -> EntryId {
        self.state().head.entry
    }

    /// The page size in bytes, or 0 while the database is empty.
    pub fn page_size(&self) -> u32 {
        self.state().table.page_size()
    }

    /// Size of the database after the last committed transaction, in pages.
    pub fn pages(&self) -> u32 {
        self.state().table.pages()
    }

    /// The record on disk, which says up to which transaction the database is durable.
    pub fn record(&self) -> Record {
        self.state().record.clone()
    }

    /// The header of the database file. `None` while the file is empty.
    pub fn header(&self) -> Result<Option<DatabaseHeader>, StoreError> {
        let mut bytes = [0; litefs_py_logic::sqlite::header::SIZE];
        match self.read_database(0, &mut bytes)? {
            0 => Ok(None),
            n => DatabaseHeader::parse(bytes.get(..n).unwrap_or_default())
                .map(Some)
                .map_err(|source| StoreError::Header { name: self.name.clone(), source }),
        }
    }

    /// Reads the database file. Returns fewer bytes than the buffer has only at the end. The mount
    /// serves [`Database::read_with_overlay`] instead.
    pub fn read_database(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StoreError> {
        read_full(&self.files()?.main, offset, buffer)
            .map_err(|e| self.io("reading", "database", e))
    }

    /// Maps the shm through the mount from now on. This is needed where the kernel has no FUSE
    /// passthrough.
    ///
    /// Call it before any application opens the shm, while nobody can write to it, and not from a
    /// FUSE worker.
    pub fn use_shm(&self, through_mount: File) -> Result<(), StoreError> {
        let files = self.files()?;
        let shm = &files.shm;
        shm.replace(through_mount)
            .map_err(io_at("mapping the wal-index through the mount", shm.path()))
    }

    /// The rollback journal. `create` makes it if it does not exist.
    pub fn journal(&self, create: bool) -> Result<Option<Arc<File>>, StoreError> {
        let mut journal = self.journal.lock();
        if journal.is_none() && create {
            let path = self.folder().join("journal");
            let file = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .open(&path)
                .map_err(io_at("making the journal", &path))?;
            *journal = Some(Arc::new(file));
        }
        Ok(journal.clone())
    }

    /// Removes the rollback journal, if there is one.
    pub fn remove_journal(&self) -> Result<(), StoreError> {
        let mut journal = self.journal.lock();
        let path = self.folder().join("journal");
        remove_if_there(&path).map_err(io_at("removing the journal", &path))?;
        *journal = None;
        Ok(())
    }

    /// Closes the rollback journal of a database that was deleted.
    pub(super) fn close_journal(&self) {
        *self.journal.lock() = None;
    }

    /// The end of the WAL, as the live wal-index has it (Rule 4). `None`: the WAL has no committed
    /// frame, and the next writer begins it with a new header. The caller holds byte 120.
    pub fn wal_tip(&self) -> Result<Option<WalTip>, StoreError> {
        let view = self.header_view()?;
        Ok(wal_index::read_header(&view).map_err(|e| self.index(e))?.tip())
    }

    /// Begins to describe a transaction after which the database has `pages` pages of `page_size`
    /// bytes. Add the changed pages to the result, then pass it to [`Database::preview`].
    pub fn changes(&self, page_size: u32, pages: u32) -> Changes {
        Changes::new(page_size, pages)
    }

    /// Computes the position that a transaction with these pages leads to. Changes nothing.
    pub fn preview(&self, changes: &Changes) -> Preview {
        let state = self.state();
        let txid = Txid(state.head.position.txid.0.saturating_add(1));
        state.table.preview(changes, state.head.position, txid)
    }

    /// Records that this entry has committed a local writer's transaction in WAL mode. Its last
    /// frame is `tip`.
    ///
    /// The transaction becomes visible when its writer, or [`Database::publish_if_needed`], updates
    /// the wal-index (Rule 2). Before that, no other transaction can be adopted.
    pub fn adopt(&self, preview: &Preview, entry: EntryId, tip: WalTip) -> Result<(), StoreError> {
        let mut state = self.state();
        self.see_published(&mut state);
        self.check_published(&state)?;
        self.check_base(&state, preview.base)?;
        state.adopt_sums(&|| self.folder(), preview);
        state.take_incarnation(entry);
        state.head = HistoryPoint {
            entry,
            position: preview.position,
            pages: preview.pages,
            tip: Some(tip),
        };
        self.save_progress(&state);
        Ok(())
    }

    /// Reserves disk space for a transaction before it is proposed (Rule 7). In WAL mode that is
    /// space for `frames` more frames and for their entries in the wal-index, otherwise for a
    /// database of `pages` pages of `page_size` bytes.
    ///
    /// # Errors
    /// Usually the disk is full. The transaction must not be proposed then.
    pub fn reserve(&self, page_size: u32, pages: u32, frames: u32) -> Result<(), StoreError> {
        if self.journal_mode()? == JournalMode::Wal {
            let files = self.files()?;
            let tip = self.wal_tip()?.map_or(0, |tip| tip.frame);
            let last = tip.saturating_add(frames);
            files
                .shm
                .grow(regions_for(last))
                .map_err(io_at("reserving space for the wal-index", files.shm.path()))?;
            let from = wal::frame_offset(page_size, tip.saturating_add(1));
            let len = u64::from(frames) * wal::frame_size(page_size);
            files.reserve_wal(from, len).map_err(|e| self.io("reserving space", "wal", e))
        } else {
            let have = self.len()?;
            let want = u64::from(pages) * u64::from(page_size);
            reserve_space(&self.files()?.main, have, want.saturating_sub(have))
                .map_err(|e| self.io("reserving space", "database", e))
        }
    }

    /// The number of committed frames in the WAL, and how many of them are in the database file.
    pub fn backfill(&self) -> Result<(u32, u32), StoreError> {
        if !self.is_open() {
            return Ok((0, 0));
        }
        let view = self.header_view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
        let frames = wal_index::read_header(&view).map_or(0, |header| header.max_frame);
        Ok((frames, info.backfill.min(frames)))
    }

    /// Sizes for the metrics.
    pub fn sizes(&self) -> Result<Sizes, StoreError> {
        let (frames, backfilled) = self.backfill()?;
        let wal = self.wal_len()?;
        Ok(Sizes { database: self.len()?, wal, frames, backfilled })
    }

    /// Whether the checksums were loaded from the checksum file at the start, instead of being computed from the pages.
    pub fn has_checksums_from_file(&self) -> bool {
        self.state().checksums_from_file
    }

    /// Ends recovery after the log was replayed: compares the checksum of the bytes with the
    /// position (Rule 13).
    ///
    /// # Errors
    /// `Diverged`: set the database aside, and fetch a snapshot.
    pub fn finish_recovery(&self) -> Result<Position, StoreError> {
        let mut state = self.state();
        let expected = state.head.position;
        if state.checksums_from_file && state.table.total() != expected.checksum {
            // The power failed while the checksum file was being written.
            tracing::info!(database = %self.name, "the checksum file is incomplete; reading all pages");
            let page_size = state.table.page_size();
            let pages = state.table.pages();
            state.table = ChecksumTable::scan(&self.files()?.main, page_size, pages)
                .map_err(|e| self.io("computing the checksums", "database", e))?;
            (state.sums, state.checksums_from_file) = (ChecksumFile::Missing, false);
        }
        let found = Position { checksum: state.table.total(), ..expected };
        if found != expected || state.table.pages() != state.head.pages {
            return Err(self.diverged("the checksum of its file", expected, found));
        }
        if self.is_open() {
            // Replaying the log may have changed the size since the files were opened.
            self.tell_size(&self.view()?, state.table.page_size(), state.head.pages)?;
        }
        state.recovering = false;
        drop(state);
        Ok(expected)
    }

    /// Bytes of the database file.
    pub(super) fn len(&self) -> Result<u64, StoreError> {
        match self.files_if_open() {
            Ok(files) => file_len(&files.main, &self.folder().join("database")),
            Err(closed) => Ok(closed.len),
        }
    }

    /// Bytes of the WAL file.
    pub fn wal_len(&self) -> Result<u64, StoreError> {
        match self.files_if_open() {
            Ok(files) => file_len(&files.wal, &self.folder().join("wal")),
            Err(_) => Ok(0),
        }
    }

    /// Bytes of the wal-index.
    pub fn shm_len(&self) -> Result<u64, StoreError> {
        match self.files_if_open() {
            Ok(files) => file_len(files.shm(), files.shm.path()),
            Err(_) => Ok(open_files::SHM_LEN),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn locks(&self) -> Arc<dyn DaemonLocks> {
        self.ports.read().0.clone()
    }

    pub(super) fn cache(&self) -> Arc<dyn KernelCache> {
        self.ports.read().1.clone()
    }

    pub(super) fn view(&self) -> Result<View, StoreError> {
        let files = self.files()?;
        let shm = &files.shm;
        shm.view().map_err(io_at("mapping the wal-index", shm.path()))
    }

    /// A view that has the header and the read marks, but perhaps no later region. It needs no system call.
    pub(super) fn header_view(&self) -> Result<View, StoreError> {
        let files = self.files()?;
        let shm = &files.shm;
        shm.grow(1).map_err(io_at("mapping the wal-index", shm.path()))
    }

    pub(super) fn moved_to(&self, folder: PathBuf) {
        *self.folder.lock() = folder;
    }

    pub(super) fn check_published(&self, state: &State) -> Result<(), StoreError> {
        if state.is_published() {
            Ok(())
        } else {
            let name = self.name.clone();
            let entry = state.head.entry;
            Err(StoreError::Unpublished { name, entry })
        }
    }

    pub(super) fn check_base(&self, state: &State, found: Position) -> Result<(), StoreError> {
        let expected = state.head.position;
        if found == expected {
            Ok(())
        } else {
            Err(self.diverged("the position that a transaction builds on", expected, found))
        }
    }

    pub(super) fn diverged(
        &self,
        what: &'static str,
        expected: Position,
        found: Position,
    ) -> StoreError {
        StoreError::Diverged { name: self.name.clone(), what, expected, found }
    }

    pub(super) fn io(&self, what: &'static str, file: &str, source: io::Error) -> StoreError {
        StoreError::Io { what, path: self.folder().join(file), source }
    }

    pub(super) fn index(&self, source: IndexError) -> StoreError {
        StoreError::Index { name: self.name.clone(), source }
    }

    pub(super) fn ltx(&self, source: LtxError) -> StoreError {
        StoreError::Ltx { name: self.name.clone(), source }
    }

    pub(super) fn change(&self, e: ChangeError) -> StoreError {
        self.invalid(format!("a transaction has an invalid page: {e}"))
    }

    /// The error for a database that is behind the position for which a snapshot of it was skipped.
    pub fn gone_back(&self) -> StoreError {
        self.invalid("it is behind the position that it had when a snapshot of it was skipped")
    }

    pub(super) fn busy(&self, what: &'static str) -> StoreError {
        StoreError::Busy { name: self.name.clone(), what }
    }

    pub(super) fn invalid(&self, reason: impl Into<String>) -> StoreError {
        StoreError::Invalid { name: self.name.clone(), reason: reason.into() }
    }
}
