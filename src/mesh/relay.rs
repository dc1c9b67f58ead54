//! The TCP proxy between a client and an *instance*, the running processes of a supervised application.
//!
//! [`relay`] copies between two [`Side`]s. Each side sees what the other did: its bytes, its EOF (the close of its
//! sending half), or its reset.
//!
//! # Tunnels
//!
//! If the instance runs on another machine, each of the two machines has a relay, with a *tunnel* between them:
//!
//! ```text
//! client --TCP--> relay ==tunnel==> relay --TCP--> instance
//! ```
//!
//! A tunnel crosses a Unix socket and TLS, which cannot pass a reset on. So it carries chunks: a length (2 bytes,
//! big-endian), then that many bytes. An empty chunk means EOF, and a tunnel that ends without one was reset. Both ends
//! read a tunnel to its end before they drop it, so the daemons in between only have to copy bytes. To save a copy,
//! every buffer in this file begins with [`HEADER_BYTES`] of room for the length, and the data follows.
//!
//! # The end of an epoch
//!
//! A connection belongs to one *epoch*, the period in which one machine has the right to run the application. When the
//! epoch ends, as in a failover, the client's further bytes are discarded. The client still gets the answers that are
//! already on their way, and is then disconnected, so that it never waits for a frozen machine.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadHalf, WriteHalf,
};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::open_requests::RequestTracker;
use super::output_gate::{Gated, OutputGate};

/// The size of the length that precedes each chunk of a tunnel.
const HEADER_BYTES: usize = 2;
/// A chunk with its header fills one TLS record (RFC 8446, 5.1).
const BUFFER_BYTES: usize = 16 << 10;

/// A reset discards what the kernel has not delivered, so the last bytes get this long to arrive.
const RESET_DELAY: Duration = Duration::from_millis(250);

/// When an epoch ends, answers of its instance may still be in buffers along the way, and should reach the client. So
/// each byte from the instance earns this much time of waiting for more, and each wait uses that time up. After the
/// epoch, the connection ends when no time is left: at once if it was idle, and otherwise when the bytes stop flowing.
const WAIT_PER_BYTE: Duration = Duration::from_micros(50);
/// The most waiting time that a connection can save up.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The limit for *late* bytes, which the instance sends after its epoch has ended or its client has stopped reading.
/// Buffers cannot hold more than this, so the instance must still be producing them, and the connection is reset.
const LATE_BYTES_MAX: usize = 64 << 20;

/// Any byte stream that can carry a tunnel.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The connection to the client, or to the instance.
pub enum Side {
    Tcp(TcpStream),
    /// The connection to an instance with write-behind, whose commits return before they are replicated. Reading from it
    /// holds each answer back until a quorum has the commits before that answer.
    Gated(Gated<TcpStream>),
    /// A tunnel to the relay on another machine.
    Tunnel(Box<dyn Stream>),
}

/// The state of one side, which the two directions of the relay share.
#[derive(Default)]
struct SideState {
    /// Whether the other side's EOF has been forwarded to this side.
    was_sent_eof: AtomicBool,
    /// Whether a write has failed because this side has reset the connection. The kernel reports a reset only once
    /// (`sock_error`), so without this flag the next read would take it for an ordinary EOF.
    is_reset: AtomicBool,
    /// Cancelled when nothing more may be written to this side: a write has failed, or its epoch has ended.
    write_closed: CancellationToken,
}

/// The reading or the writing half of a side.
struct Half<'a, T> {
    io: T,
    is_tunnel: bool,
    state: &'a SideState,
}

type Reader<'a> = Half<'a, ReadHalf<&'a mut dyn Stream>>;
type Writer<'a> = Half<'a, WriteHalf<&'a mut dyn Stream>>;

impl Side {
    /// Wraps the connection to an instance. An instance with write-behind has a `gate`, see [`Self::Gated`].
    pub fn instance(stream: TcpStream, gate: Option<Arc<dyn OutputGate>>) -> Self {
        match gate {
            Some(gate) => Self::Gated(Gated::new(stream, gate)),
            None => Self::Tcp(stream),
        }
    }

    pub fn tunnel(stream: impl Stream + 'static) -> Self {
        Self::Tunnel(Box::new(BufReader::new(stream)))
    }

    /// Sends a line to this side before the relay starts, such as the header of the PROXY protocol.
    pub async fn send(&mut self, line: &str) -> io::Result<()> {
        let state = SideState::default();
        let mut chunk = [&[0; HEADER_BYTES], line.as_bytes()].concat();
        let (_, mut writer) = self.split(&state);
        writer.write(&mut chunk).await
    }

