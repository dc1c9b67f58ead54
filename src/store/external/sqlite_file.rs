//! Reads an SQLite database together with its WAL, without SQLite and without taking locks.
//!
//! This is for files that no node serves: a database to import, or one in the directory of a stopped node.
//! [`SqliteFile`] presents it as a new connection would see it, with the pages of the database file replaced by those
//! in committed frames of the WAL. It can compute the checksum, make a copy, or encode the database as an LTX file, the
//! format in which transactions are replicated. Only [`SqliteFile::absorb_wal`] writes to the original.
//!
//! Another program may write while the files are read. [`SqliteFile::is_unchanged`] detects that afterwards.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::fs;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::error::SqliteFileError;
use super::sqlite_check::{beside, is_hot, quick_check};
use crate::Progress;
use crate::files::bytes::{read_full, read_or_zeros};
use litefs_py_base::engine::JournalMode;
use litefs_py_base::{Checksum, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page, page_checksum};
use litefs_py_logic::sqlite::wal::{self, FRAME_HEADER_SIZE};
use litefs_py_logic::sqlite::{DatabaseHeader, FrameHeader, WalHeader, WalTip, header};

/// Bytes that are copied at once.
const COPY_BUFFER: usize = 1 << 20;

/// An open database file, with the committed frames of its WAL.
pub struct SqliteFile {
    path: PathBuf,
    wal: PathBuf,
    journal: PathBuf,
    main: File,
    /// The size and the times of the file and of its WAL when they were opened, or `None` for a missing file.
    stamps: [Option<FileStamp>; 2],
    /// The committed frames of the WAL, or `None` if it has none.
    frames: Option<CommittedFrames>,
    header: DatabaseHeader,
    pages: u32,
    /// Whether frames after a given offset of the WAL are ignored.
    has_wal_limit: bool,
}

/// Describes a database that [`SqliteFile::encode`] has written as the first transaction of a new history.
pub struct EncodedDatabase {
    /// The transaction number, which is 1, and the checksum of the database.
    pub position: Position,
    pub page_size: u32,
    pub pages: u32,
    pub mode: JournalMode,
}

impl SqliteFile {
    /// Opens a database with the WAL and the journal that SQLite would find beside it.
    ///
    /// # Errors
    /// The file is not a database, cannot be read, or has an unfinished transaction.
    pub fn open(path: &Path) -> Result<Self, SqliteFileError> {
        Self::open_parts(path, &beside(path, "-wal"), &beside(path, "-journal"))
    }

    /// Like [`Self::open`], for a WAL and a journal with other names. They need not exist.
    pub fn open_parts(path: &Path, wal: &Path, journal: &Path) -> Result<Self, SqliteFileError> {
        Self::open_until(path, wal, journal, None)
    }

