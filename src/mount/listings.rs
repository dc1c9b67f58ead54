//! The directory listings that programs are reading.
//!
//! A listing is read from its directory in batches, in the order of the names, and only as far as the program has asked.
//! So each name that stays is in it once, whatever else changes. What was read is kept, because a program may come back to
//! any offset (`seekdir(3)`), also when that name is gone. Unless it fits into one answer, it is kept in a file, where it
//! takes no memory and where the next daemon finds it.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use litefs_py_files::{FileError, Subject};
use litefs_py_fuse::{FileHandle, FileType, INodeNo};

type Result<T> = std::result::Result<T, FileError>;

/// The offset behind the last name. The kernel takes offsets for signed numbers.
pub(super) const END: u64 = i64::MAX.cast_unsigned();

/// A listing that is read far ahead goes to its file in parts of this size.
const UNSTORED_BYTES_MAX: usize = 256 << 10;

/// A record has the inode number, the kind of file, the section and the length of the name, and then the name.
const RECORD_HEAD_BYTES: usize = 11;
const RECORD_BYTES_MAX: u64 = RECORD_HEAD_BYTES as u64 + 255;

pub(super) struct Entry {
    pub inode: INodeNo,
    pub kind: FileType,
    pub name: OsString,
}

/// What a listing is read from. All calls block.
pub(super) trait Directory {
    /// The names that come first, in any order, whether the tree has them or not.
    fn head(&self) -> Result<Vec<Entry>>;

    /// The name that the tree sorts last.
    fn last_name(&self) -> Result<Vec<u8>>;

    /// The tree's next names behind `after` and up to `last`, and where the next batch begins if there is one.
    fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<Entry>, Option<Vec<u8>>)>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Head,
    Tree,
}

/// An entry as it is kept, and the position of its first byte.
struct Record {
    position: u64,
    section: Section,
    entry: Entry,
}

impl Record {
    fn append(entry: &Entry, section: Section, to: &mut Vec<u8>) {
        to.extend(entry.inode.0.to_le_bytes());
        to.extend([(entry.kind.mode() >> 12) as u8, section as u8, entry.name.len() as u8]);
        to.extend(entry.name.as_bytes());
    }

    /// Returns `None` if no whole record begins here.
    fn read(from: &mut impl Read, position: u64) -> io::Result<Option<Self>> {
        let mut read = || -> io::Result<_> {
            let mut head = [0; RECORD_HEAD_BYTES];
            from.read_exact(&mut head)?;
            let [inode @ .., kind, section, len] = head;
            let mut name = vec![0; len.into()];
            from.read_exact(&mut name)?;
            let inode = INodeNo(u64::from_le_bytes(inode));
            let section =
                if section == Section::Head as u8 { Section::Head } else { Section::Tree };
            Ok(FileType::of(u32::from(kind) << 12).map(|kind| {
                let entry = Entry { inode, kind, name: OsString::from_vec(name) };
                Self { position, section, entry }
            }))
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read,
        }
    }

    fn end(&self) -> u64 {
        self.position + (RECORD_HEAD_BYTES + self.entry.name.len()) as u64
    }

    /// The upper half of its offset, by which the name is recognised. With it, an offset is neither 0 nor [`END`].
    fn mark(&self) -> u64 {
        1 + Subject::Name(0, self.entry.name.as_bytes()).key() % ((END >> 32) - 1)
    }

    /// The offset with which a program goes on behind this name. The names of a full tree take less than 4 GiB.
    fn offset(&self) -> u64 {
        self.mark() << 32 | self.position
    }
}

/// The records of one listing: first those in its file, and then those in memory.
struct Records {
    path: PathBuf,
    stored_bytes: u64,
    unstored: Vec<u8>,
}

impl Records {
    fn bytes(&self) -> u64 {
        self.stored_bytes + self.unstored.len() as u64
    }

