//! The timeouts and size thresholds of the write path: those from the configuration, and the fixed ones.

use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;

/// The timeouts and size thresholds of the write path.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// How long a lock request may wait before it is answered with `EAGAIN`. It is short, because a waiting request
    /// also stops the process's other threads. SQLite's busy timeout does the longer waiting.
    pub lock_wait: Duration,
    /// How long a COMMIT waits for the log's decision. With `None` it waits until that comes, so that it never reports
    /// a failure for a transaction that is committed afterwards.
    pub commit_timeout: Option<Duration>,
    /// This takes the place of a `commit_timeout` for an unlink, whose wait blocks every open in the directory.
    pub unlink_timeout: Duration,
    /// A transaction with more bytes of pages than this travels as a separate (staged) file, and not in its log entry.
    pub staged_above: u64,
    /// Whether new databases are switched to WAL mode automatically.
    pub turn_to_wal: bool,
    /// The daemon checkpoints when a WAL has this many frames to copy.
    pub checkpoint_frames: u32,
    /// The size of a WAL, in bytes, above which a warning names the reader that prevents its reuse.
    pub wal_warn_bytes: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            lock_wait: Duration::from_millis(50),
            commit_timeout: None,
            unlink_timeout: Duration::from_secs(2),
            staged_above: 1 << 20,
            turn_to_wal: true,
            checkpoint_frames: 1000,
            wal_warn_bytes: 256 << 20,
        }
    }
}

impl Settings {
    /// How long something may make no progress, if it can fail without leaving an outcome open.
    pub fn stall_timeout(&self) -> Duration {
        self.commit_timeout.unwrap_or(STALL_TIMEOUT)
    }

    /// How long a call that keeps a directory locked waits for the log's decision. It is `None`, for no limit, unless
    /// the operator has set a `commit_timeout`.
    pub fn directory_timeout(&self) -> Option<Duration> {
        self.commit_timeout.is_some().then_some(self.unlink_timeout)
    }
}

/// The settings of a running node. They may change at any time.
#[derive(Debug, Clone, Default)]
pub struct LiveSettings(Arc<RwLock<Settings>>);

impl LiveSettings {
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self(Arc::new(RwLock::new(settings)))
    }

    /// The settings as they are at present.
    #[must_use]
    // RENAME now -> current
    pub fn now(&self) -> Settings {
        *self.0.read()
    }

    /// Replaces the settings for operations that begin from now on. Those that are waiting keep their deadlines.
    pub fn set(&self, settings: Settings) {
        *self.0.write() = settings;
    }
}

/// [`Settings::stall_timeout`], unless the operator has set a timeout.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the leader keeps a lock request before it answers "waiting".
pub const LOCK_CALL_TIME: Duration = Duration::from_millis(500);

/// How long a call to another node may take in all.
pub const CALL_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a new leader waits for the other nodes to say which locks they hold, so that it grants none twice.
pub const RECLAIM_TIME: Duration = Duration::from_millis(150);

/// A node that is silent for this long loses its locks.
pub const NODE_SILENT: Duration = Duration::from_secs(1);

/// How long programs that write without a pause keep the cluster's lock from other nodes. Moving the lock takes about 3
/// ms, so a turn is as long as it can be while those of up to four other nodes fit into the default `lock_wait`.
pub fn turn(other_nodes: usize) -> Duration {
    Duration::from_millis(36) / other_nodes.clamp(2, 4) as u32
}
