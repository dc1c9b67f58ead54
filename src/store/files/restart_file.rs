//! A small memory-mapped file in which the daemon leaves the state of an open database for its successor.
//!
//! The FUSE mount outlives the daemon, so applications keep their files and locks while it restarts. The next daemon
//! reads what it needs to go on serving them from this file ([`RestartValue`]). The values are opaque bytes here. A
//! store into the mapping survives even if the process is killed at the next instruction. The file is never synced, and
//! is meaningless after a power loss.
//!
//! # Layout
//!
//! The file consists of 32-bit words, in regions of 32 KiB. Each value is double-buffered: a write goes to the older of
//! its two buffers, so that the other one is always complete. A buffer begins with an *item*, which is a sequence
//! number, a length, a checksum and the bytes. A reader takes the valid item with the later sequence number.
//!
//! Region 0 has the six buffers, two for each value. Only [`RestartValue::Users`], the list of the applications' open
//! files and locks, can outgrow its buffers. Its buffer 0 then continues in the regions 1, 3, 5 and so on, and its buffer
//! 1 in the regions 2, 4, 6.
//!
//! That list changes with every lock, and writing all of it each time would be slow. So the caller can append small
//! *changes* instead, each as a further item in the same buffer:
//!
//! ```text
//! | sequence 7, all users | sequence 7, a change | sequence 7, a change | free, or old items with other numbers |
//! ```

use std::io;
use std::ops::Range;
use std::path::Path;

use crc_fast::{CrcAlgorithm, Digest};
use parking_lot::Mutex;

use super::shm::{Shm, ShmView};
use litefs_py_logic::sqlite::IndexMemory;
use litefs_py_logic::sqlite::wal_index::REGION_SIZE;

/// 32-bit words of a region.
const REGION_WORDS: usize = REGION_SIZE / 4;

/// The number of words before the bytes of an item, which are the following three.
const ITEM_HEAD_WORDS: usize = 3;
const SEQUENCE_WORD: usize = 0;
/// The length of the item's bytes.
const LENGTH_WORD: usize = 1;
/// A checksum over the sequence number, the length and the bytes.
const CHECKSUM_WORD: usize = 2;

/// The appended changes may take as many words as the list of users does, plus this many. After that the whole list is
/// written again. So writing the list never costs more than the changes before it did.
const CHANGE_WORDS_MIN: usize = 1024;

/// A value in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartValue {
    /// The last transaction that was applied to the database.
    Progress,
    /// The transaction that was last proposed to the Raft log.
    Proposal,
    /// The open files and locks of applications. This value has no maximum length.
    Users,
}

/// What the previous daemon saved about the applications that have the database open, still encoded.
#[derive(Debug)]
pub struct InheritedRestartState {
    /// The open files and locks of the applications. It is empty if none has the database open.
    pub users: Vec<u8>,
    /// The changes that were appended to `users`, oldest first.
    pub changes_of_users: Vec<Vec<u8>>,
    /// The last transaction that the previous daemon proposed.
    pub proposal: Option<Vec<u8>>,
}

impl RestartValue {
    /// Where the two buffers of this value are in region 0. Each pair begins where the previous one ends.
    fn layout(self) -> Layout {
        match self {
            Self::Progress => Layout { start: 0, buffer_words: 256 },
            Self::Proposal => Layout { start: 512, buffer_words: 64 },
            Self::Users => Layout { start: 640, buffer_words: (REGION_WORDS - 640) / 2 },
        }
    }

    /// Translates the `index` of a word in buffer 0 or 1 to a region of the file and an index in that.
    fn locate(self, buffer: usize, index: usize) -> (usize, usize) {
        let Layout { start, buffer_words } = self.layout();
        let Some(beyond) = index.checked_sub(buffer_words) else {
            return (0, start + buffer * buffer_words + index);
        };
        // The buffer continues in further regions, which alternate between the two buffers.
        let first_region = 1 + buffer;
        (first_region + 2 * (beyond / REGION_WORDS), beyond % REGION_WORDS)
    }
}

