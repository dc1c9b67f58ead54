//! Interprets the failures of requests to S3, decides whether a request is sent again, and waits before that.
//!
//! An ordinary request is retried a few times within seconds, because the leader repeats a failed upload later anyway.
//! A *patient* request, as a restore makes them, is retried for minutes. [`ServiceError`] parses the XML in which S3
//! reports an error.

use std::fmt::{self, Display};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use roxmltree::{Document, Node};

const FIRST_DELAY: Duration = Duration::from_millis(100);
const RETRIES_MAX: u32 = 5;

/// No attempt begins later than this after the first one. A service that does not answer takes a minute for each.
const RETRY_TIME_MAX: Duration = Duration::from_mins(2);

/// The same limit for a patient request. S3 accepts its signature for 15 minutes.
const PATIENT_TIME_MAX: Duration = Duration::from_mins(10);
const DELAY_MAX: Duration = Duration::from_secs(10);

/// A callback whose presence makes requests patient. It is told the failure whenever an ordinary request would have
/// given up.
pub type OutageCallback = Arc<dyn Fn(&str) + Send + Sync>;

/// The exponential back-off of one request.
pub struct Retries {
    began: Instant,
    count: u32,
}

impl Retries {
    pub fn new() -> Self {
        Self { began: Instant::now(), count: 0 }
    }

    /// Sleeps before the next attempt, with jitter. Returns false if no retry is left. `why` describes the failure.
    pub fn back_off(&mut self, on_outage: Option<&OutageCallback>, why: &dyn Display) -> bool {
        let elapsed = self.began.elapsed();
        let Some(longest) = delay(self.count, elapsed, on_outage.is_some()) else { return false };
        if let Some(report) = on_outage
            && !has_quick_retry(self.count, elapsed)
        {
            report(&why.to_string());
        }
        std::thread::sleep(longest.mul_f64(rand::random_range(0.5..1.0)));
        self.count += 1;
        true
    }
}

/// Whether an ordinary request has a retry left.
fn has_quick_retry(count: u32, elapsed: Duration) -> bool {
    count < RETRIES_MAX && elapsed <= RETRY_TIME_MAX
}

/// The longest wait after this many retries, which doubles each time. Returns `None` if no retry is left.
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

/// Whether a failure of the connection may pass. An untrusted certificate does not, and rustls reports that as
/// `InvalidData`.
pub fn is_transient_error(error: &ureq::Error) -> bool {
    use ureq::Error::{ConnectionFailed, HostNotFound, Io, Protocol, Timeout};
    match error {
        Io(error) => error.kind() != io::ErrorKind::InvalidData,
        ConnectionFailed | HostNotFound | Protocol(_) | Timeout(_) => true,
        _ => false,
    }
}

/// The error that S3 reports in the body of an answer. Decisions depend on the code, which S3's API defines. The
/// message is only for people.
#[derive(Debug)]
pub struct ServiceError {
    code: String,
    message: String,
}

impl ServiceError {
    /// Returns `None` if the body is not XML, like the page of a gateway.
    pub fn parse(body: &str) -> Option<Self> {
        let xml = Document::parse(body.trim_start()).ok()?;
        let part = |name| find(xml.root(), name).and_then(|node| node.text()).unwrap_or_default();
        let message = part("Message").split_whitespace().collect::<Vec<_>>().join(" ");
        Some(Self { code: part("Code").to_owned(), message })
    }

    pub fn is_missing_bucket(&self) -> bool {
        self.code.trim() == "NoSuchBucket"
    }

    pub fn is_transient(&self) -> bool {
        matches!(
            self.code.trim(),
            "RequestTimeout"
                | "ConditionalRequestConflict"
                | "InternalError"
                | "SlowDown"
                | "ServiceUnavailable"
        )
    }

    /// The advice for the user that is appended to the message.
    fn advice(&self) -> &'static str {
        match self.code.as_str() {
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" => {
                "; check the credentials"
            }
            "AccessDenied" => "; the credentials must allow listing, reading, writing and deleting",
            "NoSuchBucket" => "; create the bucket first",
            "RequestTimeTooSkewed" => "; set this machine's clock (NTP)",
            "PermanentRedirect" | "AuthorizationHeaderMalformed" => "; check the region in the URL",
            _ => "",
        }
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}{}", self.code, self.message.trim_end_matches('.'), self.advice())
    }
}

/// The first element with this name, at any depth.
pub fn find<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.descendants().find(|node| node.tag_name().name() == name)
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

    fn error(code: &str, message: &str) -> ServiceError {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        ServiceError::parse(&body).unwrap()
    }

    #[test]
    fn only_the_code_tells_a_missing_bucket_from_a_missing_file() {
        assert!(error("NoSuchBucket", "It is gone.").is_missing_bucket());
        assert!(!error("NoSuchKey", "There is no NoSuchBucket.db.").is_missing_bucket());
        assert!(ServiceError::parse("404 Not Found").is_none());
    }

    #[test]
    fn an_error_is_one_line_with_advice() {
        assert_eq!(
            error("NoSuchBucket", "It is\n  gone.").to_string(),
            "NoSuchBucket: It is gone; create the bucket first"
        );
    }
}