    fn starting_at(
        &self,
        mut position: u64,
    ) -> io::Result<impl Iterator<Item = io::Result<Record>>> {
        let mut reader: Box<dyn Read + '_> = if position < self.stored_bytes {
            let mut file = File::open(&self.path)?;
            file.seek(SeekFrom::Start(position))?;
            let stored = BufReader::new(file.take(self.stored_bytes - position));
            Box::new(stored.chain(&self.unstored[..]))
        } else {
            Box::new(
                self.unstored.get((position - self.stored_bytes) as usize..).unwrap_or_default(),
            )
        };
        Ok(std::iter::from_fn(move || {
            let record = Record::read(&mut reader, position).transpose()?;
            Some(record.inspect(|record| position = record.end()))
        }))
    }

    /// What cannot be written stays in memory, so that a full disk can be listed and cleared.
    fn store(&mut self) {
        let write = || {
            self.path.parent().map(fs::create_dir_all).transpose()?;
            let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
            file.write_all_at(&self.unstored, self.stored_bytes).or_else(|error| {
                file.set_len(self.stored_bytes)?;
                Err(error)
            })
        };
        if !self.unstored.is_empty() && write().is_ok() {
            self.stored_bytes += std::mem::take(&mut self.unstored).len() as u64;
        }
    }
}

enum Progress {
    /// SQLite opens the directory for each journal only to sync it.
    Unread,
    /// The previous daemon has opened it.
    Inherited,
    /// It ends with the name that was the last one at the start, so that a program which adds names comes to an end.
    Reading {
        head: HashSet<OsString>,
        after: Vec<u8>,
        last: Vec<u8>,
    },
    Complete,
}

/// The listing of one handle. All calls block.
pub(super) struct Listing {
    records: Records,
    progress: Progress,
}

impl Listing {
    /// The entries behind `offset` that fit into `len` bytes, each with the offset behind it. Offset 0 begins anew.
    pub fn read(
        &mut self,
        directory: &impl Directory,
        offset: u64,
        len: u32,
        len_of: fn(&OsStr) -> usize,
    ) -> Result<Vec<(Entry, u64)>> {
        let start = if offset == 0 {
            self.rewind();
            0
        } else {
            self.position_behind(directory, offset)?
        };
        // A record is shorter than its entry in an answer.
        self.read_ahead(directory, start + u64::from(len))?;
        let mut part = Vec::new();
        let mut used = 0;
        for record in self.records.starting_at(start)? {
            let record = record?;
            used += len_of(&record.entry.name);
            if used > len as usize {
                break;
            }
            let is_last =
                matches!(self.progress, Progress::Complete) && record.end() == self.records.bytes();
            let offset = if is_last { END } else { record.offset() };
            part.push((record.entry, offset));
        }
        if offset > 0 || part.last().is_none_or(|(_, offset)| *offset != END) {
            self.records.store();
        }
        Ok(part)
    }

    pub fn has_file(&self) -> bool {
        self.records.stored_bytes > 0 || matches!(self.progress, Progress::Inherited)
    }

    /// Drops all that was read.
    pub fn rewind(&mut self) {
        if self.has_file() {
            // Best effort: the next new mount removes it.
            let _ = fs::remove_file(&self.records.path);
        }
        self.records.stored_bytes = 0;
        self.records.unstored.clear();
        self.progress = Progress::Unread;
    }

    /// An offset from a listing that is lost, or from another one, counts for as long as its name exists.
    fn position_behind(&mut self, directory: &impl Directory, offset: u64) -> Result<u64> {
        let position = offset & u64::from(u32::MAX);
        self.read_ahead(directory, position + RECORD_BYTES_MAX)?;
        let there = self.records.starting_at(position)?.next().transpose()?;
        if let Some(record) = there.filter(|record| record.offset() == offset) {
            return Ok(record.end());
        }
        self.read_ahead(directory, u64::MAX)?;
        for record in self.records.starting_at(0)? {
            let record = record?;
            if record.mark() == offset >> 32 {
                return Ok(record.end());
            }
        }
        let why = "the place in the listing of this directory is no longer known; list it again";
        Err(FileError::refused(libc::ESTALE, why))
    }

