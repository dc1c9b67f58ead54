//! Finds out whether a quorum answers now, before a change is proposed whose wait keeps a directory locked.
//!
//! A change that is proposed to the Raft log has to wait for the log's decision, however long that takes. Meanwhile the
//! kernel lets nobody look up a new name in the directory (`lookup_slow`, fs/namei.c), as SQLite does for each new
//! connection. A change that is not proposed can fail at once.
//!
//! # Rules
//! - **Ask before locking a directory.** A call that keeps a directory locked proposes its change only after a quorum
//!   has just answered. Without this, a `rename` that begins during an outage keeps all new connections out of its
//!   directory until the quorum returns.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::group::SharedGroup;
use crate::settings::STALL_TIMEOUT;

/// When no quorum has answered for this long, no change of a name is tried, because it would keep readers out of its
/// directory.
pub const SILENCE_MAX: Duration = Duration::from_millis(2500);

/// How often the daemon's own waits for the log check that a quorum still answers.
pub const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An answer counts for this long, so a program that makes one change after another pays nothing.
const FRESH_TIME: Duration = Duration::from_millis(2);

/// How long one attempt to reach a quorum may take.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Tracks when a quorum has last answered this node, and asks it on demand.
pub struct QuorumContact {
    group: SharedGroup,
    answered: Mutex<Option<Instant>>,
    /// Those who wait for a quorum to return queue on this mutex, so that only the first one polls.
    poll_turn: tokio::sync::Mutex<()>,
}

impl QuorumContact {
    pub fn new(group: SharedGroup) -> Self {
        Self { group, answered: Mutex::default(), poll_turn: tokio::sync::Mutex::default() }
    }

    /// Records that a quorum has just answered.
    pub fn note_answer(&self) {
        *self.answered.lock() = Some(Instant::now());
    }

    /// Whether a quorum has answered within [`FRESH_TIME`].
    pub fn is_fresh(&self) -> bool {
        self.answered.lock().is_some_and(|at| at.elapsed() < FRESH_TIME)
    }

    /// Asks until a quorum answers. Returns false when it has been silent for [`SILENCE_MAX`].
    pub async fn confirm(&self) -> bool {
        let began = Instant::now();
        while !self.ask().await {
            if self.group.time_without_quorum_contact() >= SILENCE_MAX
                || began.elapsed() >= STALL_TIMEOUT
            {
                return false;
            }
        }
        true
    }

    /// Asks until a quorum answers, however long that takes.
    pub async fn until_confirmed(&self) {
        while !self.ask().await {
            self.until_quorum_returns().await;
        }
    }

    /// Whether a quorum has answered so recently that a change may be tried.
    pub fn has_recent_quorum(&self) -> bool {
        self.group.time_without_quorum_contact() < SILENCE_MAX
    }

    /// Waits until [`Self::has_recent_quorum`]. A thousand such waits cost as much as one.
    pub async fn until_quorum_returns(&self) {
        let _first = self.poll_turn.lock().await;
        while !self.has_recent_quorum() {
            sleep(SILENCE_POLL_INTERVAL).await;
        }
    }

    /// Asks once, with Raft's read index. After a failure, it pauses before it returns false.
    async fn ask(&self) -> bool {
        if self.is_fresh() {
            return true;
        }
        if self.group.has_quorum_contact()
            && self.group.read_index(READ_INDEX_TIMEOUT).await.is_ok()
        {
            self.note_answer();
            return true;
        }
        sleep(RETRY_DELAY).await;
        false
    }
}
