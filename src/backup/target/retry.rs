//! Decides whether a request to S3 is sent again, and waits before that.

use std::io;
use std::time::{Duration, Instant};

const FIRST_DELAY: Duration = Duration::from_millis(100);
const RETRIES_MAX: u32 = 5;

/// No attempt begins later than this after the first one. A service that does not answer takes a minute for each.
const RETRY_TIME_MAX: Duration = Duration::from_mins(2);

pub struct Retries {
    began: Instant,
    count: u32,
}

impl Retries {
    pub fn new() -> Self {
        Self { began: Instant::now(), count: 0 }
    }

    /// Waits before the next attempt, each time about twice as long. Returns false if no retry is left.
    pub fn back_off(&mut self) -> bool {
        if self.count >= RETRIES_MAX || self.began.elapsed() > RETRY_TIME_MAX {
            return false;
        }
        std::thread::sleep((FIRST_DELAY * (1 << self.count)).mul_f64(rand::random_range(0.5..1.0)));
        self.count += 1;
        true
    }
}

/// Whether the service, or a gateway before it, may answer otherwise next time. S3 answers 400 with the code
/// `RequestTimeout` when the body of a request stalls.
pub fn is_transient_answer(status: u16, body: &str) -> bool {
    matches!(status, 408 | 429 | 500 | 502 | 503 | 504)
        || body.contains("<Code>RequestTimeout</Code>")
}

/// rustls reports a certificate that it does not trust as `InvalidData`.
pub fn is_transient_error(error: &ureq::Error) -> bool {
    use ureq::Error::{ConnectionFailed, HostNotFound, Io, Protocol, Timeout};
    match error {
        Io(error) => error.kind() != io::ErrorKind::InvalidData,
        ConnectionFailed | HostNotFound | Protocol(_) | Timeout(_) => true,
        _ => false,
    }
}