    /// Like [`Self::open_parts`], but ignores the frames after `until`, which is the range of the WAL that one
    /// transaction has written. If the WAL was restarted since that transaction, all of its frames are ignored.
    pub fn open_until(
        path: &Path,
        wal: &Path,
        journal: &Path,
        until: Option<WalSpan>,
    ) -> Result<Self, SqliteFileError> {
        // Take the stamps first, so that `is_unchanged` notices every write from here on.
        let stamps = [stamp(path)?, stamp(wal)?];
        let main = File::open(path).map_err(SqliteFileError::io("open", path))?;
        let info = main.metadata().map_err(SqliteFileError::io("read", path))?;
        if !info.is_file() {
            let source = io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file");
            return Err(SqliteFileError::io("read", path)(source));
        }
        if is_hot(journal)? {
            return Err(SqliteFileError::HotJournal(journal.to_owned()));
        }
        let frames = CommittedFrames::read(wal, until)?;
        if info.len() == 0 && frames.is_none() {
            return Err(SqliteFileError::Empty(path.to_owned()));
        }

        // Read the database header. It is in page 1, of which the WAL may have a newer version.
        let mut header_bytes = vec![0; header::SIZE];
        if let Some(frames) = &frames
            && let Some(&frame) = frames.latest.get(&1)
        {
            let offset = wal::frame_offset(frames.tip.page_size, frame) + FRAME_HEADER_SIZE as u64;
            let read = frames.file.read_exact_at(&mut header_bytes, offset);
            read.map_err(SqliteFileError::io("read", wal))?;
        } else {
            let read = read_full(&main, 0, &mut header_bytes)
                .map_err(SqliteFileError::io("read", path))?;
            header_bytes.truncate(read);
        }
        let header = DatabaseHeader::parse(&header_bytes)
            .map_err(|source| SqliteFileError::NotADatabase { path: path.to_owned(), source })?;

        // Find the size of the database. If the WAL has a commit, its last frame (`tip`) has the size.
        let tip = frames.as_ref().map(|frames| frames.tip);
        if tip.is_some_and(|tip| tip.page_size != header.page_size) {
            let why = "its page size differs from that of the database beside it".to_owned();
            return Err(SqliteFileError::Damaged { path: wal.to_owned(), why });
        }
        let pages = tip.map_or_else(|| header.size_in_pages(info.len()), |tip| tip.pages);
        // A damaged header could name any size.
        let pages_there = info.len().div_ceil(u64::from(header.page_size))
            + frames.as_ref().map_or(0, |frames| frames.latest.len() as u64);
        if u64::from(pages) > pages_there {
            let why = format!("its header says {pages} pages, but it has only {pages_there}");
            return Err(SqliteFileError::Damaged { path: path.to_owned(), why });
        }
        let [path, wal, journal] = [path, wal, journal].map(Path::to_owned);
        let has_wal_limit = until.is_some();
        Ok(Self { path, wal, journal, main, stamps, frames, header, pages, has_wal_limit })
    }

    /// Whether nobody has written to the database since it was opened. If somebody has, what was
    /// read may mix two states.
    ///
    /// # Errors
    /// The files cannot be examined.
    pub fn is_unchanged(&self) -> Result<bool, SqliteFileError> {
        let now = [stamp(&self.path)?, stamp(&self.wal)?];
        Ok(now == self.stamps && !is_hot(&self.journal)?)
    }

    /// Whether the file ends where its header says. That counts as true if the WAL has a commit, because the next
    /// checkpoint then sets the size.
    ///
    /// # Errors
    /// The file cannot be examined.
    pub fn ends_with_last_page(&self) -> Result<bool, SqliteFileError> {
        let info = self.main.metadata().map_err(SqliteFileError::io("read", &self.path))?;
        Ok(self.frames.is_some() || info.len() == self.bytes())
    }

