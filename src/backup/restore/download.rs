//! Downloads one state of a database from a backup *target* (a bucket or a directory) into a local SQLite file.
//!
//! A [`Plan`] lists the LTX files for that state: a full copy, and then changes. [`download`] writes their pages in
//! order, and compares the result with the checksum that the cluster had.
//!
//! It periodically writes a bookmark beside the file, and resumes from there after an interruption. Neither the file
//! nor the bookmark is synced: if the checksum is wrong after resuming, the download begins again with an empty file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use rustix::fs::{Advice, fadvise};
use serde::{Deserialize, Serialize};

use super::pages::PageReader;
use super::plan::Plan;
use crate::error::{BackupError, io_at};
use crate::layout::header_of;
use crate::scratch::{check_room, prepare_directory};
use crate::storage::Target;
use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{lock_page, page_checksum};
use litefs_py_store::beside;

/// How many bytes of pages are written between two bookmarks.
const BOOKMARK_PERIOD_BYTES: usize = 8 << 20;

/// Where a download resumes: in the LTX `file` of the target, after the page `pgno`, which ends at `offset` in that
/// file.
#[derive(Serialize, Deserialize)]
struct Bookmark {
    file: String,
    pgno: u32,
    offset: u64,
}

/// A download that is under way.
struct Download<'a> {
    target: &'a Target,
    plan: &'a Plan,
    path: &'a Path,
    bookmark_path: PathBuf,
    partial: PartialDatabase,
    progress: &'a dyn Fn(u64),
}

/// Restores into the file at `path`, and does not sync it. `progress` is called with how many bytes the file has.
/// Returns how many were there from an earlier attempt. After an error, the file is kept only if a retry can resume
/// with it.
pub fn download(
    target: &Target,
    plan: &Plan,
    path: &Path,
    progress: &dyn Fn(u64),
) -> Result<u64, BackupError> {
    let partial = PartialDatabase::open(path, plan.page_size).map_err(io_at("opening", path))?;
    let bookmark_path = beside(path, ".bookmark");
    let mut download = Download { target, plan, path, bookmark_path, partial, progress };
    let done = download.resume_or_begin();
    let can_resume =
        done.as_ref().is_err_and(|error| !error.is_damage()) && download.bookmark_path.exists();
    if !can_resume {
        // Best effort: what is left does no harm.
        let _ = fs::remove_file(&download.bookmark_path);
        if done.is_err() {
            let _ = fs::remove_file(path);
        }
    }
    done
}

/// A restored database in a node's directory for temporary files. It is removed when this is dropped.
pub struct ScratchCopy(PathBuf);

impl ScratchCopy {
    /// Downloads a database into a new file in the directory `scratch`.
    pub fn download(target: &Target, plan: &Plan, scratch: &Path) -> Result<Self, BackupError> {
        prepare_directory(scratch, plan.bytes())?;
        let copy = Self(scratch.join(format!("restored-{:016x}", rand::random::<u64>())));
        download(target, plan, copy.path(), &|_| {}).map(|_| copy)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        for suffix in ["", ".bookmark"] {
            // Best effort: a node empties the directory when it starts.
            let _ = fs::remove_file(beside(&self.0, suffix));
        }
    }
}

impl Download<'_> {
    /// Keeps a file that is complete already, or else resumes at the bookmark, or else begins anew. Returns how many
    /// bytes of an earlier attempt it has kept.
    fn resume_or_begin(&mut self) -> Result<u64, BackupError> {
        self.partial.scan().map_err(io_at("reading", self.path))?;
        let existing_bytes = self.partial.bytes();
        if existing_bytes == self.plan.bytes()
            && self.partial.checksum() == self.plan.position.checksum
        {
            // This cuts off an incomplete page at the end, which `scan` does not count.
            self.partial.resize(self.plan.pages).map_err(io_at("writing", self.path))?;
            return Ok(existing_bytes);
        }
        let directory = self.path.parent().filter(|directory| directory.is_dir());
        let needed_bytes = self.plan.bytes().saturating_sub(existing_bytes);
        check_room(directory.unwrap_or(".".as_ref()), needed_bytes)?;
        if let Ok(json) = fs::read(&self.bookmark_path)
            && let Ok(bookmark) = serde_json::from_slice::<Bookmark>(&json)
            && let Some(index) = self.plan.files.iter().position(|file| *file == bookmark.file)
        {
            match self.resume(&bookmark).and_then(|()| self.apply_from(index + 1)) {
                // The fault may be in the local file or the bookmark, so the download begins anew below.
                Err(error) if error.is_damage() => {}
                done => return done.map(|()| existing_bytes),
            }
        }
        self.partial.resize(0).map_err(io_at("writing", self.path))?;
        self.apply_from(0).map(|()| 0)
    }

    /// Applies the rest of the bookmark's file.
    fn resume(&mut self, Bookmark { file, pgno, offset }: &Bookmark) -> Result<(), BackupError> {
        let header = header_of(self.target, file)?;
        self.apply(file, PageReader::resume(self.target, file, header, *pgno, *offset)?)
    }

    /// Applies the plan's files from the one with this index on, and checks the result.
    fn apply_from(&mut self, first: usize) -> Result<(), BackupError> {
        let target = self.target;
        let plan = self.plan;
        for file in plan.files.iter().skip(first) {
            self.apply(file, PageReader::open(target, file)?)?;
        }
        let found = self.partial.checksum().0;
        let expected = plan.position.checksum.0;
        if found != expected {
            return Err(BackupError::Damaged {
                place: target.url_of(plan.files.last().map_or("", String::as_str)),
                why: format!(
                    "it results in the checksum {found:016x}, and the cluster had {expected:016x}"
                ),
            });
        }
        Ok(())
    }

    /// Writes the pages of one file, and then gives the database the size in its header.
    fn apply(&mut self, file: &str, mut pages: PageReader) -> Result<(), BackupError> {
        let writing = io_at("writing", self.path);
        let mut page = Vec::new();
        let mut unmarked_bytes = 0;
        while let Some(pgno) = pages.next(&mut page)? {
            self.partial.write(pgno, &page).map_err(&writing)?;
            unmarked_bytes += page.len();
            if unmarked_bytes >= BOOKMARK_PERIOD_BYTES {
                unmarked_bytes = 0;
                self.partial.flush().map_err(&writing)?;
                let bookmark = Bookmark { file: file.to_owned(), pgno, offset: pages.offset() };
                write_bookmark(&self.bookmark_path, &bookmark).map_err(&writing)?;
                (self.progress)(self.partial.bytes());
            }
        }
        // In an LTX header, `commit` is the database's size in pages.
        self.partial.resize(pages.header.commit).map_err(&writing)
    }
}

