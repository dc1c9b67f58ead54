//! Tracks which proxied connections have a request that the application has not answered yet. An orderly stop of the
//! application then waits for those, and not for idle keep-alive connections or endless streams.
//!
//! The proxy (`relay`) passes the bytes of each client to the *instance*, the running application. It reports the bytes
//! of both directions to the connection's [`RequestTracker`], which keeps a small state machine, [`Progress`]. Before
//! the supervisor stops the instance, it polls [`OpenRequests::shortest_silence`] until no request is open, or all open
//! ones have been silent for too long.
//!
//! In HTTP/1, the answer's head says where the answer ends (RFC 9112, 6.3). In any other protocol, including TLS, a
//! request counts as open from the client's bytes until the instance's next ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A new connection counts as open for this time, in which its first request is expected. It covers a TLS handshake.
const OPENING_TIME: Duration = Duration::from_millis(250);

/// A connection counts as open for this time after an HTTP answer, because a busy client is about to send its next
/// request.
const NEXT_REQUEST_TIME: Duration = Duration::from_millis(50);

/// The number of headers that the parser has room for.
const HEADERS_MAX: usize = 128;
/// The end of a body in the chunked encoding: the CRLF that ends the previous line, and then a chunk of length 0.
const LAST_CHUNK: &[u8] = b"\r\n0\r\n\r\n";

/// The first byte of a TLS record with encrypted content (RFC 8446, 5.1).
const TLS_RECORD: u8 = 23;
/// The size of the longest TLS record that has only a control frame of HTTP/2, such as `WINDOW_UPDATE` or `PING`. A
/// record that is no longer than this does not count as a request, because no answer may ever follow it.
const TLS_CONTROL_BYTES_MAX: usize = 39;

/// How far the last request of a connection is.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Progress {
    /// No request has come yet, or the last one got an answer that is not HTTP/1.
    Idle,
    /// An answer in HTTP/1 is complete.
    Answered,
    /// The client has sent a request, and no answer has begun. `is_head` marks the method `HEAD`, whose answer has no
    /// body.
    Asked { is_head: bool },
    /// An answer has this many bytes to go.
    Body { left_bytes: u64 },
    /// An answer has the chunked encoding. `tail` has its last bytes so far, to recognise the final chunk across reads.
    Chunks { tail: Vec<u8> },
    /// An answer ends with the connection.
    UntilClose,
    /// The connection is a WebSocket or a stream of server-sent events. Waiting for its end would never succeed.
    Endless,
}

impl Progress {
    /// Advances the state by bytes from the client.
    fn note_client_bytes(&mut self, bytes: &[u8]) {
        let is_control = bytes.first() == Some(&TLS_RECORD) && bytes.len() <= TLS_CONTROL_BYTES_MAX;
        if matches!(self, Self::Idle | Self::Answered) && !is_control {
            *self = Self::Asked { is_head: bytes.starts_with(b"HEAD ") };
        }
    }

    /// Advances the state by bytes from the instance.
    fn note_instance_bytes(&mut self, bytes: &[u8]) {
        match self {
            Self::Asked { is_head } => *self = Self::at_start_of_answer(*is_head, bytes),
            Self::Body { left_bytes } if *left_bytes > bytes.len() as u64 => {
                *left_bytes -= bytes.len() as u64;
            }
            Self::Body { .. } => *self = Self::Answered,
            Self::Chunks { tail } => {
                // Keep only as many of the latest bytes as `LAST_CHUNK` has.
                tail.extend(&bytes[bytes.len().saturating_sub(LAST_CHUNK.len())..]);
                tail.drain(..tail.len().saturating_sub(LAST_CHUNK.len()));
                if tail == LAST_CHUNK {
                    *self = Self::Answered;
                }
            }
            Self::Idle | Self::Answered | Self::UntilClose | Self::Endless => {}
        }
    }

