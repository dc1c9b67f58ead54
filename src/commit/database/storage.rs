//! Reads and writes the four files of one database for the FUSE mount: the database file, the rollback journal, the WAL
//! and the wal-index (`-shm`).
//!
//! [`Storage`] wraps the `store`, which has the files on disk, and whose `handles()` are the daemon's descriptors of them.
//! It logs their errors and turns them into errnos, knows the journal mode, and checks the pages that are read against
//! their checksums. Nothing here knows about locks: the caller has checked that an operation is allowed.
//!
//! A read of the database file can differ from the file on disk in three ways ([`Storage::read_database`]):
//!
//! - The file on disk has only committed pages. A transaction with a rollback journal writes to the *overlay*, a layer
//!   in the daemon through which the file is read.
//! - While no program holds a lock, the WAL's frames may be laid over the file, so that `cp` of that file alone gets
//!   all transactions. Those are the *shown frames*.
//! - The journal mode is a choice of each node. If this node uses a rollback journal although the replicated header
//!   says WAL, programs get an adjusted header.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::RwLock;

use super::commit_time::LastCommit;
use super::error_log::ErrorLog;
use super::shared::Shared;
use crate::counters::count;
use crate::file_api::{Errno, FileKind};
use litefs_py_base::DatabaseName;
use litefs_py_base::ports::{KernelCache, NoKernelCache};
use litefs_py_logic::capture::{DatabaseShape, ReadAt};
use litefs_py_store::{self as store, JournalMode, OpenFiles};

/// How long a read waits for the repair of a corrupt page before it fails.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The files of one database, with what is needed to use them without the database's mutex.
pub struct Storage {
    name: DatabaseName,
    store: Arc<store::Database>,
    shared: Arc<Shared>,
    /// Logs errors, and turns them into errnos.
    errors: ErrorLog,
    /// The time of the last commit.
    last_commit: LastCommit,
    /// Invalidates the kernel's page cache of the database file.
    cache: RwLock<Arc<dyn KernelCache>>,
    /// The daemon switches new databases to WAL mode, but must not do so with this one ([`super::wal_switch`]).
    pub(super) is_exempt_from_wal_switch: AtomicBool,
}

impl Storage {
    pub fn new(shared: &Arc<Shared>, store: &Arc<store::Database>, name: &DatabaseName) -> Self {
        Self {
            name: name.clone(),
            store: Arc::clone(store),
            shared: Arc::clone(shared),
            errors: ErrorLog::new(name.clone()),
            last_commit: LastCommit::default(),
            cache: RwLock::new(Arc::new(NoKernelCache)),
            is_exempt_from_wal_switch: AtomicBool::new(false),
        }
    }

    pub(super) fn name(&self) -> &DatabaseName {
        &self.name
    }

    pub(super) fn store(&self) -> &Arc<store::Database> {
        &self.store
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.shared
    }

    pub(super) fn error_log(&self) -> &ErrorLog {
        &self.errors
    }

    pub(crate) fn last_commit(&self) -> &LastCommit {
        &self.last_commit
    }

    /// The journal mode that programs on this node find. It is WAL exactly if the mount has a `-wal` file.
    pub(super) fn mode(&self) -> JournalMode {
        let has_wal_file = self.store.journal_choice().is_wal_shown();
        if has_wal_file { JournalMode::Wal } else { JournalMode::Rollback }
    }

    pub(super) fn is_wal(&self) -> bool {
        self.mode() == JournalMode::Wal
    }

    /// Makes the mount's `-wal` file appear or disappear to match the journal mode. Call it when the header or this
    /// node's choice of the mode may have changed.
    pub(super) fn refresh_journal_mode(&self) -> Result<(), store::StoreError> {
        self.store.journal_choice().set_wal_shown(self.store.journal_mode()? == JournalMode::Wal);
        Ok(())
    }

    /// Whether the WAL has transactions that the database file lacks.
    pub(super) fn has_frames(&self) -> bool {
        let is_checkpointed = || {
            self.store
                .wal()
                .frames_and_backfilled()
                .is_ok_and(|(frames, backfilled)| frames <= backfilled)
        };
        // The store closes the files of an unused database only when the WAL is empty.
        let are_files_closed = || self.store.handles().has_nothing_to_close();
        self.is_wal() && !are_files_closed() && !is_checkpointed()
    }

