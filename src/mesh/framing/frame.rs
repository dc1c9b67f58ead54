//! Carries messages over a TLS connection between two nodes, as *frames*: a length (4 bytes, big-endian), then that
//! many bytes.
//!
//! The handshake creates a [`Connection`], whose halves are a [`FrameSender`] and a [`FrameReceiver`]. A slow or faulty
//! peer must not block a task or exhaust memory. So a frame has a maximum length, a frame that has begun has a
//! deadline, and the read buffer grows only with the bytes that arrive.
//!
//! Connections for *bulk data*, such as snapshots, also have a [`SendWindow`], which limits the bytes in flight so that
//! they do not delay Raft's heartbeats on a slow link.

use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, ReadHalf, WriteHalf,
};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsStream;

use super::send_window::SendWindow;
use crate::LogThrottle;
use litefs_py_base::NodeId;

/// The length of a frame's header, in bytes.
const HEADER: usize = 4;
/// Bytes of free space in the buffer before each read: one TLS record (RFC 8446, 5.1).
const READ_BYTES: usize = 16 << 10;
/// A read buffer that has grown beyond this size is freed when it is empty.
const BUFFER_KEPT_MAX: usize = 256 << 10;
/// Small frames are collected in a buffer of this size and sent as one TLS record.
const WRITE_BUFFER_BYTES: usize = 16 << 10;
/// How long the other side may take to send or to read a frame, plus a second for each MiB. Bulk data may be slow, and
/// only has to keep moving: the time starts again whenever another piece of it has got through.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a frame of this size.
fn timeout_for(frame_timeout: Duration, bytes: usize) -> Duration {
    frame_timeout + Duration::from_secs((bytes >> 20) as u64)
}

/// Why a connection can no longer be used.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("a frame has {len} bytes, and at most {max} are allowed")]
    TooLong { len: usize, max: usize },
    #[error("a frame was not complete within {0:?}")]
    Stalled(Duration),
    #[error("the other side sent nothing for {0:?}")]
    Silent(Duration),
    #[error("the connection ended in the middle of a frame")]
    Cut,
    #[error("an earlier frame was sent only in part")]
    Abandoned,
    #[error("the connection broke: {0}")]
    Io(#[from] std::io::Error),
}

/// Limits the log lines about members that send too long frames. No network fault causes that.
static TOO_LONG: LogThrottle = LogThrottle::new();

/// An open connection to one node, for one purpose. Its halves can be used by two tasks.
#[derive(Debug)]
pub struct Connection {
    pub sender: FrameSender,
    pub receiver: FrameReceiver,
}

impl Connection {
    /// Wraps a TLS stream, for frames of up to `max` bytes.
    pub(crate) fn new(stream: TlsStream<TcpStream>, max: usize) -> Connection {
        let socket = stream.get_ref().0.as_raw_fd();
        let (read, write) = tokio::io::split(stream);
        Connection {
            sender: FrameSender {
                io: BufWriter::with_capacity(WRITE_BUFFER_BYTES, write),
                max,
                frame_timeout: FRAME_TIMEOUT,
                is_writing: false,
                socket,
                window: None,
            },
            receiver: FrameReceiver {
                io: read,
                decoder: Decoder::new(max),
                frame_timeout: FRAME_TIMEOUT,
                silence: None,
                from: None,
                timeout_started: None,
                is_bulk: false,
            },
        }
    }

    /// Ends the framing. What both sides send from now on is a plain stream of bytes, without any time limit.
    /// Frames that were fed but not flushed are lost.
    pub fn into_stream(self) -> impl AsyncRead + AsyncWrite + Send + Unpin {
        let Self { sender, receiver } = self;
        // The decoder may have read bytes beyond the last frame. They are the start of the stream.
        let read_ahead = std::io::Cursor::new(receiver.decoder.buffer);
        tokio::io::join(read_ahead.chain(receiver.io), sender.io.into_inner())
    }

    /// Completes the handshake: records the member at the other end, and allows frames of `max` bytes. With
    /// `window_bytes_min`, the connection is one for bulk data, and gets a send window of at least that size.
    pub(crate) fn complete_handshake(
        &mut self,
        from: NodeId,
        max: usize,
        window_bytes_min: Option<usize>,
    ) {
        let window = |bytes_min| SendWindow::new(self.sender.socket, bytes_min);
        self.sender.window = window_bytes_min.map(window);
        self.sender.max = max;
        self.receiver.is_bulk = self.sender.window.is_some();
        self.receiver.decoder.max = max;
        self.receiver.from = Some(from);
    }
}

