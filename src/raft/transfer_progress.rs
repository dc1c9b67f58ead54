//! Tracks the copying of whole databases between nodes, for status reports and for the delay between retries.
//!
//! A database is copied as a part of a Raft snapshot, or to replace a damaged one. The sender and the receiver each
//! register the copy in their [`DatabaseTransfers`], and update the [`TransferProgress`] that they get. A status report
//! reads that as a [`DatabaseTransfer`]. Only the pages that the receiver lacks are sent, so a transfer can begin
//! partly done.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_base::{DatabaseName, NodeId};

/// What a transfer is doing at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The receiver finds out which pages it already has.
    Comparing,
    Sending,
    Receiving,
    /// The database has arrived, and is being put in its place or waits for that.
    Installing,
}

/// The state of a running transfer at one moment, for a status report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseTransfer {
    pub database: DatabaseName,
    /// The other node.
    pub node: NodeId,
    pub stage: Stage,
    /// Bytes of pages that the receiver has, including `present_at_start`.
    pub done: u64,
    /// Bytes of pages that the receiver had from the beginning.
    pub present_at_start: u64,
    /// The size of the database in bytes.
    pub total: u64,
    /// The time since the transfer began.
    pub elapsed: Duration,
}

/// The pause after a snapshot has failed twice. It doubles with each further failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

/// A failure is forgotten if no further one follows within this time.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// All running transfers, and why the last snapshots failed.
#[derive(Default)]
pub struct DatabaseTransfers {
    running: Mutex<Vec<Weak<TransferProgress>>>,
    /// The last failure, by the node that needs the snapshot. The key `None` stands for this node.
    failures: Mutex<BTreeMap<Option<u64>, Failure>>,
}

/// A failed attempt to send or receive a snapshot.
struct Failure {
    why: String,
    at: Instant,
    /// The number of consecutive failures before this one.
    earlier_failures: u32,
}

/// The counters of a running transfer, which mean the same as the fields of [`DatabaseTransfer`]. The task that carries
/// the transfer out updates them, and the transfer is over when this is dropped.
pub struct TransferProgress {
    database: DatabaseName,
    node: NodeId,
    /// A [`Stage`], as its discriminant.
    stage: AtomicU8,
    done: AtomicU64,
    present_at_start: AtomicU64,
    total: AtomicU64,
    started_at: Instant,
}

impl DatabaseTransfers {
    /// Registers a transfer of a database to or from `node`.
    pub fn begin(&self, database: &DatabaseName, node: u64) -> Arc<TransferProgress> {
        let transfer = Arc::new(TransferProgress {
            database: database.clone(),
            node: NodeId(node),
            stage: AtomicU8::new(Stage::Comparing as u8),
            done: AtomicU64::new(0),
            present_at_start: AtomicU64::new(0),
            total: AtomicU64::new(0),
            started_at: Instant::now(),
        });
        let mut all = self.running.lock();
        all.retain(|transfer| transfer.strong_count() > 0);
        all.push(Arc::downgrade(&transfer));
        transfer
    }

    /// Notes a failed snapshot for `node`, or for this node if that is `None`. Returns how long to wait before the next
    /// try.
    pub fn note_failure(&self, node: Option<u64>, why: String) -> Duration {
        let mut failures = self.failures.lock();
        let last = failures.get(&node).filter(|last| last.at.elapsed() < FAILURE_AGE_MAX);
        let earlier_failures = last.map_or(0, |last| last.earlier_failures + 1);
        failures.insert(node, Failure { why, at: Instant::now(), earlier_failures });
        // The first failure is retried at once, and later ones with an exponential backoff. The limit of 16 doublings
        // only keeps the shift from overflowing.
        if earlier_failures == 0 {
            return Duration::ZERO;
        }
        let doublings = (earlier_failures - 1).min(16);
        (RETRY_DELAY_MIN * (1 << doublings)).min(RETRY_DELAY_MAX)
    }

    /// Forgets the failures of a node whose snapshot has succeeded.
    pub fn note_success(&self, node: Option<u64>) {
        self.failures.lock().remove(&node);
    }

    /// The nodes whose snapshot has lately failed more than once, each with the last reason. A single failure is not
    /// reported, because it usually only means that a node was restarted.
    pub fn failures(&self) -> Vec<(Option<u64>, String)> {
        let failures = self.failures.lock();
        let lasting = failures
            .iter()
            .filter(|(_, last)| last.earlier_failures > 0 && last.at.elapsed() < FAILURE_AGE_MAX);
        lasting.map(|(node, last)| (*node, last.why.clone())).collect()
    }

    /// The present state of all running transfers.
    pub fn report(&self) -> Vec<DatabaseTransfer> {
        self.running
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .map(|transfer| transfer.report())
            .collect()
    }
}

impl TransferProgress {
    /// Notes the result of comparing the pages: of the database's `total` bytes, the receiver already has `present`. The
    /// pages are compared again after each pass over the database, because applications keep changing it.
    pub fn note_comparison(&self, total: u64, present: u64, next_stage: Stage) {
        self.total.store(total, Ordering::Relaxed);
        let done_so_far = self.done.swap(present, Ordering::Relaxed);
        // Only the first comparison, before which nothing is done, tells what the receiver had at the start.
        if done_so_far == 0 {
            self.present_at_start.store(present, Ordering::Relaxed);
        }
        self.set_stage(next_stage);
    }

    pub fn set_stage(&self, stage: Stage) {
        self.stage.store(stage as u8, Ordering::Relaxed);
    }

    /// Counts more bytes of pages as sent or received.
    pub fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The present state of the transfer.
    pub fn report(&self) -> DatabaseTransfer {
        // The stages in the order of their discriminants.
        let stages = [Stage::Comparing, Stage::Sending, Stage::Receiving, Stage::Installing];
        let stage = usize::from(self.stage.load(Ordering::Relaxed));
        let total = self.total.load(Ordering::Relaxed);
        DatabaseTransfer {
            database: self.database.clone(),
            node: self.node,
            stage: stages.get(stage).copied().unwrap_or(Stage::Comparing),
            // Pages that changed are sent again, so that more bytes may be sent than there are.
            done: self.done.load(Ordering::Relaxed).min(total),
            present_at_start: self.present_at_start.load(Ordering::Relaxed).min(total),
            total,
            elapsed: self.started_at.elapsed(),
        }
    }
}
