//! The file in which a node collects the pages of a database that another node sends it.
//!
//! The sender *offers* the database with a checksum of each page. [`PartialFile::compare`] finds the pages that have to
//! be sent, [`PartialFile::write`] stores them, and [`PartialFile::finish`] turns the file into [`ReceivedPages`],
//! which can be installed. SQLite's lock-byte page never has data, and is skipped throughout.
//!
//! The file survives a broken connection and the end of the process, so that the next attempt need not receive its pages
//! again. It is named by the database's *incarnation*, a number that tells the database from earlier ones of the same
//! name:
//! - `<incarnation>.partial` while pages are missing.
//! - `<incarnation>.<number>.received` once it is complete. If such a file is not installed after all, it gets the first
//!   name back ([`keep_for_next_attempt`]).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use rustix::fs::{CWD, RenameFlags};

use super::PageSet;
use super::inbox::ReceivePermit;
use crate::replica::PageReader;
use crate::snapshot::messages::Offer;
use crate::transfer_progress::{Stage, TransferProgress};
use litefs_py_base::Incarnation;
use litefs_py_logic::ltx::{lock_page, page_checksum, unpack};
use litefs_py_store::{PageFile, PeriodicSync};

/// A start removes incomplete files that are older than this.
const PARTIAL_AGE_MAX: Duration = Duration::from_hours(24);
/// The next number for the name of a complete file.
static NEXT_RECEIVED: AtomicU64 = AtomicU64::new(1);
/// Bytes that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// A database of which some pages have arrived.
pub struct PartialFile {
    path: PathBuf,
    file: File,
    /// The page size in bytes, or 0 before the first call of [`Self::prepare_for_offer`].
    page_size: u32,
    /// The checksum of each page that is in the file, beginning with page 1. A page that was never written has 0, or
    /// after a resume the checksum of a page of zeros.
    stored_sums: Vec<u64>,
    /// The checksum of each page according to the latest offer. The file is complete when `stored_sums` matches this.
    offered_sums: Vec<u64>,
    /// Bytes written since the last sync.
    unsynced: usize,
    /// The counters that status reports show for this transfer.
    progress: Arc<TransferProgress>,
    /// The permit keeps other transfers from writing to the file.
    _permit: ReceivePermit,
}

impl PartialFile {
    /// Opens the file that an earlier attempt left for this incarnation of a database, or a new
    /// one.
    pub fn open(
        directory: &Path,
        incarnation: Incarnation,
        progress: Arc<TransferProgress>,
        permit: ReceivePermit,
    ) -> io::Result<Self> {
        let path = partial_path(directory, incarnation);
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
        Ok(Self {
            path,
            file,
            page_size: 0,
            stored_sums: Vec::new(),
            offered_sums: Vec::new(),
            unsynced: 0,
            progress,
            _permit: permit,
        })
    }

    /// Prepares the file for an offer, and returns the pages that the sender has to send. This blocks.
    ///
    /// `local_database` is this node's own database of that name, if it has one. Pages that it has with the offered
    /// checksum are copied from there into the file.
    pub fn prepare_for_offer(
        &mut self,
        offer: &Offer,
        offered_sums: Vec<u64>,
        local_database: Option<&mut Box<dyn PageReader>>,
    ) -> io::Result<PageSet> {
        let page_size = u64::from(offer.page_size);
        let database_bytes = offer.bytes();
        self.check_space(database_bytes, local_database.is_some())?;

        // If the page size has changed since the previous offer, the pages so far are useless.
        let is_first_offer = self.page_size == 0;
        if !is_first_offer && self.page_size != offer.page_size {
            self.file.set_len(0)?;
            self.stored_sums.clear();
        }
        self.page_size = offer.page_size;

        // Give the file the offered size. At the first offer, find out which pages an earlier attempt has left in it.
        let existing_bytes = self.file.metadata()?.len().min(database_bytes);
        self.file.set_len(database_bytes)?;
        if is_first_offer {
            self.stored_sums = self.read_checksums(existing_bytes / page_size)?;
        }
        self.stored_sums.resize(offer.pages as usize, 0);
        self.offered_sums = offered_sums;

        // Each page that the file lacks is copied from the local database if possible, and is missing otherwise.
        let mut local_database =
            local_database.filter(|local| local.page_size() == offer.page_size);
        let mut missing = PageSet::empty(offer.pages);
        let lock_byte_page = lock_page(offer.page_size);
        let mut page = Vec::new();
        for pgno in (1..=offer.pages).filter(|pgno| *pgno != lock_byte_page) {
            if self.has_offered_page(pgno) {
                continue;
            }
            let exists_locally = match &mut local_database {
                Some(local) => local.read(pgno, &mut page)?,
                None => false,
            };
            let is_copied = exists_locally && self.write_page_if_offered(pgno, &page)?;
            if !is_copied {
                missing.insert(pgno);
            }
        }
        let present_bytes = database_bytes.saturating_sub(missing.len() * page_size);
        self.progress.note_comparison(database_bytes, present_bytes, Stage::Receiving);
        Ok(missing)
    }