/// The location of a value's two adjacent buffers.
struct Layout {
    /// The word at which the first buffer begins.
    start: usize,
    buffer_words: usize,
}

/// Where an item is: in one of the two buffers of a value, from the word `start` of that buffer on.
#[derive(Clone, Copy)]
struct Address {
    value: RestartValue,
    buffer: usize,
    start: usize,
}

/// An item that was read, and whose checksum is right.
#[derive(Default)]
struct Item {
    sequence: u32,
    buffer: usize,
    bytes: Vec<u8>,
}

/// The restart file of one open database.
pub struct RestartFile {
    /// The mapped file. It is no wal-index, but uses the same code for its regions.
    shm: Shm,
    writer: Mutex<Writer>,
}

/// The mapping, and what the next write has to know.
struct Writer {
    view: ShmView,
    /// Where the next change of the users can go. It is `None` if the whole list has to be written first.
    room: Option<Room>,
}

/// The free words of a buffer after the users and their changes.
struct Room {
    buffer: usize,
    words: Range<usize>,
}

impl RestartFile {
    /// Makes the file, which must not exist.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::new(Shm::create(path)?)
    }

    /// Opens the file that the previous daemon left.
    pub fn reopen(path: &Path) -> io::Result<Self> {
        Self::new(Shm::reopen(path)?)
    }

    fn new(shm: Shm) -> io::Result<Self> {
        let view = shm.view()?;
        Ok(Self { shm, writer: Mutex::new(Writer { view, room: None }) })
    }

    pub fn path(&self) -> &Path {
        self.shm.path()
    }

    /// Replaces a value, by writing the older of its two buffers.
    ///
    /// # Errors
    /// The disk is full. The previous value then stays.
    pub fn write(&self, value: RestartValue, bytes: &[u8]) -> io::Result<()> {
        let writer = &mut *self.writer.lock();
        if value == RestartValue::Users {
            writer.room = None;
        }
        let [first, second] = [0, 1].map(|buffer| sequence_in(&writer.view, value, buffer));
        let (older, last_sequence) = if is_newer(first, second) { (1, first) } else { (0, second) };
        let sequence = last_sequence.wrapping_add(1).max(1);
        let address = Address { value, buffer: older, start: 0 };
        let end = self.store(&mut writer.view, address, sequence, bytes)?;
        // An empty list means that no application has the database open. No change is appended to that.
        if value == RestartValue::Users && !bytes.is_empty() {
            let list_words = end;
            let change_words = list_words + CHANGE_WORDS_MIN;
            writer.room = Some(Room { buffer: older, words: end..end + change_words });
        }
        Ok(())
    }

    /// Appends a change to the list of users. Returns false if the caller has to write the whole list instead. No further
    /// change is accepted until it has.
    pub fn append(&self, change: &[u8]) -> bool {
        let Writer { view, room, .. } = &mut *self.writer.lock();
        let Some(Room { buffer, words }) = room.take() else { return false };
        if words.len() < item_words(change.len()) {
            return false;
        }
        // A change repeats the sequence number of the users before it. That distinguishes it from the old changes that
        // are still in this buffer.
        let sequence = sequence_in(view, RestartValue::Users, buffer);
        let address = Address { value: RestartValue::Users, buffer, start: words.start };
        let Ok(end) = self.store(view, address, sequence, change) else { return false };
        *room = Some(Room { buffer, words: end..words.end });
        true
    }

    /// Writes an item, and returns the word that follows it. Grows the file if necessary.
    fn store(
        &self,
        view: &mut ShmView,
        address: Address,
        sequence: u32,
        bytes: &[u8],
    ) -> io::Result<usize> {
        let Address { value, buffer, start } = address;
        let end = start + item_words(bytes.len());
        // Size the file as for buffer 1, whose regions come after those of buffer 0, so that it fits either buffer. The file
        // also has to have the word after the item, which `load` tests.
        let (last_region, _) = value.locate(1, end);
        if last_region >= view.regions() {
            *view = self.shm.grow(last_region + 1)?;
        }
        let store_word = |index: usize, word: u32| {
            let (region, in_region) = value.locate(buffer, start + index);
            view.store(region, in_region, word);
        };
        let (words, rest) = bytes.as_chunks::<4>();
        for (index, word) in words.iter().enumerate() {
            store_word(ITEM_HEAD_WORDS + index, u32::from_ne_bytes(*word));
        }
        if !rest.is_empty() {
            let mut word = [0; 4];
            word[..rest.len()].copy_from_slice(rest);
            store_word(ITEM_HEAD_WORDS + words.len(), u32::from_ne_bytes(word));
        }
        // The sequence number comes last, so this buffer stays the older one until the item is complete.
        store_word(CHECKSUM_WORD, checksum(sequence, bytes));
        store_word(LENGTH_WORD, bytes.len() as u32);
        store_word(SEQUENCE_WORD, sequence);
        Ok(end)
    }

    /// Reads the last version of a value that was written completely. Returns `None` if there is none.
    pub fn read(&self, value: RestartValue) -> Option<Vec<u8>> {
        newest(&self.writer.lock().view, value).map(|item| item.bytes)
    }

    /// Reads the users with their changes, and the last proposal.
    pub fn inherited(&self) -> InheritedRestartState {
        let proposal = self.read(RestartValue::Proposal);
        let view = &self.writer.lock().view;
        let users = newest(view, RestartValue::Users).unwrap_or_default();
        let start = item_words(users.bytes.len());
        let mut address = Address { value: RestartValue::Users, buffer: users.buffer, start };
        let mut changes_of_users = Vec::new();
        while let Some(change) = load(view, address)
            && change.sequence == users.sequence
        {
            address.start += item_words(change.bytes.len());
            changes_of_users.push(change.bytes);
        }
        InheritedRestartState { users: users.bytes, changes_of_users, proposal }
    }
}