    fn split<'a>(&'a mut self, state: &'a SideState) -> (Reader<'a>, Writer<'a>) {
        let (stream, is_tunnel): (&mut dyn Stream, _) = match self {
            Self::Tcp(stream) => (stream, false),
            Self::Gated(stream) => (stream, false),
            Self::Tunnel(stream) => (stream, true),
        };
        let (reader, writer) = tokio::io::split(stream);
        (Half { io: reader, is_tunnel, state }, Half { io: writer, is_tunnel, state })
    }

    /// Ends the connection. With `should_reset`, a TCP side gets a reset instead of an orderly close. A tunnel is read
    /// to its end. Errors are ignored, because they mean that the connection has already ended.
    async fn close(self, should_reset: bool) {
        match self {
            Self::Tcp(ref stream) | Self::Gated(Gated { ref stream, .. }) if should_reset => {
                // With a linger time of 0, dropping the socket sends a reset.
                let _ = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO));
                sleep(RESET_DELAY).await;
            }
            Self::Tunnel(stream) => {
                let (mut reader, mut writer) = tokio::io::split(stream);
                let mut sink = tokio::io::sink();
                let _ = tokio::join!(writer.shutdown(), tokio::io::copy(&mut reader, &mut sink));
            }
            Self::Tcp(_) | Self::Gated(_) => {}
        }
    }
}

impl Reader<'_> {
    /// Reads into the buffer, after the room for a header. Returns the number of bytes, 0 for EOF, or an error for a
    /// reset.
    async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let room = &mut buffer[HEADER_BYTES..];
        if self.is_tunnel {
            let len = self.io.read_u16().await?.into();
            let chunk = room.get_mut(..len).ok_or(io::ErrorKind::InvalidData)?;
            return self.io.read_exact(chunk).await;
        }
        match self.io.read(room).await? {
            0 if self.state.is_reset.load(Ordering::Relaxed) => {
                Err(io::ErrorKind::ConnectionReset.into())
            }
            len => Ok(len),
        }
    }

    /// After this side's EOF, waits until the side is gone altogether: writing to it has failed, or its tunnel has
    /// ended.
    async fn until_gone(&mut self) {
        tokio::select! {
            () = self.state.write_closed.cancelled() => {}
            // No chunk follows an EOF, so this read returns only when the tunnel ends.
            _ = self.io.read_u8(), if self.is_tunnel => {}
        }
    }
}

impl Writer<'_> {
    /// Writes a chunk, which begins with room for its header. A chunk without data sends EOF.
    async fn write(&mut self, chunk: &mut [u8]) -> io::Result<()> {
        let len = chunk.len() - HEADER_BYTES;
        if self.is_tunnel {
            chunk[..HEADER_BYTES].copy_from_slice(&(len as u16).to_be_bytes());
            self.io.write_all(chunk).await?;
        } else if len == 0 {
            return self.io.shutdown().await;
        } else {
            self.io.write_all(&chunk[HEADER_BYTES..]).await?;
        }
        self.io.flush().await
    }

    /// Writes a chunk, or discards it if the side takes no more bytes. A failure is only recorded, and does not end the
    /// relay, because the side may have sent an answer before it stopped reading, and that still has to be copied.
    async fn write_or_discard(&mut self, chunk: &mut [u8]) {
        if !self.state.write_closed.is_cancelled()
            && let Err(error) = self.write(chunk).await
        {
            let is_reset = error.kind() == io::ErrorKind::ConnectionReset;
            self.state.is_reset.store(is_reset, Ordering::Relaxed);
            self.state.write_closed.cancel();
        }
    }

    /// Forwards the EOF of `source` to this side, and returns when the whole connection is over.
    ///
    /// The relay ends as soon as either direction returns. So if the opposite direction has not had its EOF yet, this
    /// waits, and lets that direction go on for as long as `source` is there to receive it.
    async fn forward_eof_and_wait(&mut self, source: &mut Reader<'_>) {
        self.write_or_discard(&mut [0; HEADER_BYTES]).await;
        self.state.was_sent_eof.store(true, Ordering::Relaxed);
        let is_opposite_direction_done = source.state.was_sent_eof.load(Ordering::Relaxed);
        if !is_opposite_direction_done {
            source.until_gone().await;
        }
    }
}

/// Copies from the client to the instance, and discards the bytes once the epoch has ended. Returns when the whole
/// connection is over, with an error if the client has reset it.
async fn pass_requests(
    mut client: Reader<'_>,
    mut instance: Writer<'_>,
    tracker: Option<&RequestTracker>,
    epoch_ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let len @ 1.. = client.read(&mut buffer).await? {
        if !epoch_ended.is_cancelled() {
            if let Some(tracker) = tracker {
                tracker.note_request(&buffer[HEADER_BYTES..][..len]);
            }
            instance.write_or_discard(&mut buffer[..HEADER_BYTES + len]).await;
        }
    }
    if epoch_ended.is_cancelled() {
        // The client's last bytes may have been discarded. An EOF would make the instance take the truncated request
        // for a complete one, so none is forwarded.
        client.until_gone().await;
    } else {
        instance.forward_eof_and_wait(&mut client).await;
    }
    Ok(())
}

