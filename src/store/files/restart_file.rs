//! The state that must survive a restart of the daemon while applications have a database open.
//!
//! The file is mapped into memory, so a stored value survives even if the process is killed at the next instruction.
//! The file is meaningless after a power loss. Each value has two places, which are written alternately, so that one of
//! them is always complete. The users can be followed by changes, each of which is either complete or ignored.

use std::io;
use std::ops::Range;
use std::path::Path;

use crc_fast::{CrcAlgorithm, Digest};
use parking_lot::Mutex;

use super::shm::{Shm, View};
use litefs_py_logic::sqlite::IndexMemory;
use litefs_py_logic::sqlite::wal_index::REGION_SIZE;

/// 32-bit words of a region.
const WORDS: usize = REGION_SIZE / 4;

/// The words that precede a value: its sequence number, its length in bytes, and a checksum over both and the value.
const HEAD: usize = 3;

/// The changes may take as many words as the users, and so many more. So writing the users again costs no more than
/// the changes did.
const CHANGE_WORDS_MIN: usize = 1024;

/// A value in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartValue {
    /// The last transaction that was applied to the database.
    Progress,
    /// The transaction that was last proposed.
    Proposal,
    /// The open files and locks of applications. This value has no maximum length.
    Users,
}

/// What the previous daemon saved about the applications that have the database open, still encoded.
#[derive(Debug)]
pub struct Inherited {
    pub users: Vec<u8>,
    /// What it has appended to the users, in that order.
    pub changes_of_users: Vec<Vec<u8>>,
    /// The last transaction that the previous daemon proposed.
    pub proposal: Option<Vec<u8>>,
}

impl RestartValue {
    /// The word at which the value's first place begins, and the length of each of its two places in words.
    fn place(self) -> (usize, usize) {
        match self {
            Self::Progress => (0, 256),
            Self::Proposal => (512, 64),
            Self::Users => (640, (WORDS - 640) / 2),
        }
    }

    /// The region and the word in it that hold a word of a place. A value that is longer than its place continues in
    /// further regions, which alternate between the two places.
    fn word(self, place: usize, word: usize) -> (usize, usize) {
        let (start, len) = self.place();
        match word.checked_sub(len) {
            None => (0, start + place * len + word),
            Some(beyond) => (1 + place + beyond / WORDS * 2, beyond % WORDS),
        }
    }
}

pub struct RestartFile {
    shm: Shm,
    written: Mutex<Written>,
}

struct Written {
    view: View,
    /// The sequence number of the last value that was written.
    last: u32,
    /// Where a change of the users can go, if this daemon has written them.
    room: Option<Room>,
}

/// The words of a place that follow the users and their changes.
struct Room {
    place: usize,
    words: Range<usize>,
}

