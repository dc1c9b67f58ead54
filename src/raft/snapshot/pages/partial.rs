//! The file in which a node collects the pages of a database that another node sends it.
//!
//! The sender *offers* the database with a checksum of each page. [`PartialFile::compare`] finds the pages that have to
//! be sent, [`PartialFile::write`] stores them, and [`PartialFile::finish`] turns the file into [`ReceivedPages`],
//! which can be installed. SQLite's lock-byte page never has data, and is skipped throughout.
//!
//! The file survives a broken connection and the end of the process, and the next attempt continues with it. It is
//! named by the database's *incarnation*, a number that tells the database from earlier ones of the same name.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use rustix::fs::{CWD, RenameFlags};

use super::PageSet;
use super::receive::ReceivePermit;
use crate::replica::Pages;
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
    /// The page size in bytes, or 0 before the first comparison has read the file.
    page_size: u32,
    /// The checksums of the pages in the file.
    sums: Vec<u64>,
    /// The checksums of the offered pages.
    wanted: Vec<u64>,
    /// Bytes written since the last sync.
    unsynced: usize,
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
        let sums = Vec::new();
        let wanted = Vec::new();
        Ok(Self { path, file, page_size: 0, sums, wanted, unsynced: 0, progress, _permit: permit })
    }

    /// Compares the file with an offer, whose page checksums are `wanted`, and returns the pages that must be sent.
    /// Pages that `here`, this node's own database of that name, has with the right checksum are copied from there.
    /// This blocks.
    pub fn compare(
        &mut self,
        offer: &Offer,
        wanted: Vec<u64>,
        here: Option<&mut Box<dyn Pages>>,
    ) -> io::Result<PageSet> {
        let size = u64::from(offer.page_size);
        let end = offer.bytes();
        self.check_space(end, here.is_some())?;
        if self.page_size != 0 && self.page_size != offer.page_size {
            self.file.set_len(0)?;
            self.sums.clear();
        }
        let is_scanned = self.page_size != 0;
        self.page_size = offer.page_size;
        let there = self.file.metadata()?.len().min(end);
        self.file.set_len(end)?;
        if !is_scanned {
            self.sums = self.scan(there / size)?;
        }
        self.sums.resize(offer.pages as usize, 0);
        self.wanted = wanted;
        let mut here = here.filter(|here| here.page_size() == offer.page_size);
        let mut missing = PageSet::empty(offer.pages);
        let lock = lock_page(offer.page_size);
        let mut page = Vec::new();
        for pgno in (1..=offer.pages).filter(|pgno| *pgno != lock) {
            if self.has(pgno) {
                continue;
            }
            let found = match &mut here {
                Some(here) => here.read(pgno, &mut page)?,
                None => false,
            };
            if !(found && self.keep_if_offered(pgno, &page)?) {
                missing.insert(pgno);
            }
        }
        let lacks = missing.len() * size;
        self.progress.compared(end, end.saturating_sub(lacks), Stage::Receiving);
        Ok(missing)
    }

    /// Fails early if the disk has no room for a database of `end` bytes, before gigabytes are sent. A database that this
    /// node does not have yet (`is_here` is false) is on the disk twice until it is in its place.
    fn check_space(&self, end: u64, is_here: bool) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // In blocks of 512 bytes on every file system (stat(2)).
        let there = self.file.metadata()?.blocks().saturating_mul(512);
        let needed = end.saturating_sub(there) + if is_here { 0 } else { end };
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
    fn scan(&self, pages: u64) -> io::Result<Vec<u64>> {
        let size = self.page_size as usize;
        let pages = u32::try_from(pages).unwrap_or(u32::MAX);
        let mut sums = Vec::with_capacity(pages as usize);
        let mut run = vec![0; (READ_BYTES / size).max(1) * size];
        for pgno in 1..=pages {
            let within = sums.len() * size % run.len();
            if within == 0 {
                let rest = (pages - pgno + 1) as usize * size;
                let len = run.len().min(rest);
                let part = run.get_mut(..len).unwrap_or_default();
                self.file.read_exact_at(part, u64::from(pgno - 1) * size as u64)?;
            }
            let page = run.get(within..within + size).unwrap_or_default();
            sums.push(page_checksum(pgno, page).0);
        }
        Ok(sums)
    }

    /// Whether the file has this page with the offered checksum.
    fn has(&self, pgno: u32) -> bool {
        let at = pgno as usize - 1;
        self.sums.get(at) == self.wanted.get(at)
    }

    /// Writes a page if it is the offered one. Returns whether it is.
    fn keep_if_offered(&mut self, pgno: u32, page: &[u8]) -> io::Result<bool> {
        let sum = page_checksum(pgno, page).0;
        if self.wanted.get(pgno as usize - 1) != Some(&sum) {
            return Ok(false);
        }
        self.keep(pgno, page, sum).map(|()| true)
    }

    /// Writes a page whose checksum is `sum`, and syncs the file from time to time.
    fn keep(&mut self, pgno: u32, page: &[u8], sum: u64) -> io::Result<()> {
        let at = pgno as usize - 1;
        let size = self.page_size as usize;
        self.file.write_all_at(page, at as u64 * size as u64)?;
        if let Some(slot) = self.sums.get_mut(at) {
            *slot = sum;
        }
        self.unsynced += size;
        if self.unsynced >= PeriodicSync::INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Decompresses and writes the received pages with these numbers. With `exact`, each must have its offered checksum.
    /// Without it, the sender may have read a page after a later transaction. This blocks.
    pub fn write(&mut self, numbers: &[u32], lz4: &[u8], exact: bool) -> io::Result<()> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let size = self.page_size as usize;
        let len = numbers.len() * size;
        let bytes = unpack(lz4, len).map_err(|error| invalid(error.to_string()))?;
        for (pgno, page) in numbers.iter().zip(bytes.chunks_exact(size)) {
            if *pgno == 0 || *pgno as usize > self.wanted.len() {
                return Err(invalid(format!(
                    "page {pgno} is beyond the end of the offered database"
                )));
            }
            if !exact {
                self.keep(*pgno, page, page_checksum(*pgno, page).0)?;
            } else if !self.keep_if_offered(*pgno, page)? {
                return Err(invalid(format!("page {pgno} does not have the offered checksum")));
            }
        }
        self.progress.add(len as u64);
        Ok(())
    }

    /// Checks that the database is complete, syncs the file and renames it. This blocks.
    pub fn finish(self, offer: &Offer) -> io::Result<ReceivedPages> {
        let lock = lock_page(offer.page_size);
        if let Some(pgno) = (1..=offer.pages).find(|pgno| *pgno != lock && !self.has(*pgno)) {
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

/// A complete database from another node, in a file that can be moved into the database's place. If the file is still
/// there when this is dropped, the next attempt continues with it.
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

/// Renames a complete file to an incomplete one, unless the next attempt has already begun its own.
pub fn keep_for_next_attempt(received: &Path) {
    let stem = received.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let incarnation = stem.split('.').next().unwrap_or_default();
    let partial = received.with_file_name(format!("{incarnation}{PARTIAL}"));
    if rustix::fs::renameat_with(CWD, received, CWD, &partial, RenameFlags::NOREPLACE).is_err() {
        let _ = fs::remove_file(received);
    }
}