/// The number of words that an item with so many bytes takes.
fn item_words(bytes: usize) -> usize {
    ITEM_HEAD_WORDS + bytes.div_ceil(4)
}

/// Reads the newer of the complete items with which the two buffers of a value begin.
fn newest(view: &ShmView, value: RestartValue) -> Option<Item> {
    let items =
        [0, 1].into_iter().filter_map(|buffer| load(view, Address { value, buffer, start: 0 }));
    items.reduce(
        |first, second| if is_newer(first.sequence, second.sequence) { first } else { second },
    )
}

/// Compares two sequence numbers of one value. 0 marks a buffer that was never written. The numbers of a busy database
/// wrap around within weeks, so they are compared by their distance (RFC 1982).
fn is_newer(sequence: u32, other: u32) -> bool {
    sequence != 0 && (other == 0 || sequence.wrapping_sub(other).cast_signed() > 0)
}

/// Reads an item. Returns `None` if none was written there, or if it is incomplete.
fn load(view: &ShmView, Address { value, buffer, start }: Address) -> Option<Item> {
    // Returns `None` beyond the end of the file.
    let load_word = |index: usize| {
        let (region, in_region) = value.locate(buffer, start + index);
        (region < view.regions()).then(|| view.load(region, in_region))
    };
    let sequence = load_word(SEQUENCE_WORD).filter(|sequence| *sequence != 0)?;
    let len = load_word(LENGTH_WORD)? as usize;
    // A length that reaches beyond the file is garbage. `store` makes sure that the word after a real item exists.
    load_word(item_words(len))?;
    let words = (ITEM_HEAD_WORDS..item_words(len)).filter_map(load_word).flat_map(u32::to_ne_bytes);
    let bytes: Vec<u8> = words.take(len).collect();
    let is_complete = load_word(CHECKSUM_WORD)? == checksum(sequence, &bytes);
    is_complete.then_some(Item { sequence, buffer, bytes })
}

