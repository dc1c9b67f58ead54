//! Makes the state durable and purges the log before it.
//!
//! [`crate::state::machine`] does the first part in the order of Rule 11: committed mark, databases, state
//! file. Here it is decided how much of the log is purged. Entries stay for nodes that lag behind
//! and for nodes that are receiving a snapshot (Rule 19), but only up to a limit in bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::RaftError;
use crate::blocking::blocking;
use crate::config::Compaction;
use crate::group::metrics;
use crate::log::Log;
use crate::log::staged::StagedFiles;
use crate::state::machine::{Raft, SharedMachine};
use crate::state::pins::Pins;
use crate::types::witness_of;

/// How long openraft may take to note that the state is durable.
const NOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The state is made durable after so many entries, however small they are: the next start reads them all.
const ENTRIES_MAX: u64 = 20_000;
/// The size of the log is checked this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Compactor {
    pub raft: Raft,
    pub log: Log,
    pub machine: Arc<SharedMachine>,
    pub pins: Arc<Pins>,
    pub staged: Arc<dyn StagedFiles>,
    pub bounds: Mutex<Compaction>,
}

impl Compactor {
    fn bounds(&self) -> Compaction {
        *self.bounds.lock()
    }

    pub fn set_bounds(&self, bounds: Compaction) {
        *self.bounds.lock() = bounds;
    }

    pub async fn compact(&self) -> Result<(), RaftError> {
        let Some(applied) = self.machine.now().applied.map(|id| id.index) else { return Ok(()) };
        let failed = |error: &dyn std::fmt::Display| RaftError::Compaction(error.to_string());
        let triggered = self.raft.trigger().snapshot().await;
        triggered.map_err(|error| failed(&error))?;
        // This takes as long as the databases need to become durable; if that fails, openraft
        // stops.
        let mut durable = self.log.state_durable();
        tokio::select! {
            reached = durable.wait_for(|next| *next > applied) => {
                reached.map_err(|error| failed(&error))?;
            }
            stopped = metrics::until(&self.raft, |_| false) => return stopped,
        }
        let noted = metrics::until(&self.raft, |metrics| {
            metrics.snapshot.as_ref().is_some_and(|id| id.index >= applied)
        });
        timeout(NOTE_TIMEOUT, noted).await.map_err(|_| RaftError::Timeout(NOTE_TIMEOUT))??;
        if let Some(upto) = self.purge_to(applied) {
            self.raft.trigger().purge_log(upto).await.map_err(|error| failed(&error))?;
            // Waits for the purge, so that the caller sees the size after it; openraft may postpone
            // it.
            let purged = metrics::until(&self.raft, |metrics| {
                metrics.purged.as_ref().is_some_and(|id| id.index >= upto)
            });
            let _ = timeout(POLL_INTERVAL, purged).await;
        }
        let (staged, log) = (Arc::clone(&self.staged), self.log.clone());
        // Rule 19.
        blocking(move || staged.remove_unreferenced(&log.staged()))
            .await
            .map_err(|error| failed(&error))
    }

    /// How many entries were applied since the state was made durable.
    fn entries(&self) -> u64 {
        let applied = self.machine.now().applied.map_or(0, |id| id.index);
        applied.saturating_sub(*self.log.state_durable().borrow())
    }

    /// The index up to which the log can be purged.
    fn purge_to(&self, durable: u64) -> Option<u64> {
        let upto = self.log.purgeable(self.bounds().keep)?.min(durable);
        // Nodes that still need entries hold them, up to the limit in bytes.
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let witness = witness_of(metrics.membership_config.membership()).map(|id| id.0);
        let nodes = metrics.replication.iter().flatten().filter(|(id, _)| Some(**id) != witness);
        let matched = nodes.map(|(_, matched)| matched);
        let slowest = matched.map(|matched| matched.as_ref().map_or(0, |id| id.index)).min();
        let needed = slowest.unwrap_or(u64::MAX).min(self.pins.purgeable());
        let most = self.log.purgeable(self.bounds().most).unwrap_or(0);
        Some(upto.min(needed.max(most)))
    }
}

/// Compacts whenever the log has grown by [`Compaction::after`] bytes, or by [`ENTRIES_MAX`].
pub async fn compact_by_size(
    compactor: Arc<Compactor>,
    stopping: Arc<AtomicBool>,
    on_fatal: Arc<dyn Fn(String) + Send + Sync>,
) {
    // The bytes that the last compaction left do not count.
    let mut left = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let bytes = compactor.log.bytes();
        left = left.min(bytes);
        if bytes - left < compactor.bounds().after && compactor.entries() < ENTRIES_MAX {
            continue;
        }
        match compactor.compact().await {
            Ok(()) => left = compactor.log.bytes(),
            Err(_) if stopping.load(Ordering::SeqCst) => return,
            Err(error) => {
                on_fatal(error.to_string());
                return;
            }
        }
    }
}