    /// Returns the state after the first bytes of an answer. If they do not hold a complete HTTP/1 status line with its
    /// headers, the end of the answer cannot be known, and the connection counts as [`Self::Idle`].
    fn at_start_of_answer(is_head: bool, bytes: &[u8]) -> Self {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let Ok(httparse::Status::Complete(body_start)) = response.parse(bytes) else {
            return Self::Idle;
        };
        let header_value = |name: &str| {
            let header =
                response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
            str::from_utf8(header.value).ok()
        };
        let is_event_stream = header_value("content-type")
            .is_some_and(|content_type| content_type.starts_with("text/event-stream"));
        // The first arm that applies decides, as in RFC 9112, 6.3.
        let mut progress = match response.code {
            // "Switching Protocols", as for a WebSocket.
            Some(101) => Self::Endless,
            // An interim answer such as "100 Continue". The final one is still to come.
            Some(100..200) => Self::Asked { is_head },
            // "No Content" and "Not Modified" have no body.
            Some(204 | 304) => Self::Answered,
            _ if is_head => Self::Answered,
            _ if is_event_stream => Self::Endless,
            // The tail starts as the CRLF that ends the headers, so that an empty body matches `LAST_CHUNK` too.
            _ if header_value("transfer-encoding").is_some() => {
                Self::Chunks { tail: b"\r\n".into() }
            }
            _ => match header_value("content-length").and_then(|length| length.trim().parse().ok())
            {
                Some(0) => Self::Answered,
                Some(left_bytes) => Self::Body { left_bytes },
                None => Self::UntilClose,
            },
        };
        if body_start < bytes.len() {
            progress.note_instance_bytes(&bytes[body_start..]);
        }
        progress
    }
}

/// The state of one proxied connection.
struct Connection {
    progress: Progress,
    opened: Instant,
    /// When its last bytes passed, in either direction.
    last_activity: Instant,
}

impl Connection {
    fn has_open_request(&self) -> bool {
        match self.progress {
            Progress::Idle => self.opened.elapsed() < OPENING_TIME,
            Progress::Answered => self.last_activity.elapsed() < NEXT_REQUEST_TIME,
            Progress::Endless => false,
            _ => true,
        }
    }
}

/// The registry of the connections that one process proxies to one instance.
#[derive(Default)]
pub struct OpenRequests {
    connections: Mutex<BTreeMap<u64, Arc<Mutex<Connection>>>>,
    next_number: AtomicU64,
    /// Whether the instance is about to stop.
    is_draining: AtomicBool,
}

impl OpenRequests {
    /// Registers a new connection, which is tracked until the result is dropped.
    pub fn track(self: &Arc<Self>) -> RequestTracker {
        let now = Instant::now();
        let connection = Connection { progress: Progress::Idle, opened: now, last_activity: now };
        let connection = Arc::new(Mutex::new(connection));
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.connections.lock().insert(number, Arc::clone(&connection));
        RequestTracker { registry: Arc::clone(self), number, connection }
    }

    /// Sets whether the instance is about to stop. Each answer in HTTP/1 then tells its client to use a new connection.
    pub fn set_draining(&self, is_draining: bool) {
        self.is_draining.store(is_draining, Ordering::Relaxed);
    }

    /// Returns how long ago any open request last made progress, or `None` if no request is open.
    pub fn shortest_silence(&self) -> Option<Duration> {
        let silence = |connection: &Arc<Mutex<Connection>>| {
            let connection = connection.lock();
            connection.has_open_request().then(|| connection.last_activity.elapsed())
        };
        self.connections.lock().values().filter_map(silence).min()
    }
}

/// The handle with which the proxy reports the bytes of one connection to [`OpenRequests`].
pub struct RequestTracker {
    registry: Arc<OpenRequests>,
    /// The connection's key in the registry.
    number: u64,
    connection: Arc<Mutex<Connection>>,
}

impl RequestTracker {
    /// Records that the instance has closed its half of the connection, so it will answer nothing more.
    pub(crate) fn note_end(&self) {
        self.registry.connections.lock().remove(&self.number);
    }

