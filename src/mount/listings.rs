//! The state of the directory listings that programs are reading with `readdir`.
//!
//! Each open directory handle has a [`Listing`], from which the handlers of READDIR take their answers. A listing begins
//! with a *head* (`.`, `..`, the files of databases, and generated files). The other names come from the *tree*, the
//! replicated store of directories and ordinary files. They are read in batches, in the order of the names, and only as
//! far as the program has asked. So each name that stays in the directory is listed exactly once, whatever else changes.
//!
//! All entries that were read are kept in an [`EntryStore`], because a program may return to any offset (`seekdir(3)`),
//! even if that name is gone. Unless they fit into one answer, they are kept in a file. There they take no memory, and
//! the next daemon finds them if this one restarts while the mount stays.
//!
//! A *position* is a byte position in the store. An *offset* is the number that a program gets with each entry, and
//! passes back to continue after that entry. Its lower 32 bits are the entry's position. Its upper bits are a hash of
//! the entry's name, by which the entry can be found again if the store was lost.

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

/// The offset after the last name. It is the highest possible one, because the kernel treats offsets as signed.
pub(super) const END: u64 = i64::MAX.cast_unsigned();

/// When a listing has more than this many bytes in memory, it writes them to its file.
const MEMORY_BYTES_MAX: usize = 256 << 10;

/// A stored entry begins with the inode number (8 bytes), the kind of file, the section and the length of the name (one
/// byte each). The name follows.
const ENTRY_HEADER_BYTES: usize = 11;
const ENTRY_BYTES_MAX: u64 = ENTRY_HEADER_BYTES as u64 + 255;

/// A mode has the kind of file (`S_IFMT`) in the bits from this one upwards. Only those are stored.
const KIND_SHIFT: u32 = 12;

/// One name of a listing.
pub(super) struct ListingEntry {
    pub inode: INodeNo,
    pub kind: FileType,
    pub name: OsString,
}

/// The directory that a listing is read from. All calls block.
pub(super) trait ListingSource {
    /// Returns the entries that come first, in any order. They replace the tree's entries of the same names.
    fn head(&self) -> Result<Vec<ListingEntry>>;

    /// Returns the name that sorts last among the directory's names in the tree.
    fn last_name(&self) -> Result<Vec<u8>>;

    /// Returns the tree's next entries whose names are above `after` and at most `last`. The second value is the `after`
    /// for the next batch, or `None` if this batch is the last.
    fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<ListingEntry>, Option<Vec<u8>>)>;
}

/// The part of a listing that an entry belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Head,
    Tree,
}

/// An entry that was read back from an [`EntryStore`], with the position of its first byte there.
struct StoredEntry {
    position: u64,
    section: Section,
    entry: ListingEntry,
}

impl StoredEntry {
    /// Encodes an entry at the end of `buffer`.
    fn append(entry: &ListingEntry, section: Section, buffer: &mut Vec<u8>) {
        buffer.extend(entry.inode.0.to_le_bytes());
        buffer.extend([
            (entry.kind.mode() >> KIND_SHIFT) as u8,
            section as u8,
            entry.name.len() as u8,
        ]);
        buffer.extend(entry.name.as_bytes());
    }

    /// Decodes the next entry. Returns `None` if no whole entry begins here.
    fn read(reader: &mut impl Read, position: u64) -> io::Result<Option<Self>> {
        let mut decode = || -> io::Result<_> {
            let mut header = [0; ENTRY_HEADER_BYTES];
            reader.read_exact(&mut header)?;
            let [inode @ .., kind, section, len] = header;
            let mut name = vec![0; len.into()];
            reader.read_exact(&mut name)?;
            let inode = INodeNo(u64::from_le_bytes(inode));
            let section =
                if section == Section::Head as u8 { Section::Head } else { Section::Tree };
            Ok(FileType::from_mode(u32::from(kind) << KIND_SHIFT).map(|kind| {
                let entry = ListingEntry { inode, kind, name: OsString::from_vec(name) };
                Self { position, section, entry }
            }))
        };
        match decode() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            decoded => decoded,
        }
    }

    /// Returns the position of the next entry.
    fn end(&self) -> u64 {
        self.position + (ENTRY_HEADER_BYTES + self.entry.name.len()) as u64
    }

    /// Returns the hash of the name that forms the upper half of the offset. Its range is chosen so that an offset is
    /// neither 0 nor [`END`].
    fn name_hash(&self) -> u64 {
        // `Subject::key` only serves as a hash function here, so its directory id is a dummy.
        let hash = Subject::Name(0, self.entry.name.as_bytes()).key();
        1 + hash % ((END >> 32) - 1)
    }

    /// Returns the offset with which a program continues after this name. The position fits into the lower half,
    /// because even the largest possible tree has less than 4 GiB of names.
    fn offset(&self) -> u64 {
        self.name_hash() << 32 | self.position
    }
}