/// The sending half of a [`Connection`]. If it is dropped without [`FrameSender::close`], the other side sees a broken
/// connection.
#[derive(Debug)]
pub struct FrameSender {
    io: BufWriter<WriteHalf<TlsStream<TcpStream>>>,
    /// The longest frame that is allowed, in bytes.
    max: usize,
    pub(crate) frame_timeout: Duration,
    /// Whether a write is in progress. If that is still so at the next one, the first was cancelled in the middle, and
    /// the other side would take the new frame for the rest of the old one.
    is_writing: bool,
    /// The TCP socket beneath `io`, whose statistics the send window reads.
    socket: RawFd,
    /// The limit on bytes in flight. Only a connection for bulk data has one.
    window: Option<SendWindow>,
}

impl FrameSender {
    /// Sends a frame now. If the future is dropped before it is ready, later sends fail.
    ///
    /// # Errors
    /// The frame is longer than the purpose allows (the connection can still be used), the
    /// connection broke, or the other side did not read the frame in time (10 s, plus 1 s for each
    /// MiB).
    pub async fn send(&mut self, frame: Bytes) -> Result<(), FrameError> {
        self.feed(frame).await?;
        self.flush().await
    }

    /// Like [`FrameSender::send`], but small frames wait for the next [`FrameSender::flush`], so
    /// that several are sent together.
    pub async fn feed(&mut self, frame: Bytes) -> Result<(), FrameError> {
        self.feed_parts(&[], &frame).await
    }

    /// Like [`Self::feed`], for a frame that consists of `head` followed by `body`.
    pub(crate) async fn feed_parts(&mut self, head: &[u8], body: &[u8]) -> Result<(), FrameError> {
        let len = head.len() + body.len();
        if len > self.max {
            return Err(FrameError::TooLong { len, max: self.max });
        }
        let header = u32::try_from(len)
            .map_err(|_| FrameError::TooLong { len, max: self.max })?
            .to_be_bytes();
        self.begin_write()?;
        let limit = timeout_for(self.frame_timeout, len);
        // A send window splits the body into pieces, each with its own timeout. Without a window there is one piece.
        // The length and `head` are the prefix of the first piece, which is written even if the body is empty.
        let mut prefix = Some([&header, head]);
        let mut rest = body;
        while prefix.is_some() || !rest.is_empty() {
            let written = timeout(limit, self.write_piece(prefix.take(), rest)).await;
            rest = written.map_err(|_| FrameError::Stalled(limit))??;
        }
        self.is_writing = false;
        Ok(())
    }

    /// Writes `prefix`, and as much of `body` as the window allows. Returns the rest of `body`.
    async fn write_piece<'a>(
        &mut self,
        prefix: Option<[&[u8]; 2]>,
        body: &'a [u8],
    ) -> std::io::Result<&'a [u8]> {
        let (piece, rest) = match &mut self.window {
            Some(window) => body.split_at(window.reserve(body.len()).await),
            None => (body, [].as_slice()),
        };
        for bytes in prefix.into_iter().flatten().chain([piece]) {
            self.io.write_all(bytes).await?;
        }
        Ok(rest)
    }

    /// Sends the frames that are still waiting.
    pub async fn flush(&mut self) -> Result<(), FrameError> {
        self.begin_write()?;
        let limit = timeout_for(self.frame_timeout, WRITE_BUFFER_BYTES);
        timeout(limit, self.io.flush()).await.map_err(|_| FrameError::Stalled(limit))??;
        self.is_writing = false;
        Ok(())
    }

    /// Closes the stream cleanly: the other side receives `None`.
    pub async fn close(mut self) -> Result<(), FrameError> {
        self.flush().await?;
        let limit = timeout_for(self.frame_timeout, WRITE_BUFFER_BYTES);
        timeout(limit, self.io.shutdown()).await.map_err(|_| FrameError::Stalled(limit))??;
        Ok(())
    }

    /// Marks the start of a write, and fails if an earlier one was cancelled.
    fn begin_write(&mut self) -> Result<(), FrameError> {
        if self.is_writing {
            return Err(FrameError::Abandoned);
        }
        self.is_writing = true;
        Ok(())
    }
}

