//! The state that must survive a restart of the daemon while applications have a database open.
//!
//! The file is mapped into memory, so a stored value survives even if the process is killed at the next instruction.
//! The file is meaningless after a power loss. Each value has two places, which are written alternately, so that one of
//! them is always complete.

use std::io;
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
        Ok(Self { shm, written: Mutex::new(Written { view, last }) })
    }

    pub fn path(&self) -> &Path {
        self.shm.path()
    }

    /// # Errors
    /// The disk is full. The previous value then stays.
    pub fn write(&self, value: RestartValue, bytes: &[u8]) -> io::Result<()> {
        let mut written = self.written.lock();
        let (region, _) = value.word(1, HEAD + bytes.len().div_ceil(4));
        if region >= written.view.regions() {
            written.view = self.shm.grow(region + 1)?;
        }
        let Written { view, last } = &mut *written;
        *last = last.wrapping_add(1).max(1);
        let older = usize::from(number(view, value, 0) > number(view, value, 1));
        let store = |at: usize, word: u32| {
            let (region, at) = value.word(older, at);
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
        store(2, checksum(*last, bytes));
        store(1, bytes.len() as u32);
        store(0, *last);
        Ok(())
    }

    /// Reads the last value that was written completely.
    pub fn read(&self, value: RestartValue) -> Option<Vec<u8>> {
        let view = &self.written.lock().view;
        let whole = [0, 1].into_iter().filter_map(|place| {
            let load = |at: usize| {
                let (region, at) = value.word(place, at);
                view.load(region, at)
            };
            let number = load(0);
            let len = load(1) as usize;
            let (last, _) = value.word(place, HEAD + len.div_ceil(4));
            if number == 0 || last >= view.regions() {
                return None;
            }
            let words = (0..len.div_ceil(4)).flat_map(|at| load(HEAD + at).to_ne_bytes());
            let bytes: Vec<u8> = words.take(len).collect();
            (load(2) == checksum(number, &bytes)).then_some((number, bytes))
        });
        whole.max_by_key(|(number, _)| *number).map(|(_, bytes)| bytes)
    }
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
}
