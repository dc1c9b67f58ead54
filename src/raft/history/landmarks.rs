//! The marks of the committed entries around the beginning of each term, which outlive the purge of the log. Without
//! them, a purge would hide a fork (Rule 105).
//!
//! A restored node has to be elected, so its history forks where a term begins. Any subset of the landmarks is correct, and
//! only shows fewer forks. So a file that is missing, damaged or cannot be written is no error.
//!
//! The file has a CRC-32C of the rest (4 bytes, big-endian), a version byte, and the marks (postcard).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::log::{Log, Mark};
use crate::wire::{decode, encode};
use litefs_py_base::durable;

const FILE: &str = "landmarks";

/// So many entries at the beginning of a term are landmarks. The entry before them is one too.
const ENTRIES_PER_TERM: u64 = 15;

/// The newest landmarks stay, which are those of at least 256 terms.
const LANDMARKS_MAX: usize = 4096;

pub struct Landmarks {
    path: PathBuf,
    log: Log,
    stored: Mutex<Vec<Mark>>,
    /// Locked while the file is written. Readers do not wait for that.
    writing: Mutex<()>,
}

impl Landmarks {
    pub fn open(directory: &Path, log: Log) -> Self {
        let path = directory.join(FILE);
        let stored = match read(&path) {
            Ok(marks) => marks,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the landmarks of the log");
                Vec::new()
            }
        };
        Self { path, log, stored: Mutex::new(stored), writing: Mutex::default() }
    }

    /// Those of the file and those of the log, by their indexes.
    pub fn all(&self) -> Vec<Mark> {
        self.with(Vec::new())
    }

    fn with(&self, mut marks: Vec<Mark>) -> Vec<Mark> {
        let Some(committed) = self.log.known_committed() else { return Vec::new() };
        for start in self.log.term_starts() {
            marks.extend(self.log.marks(start.saturating_sub(1)..start + ENTRIES_PER_TERM));
        }
        marks.extend(self.stored.lock().iter());
        let marks = marks.into_iter().filter(|mark| mark.id.index <= committed.index);
        let by_index: BTreeMap<u64, Mark> = marks.map(|mark| (mark.id.index, mark)).collect();
        let excess = by_index.len().saturating_sub(LANDMARKS_MAX);
        by_index.into_values().skip(excess).collect()
    }

    /// Stores those of the log, together with these of the leader. Blocks.
    pub fn store(&self, inherited: Vec<Mark>) {
        let _writing = self.writing.lock();
        let marks = self.with(inherited);
        if *self.stored.lock() == marks {
            return;
        }
        let body = encode(&marks);
        *self.stored.lock() = marks;
        let bytes = [&crc_fast::crc32_iscsi(&body).to_be_bytes()[..], &body].concat();
        if let Err(error) = durable::write(&self.path, &bytes) {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the landmarks of the log");
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<Mark>> {
    let bytes = std::fs::read(path)?;
    match bytes.split_first_chunk() {
        Some((crc, body)) if u32::from_be_bytes(*crc) == crc_fast::crc32_iscsi(body) => {
            decode("landmarks", body).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("its checksum is wrong")),
    }
}
