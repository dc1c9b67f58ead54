//! Keeps the Raft log small: makes the applied state durable, and then purges the entries before it.
//!
//! Each node runs [`compact_by_size`] in the background. A compaction has two steps:
//!
//! 1. [`Compactor::compact`] makes openraft "build a snapshot": the state machine syncs the databases and writes the
//!    replicated state to a file. It then sets the *purge goal*, the index up to which the log is no longer needed here.
//! 2. [`Compactor::purge`] purges toward that goal. Entries stay for nodes that lag behind and for nodes that are
//!    receiving a snapshot ([`Pins`]), up to a limit in bytes. This step is repeated when those nodes have caught up.
//!
//! A transaction that is too large for an entry has its pages in a *staged file*. Such a file is removed only after its
//! entry is purged, or a node that catches up would find an entry without its pages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::RaftError;
use crate::blocking::blocking;
use crate::config::Compaction;
use crate::group::status;
use crate::history::ForkDetector;
use crate::log::Log;
use crate::log::staged::StagedFiles;
use crate::state_machine::{Raft, SharedMachine};
use crate::types::witness_of;

/// How long openraft may take to note that the state is durable.
const SNAPSHOT_METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// The state is made durable after so many entries, however small they are: the next start reads them all.
const ENTRIES_MAX: u64 = 20_000;
/// The size of the log is checked this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Compacts the log of one node.
pub struct Compactor {
    pub raft: Raft,
    pub log: Log,
    /// Keeps checksums of purged entries, by which nodes notice that their logs contradict each other.
    pub fork_detector: Arc<ForkDetector>,
    pub machine: Arc<SharedMachine>,
    pub pins: Arc<Pins>,
    pub staged: Arc<dyn StagedFiles>,
    /// The size limits, which may change while the node runs.
    pub bounds: Mutex<Compaction>,
    /// The index up to which the log is still to be purged. The state is durable up to there.
    pub purge_goal: Mutex<Option<u64>>,
}

fn failed(error: &dyn std::fmt::Display) -> RaftError {
    RaftError::Compaction(error.to_string())
}

impl Compactor {
    fn bounds(&self) -> Compaction {
        *self.bounds.lock()
    }

    pub fn set_bounds(&self, bounds: Compaction) {
        *self.bounds.lock() = bounds;
    }

    /// Makes all applied entries durable in the databases and the state, and purges as much of the log as the limits
    /// allow.
    pub async fn compact(&self) -> Result<(), RaftError> {
        let Some(applied) = self.machine.current_state().applied.map(|id| id.index) else {
            return Ok(());
        };
        let triggered = self.raft.trigger().snapshot().await;
        triggered.map_err(|error| failed(&error))?;
        // This takes as long as the databases need to become durable; if that fails, openraft
        // stops.
        let mut first_unsaved = self.log.watch_first_unsaved_index();
        tokio::select! {
            reached = first_unsaved.wait_for(|index| *index > applied) => {
                reached.map_err(|error| failed(&error))?;
            }
            // The condition is never true, so this branch ends only if openraft stops.
            stopped = status::until(&self.raft, |_| false) => return stopped,
        }
        // openraft purges only what its own metrics show to be in a snapshot.
        let noted = status::until(&self.raft, |metrics| {
            metrics.snapshot.as_ref().is_some_and(|id| id.index >= applied)
        });
        timeout(SNAPSHOT_METRICS_TIMEOUT, noted)
            .await
            .map_err(|_| RaftError::Timeout(SNAPSHOT_METRICS_TIMEOUT))??;
        // The newest `keep_bytes` of entries always stay.
        let goal = self
            .log
            .last_index_before_newest(self.bounds().keep_bytes)
            .map(|index| index.min(applied));
        *self.purge_goal.lock() = goal;
        self.purge().await
    }

    /// How far to purge now: up to `goal`, unless other nodes still need entries before it.
    fn purge_index(&self, goal: u64) -> u64 {
        // Entries stay for other nodes only up to `keep_bytes_max`. The entry that crosses the limit stays too (hence the
        // 1), so that one large transaction does not force a slow node to take a snapshot.
        let last_beyond_limit = self
            .log
            .last_index_before_newest(self.bounds().keep_bytes_max)
            .unwrap_or(0)
            .saturating_sub(1);
        goal.min(self.last_unneeded().max(last_beyond_limit))
    }