/// Copies from the instance to the client. Once the epoch has ended, it stops when the bytes stop flowing (see
/// [`WAIT_PER_BYTE`]). Returns when the whole connection is over, with an error if the instance has reset it or has
/// exceeded [`LATE_BYTES_MAX`].
async fn pass_answers(
    mut instance: Reader<'_>,
    mut client: Writer<'_>,
    tracker: Option<&RequestTracker>,
    epoch_ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    // The time of waiting that the bytes so far have earned. It limits a read only after the epoch has ended.
    let mut wait_budget = Duration::ZERO;
    let mut late_bytes = 0;
    while late_bytes < LATE_BYTES_MAX {
        let deadline = Instant::now() + wait_budget;
        let len = tokio::select! {
            biased;
            len = instance.read(&mut buffer) => len?,
            () = async { epoch_ended.cancelled().await; sleep_until(deadline).await } => return Ok(()),
        };
        if len == 0 {
            if let Some(tracker) = tracker {
                tracker.note_end();
            }
            client.forward_eof_and_wait(&mut instance).await;
            return Ok(());
        }
        let unused_budget = deadline.saturating_duration_since(Instant::now());
        wait_budget = (unused_budget + WAIT_PER_BYTE * len as u32).min(WAIT_MAX);
        if epoch_ended.is_cancelled() || client.state.write_closed.is_cancelled() {
            late_bytes += len;
        }

        // While the instance is about to stop, the tracker returns the length of the status line of each HTTP answer.
        // A header is inserted there, so that the client sends its next request on a new connection.
        let answer = &buffer[HEADER_BYTES..][..len];
        let mut sent_bytes = 0;
        if let Some(status_line_bytes) = tracker.and_then(|tracker| tracker.note_answer(answer)) {
            for part in [&answer[..status_line_bytes], b"Connection: close\r\n"] {
                client.write_or_discard(&mut [&[0; HEADER_BYTES], part].concat()).await;
            }
            sent_bytes = status_line_bytes;
        }
        // The unsent data begins at `HEADER_BYTES + sent_bytes`. The chunk begins `HEADER_BYTES` before that, so after a
        // status line, the last two bytes of that line serve as the room for the chunk's header.
        client.write_or_discard(&mut buffer[sent_bytes..HEADER_BYTES + len]).await;
    }
    Err(io::ErrorKind::ConnectionAborted.into())
}

/// Relays one connection until it is over, and then closes both sides.
///
/// `epoch_ends` has to complete when the instance's epoch ends. The relay on the instance's own machine has a
/// `tracker`, to which it reports requests and answers, so that an orderly stop of the instance can wait for those that
/// are open.
pub async fn relay(
    mut client: Side,
    mut instance: Side,
    tracker: Option<RequestTracker>,
    epoch_ends: impl Future<Output = ()>,
) {
    let epoch_ended = CancellationToken::new();
    let client_state = SideState::default();
    let instance_state = SideState::default();
    let mut copy_and_close = pin!(async {
        // Copy in both directions. Each of the two returns only when the whole connection is over.
        let outcome = {
            let (from_client, to_client) = client.split(&client_state);
            let (from_instance, to_instance) = instance.split(&instance_state);
            tokio::select! {
                outcome = pass_requests(from_client, to_instance, tracker.as_ref(), &epoch_ended) => outcome,
                outcome = pass_answers(from_instance, to_client, tracker.as_ref(), &epoch_ended) => outcome,
            }
        };
        drop(tracker);
        // Close both sides. The instance is reset unless it has got the client's EOF. The client is reset only if it has
        // got no EOF and the copying has failed, so at the end of an epoch it sees an orderly close.
        let resets_instance = !instance_state.was_sent_eof.load(Ordering::Relaxed);
        let resets_client = outcome.is_err() && !client_state.was_sent_eof.load(Ordering::Relaxed);
        let close_instance = async {
            // The instance's machine may be frozen, so do not wait for it beyond its epoch.
            tokio::select! {
                biased;
                () = instance.close(resets_instance) => {}
                () = epoch_ended.cancelled() => {}
            }
        };
        tokio::join!(client.close(resets_client), close_instance);
    });
    tokio::select! {
        () = &mut copy_and_close => return,
        () = epoch_ends => {}
    }
    // The epoch has ended first. Cut off the requests, and let the remaining answers reach the client.
    epoch_ended.cancel();
    instance_state.write_closed.cancel();
    copy_and_close.await;
}
