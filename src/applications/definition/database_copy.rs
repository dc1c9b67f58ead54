//! The copy of a large SQLite database, which is a database of the mount already while its original is in use.
//!
//! Otherwise the mount would convert it when the application first opens it, which takes about as long as the copy did. The
//! original is read without SQLite and without a lock, so its application notices nothing. So a pass may mix several states.
//! Rule 195: the copy counts as exact only if the mount's checksum of it is that of the original.

use std::fs::Metadata;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;

use litefs_py_base::parallel::in_parallel;
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::tree::BLOCK_BYTES;
use litefs_py_store::{DatabaseHeader, LaterPages, PageWriter, SqliteFile, SqliteFileError};

/// A smaller database is converted in an instant.
const BYTES_MIN: u64 = 1 << 20;

/// A thread reads so much at once.
const SEGMENT_BYTES: usize = 16 * BLOCK_BYTES;

/// The files beside a database that its copy absorbs.
pub(super) const SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

pub(super) fn is_large_database(path: &Path, found: &Metadata) -> bool {
    found.is_file() && found.len() > BYTES_MIN && is_database(path)
}

pub(super) struct DatabaseCopy {
    from: PathBuf,
    to: PathBuf,
    /// Those of the blocks that the copy has, except for its first page.
    block_hashes: Vec<u64>,
    /// Its first page and its checksum, if the last pass has found it equal to the original.
    exact: Option<(Vec<u8>, LaterPages)>,
}

/// What a pass has read of the original.
struct Reading {
    file: SqliteFile,
    first_page: Vec<u8>,
    header: DatabaseHeader,
    block_hashes: Vec<u64>,
    checksum: LaterPages,
}

/// Reads so many bytes, unless the database ends first.
fn read(file: &SqliteFile, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; bytes];
    let len = file.read_at(offset, &mut buffer)?;
    buffer.truncate(len);
    Ok(buffer)
}

impl Reading {
    /// Returns `None` if the original is in the middle of a change.
    fn of(path: &Path, hasher: &RandomState, advance: &(dyn Fn(u64) + Sync)) -> Option<Self> {
        let file = SqliteFile::open(path).ok()?;
        let first_page = file.page(1).ok()?;
        let header = DatabaseHeader::parse(&first_page).ok();
        let header = header.filter(|header| header.page_size == file.page_size())?;
        let offsets: Vec<_> = (0..file.bytes()).step_by(SEGMENT_BYTES).collect();
        let read_segment = |offset: &u64| {
            let bytes = read(&file, *offset, SEGMENT_BYTES)?;
            advance(bytes.len() as u64);
            let hashes: Vec<_> = bytes.chunks(BLOCK_BYTES).map(|it| hasher.hash_one(it)).collect();
            io::Result::Ok((hashes, LaterPages::of(header.page_size, *offset, &bytes)))
        };
        let threads = available_parallelism().map_or(1, NonZero::get);
        let segments = in_parallel(threads, &offsets, read_segment).ok()?;
        let checksum = segments.iter().fold(LaterPages::NONE, |all, (_, sum)| all.and(*sum));
        let block_hashes = segments.into_iter().flat_map(|(hashes, _)| hashes).collect();
        Some(Self { file, first_page, header, block_hashes, checksum })
    }

    /// Whether it has all of one state of the original.
    fn is_complete(&self) -> bool {
        self.file.is_unchanged().unwrap_or(false)
            && self.file.ends_with_last_page().unwrap_or(false)
    }
}

impl DatabaseCopy {
    /// Whether the pages of this original can be copied into a database.
    pub fn is_possible(from: &Path) -> bool {
        match SqliteFile::open(from) {
            Ok(file) => {
                let header = file.page(1).ok().and_then(|page| DatabaseHeader::parse(&page).ok());
                header.is_some_and(|header| header.reserved == 0)
                    && file.ends_with_last_page().unwrap_or(false)
            }
            Err(error) => matches!(error, SqliteFileError::HotJournal(_)),
        }
    }

    /// Has the mount convert the ordinary copy `to`, which has blocks with these hashes and no file beside it. Its
    /// header may change even if this fails.
    pub fn convert(from: &Path, to: &Path, block_hashes: &[u64]) -> Result<Self, SqliteFileError> {
        PageWriter::even_out(to)?;
        PageWriter::begin(to)?.checksum()?;
        let block_hashes = block_hashes.to_vec();
        Ok(Self { from: from.to_owned(), to: to.to_owned(), block_hashes, exact: None })
    }

    pub fn is_exact(&self) -> bool {
        self.exact.is_some()
    }

    /// Writes the pages that have changed. After an error, the copy is of no use.
    pub fn pass(
        &mut self,
        hasher: &RandomState,
        advance: &(dyn Fn(u64) + Sync),
    ) -> Result<(), SqliteFileError> {
        let last = self.exact.take();
        let Some(mut reading) = Reading::of(&self.from, hasher, advance) else { return Ok(()) };
        let found = Some((reading.first_page.clone(), reading.checksum));
        if last == found && reading.block_hashes == self.block_hashes {
            self.exact = found.filter(|_| reading.is_complete());
            return Ok(());
        }
        let writer = PageWriter::begin(&self.to)?;
        if !writer.fits(&reading.header) {
            let why = "the page size or the journal mode of the original has changed".to_owned();
            return Err(SqliteFileError::Update { path: self.to.clone(), why });
        }
        for (number, hash) in reading.block_hashes.iter_mut().enumerate() {
            if self.block_hashes.get(number) != Some(hash) {
                let offset = (number * BLOCK_BYTES) as u64;
                let Ok(block) = read(&reading.file, offset, BLOCK_BYTES) else { return Ok(()) };
                writer.write(offset, &block)?;
                // It may have changed again.
                *hash = hasher.hash_one(&block[..]);
            }
        }
        writer.commit(reading.first_page.clone(), reading.file.pages())?;
        let is_equal = writer.checksum()? == reading.checksum;
        self.exact = found.filter(|_| is_equal && reading.is_complete());
        self.block_hashes = reading.block_hashes;
        Ok(())
    }
}