/// Reads the sequence number with which a buffer begins.
fn sequence_in(view: &ShmView, value: RestartValue, buffer: usize) -> u32 {
    let (region, word) = value.locate(buffer, SEQUENCE_WORD);
    view.load(region, word)
}

fn checksum(sequence: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(&sequence.to_ne_bytes());
    digest.update(&(bytes.len() as u64).to_ne_bytes());
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_any_length_are_read_after_a_reopen() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("live");
        let file = RestartFile::create(&path).unwrap();
        assert_eq!(file.read(RestartValue::Users), None);
        for len in [0, 5, 15_000, 16_000, 200_000, 3] {
            let bytes: Vec<u8> = (0..len).map(|at: u32| at as u8 ^ len as u8).collect();
            file.write(RestartValue::Users, &bytes).unwrap();
            file.write(RestartValue::Progress, &len.to_ne_bytes()).unwrap();
            let other = RestartFile::reopen(&path).unwrap();
            assert_eq!(other.read(RestartValue::Users), Some(bytes), "{len}");
            assert_eq!(other.read(RestartValue::Progress), Some(len.to_ne_bytes().to_vec()));
            assert_eq!(other.read(RestartValue::Proposal), None);
        }
    }

    #[test]
    fn the_last_value_is_read_after_the_sequence_numbers_have_wrapped_around() {
        let directory = tempfile::tempdir().unwrap();
        let file = RestartFile::create(&directory.path().join("live")).unwrap();
        let address = Address { value: RestartValue::Progress, buffer: 0, start: 0 };
        file.store(&mut file.writer.lock().view, address, u32::MAX - 1, b"old").unwrap();
        for byte in 0..5 {
            file.write(RestartValue::Progress, &[byte]).unwrap();
            assert_eq!(file.read(RestartValue::Progress), Some(vec![byte]));
        }
    }

    #[test]
    fn a_partly_written_value_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let file = RestartFile::create(&directory.path().join("live")).unwrap();
        for bytes in [b"first", b"other"] {
            file.write(RestartValue::Users, bytes).unwrap();
        }
        // The process is killed after it has written one word of a third value over the first value.
        let (region, word) = RestartValue::Users.locate(0, ITEM_HEAD_WORDS);
        file.writer.lock().view.store(region, word, 7);
        assert_eq!(file.read(RestartValue::Users).as_deref(), Some(&b"other"[..]));
    }

    #[test]
    fn changes_follow_only_their_own_users_and_only_if_they_are_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("live");
        let file = RestartFile::create(&path).unwrap();
        let changes = || RestartFile::reopen(&path).unwrap().inherited().changes_of_users;
        assert!(!file.append(b"before any users"));
        for len in [5, 5, 5, 70_000, 70_000, 70_000, 5] {
            file.write(RestartValue::Users, &vec![7; len]).unwrap();
            assert!(changes().is_empty(), "{len}");
            let all = (0..).map(|number: u32| number.to_ne_bytes().repeat(9)[1..].to_vec());
            let appended: Vec<_> = all.take_while(|change| file.append(change)).collect();
            assert_eq!(appended.len(), (item_words(len) + CHANGE_WORDS_MIN) / 12);
            assert!(changes() == appended && !file.append(b""), "{len}");
        }
        file.write(RestartValue::Users, b"last").unwrap();
        assert!(file.append(b"kept") && file.append(b"torn"));
        let writer = file.writer.lock();
        let room = writer.room.as_ref().unwrap();
        let (region, word) = RestartValue::Users.locate(room.buffer, room.words.start - 1);
        writer.view.store(region, word, 7);
        assert_eq!(changes(), [b"kept"]);
        assert!(!RestartFile::reopen(&path).unwrap().append(b"by another daemon"));
    }
}