/// The encoded entries of one listing: first those in its file, and then those in memory.
struct EntryStore {
    path: PathBuf,
    /// The number of valid bytes in the file.
    file_bytes: u64,
    /// The bytes that follow those in the file.
    in_memory: Vec<u8>,
}

impl EntryStore {
    fn bytes(&self) -> u64 {
        self.file_bytes + self.in_memory.len() as u64
    }

    /// Iterates over the entries from this byte position on.
    fn starting_at(
        &self,
        mut position: u64,
    ) -> io::Result<impl Iterator<Item = io::Result<StoredEntry>>> {
        let mut reader: Box<dyn Read + '_> = if position < self.file_bytes {
            let mut file = File::open(&self.path)?;
            file.seek(SeekFrom::Start(position))?;
            let from_file = BufReader::new(file.take(self.file_bytes - position));
            Box::new(from_file.chain(&self.in_memory[..]))
        } else {
            let start = (position - self.file_bytes) as usize;
            Box::new(self.in_memory.get(start..).unwrap_or_default())
        };
        Ok(std::iter::from_fn(move || {
            let next = StoredEntry::read(&mut reader, position).transpose()?;
            if let Ok(stored) = &next {
                position = stored.end();
            }
            Some(next)
        }))
    }

    /// Moves the entries in memory to the file. If the write fails they stay in memory, so that a full disk can still
    /// be listed and cleared.
    fn write_to_file(&mut self) {
        let write = || {
            if let Some(directory) = self.path.parent() {
                fs::create_dir_all(directory)?;
            }
            let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
            let written = file.write_all_at(&self.in_memory, self.file_bytes);
            if written.is_err() {
                // Cut off a partial write.
                file.set_len(self.file_bytes)?;
            }
            written
        };
        if !self.in_memory.is_empty() && write().is_ok() {
            self.file_bytes += self.in_memory.len() as u64;
            self.in_memory = Vec::new();
        }
    }
}

/// How far a listing has read its directory.
enum Progress {
    /// Nothing has been read. Reading starts only at the first READDIR, because SQLite opens the directory for each
    /// journal only to sync it.
    Unread,
    /// The previous daemon has opened the handle, and may have left a file with entries.
    Inherited,
    /// The head is stored, and the tree is being read in batches.
    Reading {
        /// The names of the head, which are skipped when the tree has them too.
        head: HashSet<OsString>,
        /// The name after which the next batch begins.
        after: Vec<u8>,
        /// The name that sorted last at the start. The listing ends there, so that a program which keeps adding names
        /// comes to an end.
        last: Vec<u8>,
    },
    Complete,
}

/// The listing of one open directory handle. Its methods block.
pub(super) struct Listing {
    entries: EntryStore,
    progress: Progress,
}

