//! Decides when a database that nobody uses is closed.
//!
//! Its WAL is then emptied into the database file, as SQLite does at the last close, so that a copy of that file alone
//! is complete on every node. Its files are closed too, because a node may have thousands of databases and only a
//! limited number of file descriptors.

use std::time::Duration;

use tokio::time::Instant;

/// How long after its last use a database is closed.
pub const IDLE_TIME: Duration = Duration::from_millis(500);

/// Tracks when a database was last used, to decide when it is closed.
pub struct IdleTimer {
    last_use: Instant,
    /// Whether a check for idleness is scheduled.
    is_armed: bool,
}

impl IdleTimer {
    pub fn new() -> Self {
        Self { last_use: Instant::now(), is_armed: false }
    }

    pub fn note_use(&mut self) {
        self.last_use = Instant::now();
    }

    /// Returns true if the caller has to schedule a check, and false if one is scheduled already.
    pub fn arm(&mut self) -> bool {
        !std::mem::replace(&mut self.is_armed, true)
    }

    pub fn disarm(&mut self) {
        self.is_armed = false;
    }

    /// How much longer the database has to stay unused.
    pub fn remaining(&self) -> Duration {
        IDLE_TIME.saturating_sub(self.last_use.elapsed())
    }
}
