//! Keeps a replicated copy of a large SQLite database up to date while `app add` has not yet stopped the application.
//!
//! The replicated mount stores a copied database as an ordinary file, and *converts* it to a replicated database when
//! SQLite first opens it. That takes about as long as the copy did, and would add to the downtime. So the
//! [`Mirror`](super::mirror) that copies the directory converts it in advance, and each further *pass* writes the
//! changed pages in one transaction.
//!
//! The original is read without SQLite and without a lock, so its application notices nothing, but a pass may mix
//! several states. A copy therefore counts as *exact* only if the original did not change during the pass, and the
//! mount's checksum of the copy equals that of the original.

use std::fs::Metadata;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;

use litefs_py_base::parallel::in_parallel;
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::tree::BLOCK_BYTES;
use litefs_py_store::{
    ChecksumWithoutPage1, DatabaseHeader, PageWriter, SqliteFile, SqliteFileError,
};

/// Only databases above this size are converted in advance. A smaller one is converted in an instant.
const BYTES_MIN: u64 = 1 << 20;

/// How much of the original one thread reads at a time. A *block* of [`BLOCK_BYTES`] (64 KiB) is the unit in which
/// changes are detected and copied, and has a whole number of pages.
const SEGMENT_BYTES: usize = 16 * BLOCK_BYTES;

/// The suffixes of SQLite's files beside a database. A converted copy includes the commits of the original's WAL, so
/// these files are not copied.
pub(super) const SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

pub(super) fn is_large_database(path: &Path, metadata: &Metadata) -> bool {
    metadata.is_file() && metadata.len() > BYTES_MIN && is_database(path)
}

/// A converted database on the mount, and the original that it follows.
pub(super) struct DatabaseCopy {
    original: PathBuf,
    copy: PathBuf,
    /// The hash of each block of the original as it was last copied.
    block_hashes: Vec<u64>,
    /// The state of the original that the copy equals, if the previous pass has found the copy exact.
    exact_state: Option<Fingerprint>,
}

/// Identifies the content of a database. Page 1 is kept apart, because some counters in its header differ between the
/// original and its copy, so only the checksums of the other pages can be compared.
#[derive(PartialEq)]
struct Fingerprint {
    first_page: Vec<u8>,
    checksum: ChecksumWithoutPage1,
}

/// The hashes and the checksum from one reading of the whole original.
struct Scan {
    /// The open original, whose reads include the commits in its WAL.
    file: SqliteFile,
    first_page: Vec<u8>,
    header: DatabaseHeader,
    block_hashes: Vec<u64>,
    /// The checksum of all pages after the first.
    checksum: ChecksumWithoutPage1,
}

/// Reads `bytes` bytes at `offset`, or fewer if the database ends first.
fn read(file: &SqliteFile, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; bytes];
    let len = file.read_at(offset, &mut buffer)?;
    buffer.truncate(len);
    Ok(buffer)
}

impl Scan {
    /// Reads the original in parallel, and calls `advance` with the size of each segment, for the progress report.
    /// Returns `None` if it cannot be read, as happens in the middle of a change.
    fn read(path: &Path, hasher: &RandomState, advance: &(dyn Fn(u64) + Sync)) -> Option<Self> {
        let file = SqliteFile::open(path).ok()?;
        let first_page = file.page(1).ok()?;
        let header = DatabaseHeader::parse(&first_page).ok();
        let header = header.filter(|header| header.page_size == file.page_size())?;
        let offsets: Vec<_> = (0..file.bytes()).step_by(SEGMENT_BYTES).collect();
        let read_segment = |offset: &u64| {
            let bytes = read(&file, *offset, SEGMENT_BYTES)?;
            advance(bytes.len() as u64);
            let hashes: Vec<_> =
                bytes.chunks(BLOCK_BYTES).map(|block| hasher.hash_one(block)).collect();
            io::Result::Ok((
                hashes,
                ChecksumWithoutPage1::from_pages(header.page_size, *offset, &bytes),
            ))
        };
        let threads = available_parallelism().map_or(1, NonZero::get);
        let segments = in_parallel(threads, &offsets, read_segment).ok()?;
        let checksum =
            segments.iter().fold(ChecksumWithoutPage1::NONE, |all, (_, sum)| all.combine(*sum));
        let block_hashes = segments.into_iter().flat_map(|(hashes, _)| hashes).collect();
        Some(Self { file, first_page, header, block_hashes, checksum })
    }