impl Listing {
    /// Returns the entries after `offset` that fit into an answer of `len` bytes, each with the offset at which to
    /// continue after it. `len_of` gives the size of an entry in the answer. Offset 0 starts a new listing.
    pub fn read(
        &mut self,
        directory: &impl ListingSource,
        offset: u64,
        len: u32,
        len_of: fn(&OsStr) -> usize,
    ) -> Result<Vec<(ListingEntry, u64)>> {
        let start = if offset == 0 {
            self.rewind();
            0
        } else {
            self.position_after(directory, offset)?
        };
        // An entry takes fewer bytes in the store than in an answer, so `len` bytes of the store fill the answer.
        self.read_ahead(directory, start + u64::from(len))?;
        let mut answer = Vec::new();
        let mut answer_bytes = 0;
        for stored in self.entries.starting_at(start)? {
            let stored = stored?;
            answer_bytes += len_of(&stored.entry.name);
            if answer_bytes > len as usize {
                break;
            }
            let is_last =
                matches!(self.progress, Progress::Complete) && stored.end() == self.entries.bytes();
            let next_offset = if is_last { END } else { stored.offset() };
            answer.push((stored.entry, next_offset));
        }
        let fits_first_answer =
            offset == 0 && answer.last().is_some_and(|(_, next_offset)| *next_offset == END);
        if !fits_first_answer {
            self.entries.write_to_file();
        }
        Ok(answer)
    }

    /// Whether the listing may have a file, which [`Self::rewind`] removes.
    pub fn has_file(&self) -> bool {
        self.entries.file_bytes > 0 || matches!(self.progress, Progress::Inherited)
    }

    /// Discards all entries that were read.
    pub fn rewind(&mut self) {
        if self.has_file() {
            // If this fails, `Listings::clear` removes the file before the next mount.
            let _ = fs::remove_file(&self.entries.path);
        }
        self.entries.file_bytes = 0;
        self.entries.in_memory.clear();
        self.progress = Progress::Unread;
    }

    /// Returns the position in the store that follows the entry with this offset. If the offset comes from a listing
    /// that was lost, or from another one, the entry is searched by the hash of its name. That fails with ESTALE if the
    /// name is gone.
    fn position_after(&mut self, directory: &impl ListingSource, offset: u64) -> Result<u64> {
        // Normally the entry is at the position that the offset names.
        let position = offset & u64::from(u32::MAX);
        self.read_ahead(directory, position + ENTRY_BYTES_MAX)?;
        if let Some(stored) = self.entries.starting_at(position)?.next().transpose()?
            && stored.offset() == offset
        {
            return Ok(stored.end());
        }
        // Otherwise read the whole directory, and search it.
        self.read_ahead(directory, u64::MAX)?;
        for stored in self.entries.starting_at(0)? {
            let stored = stored?;
            if stored.name_hash() == offset >> 32 {
                return Ok(stored.end());
            }
        }
        let why = "the place in the listing of this directory is no longer known; list it again";
        Err(FileError::refused(libc::ESTALE, why))
    }

    /// Reads the directory until the store has this many bytes, or all its names.
    fn read_ahead(&mut self, directory: &impl ListingSource, bytes: u64) -> Result<()> {
        while self.entries.bytes() < bytes {
            match &mut self.progress {
                Progress::Unread => self.begin(directory)?,
                Progress::Inherited => self.resume(directory)?,
                Progress::Reading { head, after, last } => {
                    let (entries, next) = directory.batch(after, last)?;
                    for entry in entries.iter().filter(|entry| !head.contains(&entry.name)) {
                        StoredEntry::append(entry, Section::Tree, &mut self.entries.in_memory);
                    }
                    match next {
                        Some(next) => *after = next,
                        None => self.progress = Progress::Complete,
                    }
                }
                Progress::Complete => break,
            }
            if self.entries.in_memory.len() > MEMORY_BYTES_MAX {
                self.entries.write_to_file();
            }
        }
        Ok(())
    }

    /// Starts a listing: stores its head, without duplicate names, and fixes the name at which it ends.
    fn begin(&mut self, directory: &impl ListingSource) -> Result<()> {
        let last = directory.last_name()?;
        let mut head = HashSet::new();
        for entry in directory.head()? {
            if head.insert(entry.name.clone()) {
                StoredEntry::append(&entry, Section::Head, &mut self.entries.in_memory);
            }
        }
        self.progress = Progress::Reading { head, after: Vec::new(), last };
        Ok(())
    }

