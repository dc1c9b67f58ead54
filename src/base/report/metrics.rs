//! The figures that `/metrics` reports.

/// The figures of a node. They only grow while the process runs, unless stated otherwise.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    /// Transactions of this node's applications, by their outcome.
    pub committed: u64,
    pub refused: u64,
    /// Transactions that got the error EIO although they may have been committed.
    pub indeterminate: u64,
    /// Size of the committed transactions as LTX, in bytes.
    pub committed_bytes: u64,
    /// Time from a commit to its answer.
    pub commit_latency: Latency,
    /// Transactions of other nodes that were applied here.
    pub applied: u64,
    /// Write locks that were granted to this node's applications.
    pub locks_granted: u64,
    /// Requests for a write lock that were answered "busy".
    pub locks_busy: u64,
    /// Write locks of applications that lost the cluster's lock. Their transactions fail, so that they overwrite no
    /// other node's commit.
    pub locks_doomed: u64,
    /// How often the leader has changed.
    pub leader_changes: u64,
    pub checkpoints: u64,
    pub snapshots_sent: u64,
    pub snapshots_received: u64,
    /// Databases that were set aside before another history replaced them (nothing-discarded).
    pub set_aside: u64,
    /// Pages that the disk had corrupted.
    pub corrupt_pages: u64,
    /// How many of them were repaired.
    pub repaired_pages: u64,
    /// The present size of the replicated log, in bytes.
    pub log_bytes: u64,
    /// The machine, as last seen.
    pub machine: MachineMetrics,
}

/// The disk and the certificates of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineMetrics {
    /// The disk that holds the data directory.
    pub disk: Option<DiskMetrics>,
    /// When each certificate expires: its name, and seconds since 1970.
    pub certificates: Vec<(&'static str, u64)>,
}

/// The size and the free space of a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskMetrics {
    pub bytes: u64,
    pub free: u64,
}

/// A histogram of durations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Latency {
    pub count: u64,
    pub sum_seconds: f64,
    /// Upper bounds in seconds, ascending, each with the number of durations between the previous
    /// bound and this one. Longer durations are only in `count`.
    pub buckets: Vec<(f64, u64)>,
}