/// Overwrites the previous bookmark in place, so that a kill never leaves an empty file. The JSON is padded with spaces
/// to 1024 bytes, which overwrites the end of a longer bookmark.
fn write_bookmark(path: &Path, bookmark: &Bookmark) -> std::io::Result<()> {
    let mut options = fs::File::options();
    options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
    let json = format!("{:1024}", serde_json::to_string(bookmark)?);
    options.open(path)?.write_all_at(json.as_bytes(), 0)
}

/// Pages that follow each other are written together, up to this size.
const RUN_BYTES_MAX: usize = 1 << 20;

/// A database file while it is restored. It collects consecutive pages in a buffer, the *run*, and writes them
/// together.
pub struct PartialDatabase {
    file: File,
    page_size: u32,
    /// The checksum of each page, including those that are still buffered.
    sums: Vec<Checksum>,
    /// Pages that are not written yet, and the offset of the first one.
    run: Vec<u8>,
    run_offset: u64,
    /// Writes the last full run while the next one is decoded, and gives its buffer back.
    writer: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl PartialDatabase {
    /// Opens or creates the file, and locks it against other restores.
    pub fn open(path: &Path, page_size: u32) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
        let file = options.mode(0o600).open(path)?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err(io::Error::other("another restore is writing it"));
        }
        Ok(Self { file, page_size, sums: Vec::new(), run: Vec::new(), run_offset: 0, writer: None })
    }

    pub fn bytes(&self) -> u64 {
        self.sums.len() as u64 * u64::from(self.page_size)
    }

    /// Computes the checksums of the pages that an earlier attempt has left.
    pub fn scan(&mut self) -> io::Result<()> {
        let mut page = vec![0; self.page_size as usize];
        for pgno in 1..=self.file.metadata()?.len() / u64::from(self.page_size) {
            self.file.read_exact_at(&mut page, self.bytes())?;
            self.sums.push(page_checksum(pgno as u32, &page));
        }
        Ok(())
    }

    /// Adds a page to the run. The run is written out first if it is full, or if the page does not directly follow it.
    pub fn write(&mut self, pgno: u32, page: &[u8]) -> io::Result<()> {
        let offset = u64::from(pgno - 1) * u64::from(self.page_size);
        if offset != self.run_offset + self.run.len() as u64 || self.run.len() >= RUN_BYTES_MAX {
            self.write_run()?;
            self.run_offset = offset;
        }
        self.run.extend_from_slice(page);
        self.sums.resize(self.sums.len().max(pgno as usize), Checksum(0));
        self.sums[pgno as usize - 1] = page_checksum(pgno, page);
        Ok(())
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.write_run().and_then(|()| self.join_writer()).map(drop)
    }

    /// Writes the buffered pages: a short run directly, and a full one on another thread.
    fn write_run(&mut self) -> io::Result<()> {
        let spare = self.join_writer()?;
        if self.run.len() < RUN_BYTES_MAX {
            return self.file.write_all_at(&self.run, self.run_offset).map(|()| self.run.clear());
        }
        let file = self.file.try_clone()?;
        let mut run = std::mem::replace(&mut self.run, spare);
        let offset = self.run_offset;
        self.writer = Some(thread::Builder::new().spawn(move || {
            file.write_all_at(&run, offset)?;
            // Linux begins to write these pages now (`generic_fadvise`, mm/fadvise.c), so the last sync has little
            // left.
            let _ = fadvise(&file, offset, NonZeroU64::new(run.len() as u64), Advice::DontNeed);
            run.clear();
            Ok(run)
        })?);
        Ok(())
    }

    /// Waits for the writing thread, if there is one, and returns an empty buffer.
    fn join_writer(&mut self) -> io::Result<Vec<u8>> {
        let Some(writer) = self.writer.take() else { return Ok(Vec::new()) };
        writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub fn resize(&mut self, pages: u32) -> io::Result<()> {
        self.flush()?;
        self.sums.resize(pages as usize, Checksum(0));
        self.file.set_len(self.bytes())
    }

    /// The checksum of the database: the XOR of those of its pages, without SQLite's lock page.
    pub fn checksum(&self) -> Checksum {
        let sums = (1..).zip(&self.sums).filter(|(pgno, _)| *pgno != lock_page(self.page_size));
        sums.fold(Checksum(0), |total, (_, sum)| total.toggle(*sum))
    }
}