    /// Purges the entries up to the goal that no node needs, and removes their staged files.
    async fn purge(&self) -> Result<(), RaftError> {
        let staged_before = self.log.staged();
        if let Some(goal) = self.purge_goal() {
            let upto = self.purge_index(goal);
            let fork_detector = Arc::clone(&self.fork_detector);
            let stored = blocking(move || {
                // The checksums of some entries (landmarks) are saved first. Otherwise the purge could hide that this log
                // contradicts another node's.
                fork_detector.save_landmarks();
                Ok(())
            });
            stored.await.map_err(|error| failed(&error))?;
            self.raft.trigger().purge_log(upto).await.map_err(|error| failed(&error))?;
            // Waits for the purge, so that the caller sees the size after it; openraft may postpone
            // it.
            let purged = status::until(&self.raft, |metrics| {
                metrics.purged.as_ref().is_some_and(|id| id.index >= upto)
            });
            let _ = timeout(POLL_INTERVAL, purged).await;
        }
        // The goal is cleared once it is reached.
        self.purge_goal
            .lock()
            .take_if(|goal| self.log.purged().is_some_and(|id| id.index >= *goal));
        // The difference of the sets is the staged files that only the purged entries have named.
        self.staged.note_purged(&(&staged_before - &self.log.staged()));
        let staged = Arc::clone(&self.staged);
        let log = self.log.clone();
        // A file that an entry still names stays, or a node that catches up would lack its pages.
        blocking(move || staged.remove_unreferenced(&log.staged()))
            .await
            .map_err(|error| failed(&error))
    }

    /// Whether entries or staged files that the last compaction had to keep can be removed. They must not wait for the
    /// next compaction, which in a quiet cluster may be months away.
    fn is_purge_due(&self) -> bool {
        self.purge_goal().is_some_and(|goal| goal <= self.last_unneeded())
            || self.staged.is_removal_due()
    }

    fn purge_goal(&self) -> Option<u64> {
        *self.purge_goal.lock()
    }

    /// Whether the entries that were applied since the state was made durable are too many, or too large.
    fn has_grown(&self) -> bool {
        let end = self.machine.current_state().applied.map_or(0, |id| id.index + 1);
        let start = *self.log.watch_first_unsaved_index().borrow();
        end.saturating_sub(start) > ENTRIES_MAX
            || self.log.bytes_in(start..end) >= self.bounds().trigger_bytes
    }

    /// The last index that no other node needs from this one. The witness of a two-node cluster stores no log, and
    /// needs none.
    fn last_unneeded(&self) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let witness = witness_of(metrics.membership_config.membership()).map(|id| id.0);
        let nodes = metrics.replication.iter().flatten().filter(|(id, _)| Some(**id) != witness);
        let matched = nodes.map(|(_, matched)| matched);
        let slowest = matched.map(|matched| matched.as_ref().map_or(0, |id| id.index)).min();
        slowest.unwrap_or(u64::MAX).min(self.pins.last_unpinned())
    }
}

/// Compacts whenever the log has grown by [`Compaction::trigger_bytes`], or by [`ENTRIES_MAX`] entries. An error ends
/// the task, and goes to `on_fatal` unless the node is `stopping`.
pub async fn compact_by_size(
    compactor: Arc<Compactor>,
    stopping: Arc<AtomicBool>,
    on_fatal: Arc<dyn Fn(String) + Send + Sync>,
) {
    // The previous process may have made the state durable without being able to purge. Its purge goal is lost, so a log
    // that is large at the start is compacted once.
    let mut is_oversized = compactor.log.bytes() >= compactor.bounds().trigger_bytes;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let done = if std::mem::take(&mut is_oversized) || compactor.has_grown() {
            compactor.compact().await
        } else if compactor.is_purge_due() {
            compactor.purge().await
        } else {
            continue;
        };
        match done {
            Ok(()) => {}
            Err(_) if stopping.load(Ordering::SeqCst) => return,
            Err(error) => {
                on_fatal(error.to_string());
                return;
            }
        }
    }
}

/// How long [`Pin::release_later`] keeps a pin, so that the receiver of a snapshot has time to ask for the next entries.
const RELEASE_DELAY: Duration = Duration::from_secs(10);

/// The parts of the log that snapshot transfers hold on to. A node that is receiving a snapshot needs the entries after
/// it next, so compaction spares them.
#[derive(Default)]
pub struct Pins(Mutex<Pinned>);

#[derive(Default)]
struct Pinned {
    last_number: u64,
    /// For each pin, by its number, the index after which entries stay.
    after: BTreeMap<u64, u64>,
}

/// Keeps entries in the log until it is dropped.
pub struct Pin {
    pins: Arc<Pins>,
    number: u64,
}

impl Pins {
    /// Keeps the entries after `index`.
    pub fn pin(self: &Arc<Self>, index: u64) -> Pin {
        let mut pinned = self.0.lock();
        pinned.last_number += 1;
        let number = pinned.last_number;
        pinned.after.insert(number, index);
        Pin { pins: Arc::clone(self), number }
    }

    /// The last index that no pin keeps.
    pub fn last_unpinned(&self) -> u64 {
        self.0.lock().after.values().copied().min().unwrap_or(u64::MAX)
    }
}

impl Pin {
    /// Drops the pin after [`RELEASE_DELAY`].
    pub fn release_later(self) {
        tokio::spawn(async move {
            tokio::time::sleep(RELEASE_DELAY).await;
            drop(self);
        });
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.pins.0.lock().after.remove(&self.number);
    }
}
