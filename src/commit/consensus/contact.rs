//! Finds out whether a quorum answers now, before a change is proposed whose wait keeps a directory locked.
//!
//! A change that is proposed has to wait for its verdict, however long that takes. Meanwhile the kernel lets nobody look
//! up a new name in the directory (`lookup_slow`, fs/namei.c), as SQLite does for each new connection. A change that is not
//! proposed can fail at once (Rule 145).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::group::SharedGroup;
use crate::settings::STALL_TIMEOUT;

/// readers-go-on: the kernel keeps a directory locked while a name in it is changed, and SQLite looks into the
/// directory for each new connection. So no change is tried when no quorum has answered for this long.
pub const SILENCE_MAX: Duration = Duration::from_millis(2500);

/// How often the daemon's own waits for a verdict check that a quorum still answers.
pub const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An answer counts for this long, so a program that makes one change after another pays nothing.
const FRESH_TIME: Duration = Duration::from_millis(2);

const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// When a quorum has last answered this node.
pub struct Contact {
    group: SharedGroup,
    answered: Mutex<Option<Instant>>,
    /// Those who wait for the end of a silence form a line here, and only the first one looks for it.
    line: tokio::sync::Mutex<()>,
}

impl Contact {
    pub fn new(group: SharedGroup) -> Self {
        Self { group, answered: Mutex::default(), line: tokio::sync::Mutex::default() }
    }

    pub fn note_answer(&self) {
        *self.answered.lock() = Some(Instant::now());
    }

    pub fn is_fresh(&self) -> bool {
        self.answered.lock().is_some_and(|at| at.elapsed() < FRESH_TIME)
    }

    /// Asks until a quorum answers. Returns false when it has been silent for [`SILENCE_MAX`].
    pub async fn confirm(&self) -> bool {
        let began = Instant::now();
        while !self.ask().await {
            if self.group.silence() >= SILENCE_MAX || began.elapsed() >= STALL_TIMEOUT {
                return false;
            }
        }
        true
    }

    /// Asks until a quorum answers, however long that takes.
    pub async fn until_confirmed(&self) {
        while !self.ask().await {
            self.until_heard().await;
        }
    }

    /// Whether a quorum has answered so recently that a change may be tried.
    pub fn is_heard(&self) -> bool {
        self.group.silence() < SILENCE_MAX
    }

    /// Waits until [`Self::is_heard`]. A thousand such waits cost as much as one.
    pub async fn until_heard(&self) {
        let _first = self.line.lock().await;
        while !self.is_heard() {
            sleep(SILENCE_POLL_INTERVAL).await;
        }
    }

    async fn ask(&self) -> bool {
        if self.is_fresh() {
            return true;
        }
        if self.group.in_touch() && self.group.read_index(QUESTION_TIMEOUT).await.is_ok() {
            self.note_answer();
            return true;
        }
        sleep(RETRY_DELAY).await;
        false
    }
}
