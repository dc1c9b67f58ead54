//! Whether this node receives what the leader replicates.
//!
//! openraft counts only those entries as committed that have arrived here. A node that gets
//! heartbeats but no entries would therefore believe that it is up to date. So this node remembers
//! how far the leader says that the log is committed, and why it could not take what was sent.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_base::EntryId;

/// A failure older than this counts as resolved, because retries come sooner.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// What a follower has last heard from its leader, for health checks.
#[derive(Debug, Default)]
pub struct ReplicationHealth(Mutex<Reports>);

#[derive(Debug, Default)]
struct Reports {
    /// When the leader last told how far the log is committed, and the index.
    committed: Option<(Instant, u64)>,
    failure: Option<(Instant, String)>,
}

impl ReplicationHealth {
    /// The leader says that the log is committed up to this entry. An older leader may name an
    /// earlier one; what was committed stays committed.
    pub fn note_committed(&self, committed: Option<EntryId>) {
        let Some(committed) = committed else { return };
        let mut known = self.0.lock();
        let before = known.committed.map_or(0, |(_, index)| index);
        known.committed = Some((Instant::now(), committed.index.max(before)));
    }

    /// When the leader last reported its commit index, and the highest one so far.
    pub fn committed(&self) -> Option<(Instant, u64)> {
        self.0.lock().committed
    }

    pub fn note_failure(&self, why: String) {
        self.0.lock().failure = Some((Instant::now(), why));
    }

    /// Why this node could not accept entries or a snapshot, if that has happened within [`FAILURE_AGE_MAX`].
    pub fn failure(&self) -> Option<String> {
        let known = self.0.lock();
        let (_, why) = known.failure.as_ref().filter(|(at, _)| at.elapsed() < FAILURE_AGE_MAX)?;
        Some(why.clone())
    }
}