    /// Size of the database, in bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.header.page_size)
    }

    /// Reads from `offset`. Returns fewer bytes than the buffer has only at the end.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.bytes().saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = buffer.len().min(left);
        let buffer = buffer.get_mut(..len).unwrap_or_default();
        let Some(frames) = &self.frames else {
            read_or_zeros(&self.main, buffer, offset)?;
            return Ok(len);
        };
        let page_size = u64::from(self.header.page_size);
        // Read page by page, each from its last committed frame, or else from the database file.
        let mut done = 0;
        while done < len {
            let file_offset = offset + done as u64;
            let within = file_offset % page_size;
            let part = (page_size - within).min((len - done) as u64) as usize;
            let target = buffer.get_mut(done..done + part).unwrap_or_default();
            let pgno = (file_offset / page_size + 1) as u32;
            match frames.latest.get(&pgno) {
                Some(frame) => {
                    let begin = wal::frame_offset(self.header.page_size, *frame);
                    let begin = begin + FRAME_HEADER_SIZE as u64 + within;
                    let read = frames.file.read_exact_at(target, begin);
                    read.map_err(|error| {
                        let text = format!("{}: {error}", frames.path.display());
                        io::Error::new(error.kind(), text)
                    })?;
                }
                None => read_or_zeros(&self.main, target, file_offset)?,
            }
            done += part;
        }
        Ok(len)
    }

    /// Reads the database from its first byte to its last.
    pub fn reader(&self) -> impl Read + '_ {
        Reader { database: self, offset: 0 }
    }

    /// Like [`Self::reader`], but owns the file.
    pub fn into_reader(self) -> impl Read + Send {
        Reader { database: self, offset: 0 }
    }

    /// The page size in bytes.
    pub fn page_size(&self) -> u32 {
        self.header.page_size
    }

    /// Whether [`Self::open_until`] was given a limit, so that the end of the WAL is ignored.
    pub fn has_wal_limit(&self) -> bool {
        self.has_wal_limit
    }

    /// Whether the database is in WAL mode.
    pub fn is_wal(&self) -> bool {
        self.header.is_wal()
    }

    /// Size of the database, in pages.
    pub fn pages(&self) -> u32 {
        self.pages
    }

    /// The checksum of the database, as LTX and LiteFS define it: the XOR (`toggle`) of the checksums of its pages, with
    /// the top bit set.
    ///
    /// # Errors
    /// The database cannot be read.
    pub fn checksum(&self) -> Result<Checksum, SqliteFileError> {
        let mut sum = Checksum(Checksum::FLAG);
        self.each_page(|pgno, page| {
            sum = sum.toggle(page_checksum(pgno, page));
            Ok(())
        })?;
        Ok(sum)
    }

    /// Writes the database to `to` as an LTX file, which is the first transaction of a new database. `node` and
    /// `timestamp_ms` go into its header. `as_wal` switches the database to WAL mode; otherwise it keeps its journal
    /// mode.
    ///
    /// # Errors
    /// The database cannot be read, or `to` cannot be written.
    pub fn encode<W: Write>(
        &self,
        to: W,
        node: u64,
        timestamp_ms: i64,
        as_wal: bool,
        progress: Progress<'_>,
    ) -> Result<(W, EncodedDatabase), SqliteFileError> {
        let ltx = |source| SqliteFileError::Ltx { path: self.path.clone(), source };
        let header = Header {
            page_size: self.header.page_size,
            commit: self.pages,
            min_txid: Txid(1),
            max_txid: Txid(1),
            timestamp_ms,
            pre_apply: Checksum(0),
            node_id: node,
            wal: WalSpan::default(),
        };
        let mut encoder = Encoder::new(to, header).map_err(ltx)?;
        let mut sum = Checksum(Checksum::FLAG);
        let is_wal = as_wal || self.header.is_wal();
        self.each_page(|pgno, page| {
            let reported = progress(u64::from(pgno) * page.len() as u64, self.bytes());
            reported.map_err(SqliteFileError::io("read", &self.path))?;
            if pgno == 1 && is_wal {
                // File format 1.3.3: read and write version 2, as SQLite sets them for WAL mode.
                page.iter_mut().skip(18).take(2).for_each(|version| *version = 2);
            }
            sum = sum.toggle(page_checksum(pgno, page));
            encoder.page(pgno, page).map_err(ltx)
        })?;
        let (to, _trailer) = encoder.finish(sum).map_err(ltx)?;
        let encoded = EncodedDatabase {
            position: Position { txid: Txid(1), checksum: sum },
            page_size: self.header.page_size,
            pages: self.pages,
            mode: if is_wal { JournalMode::Wal } else { JournalMode::Rollback },
        };
        Ok((to, encoded))
    }

    /// Copies the database, with the transactions of its WAL, to a new file and syncs it. Then
    /// reads the copy and compares its checksum with `expected`. `check` also lets SQLite check the
    /// copy.
    ///
    /// # Errors
    /// The copy could not be written, or is not what it should be.
    pub fn copy_to(
        &self,
        to: &Path,
        expected: Checksum,
        check: bool,
    ) -> Result<Checksum, SqliteFileError> {
        let file = File::create_new(to).map_err(SqliteFileError::io("make", to))?;
        let mut writer = BufWriter::with_capacity(COPY_BUFFER, &file);
        let mut reader = io::BufReader::with_capacity(COPY_BUFFER, self.reader());
        io::copy(&mut reader, &mut writer).map_err(SqliteFileError::io("write", to))?;
        writer.flush().map_err(SqliteFileError::io("write", to))?;
        drop(writer);
        file.sync_all().map_err(SqliteFileError::io("sync", to))?;
        // The copy has no WAL and no journal, so a path that does not exist stands for both.
        let none = to.with_extension("none");
        let sum = Self::open_parts(to, &none, &none)?.checksum()?;
        if sum != expected {
            let why =
                format!("the copy has the checksum {:016x} instead of {:016x}", sum.0, expected.0);
            return Err(SqliteFileError::Damaged { path: to.to_owned(), why });
        }
        if check {
            quick_check(to)?;
        }
        Ok(sum)
    }

    /// Writes the pages of the WAL into the file itself and removes the WAL, as a checkpoint would. It is for a copy
    /// that nobody else uses, and syncs nothing.
    ///
    /// # Errors
    /// The files cannot be read or written.
    pub fn absorb_wal(self) -> Result<Self, SqliteFileError> {
        if self.frames.is_none() {
            return Ok(self);
        }
        let writing = |error| SqliteFileError::io("write", &self.path)(error);
        let main = File::options().write(true).open(&self.path).map_err(writing)?;
        for pgno in self.pages_written_after_wal_offset(0) {
            let offset = u64::from(pgno - 1) * u64::from(self.header.page_size);
            main.write_all_at(&self.page(pgno)?, offset).map_err(writing)?;
        }
        main.set_len(self.bytes()).map_err(writing)?;
        std::fs::remove_file(&self.wal).map_err(SqliteFileError::io("remove", &self.wal))?;
        Self::open_parts(&self.path, &self.wal, &self.journal)
    }

    /// Where the last commit in the WAL ends, in bytes from the beginning of the WAL; 0 if there is
    /// none.
    pub fn wal_end(&self) -> u64 {
        self.frames.as_ref().map_or(0, CommittedFrames::end)
    }

    /// The pages that commits after this offset in the WAL have written, sorted. Leaves out the
    /// lock page and pages that a later commit cut off.
    pub fn pages_written_after_wal_offset(&self, offset: u64) -> Vec<u32> {
        let page_size = self.header.page_size;
        let is_wanted = |pgno: u32, frame: u32| {
            wal::frame_offset(page_size, frame) >= offset
                && pgno <= self.pages
                && pgno != lock_page(page_size)
        };
        let latest = self.frames.iter().flat_map(|frames| &frames.latest);
        let mut pages: Vec<u32> = latest
            .filter(|(pgno, frame)| is_wanted(**pgno, **frame))
            .map(|(pgno, _)| *pgno)
            .collect();
        pages.sort_unstable();
        pages
    }

    /// Reads one page.
    pub fn page(&self, pgno: u32) -> Result<Vec<u8>, SqliteFileError> {
        let page_size = self.header.page_size as usize;
        let mut page = vec![0; page_size];
        let offset = u64::from(pgno.saturating_sub(1)) * page_size as u64;
        self.read_at(offset, &mut page).map_err(SqliteFileError::io("read", &self.path))?;
        Ok(page)
    }

    /// Calls `each` with every page except the lock page, in order.
    pub fn each_page(
        &self,
        mut each: impl FnMut(u32, &mut [u8]) -> Result<(), SqliteFileError>,
    ) -> Result<(), SqliteFileError> {
        let page_size = self.header.page_size as usize;
        let lock = lock_page(self.header.page_size);
        let mut page = vec![0; page_size];
        for pgno in 1..=self.pages {
            let offset = u64::from(pgno - 1) * page_size as u64;
            self.read_at(offset, &mut page).map_err(SqliteFileError::io("read", &self.path))?;
            if pgno != lock {
                each(pgno, &mut page)?;
            }
        }
        Ok(())
    }
}

