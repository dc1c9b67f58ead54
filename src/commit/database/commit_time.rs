//! Tracks the time of a database's last commit, which is the modification time of its file.
//!
//! All nodes take it from the header of the same LTX file, the encoded transaction, so they agree on it.

use std::fs::File;
use std::io::Read;

use parking_lot::Mutex;

use super::shared::Shared;
use litefs_py_logic::cluster::{Commit, Payload};
use litefs_py_logic::ltx::Header;
use litefs_py_store::{self as store, CommitTime};

/// The node id in the header of a transaction that no program has made.
pub(crate) const NO_WRITER: u64 = 0;

/// What this node knows about the time of the last commit.
#[derive(Default)]
pub struct LastCommit(Mutex<CachedTime>);

#[derive(Default)]
struct CachedTime {
    time: Option<CommitTime>,
    /// The time that is saved on disk has been read.
    is_loaded: bool,
    /// `time` has changed since it was last saved.
    is_unsaved: bool,
}

impl LastCommit {
    /// Returns `None` if this node got the last transaction in a snapshot, or from a version that recorded no time.
    pub fn get(&self, store: &store::Database) -> Option<CommitTime> {
        let known = {
            let mut known = self.0.lock();
            if !known.is_loaded {
                let saved = store.saved_commit_time();
                known.is_loaded = true;
                known.time = known.time.or(saved);
            }
            known.time
        };
        known.filter(|time| time.txid >= store.position().txid.0)
    }

    /// Records the time of a transaction that the log has accepted as its entry `index`.
    pub fn note_commit(&self, shared: &Shared, index: u64, commit: &Commit) {
        let mut head = [0; Header::SIZE];
        let read = match &commit.payload {
            Payload::Inline(bytes) => (&bytes[..]).read_exact(&mut head),
            Payload::Staged { sha256, .. } => {
                store::off_worker(|| File::open(shared.staged_path(sha256))?.read_exact(&mut head))
            }
        };
        // A file that cannot be read is reported when the transaction is applied.
        let Ok(()) = read else { return };
        let Ok(header) = Header::from_bytes(head) else { return };
        let txid = commit.new.txid.0;
        let is_copy = txid == 1 && header.node_id == NO_WRITER;
        self.set(CommitTime { index, txid, unix_ms: header.timestamp_ms, is_copy });
    }

    /// Has no effect if the time of a later entry is known.
    pub fn set(&self, time: CommitTime) {
        let mut known = self.0.lock();
        if known.time.is_none_or(|earlier| earlier.index < time.index) {
            known.time = Some(time);
            known.is_unsaved = true;
        }
    }

    /// Writes the time to disk. Call it before the transaction is purged from the log.
    pub fn save(&self, store: &store::Database) {
        let unsaved = {
            let mut known = self.0.lock();
            if known.time.is_some() && std::mem::take(&mut known.is_unsaved) {
                known.time
            } else {
                None
            }
        };
        if let Some(Err(error)) = unsaved.map(|time| store.save_commit_time(time)) {
            tracing::debug!(
                database = %store.name(), %error,
                "cannot save the time of the last commit"
            );
        }
    }
}