    /// Fails if the disk has no room for the database, before gigabytes are sent in vain. The installation copies the
    /// pages from this file into the database file. So without a local database to overwrite, the room is needed twice.
    fn check_space(&self, database_bytes: u64, has_local_database: bool) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // `blocks` counts in units of 512 bytes on every file system (stat(2)).
        let allocated = self.file.metadata()?.blocks().saturating_mul(512);
        let for_installation = if has_local_database { 0 } else { database_bytes };
        let needed = database_bytes.saturating_sub(allocated) + for_installation;
        if needed <= free {
            return Ok(());
        }
        let why = format!(
            "it needs {} MiB of free disk, has {} MiB; make room",
            needed >> 20,
            free >> 20
        );
        Err(io::Error::other(why))
    }

    /// Computes the checksums of the first `pages` pages of the file, reading many pages at a time.
    fn read_checksums(&self, pages: u64) -> io::Result<Vec<u64>> {
        let size = self.page_size as usize;
        let pages = u32::try_from(pages).unwrap_or(u32::MAX);
        let mut sums = Vec::with_capacity(pages as usize);
        // The buffer holds a whole number of pages, and is refilled when all of them have been used.
        let mut buffer = vec![0; (READ_BYTES / size).max(1) * size];
        for pgno in 1..=pages {
            let offset_in_buffer = sums.len() * size % buffer.len();
            if offset_in_buffer == 0 {
                let remaining_bytes = (pages - pgno + 1) as usize * size;
                let len = buffer.len().min(remaining_bytes);
                let part = buffer.get_mut(..len).unwrap_or_default();
                self.file.read_exact_at(part, u64::from(pgno - 1) * size as u64)?;
            }
            let page = buffer.get(offset_in_buffer..offset_in_buffer + size).unwrap_or_default();
            sums.push(page_checksum(pgno, page).0);
        }
        Ok(sums)
    }

    /// Whether the file has this page with the offered checksum.
    fn has_offered_page(&self, pgno: u32) -> bool {
        let index = pgno as usize - 1;
        self.stored_sums.get(index) == self.offered_sums.get(index)
    }

    /// Writes a page if it has the offered checksum. Returns whether it was written.
    fn write_page_if_offered(&mut self, pgno: u32, page: &[u8]) -> io::Result<bool> {
        let sum = page_checksum(pgno, page).0;
        if self.offered_sums.get(pgno as usize - 1) != Some(&sum) {
            return Ok(false);
        }
        self.write_page(pgno, page, sum)?;
        Ok(true)
    }

    /// Writes a page whose checksum is `sum`, and syncs the file from time to time.
    fn write_page(&mut self, pgno: u32, page: &[u8], sum: u64) -> io::Result<()> {
        let index = pgno as usize - 1;
        let size = self.page_size as usize;
        self.file.write_all_at(page, index as u64 * size as u64)?;
        if let Some(stored_sum) = self.stored_sums.get_mut(index) {
            *stored_sum = sum;
        }
        self.unsynced += size;
        if self.unsynced >= PeriodicSync::INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Decompresses and writes the received pages with these numbers. This blocks.
    ///
    /// With `must_match_offer`, a page without its offered checksum is an error. Without it, such a page is stored too:
    /// the sender has read it after a later transaction, and the next offer may well have that checksum.
    pub fn write(&mut self, numbers: &[u32], lz4: &[u8], must_match_offer: bool) -> io::Result<()> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let size = self.page_size as usize;
        let len = numbers.len() * size;
        let bytes = unpack(lz4, len).map_err(|error| invalid(error.to_string()))?;
        for (pgno, page) in numbers.iter().zip(bytes.chunks_exact(size)) {
            if *pgno == 0 || *pgno as usize > self.offered_sums.len() {
                return Err(invalid(format!(
                    "page {pgno} is beyond the end of the offered database"
                )));
            }
            if !must_match_offer {
                self.write_page(*pgno, page, page_checksum(*pgno, page).0)?;
            } else if !self.write_page_if_offered(*pgno, page)? {
                return Err(invalid(format!("page {pgno} does not have the offered checksum")));
            }
        }
        self.progress.add(len as u64);
        Ok(())
    }

    /// Checks that the database is complete, syncs the file and renames it. This blocks.
    pub fn finish(self, offer: &Offer) -> io::Result<ReceivedPages> {
        let lock_byte_page = lock_page(offer.page_size);
        let is_missing = |pgno: &u32| *pgno != lock_byte_page && !self.has_offered_page(*pgno);
        if let Some(pgno) = (1..=offer.pages).find(is_missing) {
            let why = format!("page {pgno} is still missing");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        self.progress.set_stage(Stage::Installing);
        self.file.sync_all()?;
        // A unique name: the same database may arrive again while this file waits to be installed.
        let number = NEXT_RECEIVED.fetch_add(1, Ordering::Relaxed);
        let path = self.path.with_extension(format!("{number}{RECEIVED}"));
        fs::rename(&self.path, &path)?;
        let Offer { page_size, pages, position, .. } = *offer;
        let file = PageFile { path, page_size, pages, position };
        Ok(ReceivedPages::new(file, self.progress))
    }

    /// Removes the file, to make room on a full disk.
    pub fn discard(self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn partial_path(directory: &Path, incarnation: Incarnation) -> PathBuf {
    directory.join(format!("{incarnation}{PARTIAL}"))
}

/// Removes the incomplete file of a database that is no longer needed.
pub fn forget(directory: &Path, incarnation: Incarnation) {
    let _ = fs::remove_file(partial_path(directory, incarnation));
}

/// Tidies the directory when the node starts: keeps complete files for the next attempt, and removes old incomplete ones.
pub fn clean(directory: &Path, now: SystemTime) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.ends_with(RECEIVED) {
            keep_for_next_attempt(&path);
        } else if name.ends_with(PARTIAL) {
            let written = fs::metadata(&path)?.modified()?;
            if now.duration_since(written).is_ok_and(|age| age > PARTIAL_AGE_MAX) {
                fs::remove_file(&path)?;
            }
        }
    }
    Ok(())
}

