//! Stores the page checksums of a large database in the file `sums`, so that a start need not read all pages.
//!
//! The checksum of a database is the XOR of those of its pages, which are in memory in a [`ChecksumTable`]. Each
//! transaction updates the table and this file, without a sync. The file is synced together with the database, before
//! the Raft log may drop a transaction. So after a power loss it is right as of that transaction, and replaying the Raft
//! log supplies the later ones. If the XOR is wrong after the replay all the same, the start falls back to reading all
//! pages ([`finish_recovery`]).
//!
//! A page that the disk has damaged meanwhile is found when an application reads it, or by the next scrub (the periodic
//! check of all pages).
//!
//! [`finish_recovery`]: super::History::finish_recovery

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::checksums::{ChecksumTable, Preview};
use super::files::bytes::remove_if_there;

/// Only databases with at least this many pages have a checksum file. That is 32 MB at the usual page size. Reading
/// fewer pages takes only milliseconds.
pub const PAGES_MIN: u32 = 8192;

const MAGIC: [u8; 8] = *b"lfpy-sum";
/// The length of the header: the magic number, the format's version, and the page size. Eight bytes per page follow.
const HEADER: usize = 16;
const VERSION: u32 = 1;

const NAME: &str = "sums";

/// The state of the checksum file. Unless it is `Missing`, it equals the table in memory.
#[derive(Debug, Default)]
pub enum ChecksumFile {
    #[default]
    Missing,
    /// The file exists, but is closed because nobody uses the database.
    Closed,
    Open(File),
}

fn header(page_size: u32) -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes(), &page_size.to_le_bytes()].concat()
}

/// Reads the checksums of the first `pages` pages. Returns `None` if there is no usable file.
pub fn load(directory: &Path, page_size: u32, pages: u32) -> Option<ChecksumTable> {
    if pages < PAGES_MIN {
        return None;
    }
    let bytes = std::fs::read(directory.join(NAME)).ok()?;
    let sums = bytes.strip_prefix(header(page_size).as_slice())?;
    let (sums, _) = sums.as_chunks::<8>();
    let mut sums: Vec<u64> = sums.iter().map(|sum| u64::from_le_bytes(*sum)).collect();
    // Replaying the Raft log supplies the checksums that are missing.
    sums.resize(pages as usize, 0);
    Some(ChecksumTable::from_sums(page_size, sums))
}

/// Creates the file anew, with all checksums of `table`.
fn write_all(path: &Path, table: &ChecksumTable) -> io::Result<File> {
    let file = File::create(path)?;
    let sums = table.sums().iter().flat_map(|sum| sum.to_le_bytes());
    let bytes: Vec<u8> = header(table.page_size()).into_iter().chain(sums).collect();
    file.write_all_at(&bytes, 0)?;
    Ok(file)
}

/// Writes the checksums that a transaction changed, with one write for each run of adjacent pages.
fn write_changed(file: &File, preview: &Preview) -> io::Result<()> {
    let offset_of = |pgno: u32| HEADER as u64 + u64::from(pgno - 1) * 8;
    for run in preview.sums().chunk_by(|(a, _), (b, _)| a + 1 == *b) {
        let bytes: Vec<u8> = run.iter().flat_map(|(_, sum)| sum.0.to_le_bytes()).collect();
        if let Some((first, _)) = run.first() {
            file.write_all_at(&bytes, offset_of(*first))?;
        }
    }
    let len = HEADER as u64 + u64::from(preview.pages) * 8;
    if file.metadata()?.len() == len { Ok(()) } else { file.set_len(len) }
}

impl ChecksumFile {
    /// Brings the file up to date after a transaction. `table` already includes the transaction, and `preview` has the
    /// checksums that it changed. `directory` returns the database's directory, and is called only if a path is needed.
    ///
    /// # Errors
    /// The file system reports an error. The file is then removed.
    pub fn adopt(
        &mut self,
        directory: &dyn Fn() -> PathBuf,
        table: &ChecksumTable,
        preview: &Preview,
        has_new_page_size: bool,
    ) -> io::Result<()> {
        let is_small = table.pages() < PAGES_MIN;
        let path = || directory().join(NAME);
        // `take` leaves the state `Missing`, which stays unless the write below succeeds. The order of the arms matters.
        let file = match std::mem::take(self) {
            Self::Missing if is_small => return Ok(()),
            // The database has shrunk below the limit.
            _ if is_small => return remove_if_there(&path()),
            Self::Open(file) if !has_new_page_size => Ok(file),
            Self::Closed if !has_new_page_size => {
                File::options().read(true).write(true).open(path())
            }
            // There is no file yet, or its checksums are for another page size.
            _ => write_all(&path(), table),
        };
        match file.and_then(|file| write_changed(&file, preview).map(|()| file)) {
            Ok(file) => *self = Self::Open(file),
            Err(error) => {
                remove_if_there(&path())?;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the file that must be synced before the metadata file says that the database is durable.
    pub fn to_sync(&self) -> io::Result<Option<File>> {
        match self {
            Self::Open(file) => file.try_clone().map(Some),
            Self::Missing | Self::Closed => Ok(None),
        }
    }
}
