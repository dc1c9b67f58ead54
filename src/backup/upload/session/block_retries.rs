//! Decides when the backup looks again for *skipped blocks*: pieces of large files that it could not upload, because no
//! node provided them.

/// Skipped blocks are looked for again this often.
const BLOCK_RETRY_PERIOD_MS: i64 = 60_000;

/// A retry is outstanding while `answered < requested`, and the next upload of the ordinary files carries it out. These
/// are counters and not a flag, so that a request that arrives during an upload gets a retry of its own.
#[derive(Default)]
pub struct BlockRetries {
    /// The number of the last request, from the timer or from somebody who waits for the backup.
    requested: u64,
    /// The value that `requested` had when the last successful retry began.
    answered: u64,
    /// When the timer makes the next request.
    due_ms: i64,
}

impl BlockRetries {
    pub fn request(&mut self) {
        self.requested += 1;
    }

    /// Requests a retry if the timer has run out, and none is outstanding.
    pub fn request_if_due(&mut self, now_ms: i64) {
        if self.answered == self.requested && self.due_ms <= now_ms {
            self.requested += 1;
        }
    }

    /// The number of the last request, unless it has been answered.
    pub fn outstanding(&self) -> Option<u64> {
        (self.answered < self.requested).then_some(self.requested)
    }

    /// Records that the retry for this request has been carried out, and restarts the timer.
    pub fn note_answered(&mut self, request: u64, now_ms: i64) {
        self.answered = request;
        self.due_ms = now_ms + BLOCK_RETRY_PERIOD_MS;
    }
}
