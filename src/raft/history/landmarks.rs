//! Keeps *landmarks*: the ids and checksums of the committed entries around the beginning of each term. They let two
//! nodes notice a *fork*, a difference in their committed entries, in a part of the log that is purged.
//!
//! A restored node has to be elected, so its history forks where a term begins. Any subset of the landmarks is correct,
//! and only shows fewer forks. So a file that is missing, damaged or cannot be written is no error.
//!
//! The file has a CRC-32C of the rest (4 bytes, big-endian), a version byte, and the landmarks (postcard).
//!
//! # Rules
//! - **Landmarks outlive the log.** The terms, indexes and checksums of the entries around the beginning of each term
//!   outlive the purge of the log, and follow each snapshot. Without it, a restored leader purges the place of the
//!   fork, and its snapshot overwrites the intact node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::log::{EntryDigest, Log};
use crate::wire::{decode, encode};
use litefs_py_base::durable;

const FILE: &str = "landmarks";

/// So many entries at the beginning of a term are landmarks. The entry before them is one too.
const ENTRIES_PER_TERM: u64 = 15;

/// The newest landmarks stay, which are those of at least 256 terms.
const LANDMARKS_MAX: usize = 4096;

/// The landmarks of this node: those in its file, and those that its log still has.
pub struct Landmarks {
    path: PathBuf,
    log: Log,
    stored: Mutex<Vec<EntryDigest>>,
    /// Locked while the file is written. Readers do not wait for that.
    writing: Mutex<()>,
}

impl Landmarks {
    pub fn open(directory: &Path, log: Log) -> Self {
        let path = directory.join(FILE);
        let stored = match read(&path) {
            Ok(digests) => digests,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the landmarks of the log");
                Vec::new()
            }
        };
        Self { path, log, stored: Mutex::new(stored), writing: Mutex::default() }
    }

    /// Returns the landmarks of the file and of the log, ordered by index.
    pub fn all(&self) -> Vec<EntryDigest> {
        self.with(Vec::new())
    }

    /// Like [`Self::all`], with these further landmarks merged in.
    fn with(&self, mut digests: Vec<EntryDigest>) -> Vec<EntryDigest> {
        let Some(committed) = self.log.known_committed() else { return Vec::new() };
        for start in self.log.term_starts() {
            digests.extend(self.log.digests(start.saturating_sub(1)..start + ENTRIES_PER_TERM));
        }
        digests.extend(self.stored.lock().iter());
        let digests = digests.into_iter().filter(|digest| digest.id.index <= committed.index);
        let by_index: BTreeMap<u64, EntryDigest> =
            digests.map(|digest| (digest.id.index, digest)).collect();
        let excess = by_index.len().saturating_sub(LANDMARKS_MAX);
        by_index.into_values().skip(excess).collect()
    }

    /// Writes all landmarks to the file, together with those `inherited` from the leader. This blocks.
    pub fn store(&self, inherited: Vec<EntryDigest>) {
        let _writing = self.writing.lock();
        let digests = self.with(inherited);
        if *self.stored.lock() == digests {
            return;
        }
        let body = encode(&digests);
        *self.stored.lock() = digests;
        let bytes = [&crc_fast::crc32_iscsi(&body).to_be_bytes()[..], &body].concat();
        if let Err(error) = durable::write(&self.path, &bytes) {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the landmarks of the log");
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<EntryDigest>> {
    let bytes = std::fs::read(path)?;
    match bytes.split_first_chunk() {
        Some((crc, body)) if u32::from_be_bytes(*crc) == crc_fast::crc32_iscsi(body) => {
            decode("landmarks", body).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("its checksum is wrong")),
    }
}