    /// Whether the scan has seen one committed state: the original has not changed since it was opened, and has the size
    /// that its header says.
    fn is_consistent(&self) -> bool {
        self.file.is_unchanged().unwrap_or(false)
            && self.file.ends_with_last_page().unwrap_or(false)
    }
}

impl DatabaseCopy {
    /// Whether this original can be copied page by page. One with reserved bytes in its pages cannot. One with a hot
    /// journal is assumed to be in the middle of a transaction, so this returns true, and a later pass may succeed.
    pub fn is_possible(original: &Path) -> bool {
        match SqliteFile::open(original) {
            Ok(file) => {
                let header = file.page(1).ok().and_then(|page| DatabaseHeader::parse(&page).ok());
                header.is_some_and(|header| header.reserved == 0)
                    && file.ends_with_last_page().unwrap_or(false)
            }
            Err(error) => matches!(error, SqliteFileError::HotJournal(_)),
        }
    }

    /// Makes the mount convert the ordinary file `copy`, which was copied from `original`, and whose blocks have these
    /// hashes. It must have no journal or WAL beside it. Its header may change even if this fails.
    pub fn convert(
        original: &Path,
        copy: &Path,
        block_hashes: &[u64],
    ) -> Result<Self, SqliteFileError> {
        // If the original grew while it was copied, the header's page count is wrong, and SQLite would refuse the file.
        PageWriter::fix_page_count(copy)?;
        // Opening the file with SQLite triggers the conversion. The mount has a checksum only for a converted database,
        // so asking for it confirms that this has worked.
        PageWriter::begin(copy)?.checksum()?;
        let block_hashes = block_hashes.to_vec();
        Ok(Self {
            original: original.to_owned(),
            copy: copy.to_owned(),
            block_hashes,
            exact_state: None,
        })
    }

    /// Whether the previous pass has found the copy equal to one committed state of the original.
    pub fn is_exact(&self) -> bool {
        self.exact_state.is_some()
    }

    /// Writes the blocks that have changed since the previous pass. If the original cannot be read, this succeeds, but
    /// the copy is not exact. After an error, the copy is of no use.
    pub fn copy_changes(
        &mut self,
        hasher: &RandomState,
        advance: &(dyn Fn(u64) + Sync),
    ) -> Result<(), SqliteFileError> {
        // The copy counts as inexact from here on, so that each early return leaves it so.
        let previous_state = self.exact_state.take();
        let Some(mut scan) = Scan::read(&self.original, hasher, advance) else { return Ok(()) };
        let state = Fingerprint { first_page: scan.first_page.clone(), checksum: scan.checksum };

        // If the copy was exact and the original is still the same, there is nothing to write.
        if previous_state.as_ref() == Some(&state) && scan.block_hashes == self.block_hashes {
            self.exact_state = scan.is_consistent().then_some(state);
            return Ok(());
        }

        // Write the changed blocks in one SQLite transaction, which is rolled back if `writer` is dropped early.
        let writer = PageWriter::begin(&self.copy)?;
        if !writer.accepts_pages_of(&scan.header) {
            let why = "the page size or the journal mode of the original has changed".to_owned();
            return Err(SqliteFileError::Update { path: self.copy.clone(), why });
        }
        for (number, hash) in scan.block_hashes.iter_mut().enumerate() {
            if self.block_hashes.get(number) != Some(hash) {
                let offset = (number * BLOCK_BYTES) as u64;
                let Ok(block) = read(&scan.file, offset, BLOCK_BYTES) else { return Ok(()) };
                writer.write(offset, &block)?;
                // The block may have changed again since the scan, so record the hash of what was really written.
                *hash = hasher.hash_one(&block[..]);
            }
        }
        writer.commit(scan.first_page.clone(), scan.file.pages())?;

        let has_same_checksum = writer.checksum()? == scan.checksum;
        self.exact_state = (has_same_checksum && scan.is_consistent()).then_some(state);
        self.block_hashes = scan.block_hashes;
        Ok(())
    }
}