    /// Takes over the file that the previous daemon has left, and continues after its last whole entry.
    fn resume(&mut self, directory: &impl ListingSource) -> Result<()> {
        let last = directory.last_name()?;
        let path = self.entries.path.clone();
        let file_bytes = fs::metadata(&path).map_or(0, |file| file.len());
        // Rebuild the state of `Progress::Reading` from the entries in the file.
        let inherited = EntryStore { path, file_bytes, in_memory: Vec::new() };
        let mut head = HashSet::new();
        let mut after = Vec::new();
        let mut valid_bytes = 0;
        for stored in inherited.starting_at(0)? {
            let stored = stored?;
            valid_bytes = stored.end();
            match stored.section {
                Section::Head => _ = head.insert(stored.entry.name),
                Section::Tree => after = stored.entry.name.into_vec(),
            }
        }
        // The previous daemon may have been killed in the middle of a write.
        if valid_bytes < file_bytes {
            File::options().write(true).open(&self.entries.path)?.set_len(valid_bytes)?;
        }
        self.entries.file_bytes = valid_bytes;
        self.progress = if valid_bytes == 0 {
            Progress::Unread
        } else {
            Progress::Reading { head, after, last }
        };
        Ok(())
    }
}

/// The listings of all open directory handles.
pub(super) struct Listings {
    /// The directory that has the file of each listing, which is named after its handle.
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
        let entries = EntryStore { path, file_bytes: 0, in_memory: Vec::new() };
        Arc::new(Mutex::new(Listing { entries, progress }))
    }

    pub fn open(&self, handle: FileHandle) {
        self.open.lock().insert(handle.0, self.listing(handle, Progress::Unread));
    }

    /// Returns the listing of a handle. An unknown handle was opened under the previous daemon.
    pub fn for_handle(&self, handle: FileHandle) -> Arc<Mutex<Listing>> {
        let inherited = || self.listing(handle, Progress::Inherited);
        Arc::clone(self.open.lock().entry(handle.0).or_insert_with(inherited))
    }

    /// Forgets the handle, and returns its listing. If that has a file, the caller removes it with [`Listing::rewind`].
    pub fn close(&self, handle: FileHandle) -> Arc<Mutex<Listing>> {
        let listing = self.open.lock().remove(&handle.0);
        listing.unwrap_or_else(|| self.listing(handle, Progress::Inherited))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeSet;

    use super::*;

    const HANDLE: FileHandle = FileHandle(7);
    const BATCH: usize = 10;

    /// A directory whose names are numbers. Its head is the name 0050.
    struct Numbers {
        names: RefCell<BTreeSet<String>>,
        rows_read: Cell<usize>,
    }

    fn numbers(count: usize) -> Numbers {
        let names = RefCell::new((0..count).map(|number| format!("{number:04}")).collect());
        Numbers { names, rows_read: Cell::new(0) }
    }

    fn entry(name: &str) -> ListingEntry {
        ListingEntry { inode: INodeNo(9), kind: FileType::RegularFile, name: name.into() }
    }

    impl ListingSource for Numbers {
        fn head(&self) -> Result<Vec<ListingEntry>> {
            Ok(vec![entry("0050")])
        }

        fn last_name(&self) -> Result<Vec<u8>> {
            Ok(self.names.borrow().last().cloned().unwrap_or_default().into())
        }

        fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<ListingEntry>, Option<Vec<u8>>)> {
            let all = self.names.borrow();
            let within =
                all.iter().filter(|name| after < name.as_bytes() && name.as_bytes() <= last);
            let names: Vec<_> = within.take(BATCH).collect();
            self.rows_read.set(self.rows_read.get() + names.len());
            let next = names.get(BATCH - 1).map(|name| name.as_bytes().to_vec());
            Ok((names.into_iter().map(|name| entry(name)).collect(), next))
        }
    }

    /// Reads one answer, which has room for four names.
    fn read(listings: &Listings, numbers: &Numbers, offset: u64) -> Result<Vec<(String, u64)>> {
        let part = listings.for_handle(HANDLE).lock().read(numbers, offset, 128, |_| 32)?;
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
