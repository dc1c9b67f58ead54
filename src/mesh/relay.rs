//! The TCP proxy between a client and an *instance*, the running processes of a supervised application.
//!
//! [`relay`] copies between two [`Side`]s, so that each sees what the other did: its bytes, the close of its half, or
//! its reset.
//!
//! If the instance runs on another machine, there is a relay on each of the two, and a *tunnel* between them. That
//! crosses a Unix socket and TLS, which have no reset. So it carries chunks: a length (2 bytes, big-endian), then that
//! many bytes. An empty chunk closes the sender's half, and a tunnel that ends without one was reset. Both ends read a
//! tunnel to its end before they drop it, so the nodes in between only have to copy bytes. Every buffer here begins
//! with room for that length.
//!
//! A connection belongs to one *epoch*, the period in which one machine has the right to run the application. When that
//! ends, as in a failover, nothing more reaches the instance. The client gets what is already on its way, and is then
//! disconnected, so that it never waits for a frozen machine.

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

const HEADER_BYTES: usize = 2;
/// A chunk with its header fills one TLS record (RFC 8446, 5.1).
const BUFFER_BYTES: usize = 16 << 10;

/// A reset discards what the kernel has not delivered, so the last bytes get this long to arrive.
const RESET_DELAY: Duration = Duration::from_millis(250);

/// What an instance has sent may still be in buffers when its epoch ends. It is passed on for as long as it flows: each
/// byte extends the wait for the next by this time, up to [`WAIT_MAX`].
const WAIT_PER_BYTE: Duration = Duration::from_micros(50);
const WAIT_MAX: Duration = Duration::from_secs(10);
/// How much is read from an instance after its epoch has ended, or its client has stopped reading. Buffers do not hold
/// more, so the instance must still be running, and the connection is reset.
const LATE_BYTES_MAX: usize = 64 << 20;

/// Any byte stream that can carry a tunnel.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The connection to the client, or to the instance.
pub enum Side {
    Tcp(TcpStream),
    /// The connection to an instance with write-behind, whose answers are held until a quorum has the changes before
    /// them.
    Gated(Gated<TcpStream>),
    /// A tunnel to the relay on another machine.
    Tunnel(Box<dyn Stream>),
}

/// The state of one side, which the two directions of the relay share.
#[derive(Default)]
struct SideState {
    /// Whether this side has been told that the other one has closed its half.
    is_finished: AtomicBool,
    /// Whether a write has met this side's reset. The kernel reports that only once (`sock_error`), so a read then
    /// finds a plain end.
    is_reset: AtomicBool,
    /// Cancelled when nothing more may be written to this side: a write has failed, or its epoch has ended.
    write_closed: CancellationToken,
}

/// The reading or the writing half of a side.
struct Half<'a, T> {
    io: T,
    /// Whether the side is a tunnel.
    has_chunks: bool,
    state: &'a SideState,
}

type Reader<'a> = Half<'a, ReadHalf<&'a mut dyn Stream>>;
type Writer<'a> = Half<'a, WriteHalf<&'a mut dyn Stream>>;

impl Side {
    /// Wraps the connection to an instance, behind the output gate if it has one.
    pub fn instance(stream: TcpStream, gate: Option<Arc<dyn OutputGate>>) -> Self {
        match gate {
            Some(gate) => Self::Gated(Gated::new(stream, gate)),
            None => Self::Tcp(stream),
        }
    }

    pub fn tunnel(stream: impl Stream + 'static) -> Self {
        Self::Tunnel(Box::new(BufReader::new(stream)))
    }

    /// Sends a line ahead of the bytes of the other side.
    pub async fn send(&mut self, line: &str) -> io::Result<()> {
        let state = SideState::default();
        let mut chunk = [&[0; HEADER_BYTES], line.as_bytes()].concat();
        self.split(&state).1.write(&mut chunk).await
    }

    fn split<'a>(&'a mut self, state: &'a SideState) -> (Reader<'a>, Writer<'a>) {
        let (stream, has_chunks): (&mut dyn Stream, _) = match self {
            Self::Tcp(stream) => (stream, false),
            Self::Gated(stream) => (stream, false),
            Self::Tunnel(stream) => (stream, true),
        };
        let (reader, writer) = tokio::io::split(stream);
        (Half { io: reader, has_chunks, state }, Half { io: writer, has_chunks, state })
    }

    /// Ends the connection. With `resets`, a TCP side gets a reset instead of an orderly close. A tunnel is read to its
    /// end. Errors are ignored, because they mean that the connection has already ended.
    async fn close(self, resets: bool) {
        match self {
            Self::Tcp(ref stream) | Self::Gated(Gated { ref stream, .. }) if resets => {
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
    /// Reads into the buffer, after the room for a header. Returns 0 if the side has closed its half, and an error for
    /// a reset.
    async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let room = &mut buffer[HEADER_BYTES..];
        if self.has_chunks {
            let len = self.io.read_u16().await?.into();
            return self
                .io
                .read_exact(room.get_mut(..len).ok_or(io::ErrorKind::InvalidData)?)
                .await;
        }
        match self.io.read(room).await? {
            0 if self.state.is_reset.load(Ordering::Relaxed) => {
                Err(io::ErrorKind::ConnectionReset.into())
            }
            len => Ok(len),
        }
    }

    /// After the side has closed its half, waits until it is gone altogether: it takes no more bytes, or its tunnel ends.
    async fn until_gone(&mut self) {
        tokio::select! {
            () = self.state.write_closed.cancelled() => {}
            _ = self.io.read_u8(), if self.has_chunks => {}
        }
    }
}

impl Writer<'_> {
    /// Writes a chunk, which begins with room for its header. An empty one closes this half.
    async fn write(&mut self, chunk: &mut [u8]) -> io::Result<()> {
        let len = chunk.len() - HEADER_BYTES;
        if self.has_chunks {
            chunk[..HEADER_BYTES].copy_from_slice(&(len as u16).to_be_bytes());
            self.io.write_all(chunk).await?;
        } else if len == 0 {
            return self.io.shutdown().await;
        } else {
            self.io.write_all(&chunk[HEADER_BYTES..]).await?;
        }
        self.io.flush().await
    }

    /// Writes a chunk, or drops it if the side takes no more bytes. A failure is only recorded, and does not end the
    /// relay, because the side may have answered before it stopped reading.
    async fn pass_on(&mut self, chunk: &mut [u8]) {
        if !self.state.write_closed.is_cancelled()
            && let Err(error) = self.write(chunk).await
        {
            let is_reset = error.kind() == io::ErrorKind::ConnectionReset;
            self.state.is_reset.store(is_reset, Ordering::Relaxed);
            self.state.write_closed.cancel();
        }
    }

    /// Passes on that `from` has closed its half, and then waits while the other direction is still in use.
    async fn finish(&mut self, from: &mut Reader<'_>) {
        self.pass_on(&mut [0; HEADER_BYTES]).await;
        self.state.is_finished.store(true, Ordering::Relaxed);
        if !from.state.is_finished.load(Ordering::Relaxed) {
            from.until_gone().await;
        }
    }
}

