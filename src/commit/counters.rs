//! The counters of the write path that the node's metrics report, summed over all databases.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use litefs_py_base::engine::Latency;

/// The totals since the node's start.
#[derive(Default)]
pub struct Counters {
    /// Transactions of this node's applications, by outcome.
    pub committed: AtomicU64,
    pub refused: AtomicU64,
    /// The size of the proposed transactions as LTX files.
    pub committed_bytes: AtomicU64,
    /// Transactions that were applied from the log, mostly those of other nodes.
    pub applied: AtomicU64,
    /// Transactions that had to fail, because another node committed while they held the write lock.
    pub doomed: AtomicU64,
    /// Requests for SQLite's write lock, by outcome.
    pub locks_granted: AtomicU64,
    pub locks_busy: AtomicU64,
    pub checkpoints: AtomicU64,
    /// Databases and refused commits that were saved for the operator before they were replaced.
    pub set_aside: AtomicU64,
    /// Corrupt pages that were found.
    // RENAME rotten -> corrupt_pages
    pub rotten: AtomicU64,
    /// Corrupt pages that were repaired.
    // RENAME mended -> repaired_pages
    pub mended: AtomicU64,
    pub snapshots_sent: AtomicU64,
    pub snapshots_received: AtomicU64,
    /// The time for which COMMITs have waited for the log.
    pub latency: LatencyCounter,
}

pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Upper bounds of the histogram, in microseconds: from a fast disk to a long outage.
const BOUNDS: [u64; 14] = [
    250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 125_000, 250_000, 500_000,
    1_000_000, 15_000_000,
];

/// A histogram that many threads add to.
#[derive(Default)]
pub struct LatencyCounter {
    count: AtomicU64,
    micros: AtomicU64,
    buckets: [AtomicU64; BOUNDS.len()],
}

impl LatencyCounter {
    pub fn add(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        count(&self.count);
        self.micros.fetch_add(micros, Ordering::Relaxed);
        if let Some(bucket) = BOUNDS.iter().position(|bound| micros <= *bound) {
            count(&self.buckets[bucket]);
        }
    }

    /// The current values. A concurrent addition may be in some of them and not yet in others.
    pub fn snapshot(&self) -> Latency {
        let seconds = |micros: u64| Duration::from_micros(micros).as_secs_f64();
        Latency {
            count: self.count.load(Ordering::Relaxed),
            sum_seconds: seconds(self.micros.load(Ordering::Relaxed)),
            buckets: BOUNDS
                .iter()
                .zip(&self.buckets)
                .map(|(bound, bucket)| (seconds(*bound), bucket.load(Ordering::Relaxed)))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_fall_into_their_buckets() {
        let latency = LatencyCounter::default();
        latency.add(Duration::from_micros(250));
        latency.add(Duration::from_micros(251));
        latency.add(Duration::from_mins(1));
        let now = latency.snapshot();
        assert_eq!(now.count, 3);
        assert_eq!(now.buckets[0].1, 1);
        assert_eq!(now.buckets[1].1, 1);
        assert_eq!(now.buckets.iter().map(|(_, count)| count).sum::<u64>(), 2);
    }
}