    /// The page size and the number of pages of the committed database.
    pub(super) fn committed_size(&self) -> DatabaseShape {
        let page_size = Some(self.store.page_size()).filter(|size| *size != 0);
        DatabaseShape { page_size, pages: self.store.pages() }
    }

    pub(super) fn kernel_cache(&self) -> Arc<dyn KernelCache> {
        Arc::clone(&self.cache.read())
    }

    pub(super) fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>) {
        *self.cache.write() = cache;
    }

    /// Reads `len` bytes, or fewer at the end of the file. `EUCLEAN` means that the read should be retried, because a page
    /// is being repaired or has just changed.
    pub(super) fn read_bytes(
        &self,
        kind: FileKind,
        offset: u64,
        len: u32,
    ) -> Result<Vec<u8>, Errno> {
        let mut bytes = vec![0; len as usize];
        let read = match kind {
            FileKind::Database => return self.read_database(offset, bytes),
            FileKind::Wal => self.errors.io(read_full(self.files()?.wal(), offset, &mut bytes))?,
            FileKind::Shm => self.errors.io(read_full(self.files()?.shm(), offset, &mut bytes))?,
            FileKind::Journal => match self.journal_file() {
                Some(journal) => self.errors.io(read_full(&journal, offset, &mut bytes))?,
                None => 0,
            },
        };
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Reads the database file as programs see it into the buffer `bytes`, and returns the part that was filled.
    fn read_database(&self, offset: u64, mut bytes: Vec<u8>) -> Result<Vec<u8>, Errno> {
        let len = bytes.len() as u32;
        let files = self.files()?;
        // This is a lock guard. It keeps a checkpoint from ending between the read of the file and that of the frames.
        let shown_frames = files.shown_frames();
        let read = self.store.overlay().read(offset, &mut bytes);
        bytes.truncate(read.map_err(|error| self.errors.errno(&error))?);
        // `cover` overwrites the pages in `bytes` that have a shown frame with that frame from the WAL.
        self.errors.io(shown_frames.cover(files.wal(), offset, len, &mut bytes))?;
        drop(shown_frames);
        self.check_for_corruption(offset, &bytes)?;
        if self.mode() == JournalMode::Rollback {
            // This changes the header only if it says WAL, and this node has left that mode.
            let patched = self.store.journal_choice().patch_header(offset, &mut bytes);
            patched.map_err(|error| self.errors.errno(&error))?;
        }
        Ok(bytes)
    }

    /// Writes to a file on disk. For the database file, only a checkpoint may do that.
    pub(super) fn write_bytes(
        &self,
        kind: FileKind,
        offset: u64,
        data: &[u8],
    ) -> Result<(), Errno> {
        match kind {
            FileKind::Database => self
                .store
                .file_writer()
                .write_checkpointed(offset, data)
                .map_err(|error| self.errors.errno(&error)),
            FileKind::Wal => self.errors.io(self.files()?.wal().write_all_at(data, offset)),
            FileKind::Shm => self.errors.io(self.files()?.shm().write_all_at(data, offset)),
            FileKind::Journal => match self.journal_file() {
                Some(journal) => self.errors.io(journal.write_all_at(data, offset)),
                None => Err(Errno(libc::ENOENT)),
            },
        }
    }

    pub(super) fn set_len(&self, kind: FileKind, len: u64) -> Result<(), Errno> {
        match kind {
            FileKind::Database => self
                .store
                .file_writer()
                .truncate_checkpointed(len)
                .map_err(|error| self.errors.errno(&error)),
            FileKind::Wal => self.errors.io(self.files()?.truncate_wal(len)),
            FileKind::Shm => self.errors.io(self.files()?.shm().set_len(len)),
            FileKind::Journal => match self.journal_file() {
                Some(journal) => self.errors.io(journal.set_len(len)),
                None => Err(Errno(libc::ENOENT)),
            },
        }
    }

    pub(super) fn len_of(&self, kind: FileKind) -> Result<u64, Errno> {
        let file_len = |file: &File| self.errors.io(file.metadata().map(|metadata| metadata.len()));
        match kind {
            FileKind::Database => {
                // The shown frames may add pages to the file.
                let len_with_frames = self.store.handles().shown_len();
                let stored = self.store.overlay().size().map_err(|error| self.errors.errno(&error));
                Ok(stored?.max(len_with_frames))
            }
            FileKind::Wal => {
                self.store.handles().wal_len().map_err(|error| self.errors.errno(&error))
            }
            FileKind::Shm => {
                self.store.handles().shm_len().map_err(|error| self.errors.errno(&error))
            }
            FileKind::Journal => match self.journal_file() {
                Some(journal) => file_len(&journal),
                None => Err(Errno(libc::ENOENT)),
            },
        }
    }

    pub(super) fn files(&self) -> Result<Arc<OpenFiles>, Errno> {
        self.store.files().map_err(|error| self.errors.errno(&error))
    }

    fn journal_file(&self) -> Option<Arc<File>> {
        self.store.rollback_journal().file()
    }

    pub(super) fn journal_exists(&self) -> bool {
        self.journal_file().is_some()
    }

    /// Whether the journal is *hot*, so that SQLite would play it back. Like SQLite, this takes any first byte but 0
    /// for that.
    pub(super) fn journal_is_hot(&self) -> bool {
        self.read_bytes(FileKind::Journal, 0, 8)
            .is_ok_and(|head| head.first().is_some_and(|byte| *byte != 0))
    }

    /// Drops the overlay and the kernel's cache of it, and removes the journal so that nobody plays it back over later
    /// commits. Never call it on a FUSE worker, or the kernel and the worker wait for each other.
    pub(super) fn drop_uncommitted(&self) {
        self.store.overlay().discard();
        // Offset 0 with length 0 stands for the whole file.
        self.kernel_cache().invalidate(0, 0);
        if let Err(error) = self.store.rollback_journal().remove() {
            self.errors.failed("removing a dead writer's journal", &error);
        }
    }

    /// Checks bytes that were read from the database file. `EUCLEAN` means that the read should be retried, because a
    /// page is being repaired or has just changed. `EIO` means that a page cannot be repaired at present.
    fn check_for_corruption(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        // A wrong checksum is only a suspicion, because a transaction may be changing the page. `is_corrupt` reads it
        // again.
        let Some(pgno) = self.store.scrubber().find_suspect_page(offset, bytes) else {
            return Ok(());
        };
        match self.store.scrubber().is_corrupt(pgno) {
            Ok(true) => {}
            // A repair or a transaction has changed the page since these bytes were read.
            Ok(false) => return Err(Errno(libc::EUCLEAN)),
            // A writer prevents the check, so that writer has changed the page.
            Err(_) => return Ok(()),
        }
        let is_repairing = self.report_corrupt_page(pgno);
        Err(Errno(if is_repairing { libc::EUCLEAN } else { libc::EIO }))
    }

    /// Queues a corrupt page to be fetched from another node. Returns whether a repair is under way, which it is not if
    /// one has failed recently.
    pub(crate) fn report_corrupt_page(&self, pgno: u32) -> bool {
        let incarnation = self.store.incarnation().unwrap_or_default();
        let reported = self.shared.corrupt_pages.add((self.name.clone(), incarnation, pgno));
        if reported.is_new {
            count(&self.shared.counters.corrupt_pages);
            tracing::error!(
                database = %self.name, pgno,
                "a page that is read is not what was written: the disk changed it; asking the other nodes"
            );
        }
        reported.is_repairing
    }

    /// Retries a read of the database file until its corrupt pages are repaired, or fails with `EIO`. It blocks the
    /// thread.
    pub(super) fn read_when_repaired(&self, offset: u64, len: u32) -> Result<Vec<u8>, Errno> {
        let deadline = std::time::Instant::now() + REPAIR_TIMEOUT;
        loop {
            match self.read_bytes(FileKind::Database, offset, len) {
                Err(Errno(libc::EUCLEAN)) if std::time::Instant::now() < deadline => {
                    std::thread::sleep(REPAIR_POLL_INTERVAL);
                }
                Err(Errno(libc::EUCLEAN)) => return Err(Errno(libc::EIO)),
                read => return read,
            }
        }
    }
}

/// Reads up to the end of the buffer or of the file.
fn read_full(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// The WAL file, in the form in which [`litefs_py_logic::capture`] reads it to follow a transaction.
pub struct Wal<'a>(pub &'a File);

impl ReadAt for Wal<'_> {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        read_full(self.0, offset, buffer)
    }
}