/// Reads a borrowed or an owned [`SqliteFile`] sequentially.
struct Reader<D> {
    database: D,
    offset: u64,
}

impl<D: Borrow<SqliteFile>> Read for Reader<D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.database.borrow().read_at(self.offset, buffer)?;
        self.offset += read as u64;
        Ok(read)
    }
}

fn stamp(path: &Path) -> Result<Option<FileStamp>, SqliteFileError> {
    FileStamp::for_path(path).map_err(SqliteFileError::io("read", path))
}

/// The committed frames of a WAL file, found as SQLite finds them when it recovers one. This takes 8 bytes of memory
/// for each page that the WAL holds.
struct CommittedFrames {
    file: File,
    path: PathBuf,
    /// The last committed frame of each page, by page number.
    latest: HashMap<u32, u32>,
    /// The end of the last commit.
    tip: WalTip,
}

impl CommittedFrames {
    /// Reads a WAL up to its last commit, or up to the end of `until`. Returns `None` if there is no commit, or if the
    /// WAL was restarted since `until` was written.
    fn read(path: &Path, until: Option<WalSpan>) -> Result<Option<Self>, SqliteFileError> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(SqliteFileError::io("open", path))?,
        };
        let mut reader = io::BufReader::with_capacity(1 << 20, &file);
        let mut head = [0; wal::HEADER_SIZE];
        if !fill(&mut reader, &mut head).map_err(SqliteFileError::io("read", path))? {
            return Ok(None);
        }
        let Ok(header) = WalHeader::parse(&head) else { return Ok(None) };
        if until.is_some_and(|until| until.salts() != header.salts.0) {
            return Ok(None);
        }
        let end = until.map_or(u64::MAX, |until| until.offset.saturating_add(until.size));
        // Walk along the frames. Those of a transaction count only once its commit frame has been read.
        let mut tip = header.tip();
        let mut committed = None;
        let mut latest = HashMap::new();
        let mut uncommitted = Vec::new();
        let mut frame = [0; FRAME_HEADER_SIZE];
        let mut page = vec![0; header.page_size as usize];
        loop {
            let reading = |error| SqliteFileError::io("read", path)(error);
            if !fill(&mut reader, &mut frame).map_err(reading)?
                || !fill(&mut reader, &mut page).map_err(reading)?
            {
                break;
            }
            let frame = FrameHeader::parse(&frame);
            // A frame with other salts or a wrong checksum ends the WAL.
            let Some(next) = tip.follow(&frame, &page) else { break };
            if wal::frame_offset(header.page_size, next.frame + 1) > end {
                break;
            }
            tip = next;
            uncommitted.push((frame.page, tip.frame));
            if frame.commit != 0 {
                latest.extend(uncommitted.drain(..));
                committed = Some(tip);
            }
        }
        drop(reader);
        Ok(committed.map(|tip| Self { file, path: path.to_owned(), latest, tip }))
    }

    /// Where the last commit ends, in bytes from the beginning of the WAL.
    fn end(&self) -> u64 {
        wal::frame_offset(self.tip.page_size, self.tip.frame + 1)
    }
}

/// Fills the buffer. Returns false if the file ends before that.
fn fill(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// The size, modification time and change time of a file. Any write changes one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileStamp {
    pub bytes: u64,
    /// The two times are in seconds and nanoseconds.
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    /// Reads the stamp of a file. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The file's attributes cannot be read.
    pub fn for_path(path: &Path) -> io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(found) => Ok(Some(Self {
                bytes: found.len(),
                modified: (found.mtime(), found.mtime_nsec()),
                changed: (found.ctime(), found.ctime_nsec()),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_examined_does_not_count_as_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("wal");
        assert_eq!(FileStamp::for_path(&path).unwrap(), None);
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert!(FileStamp::for_path(&path).is_err());
    }
}