/// Copies from the client to the instance, and discards the bytes once the epoch has `ended`. Returns when the whole
/// connection is over, with an error if the client has reset it.
async fn pass_requests(
    mut from: Reader<'_>,
    mut to: Writer<'_>,
    tracker: Option<&RequestTracker>,
    ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let len @ 1.. = from.read(&mut buffer).await? {
        if !ended.is_cancelled() {
            if let Some(tracker) = tracker {
                tracker.note_request(&buffer[HEADER_BYTES..][..len]);
            }
            to.pass_on(&mut buffer[..HEADER_BYTES + len]).await;
        }
    }
    // Bytes may have been discarded, so do not close the instance's half: it would take the request for complete.
    if ended.is_cancelled() {
        from.until_gone().await;
    } else {
        to.finish(&mut from).await;
    }
    Ok(())
}

/// Copies from the instance to the client. Once the epoch has `ended`, it stops at the first longer pause. Returns when
/// the whole connection is over, with an error if the instance has reset it or sends too much that is late.
async fn pass_answers(
    mut from: Reader<'_>,
    mut to: Writer<'_>,
    tracker: Option<&RequestTracker>,
    ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    // How long to wait for the next bytes if the epoch has ended.
    let mut grace = Duration::ZERO;
    let mut late_bytes = 0;
    while late_bytes < LATE_BYTES_MAX {
        let deadline = Instant::now() + grace;
        let len = tokio::select! {
            biased;
            len = from.read(&mut buffer) => len?,
            () = async { ended.cancelled().await; sleep_until(deadline).await } => return Ok(()),
        };
        if len == 0 {
            if let Some(tracker) = tracker {
                tracker.note_end();
            }
            to.finish(&mut from).await;
            return Ok(());
        }
        let left = deadline.saturating_duration_since(Instant::now());
        grace = (left + WAIT_PER_BYTE * len as u32).min(WAIT_MAX);
        late_bytes +=
            if ended.is_cancelled() || to.state.write_closed.is_cancelled() { len } else { 0 };
        let answer = &buffer[HEADER_BYTES..][..len];
        // While the instance is about to stop, insert a header after the status line of each HTTP answer.
        let status_bytes = tracker.and_then(|tracker| tracker.note_answer(answer));
        if let Some(status_bytes) = status_bytes {
            for part in [&answer[..status_bytes], b"Connection: close\r\n"] {
                to.pass_on(&mut [&[0; HEADER_BYTES], part].concat()).await;
            }
        }
        // The rest follows. After a status line, the last two bytes that were sent serve as the room for the header.
        to.pass_on(&mut buffer[status_bytes.unwrap_or(0)..HEADER_BYTES + len]).await;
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
    let ended = CancellationToken::new();
    let client_state = SideState::default();
    let instance_state = SideState::default();
    let mut work = pin!(async {
        let outcome = {
            let (from_client, to_client) = client.split(&client_state);
            let (from_instance, to_instance) = instance.split(&instance_state);
            tokio::select! {
                outcome = pass_requests(from_client, to_instance, tracker.as_ref(), &ended) => outcome,
                outcome = pass_answers(from_instance, to_client, tracker.as_ref(), &ended) => outcome,
            }
        };
        drop(tracker);
        // A side that was not told of an orderly close is reset: always the instance, and the client after an error.
        let is_open = |state: &SideState| !state.is_finished.load(Ordering::Relaxed);
        let close_instance = async {
            // The instance's machine may be frozen, so do not wait for it beyond its epoch.
            tokio::select! {
                biased;
                () = instance.close(is_open(&instance_state)) => {}
                () = ended.cancelled() => {}
            }
        };
        tokio::join!(client.close(outcome.is_err() && is_open(&client_state)), close_instance);
    });
    tokio::select! {
        () = &mut work => return,
        () = epoch_ends => {}
    }
    ended.cancel();
    instance_state.write_closed.cancel();
    work.await;
}
