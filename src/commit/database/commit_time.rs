//! The time of a database's last commit. All nodes take it from the header of the same LTX file.

use parking_lot::Mutex;

use litefs_py_store::{self as store, CommitTime};

/// The node id in the header of a transaction that no program has made.
pub(crate) const NO_WRITER: u64 = 0;

/// What this node knows about the time of the last commit.
#[derive(Default)]
pub struct LastCommit(Mutex<Known>);

#[derive(Default)]
struct Known {
    time: Option<CommitTime>,
    is_loaded: bool,
    is_unsaved: bool,
}

impl LastCommit {
    /// Returns `None` if this node got the last transaction in a snapshot, or from a version that recorded no time.
    pub fn get(&self, store: &store::Database) -> Option<CommitTime> {
        let known = {
            let mut known = self.0.lock();
            if !known.is_loaded {
                let saved = store.saved_commit_time();
                (known.is_loaded, known.time) = (true, known.time.or(saved));
            }
            known.time
        };
        known.filter(|time| time.txid >= store.position().txid.0)
    }

    /// Has no effect if the time of a later entry is known.
    pub fn set(&self, time: CommitTime) {
        let mut known = self.0.lock();
        if known.time.is_none_or(|earlier| earlier.index < time.index) {
            (known.time, known.is_unsaved) = (Some(time), true);
        }
    }

    /// Writes the time to disk. Call it before the transaction is purged from the log.
    pub fn save(&self, store: &store::Database) {
        let unsaved = {
            let mut known = self.0.lock();
            known.time.filter(|_| std::mem::take(&mut known.is_unsaved))
        };
        if let Some(Err(error)) = unsaved.map(|time| store.save_commit_time(time)) {
            tracing::debug!(
                database = %store.name(), %error,
                "cannot save the time of the last commit"
            );
        }
    }
}