    /// Reads the directory until the records have this many bytes, or all its names.
    fn read_ahead(&mut self, directory: &impl Directory, bytes: u64) -> Result<()> {
        while self.records.bytes() < bytes {
            match &mut self.progress {
                Progress::Unread => self.begin(directory)?,
                Progress::Inherited => self.resume(directory)?,
                Progress::Reading { head, after, last } => {
                    let (entries, next) = directory.batch(after, last)?;
                    for entry in entries.iter().filter(|entry| !head.contains(&entry.name)) {
                        Record::append(entry, Section::Tree, &mut self.records.unstored);
                    }
                    match next {
                        Some(next) => *after = next,
                        None => self.progress = Progress::Complete,
                    }
                }
                Progress::Complete => break,
            }
            if self.records.unstored.len() > UNSTORED_BYTES_MAX {
                self.records.store();
            }
        }
        Ok(())
    }

    fn begin(&mut self, directory: &impl Directory) -> Result<()> {
        let last = directory.last_name()?;
        let mut head = HashSet::new();
        for entry in directory.head()? {
            if head.insert(entry.name.clone()) {
                Record::append(&entry, Section::Head, &mut self.records.unstored);
            }
        }
        self.progress = Progress::Reading { head, after: Vec::new(), last };
        Ok(())
    }

    /// Goes on behind the last whole record of the file.
    fn resume(&mut self, directory: &impl Directory) -> Result<()> {
        let last = directory.last_name()?;
        let path = self.records.path.clone();
        let stored_bytes = fs::metadata(&path).map_or(0, |file| file.len());
        let (mut head, mut after, mut end) = (HashSet::new(), Vec::new(), 0);
        for record in (Records { path, stored_bytes, unstored: Vec::new() }).starting_at(0)? {
            let record = record?;
            end = record.end();
            match record.section {
                Section::Head => drop(head.insert(record.entry.name)),
                Section::Tree => after = record.entry.name.into_vec(),
            }
        }
        if end < stored_bytes {
            File::options().write(true).open(&self.records.path)?.set_len(end)?;
        }
        self.records.stored_bytes = end;
        self.progress =
            if end == 0 { Progress::Unread } else { Progress::Reading { head, after, last } };
        Ok(())
    }
}

/// The listings by their handles.
pub(super) struct Listings {
    directory: PathBuf,
    open: Mutex<HashMap<u64, Arc<Mutex<Listing>>>>,
}