/// The receiving half of a [`Connection`].
#[derive(Debug)]
pub struct FrameReceiver {
    io: ReadHalf<TlsStream<TcpStream>>,
    decoder: Decoder,
    pub(crate) frame_timeout: Duration,
    /// The time without a byte after which receiving fails. It is set only if the other side is known to send regularly.
    pub(crate) silence: Option<Duration>,
    /// The member at the other end, once it is known.
    from: Option<NodeId>,
    /// When the timeout of the incomplete frame began to run, or `None` if it is not running. It is kept here, so that
    /// it goes on if a call of [`Self::recv`] is cancelled and repeated.
    timeout_started: Option<Instant>,
    is_bulk: bool,
}

impl FrameReceiver {
    /// Declares that the other side sends something at least this often. If it does not, receiving fails with
    /// [`FrameError::Silent`].
    pub fn expect_within(&mut self, silence: Duration) {
        self.silence = Some(silence);
    }

    /// Like [`Self::recv`], but it fails after `silence` without a byte.
    pub async fn recv_unless_silent(
        &mut self,
        silence: Duration,
    ) -> Result<Option<Bytes>, FrameError> {
        self.next_frame(Some(silence)).await
    }

    /// Receives the next frame, or `None` if the other side has closed the stream cleanly. No frame is lost if the
    /// future is dropped. It waits without limit for a frame to begin, which must then be complete in time (10 s, plus
    /// 1 s for each MiB).
    ///
    /// The frame may share a buffer with others. Copy it if you keep it for long.
    ///
    /// # Errors
    /// The frame is too long or was not complete in time, or the connection broke. It also counts
    /// as broken if it ended without TLS's `close_notify`, as it does when a process dies.
    pub async fn recv(&mut self) -> Result<Option<Bytes>, FrameError> {
        self.next_frame(self.silence).await
    }

    /// Reads until a frame is complete. `silence` is the longest wait for any byte, if there is a limit.
    async fn next_frame(&mut self, silence: Option<Duration>) -> Result<Option<Bytes>, FrameError> {
        loop {
            if let Some(frame) =
                self.decoder.next().inspect_err(|error| self.log_too_long(error))?
            {
                self.timeout_started = None;
                return Ok(Some(frame));
            }

            // More bytes are needed. Two deadlines can apply to the read: that of a frame that has begun, and that of
            // silence. Each is a pair of the time left and the error to return, and the earlier one counts.
            let incomplete_len = self.decoder.incomplete_len;
            let read = self.io.read_buf(self.decoder.room());
            let frame_deadline = incomplete_len.map(|len| {
                let limit = timeout_for(self.frame_timeout, len);
                let spent = self.timeout_started.get_or_insert_with(Instant::now).elapsed();
                (limit.saturating_sub(spent), FrameError::Stalled(limit))
            });
            let silence_deadline = silence.map(|limit| (limit, FrameError::Silent(limit)));
            let deadline =
                frame_deadline.into_iter().chain(silence_deadline).min_by_key(|(left, _)| *left);
            let received = match deadline {
                None => read.await?,
                Some((left, error)) => timeout(left, read).await.map_err(|_| error)??,
            };
            if received == 0 {
                return if self.decoder.is_empty() { Ok(None) } else { Err(FrameError::Cut) };
            }
            // Bulk data only has to keep moving. So its timeout starts again with every `READ_BYTES`, that is, whenever
            // this read has taken the buffer's length past a multiple of that.
            if self.is_bulk && self.decoder.buffer.len() % READ_BYTES < received {
                self.timeout_started = None;
            }
        }
    }

    /// Logs the decoder's only error, an oversized frame, at a limited rate.
    fn log_too_long(&self, error: &FrameError) {
        // `from` is unset during the handshake, whose failures the listener logs. `others` counts the suppressed lines.
        if let Some(from) = self.from
            && let Some(others) = TOO_LONG.may_log()
        {
            tracing::warn!(%from, %error, others, "ended a node's connection, because it sent an oversized frame");
        }
    }
}