    /// Records bytes from the client. Call this before they are passed on.
    pub(crate) fn note_request(&self, bytes: &[u8]) {
        let mut connection = self.connection.lock();
        connection.progress.note_client_bytes(bytes);
        connection.last_activity = Instant::now();
    }

    /// Records bytes from the instance. Call this before they are passed on.
    ///
    /// Returns the offset in `bytes` at which the caller has to insert the header `Connection: close`, which is the end
    /// of the status line. That is needed only if the bytes begin an HTTP/1 answer while the instance is about to stop.
    pub(crate) fn note_answer(&self, bytes: &[u8]) -> Option<usize> {
        let mut connection = self.connection.lock();
        let was_asked = matches!(connection.progress, Progress::Asked { .. });
        connection.progress.note_instance_bytes(bytes);
        connection.last_activity = Instant::now();
        // The excluded states mean: not HTTP/1, an interim answer, and a stream.
        let begins_final_http_answer = was_asked
            && !matches!(
                connection.progress,
                Progress::Idle | Progress::Asked { .. } | Progress::Endless
            );
        if !begins_final_http_answer || !self.registry.is_draining.load(Ordering::Relaxed) {
            return None;
        }
        bytes.iter().position(|byte| *byte == b'\n').map(|newline| newline + 1)
    }
}

impl Drop for RequestTracker {
    fn drop(&mut self) {
        self.note_end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a request is open after each part. A part that begins with `>` is the client's.
    fn open_after(parts: &[&str]) -> Vec<bool> {
        let mut progress = Progress::Idle;
        let step = |part: &&str| {
            match part.strip_prefix('>') {
                Some(request) => progress.note_client_bytes(request.as_bytes()),
                None => progress.note_instance_bytes(part.as_bytes()),
            }
            !matches!(progress, Progress::Idle | Progress::Answered | Progress::Endless)
        };
        parts.iter().map(step).collect()
    }

    #[test]
    fn an_http_request_is_open_until_the_end_of_its_answer() {
        let sized = "HTTP/1.1 200 OK\r\ncontent-LENGTH: 4\r\n\r\n";
        assert_eq!(open_after(&[">GET /", sized, "ab", "cd"]), [true, true, true, false]);
        assert_eq!(open_after(&[">HEAD /", sized]), [true, false]);
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let parts = [">GET /", chunked, "2\r\nab\r\n0\r", "\n\r\n", ">GET /"];
        assert_eq!(open_after(&parts), [true, true, true, false, true]);
        let parts =
            [">POST /", "HTTP/1.1 100 Continue\r\n\r\n", ">body", "HTTP/1.1 204 No\r\n\r\n"];
        assert_eq!(open_after(&parts), [true, true, true, false]);
        assert_eq!(open_after(&[">GET /", "HTTP/1.0 200 OK\r\n\r\nall of it"]), [true, true]);
    }

    #[test]
    fn nothing_waits_for_a_stream_or_a_control_frame() {
        let parts = [">GET /", "HTTP/1.1 101 Switching\r\n\r\n", ">pong"];
        assert_eq!(open_after(&parts), [true, false, false]);
        let events = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
        assert_eq!(open_after(&[">GET /", events]), [true, false]);
        assert_eq!(open_after(&[">query", "rows", ">\x17short"]), [true, false, false]);
    }

    #[test]
    fn only_an_answer_of_a_draining_instance_ends_its_connection() {
        let all = Arc::new(OpenRequests::default());
        let exchange = all.track();
        for (is_draining, status_bytes) in [(false, None), (true, Some(17))] {
            all.set_draining(is_draining);
            exchange.note_request(b"GET /");
            assert_eq!(exchange.note_answer(b"HTTP/1.1 200 OK\r\n\r\n"), status_bytes);
            exchange.connection.lock().progress = Progress::Idle;
        }
        exchange.note_request(b"GET /");
        assert!(all.shortest_silence().is_some());
        drop(exchange);
        assert_eq!(all.shortest_silence(), None);
    }
}