impl Listings {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, open: Mutex::default() }
    }

    /// Removes all files, before a new mount starts.
    pub fn clear(&self) -> io::Result<()> {
        if self.directory.exists() { fs::remove_dir_all(&self.directory) } else { Ok(()) }
    }

    fn listing(&self, handle: FileHandle, progress: Progress) -> Arc<Mutex<Listing>> {
        let path = self.directory.join(handle.0.to_string());
        let records = Records { path, stored_bytes: 0, unstored: Vec::new() };
        Arc::new(Mutex::new(Listing { records, progress }))
    }

    pub fn open(&self, handle: FileHandle) {
        self.open.lock().insert(handle.0, self.listing(handle, Progress::Unread));
    }

    pub fn of(&self, handle: FileHandle) -> Arc<Mutex<Listing>> {
        let inherited = || self.listing(handle, Progress::Inherited);
        Arc::clone(self.open.lock().entry(handle.0).or_insert_with(inherited))
    }

    /// Forgets the handle. The caller [rewinds](Listing::rewind) the listing if that has a file.
    pub fn close(&self, handle: FileHandle) -> Arc<Mutex<Listing>> {
        let known = self.open.lock().remove(&handle.0);
        known.unwrap_or_else(|| self.listing(handle, Progress::Inherited))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeSet;

    use super::*;

    const HANDLE: FileHandle = FileHandle(7);
    const BATCH: usize = 10;

    /// Its head is the name 0050.
    struct Numbers {
        names: RefCell<BTreeSet<String>>,
        rows_read: Cell<usize>,
    }

    fn numbers(count: usize) -> Numbers {
        let names = RefCell::new((0..count).map(|number| format!("{number:04}")).collect());
        Numbers { names, rows_read: Cell::new(0) }
    }

    fn entry(name: &str) -> Entry {
        Entry { inode: INodeNo(9), kind: FileType::RegularFile, name: name.into() }
    }

    impl Directory for Numbers {
        fn head(&self) -> Result<Vec<Entry>> {
            Ok(vec![entry("0050")])
        }

        fn last_name(&self) -> Result<Vec<u8>> {
            Ok(self.names.borrow().last().cloned().unwrap_or_default().into())
        }

        fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<Entry>, Option<Vec<u8>>)> {
            let all = self.names.borrow();
            let within =
                all.iter().filter(|name| after < name.as_bytes() && name.as_bytes() <= last);
            let names: Vec<_> = within.take(BATCH).collect();
            self.rows_read.set(self.rows_read.get() + names.len());
            let next = names.get(BATCH - 1).map(|name| name.as_bytes().to_vec());
            Ok((names.into_iter().map(|name| entry(name)).collect(), next))
        }
    }

    /// An answer has room for four names.
    fn read(listings: &Listings, numbers: &Numbers, offset: u64) -> Result<Vec<(String, u64)>> {
        let part = listings.of(HANDLE).lock().read(numbers, offset, 128, |_| 32)?;
        Ok(part
            .into_iter()
            .map(|(entry, next)| (entry.name.into_string().unwrap(), next))
            .collect())
    }

    #[test]
    fn the_first_names_cost_the_same_in_any_directory_and_a_short_listing_has_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let listings = Listings::new(directory.path().into());
        for (count, rows, files) in [(100, BATCH, 1), (9000, BATCH, 1), (3, 3, 0)] {
            let numbers = numbers(count);
            assert_eq!(read(&listings, &numbers, 0).unwrap().len(), 4);
            assert_eq!(numbers.rows_read.get(), rows);
            assert_eq!(fs::read_dir(&directory).unwrap().count(), files);
        }
    }

    #[test]
    fn each_name_comes_once_while_the_names_are_replaced_and_each_daemon_is_killed_in_a_write() {
        let directory = tempfile::tempdir().unwrap();
        let numbers = numbers(100);
        let expected = numbers.names.borrow().clone();
        let (mut listed, mut offset) = (Vec::new(), 0);
        while listed.len() < expected.len() {
            // The program takes only a part of each answer.
            let part = read(&Listings::new(directory.path().into()), &numbers, offset).unwrap();
            assert!(!part.is_empty());
            for (name, next) in part.into_iter().take(3) {
                let mut names = numbers.names.borrow_mut();
                assert!(names.remove(&name) && names.insert(format!("-{name}")));
                listed.push(name);
                offset = next;
            }
            let path = directory.path().join("7");
            fs::write(&path, [fs::read(&path).unwrap(), vec![1; 5]].concat()).unwrap();
        }
        listed.sort();
        assert_eq!(listed, Vec::from_iter(expected));
    }

    #[test]
    fn without_its_file_a_listing_goes_on_behind_the_same_name_or_fails() {
        let unwritable = || Listings::new("/dev/null/listings".into());
        let numbers = numbers(100);
        let listings = unwritable();
        let (name, offset) = read(&listings, &numbers, 0).unwrap().pop().unwrap();
        let next = |listings| read(listings, &numbers, offset).map(|part| part[0].0.clone());
        let later = [unwritable(), unwritable()];
        numbers.names.borrow_mut().remove("0000");
        assert_eq!((name.as_str(), next(&later[0]).unwrap().as_str()), ("0002", "0003"));
        numbers.names.borrow_mut().remove("0002");
        assert_eq!(next(&listings).unwrap(), "0003");
        assert_eq!(next(&later[1]).unwrap_err().errno(), libc::ESTALE);
    }
}
