//! The time of a database's last commit, which all nodes take from the header of the same LTX file.

use std::fs::File;
use std::io::Read;

use super::state::Database;
use crate::cluster::{Commit, Payload};
use crate::ltx::Header;
use crate::store::CommitTime;

/// In the header of a transaction that no program has made, in place of its node.
pub(in crate::commit) const NO_WRITER: u64 = 0;

impl Database {
    /// `None`: this node got the last transaction in a snapshot, or from a version that kept no time.
    pub fn commit_time(&self) -> Option<CommitTime> {
        let known = {
            let mut known = self.last_commit.lock();
            if !known.is_loaded {
                let saved = self.store.saved_commit_time();
                (known.is_loaded, known.time) = (true, known.time.or(saved));
            }
            known.time
        };
        known.filter(|time| time.txid >= self.store.position().txid.0)
    }

    pub(in crate::commit) fn set_commit_time(&self, time: CommitTime) {
        let mut known = self.last_commit.lock();
        if known.time.is_none_or(|earlier| earlier.index < time.index) {
            (known.time, known.is_unsaved) = (Some(time), true);
        }
    }

    /// The log has accepted this transaction as its entry `index`.
    pub(in crate::commit) fn note_commit(&self, index: u64, commit: &Commit) {
        let mut head = [0; Header::SIZE];
        let read = match &commit.payload {
            Payload::Inline(bytes) => (&bytes[..]).read_exact(&mut head),
            Payload::Staged { sha256, .. } => File::open(self.shared.staged_path(sha256))
                .and_then(|mut file| file.read_exact(&mut head)),
        };
        if let Some(header) = read.ok().and_then(|()| Header::from_bytes(head).ok()) {
            let (txid, unix_ms) = (commit.new.txid.0, header.timestamp_ms);
            self.set_commit_time(CommitTime {
                index,
                txid,
                unix_ms,
                is_copy: txid == 1 && header.node_id == NO_WRITER,
            });
        }
    }

    /// Called before the log forgets the transaction.
    pub(in crate::commit) fn save_commit_time(&self) {
        let unsaved = {
            let mut known = self.last_commit.lock();
            known.time.filter(|_| std::mem::take(&mut known.is_unsaved))
        };
        if let Some(Err(error)) = unsaved.map(|time| self.store.save_commit_time(time)) {
            tracing::debug!(database = %self.name, %error, "the time of its last commit is not saved");
        }
    }
}
