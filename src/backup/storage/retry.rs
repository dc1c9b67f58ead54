//! Decides whether a request to S3 is sent again, and waits before that.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::service_error::ServiceError;

const FIRST_DELAY: Duration = Duration::from_millis(100);
const RETRIES_MAX: u32 = 5;

/// No attempt begins later than this after the first one. A service that does not answer takes a minute for each.
const RETRY_TIME_MAX: Duration = Duration::from_mins(2);

/// The same limit for a patient request. S3 accepts its signature for 15 minutes.
const PATIENT_TIME_MAX: Duration = Duration::from_mins(10);
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Makes requests outlast an outage. It is told the failure whenever a request would have given up without it.
pub type Patience = Arc<dyn Fn(&str) + Send + Sync>;

pub struct Retries {
    began: Instant,
    count: u32,
}

impl Retries {
    pub fn new() -> Self {
        Self { began: Instant::now(), count: 0 }
    }

    /// Waits before the next attempt. Returns false if no retry is left.
    pub fn back_off(&mut self, patience: Option<&Patience>, why: &dyn Display) -> bool {
        let elapsed = self.began.elapsed();
        let Some(longest) = delay(self.count, elapsed, patience.is_some()) else { return false };
        if let Some(tell) = patience.filter(|_| !has_quick_retry(self.count, elapsed)) {
            tell(&why.to_string());
        }
        std::thread::sleep(longest.mul_f64(rand::random_range(0.5..1.0)));
        self.count += 1;
        true
    }
}

fn has_quick_retry(count: u32, elapsed: Duration) -> bool {
    count < RETRIES_MAX && elapsed <= RETRY_TIME_MAX
}

/// The wait after this many retries, each time twice as long. `None`: no retry is left.
fn delay(count: u32, elapsed: Duration, is_patient: bool) -> Option<Duration> {
    let goes_on =
        if is_patient { elapsed <= PATIENT_TIME_MAX } else { has_quick_retry(count, elapsed) };
    goes_on.then(|| DELAY_MAX.min(FIRST_DELAY * 2_u32.saturating_pow(count)))
}

/// Whether the service, or a gateway before it, may answer otherwise next time. S3 answers 400 with `RequestTimeout` when
/// the body of a request stalls, and 409 with `ConditionalRequestConflict` when two conditional writes meet. A copy and
/// the completion of an upload can fail after they have been answered with 200.
pub fn is_transient_answer(status: u16, body: &str) -> bool {
    matches!(status, 408 | 429 | 500 | 502 | 503 | 504)
        || (body.contains("<Error>")
            && ServiceError::parse(body).is_some_and(|error| error.is_transient()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_of_an_error_decides_on_a_retry_whatever_the_status() {
        for (status, code, is_transient) in [
            (400, "RequestTimeout", true),
            (409, "ConditionalRequestConflict", true),
            (200, "InternalError", true),
            (200, "SlowDown", true),
            (409, "BucketNotEmpty", false),
            (403, "AccessDenied", false),
        ] {
            let body = format!("<?xml version=\"1.0\"?>\n\n<Error><Code>{code}</Code></Error>");
            assert_eq!(is_transient_answer(status, &body), is_transient, "{code}");
        }
    }

    #[test]
    fn a_patient_request_outlasts_ten_minutes_and_another_one_seconds() {
        for (is_patient, seconds) in [(false, 3..4), (true, 600..611)] {
            let mut count = 0;
            let mut elapsed = Duration::ZERO;
            while let Some(wait) = delay(count, elapsed, is_patient) {
                count += 1;
                elapsed += wait;
            }
            assert!(seconds.contains(&elapsed.as_secs()), "{elapsed:?}");
        }
    }
}