/// Splits a stream of bytes into frames, without I/O.
#[derive(Debug)]
pub struct Decoder {
    buffer: BytesMut,
    max: usize,
    /// The length of the incomplete frame in the buffer, or 0 while its header is incomplete too. It is `None` if the
    /// last attempt to decode has found the buffer empty.
    incomplete_len: Option<usize>,
}

impl Decoder {
    pub(crate) fn new(max: usize) -> Decoder {
        Decoder { buffer: BytesMut::new(), max, incomplete_len: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the buffer, with free space for the next read. It grows with the bytes that arrive, and not by the
    /// length that a header claims.
    pub(crate) fn room(&mut self) -> &mut BytesMut {
        self.buffer.reserve(READ_BYTES);
        &mut self.buffer
    }

    /// Takes the next frame out of the buffer. Returns `None` if there is no complete one.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER>() else {
            self.incomplete_len = (!self.buffer.is_empty()).then_some(0);
            return Ok(None);
        };
        let len = u32::from_be_bytes(*header) as usize;
        if len > self.max {
            return Err(FrameError::TooLong { len, max: self.max });
        }
        if self.buffer.len() - HEADER < len {
            self.incomplete_len = Some(len);
            return Ok(None);
        }
        let frame = self.buffer.split_to(HEADER + len).freeze().slice(HEADER..);
        // The frame shares the buffer's allocation. Let go of a large one, so that it is freed together with the frame.
        if self.buffer.is_empty() && self.buffer.capacity() + len > BUFFER_KEPT_MAX {
            self.buffer = BytesMut::new();
        }
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frames() -> impl Strategy<Value = Vec<Vec<u8>>> {
        proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 0..20)
    }

    fn encode(frames: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for frame in frames {
            bytes.extend(u32::try_from(frame.len()).expect("short").to_be_bytes());
            bytes.extend(frame);
        }
        bytes
    }

    proptest! {
        #[test]
        fn frames_come_out_as_they_went_in_however_they_are_split(
            frames in frames(),
            pieces in proptest::collection::vec(1usize..400, 1..50),
        ) {
            let bytes = encode(&frames);
            let mut decoder = Decoder::new(300);
            let mut out = Vec::new();
            let mut rest = &bytes[..];
            for piece in pieces.iter().cycle() {
                while let Some(frame) = decoder.next().expect("short enough") {
                    out.push(frame.to_vec());
                }
                prop_assert_eq!(decoder.incomplete_len.is_some(), !decoder.is_empty());
                if rest.is_empty() {
                    break;
                }
                let (now, later) = rest.split_at((*piece).min(rest.len()));
                decoder.room().extend_from_slice(now);
                rest = later;
            }
            prop_assert_eq!(out, frames);
            prop_assert!(decoder.is_empty());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic_the_decoder(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
            let mut decoder = Decoder::new(1 << 16);
            decoder.room().extend_from_slice(&bytes);
            let mut out = 0;
            while let Ok(Some(frame)) = decoder.next() {
                out += frame.len() + HEADER;
            }
            prop_assert!(out <= bytes.len());
        }
    }

    #[test]
    fn an_oversized_frame_is_refused_by_its_header_every_time() {
        let mut decoder = Decoder::new(1000);
        decoder.room().extend_from_slice(&1001u32.to_be_bytes());
        let capacity = decoder.buffer.capacity();
        for _ in 0..2 {
            let refused = decoder.next().expect_err("too long");
            assert!(matches!(refused, FrameError::TooLong { len: 1001, max: 1000 }));
        }
        assert_eq!(decoder.buffer.capacity(), capacity);
    }

    #[test]
    fn the_buffer_grows_only_with_received_bytes_and_is_freed() {
        let max = 16 << 20;
        let mut decoder = Decoder::new(max);
        decoder.room().extend_from_slice(&u32::try_from(max).expect("fits").to_be_bytes());
        assert!(decoder.next().expect("allowed").is_none());
        assert!(decoder.room().capacity() < 1 << 16);
        decoder.room().extend_from_slice(&vec![0; max]);
        assert_eq!(decoder.next().expect("allowed").expect("whole").len(), max);
        assert!(decoder.room().capacity() < 1 << 16);
    }
}