/// The name of an incomplete file is `<incarnation>.partial`.
pub const PARTIAL: &str = ".partial";
/// The name of a complete file ends with this.
pub const RECEIVED: &str = ".received";

/// A complete database from another node, in a file that the installation moves away. If the file is still there when
/// this is dropped, it was not installed, and is kept for the next attempt.
pub struct ReceivedPages {
    file: PageFile,
    /// The transfer counts as running until the database is in its place.
    _progress: Arc<TransferProgress>,
}

impl ReceivedPages {
    pub fn new(file: PageFile, progress: Arc<TransferProgress>) -> Self {
        Self { file, _progress: progress }
    }

    pub fn file(&self) -> &PageFile {
        &self.file
    }
}

impl Drop for ReceivedPages {
    fn drop(&mut self) {
        if self.file.path.exists() {
            keep_for_next_attempt(&self.file.path);
        }
    }
}

/// Renames a `.received` file back to `.partial`, so that the next attempt finds its pages. If a later attempt has
/// already begun its own `.partial` file, the `.received` one is removed instead.
pub fn keep_for_next_attempt(received: &Path) {
    let file_name = received.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let incarnation = file_name.split('.').next().unwrap_or_default();
    let partial = received.with_file_name(format!("{incarnation}{PARTIAL}"));
    if rustix::fs::renameat_with(CWD, received, CWD, &partial, RenameFlags::NOREPLACE).is_err() {
        let _ = fs::remove_file(received);
    }
}