impl RestartFile {
    /// Makes the file, which must not exist.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::of(Shm::create(path)?)
    }

    /// Opens the file that the previous daemon left.
    pub fn reopen(path: &Path) -> io::Result<Self> {
        Self::of(Shm::reopen(path)?)
    }

    fn of(shm: Shm) -> io::Result<Self> {
        let view = shm.view()?;
        let all = [RestartValue::Progress, RestartValue::Proposal, RestartValue::Users];
        let numbers = all.iter().flat_map(|value| [0, 1].map(|place| number(&view, *value, place)));
        let last = numbers.max().unwrap_or(0);
        Ok(Self { shm, written: Mutex::new(Written { view, last, room: None }) })
    }

    pub fn path(&self) -> &Path {
        self.shm.path()
    }

    /// # Errors
    /// The disk is full. The previous value then stays.
    pub fn write(&self, value: RestartValue, bytes: &[u8]) -> io::Result<()> {
        let written = &mut *self.written.lock();
        if value == RestartValue::Users {
            written.room = None;
        }
        let older = usize::from(number(&written.view, value, 0) > number(&written.view, value, 1));
        written.last = written.last.wrapping_add(1).max(1);
        let number = written.last;
        let end = self.store(&mut written.view, (value, older, 0), number, bytes)?;
        if value == RestartValue::Users && !bytes.is_empty() {
            written.room = Some(Room { place: older, words: end..2 * end + CHANGE_WORDS_MIN });
        }
        Ok(())
    }

    /// Appends a change to the users. Returns false if the caller has to write them whole instead.
    pub fn append(&self, change: &[u8]) -> bool {
        let Written { view, room, .. } = &mut *self.written.lock();
        let fits = |room: &Room| room.words.len() >= words_of(change.len());
        *room = room.take().filter(fits).and_then(|Room { place, words }| {
            // The number tells it from the changes of earlier users in this place.
            let number = number(view, RestartValue::Users, place);
            let at = (RestartValue::Users, place, words.start);
            Some(Room { place, words: self.store(view, at, number, change).ok()?..words.end })
        });
        room.is_some()
    }

    /// Writes bytes with their head, and returns the word that follows them.
    fn store(
        &self,
        view: &mut View,
        (value, place, start): Address,
        number: u32,
        bytes: &[u8],
    ) -> io::Result<usize> {
        let end = start + words_of(bytes.len());
        let (region, _) = value.word(1, end);
        if region >= view.regions() {
            *view = self.shm.grow(region + 1)?;
        }
        let store = |at: usize, word: u32| {
            let (region, at) = value.word(place, start + at);
            view.store(region, at, word);
        };
        let (words, rest) = bytes.as_chunks::<4>();
        for (at, word) in words.iter().enumerate() {
            store(HEAD + at, u32::from_ne_bytes(*word));
        }
        if !rest.is_empty() {
            let mut word = [0; 4];
            word[..rest.len()].copy_from_slice(rest);
            store(HEAD + words.len(), u32::from_ne_bytes(word));
        }
        store(2, checksum(number, bytes));
        store(1, bytes.len() as u32);
        store(0, number);
        Ok(end)
    }

    /// Reads the last value that was written completely.
    pub fn read(&self, value: RestartValue) -> Option<Vec<u8>> {
        newest(&self.written.lock().view, value).map(|(_, _, bytes)| bytes)
    }

    /// Reads all that concerns the applications.
    pub fn inherited(&self) -> Inherited {
        let proposal = self.read(RestartValue::Proposal);
        let view = &self.written.lock().view;
        let (number, place, users) = newest(view, RestartValue::Users).unwrap_or_default();
        let mut start = words_of(users.len());
        let next_change = || {
            let (of, change) = load(view, (RestartValue::Users, place, start))?;
            start += words_of(change.len());
            (of == number).then_some(change)
        };
        Inherited { changes_of_users: std::iter::from_fn(next_change).collect(), users, proposal }
    }
}

/// A value, one of its places, and a word of that.
type Address = (RestartValue, usize, usize);

/// The words that so many bytes take with their head.
fn words_of(bytes: usize) -> usize {
    HEAD + bytes.div_ceil(4)
}

/// The sequence number, the place and the bytes of the last complete value.
fn newest(view: &View, value: RestartValue) -> Option<(u32, usize, Vec<u8>)> {
    let whole = |place| load(view, (value, place, 0)).map(|(number, bytes)| (number, place, bytes));
    [0, 1].into_iter().filter_map(whole).max_by_key(|(number, ..)| *number)
}

/// The sequence number and the bytes, if they are complete.
fn load(view: &View, (value, place, start): Address) -> Option<(u32, Vec<u8>)> {
    let load = |at: usize| {
        let (region, at) = value.word(place, start + at);
        (region < view.regions()).then(|| view.load(region, at))
    };
    let number = load(0).filter(|number| *number != 0)?;
    let len = load(1)? as usize;
    load(words_of(len))?;
    let words = (HEAD..words_of(len)).filter_map(load).flat_map(u32::to_ne_bytes);
    let bytes: Vec<u8> = words.take(len).collect();
    (load(2)? == checksum(number, &bytes)).then_some((number, bytes))
}

fn number(view: &View, value: RestartValue, place: usize) -> u32 {
    let (region, word) = value.word(place, 0);
    view.load(region, word)
}

fn checksum(number: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(&number.to_ne_bytes());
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
    fn a_partly_written_value_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let file = RestartFile::create(&directory.path().join("live")).unwrap();
        for bytes in [b"first", b"other"] {
            file.write(RestartValue::Users, bytes).unwrap();
        }
        // The process is killed after it has written one word of a third value over the first value.
        let (region, word) = RestartValue::Users.word(0, HEAD);
        file.written.lock().view.store(region, word, 7);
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
            assert_eq!(appended.len(), (words_of(len) + CHANGE_WORDS_MIN) / 12);
            assert!(changes() == appended && !file.append(b""), "{len}");
        }
        file.write(RestartValue::Users, b"last").unwrap();
        assert!(file.append(b"kept") && file.append(b"torn"));
        let written = file.written.lock();
        let room = written.room.as_ref().unwrap();
        let (region, word) = RestartValue::Users.word(room.place, room.words.start - 1);
        written.view.store(region, word, 7);
        assert_eq!(changes(), [b"kept"]);
        assert!(!RestartFile::reopen(&path).unwrap().append(b"by another daemon"));
    }
}
