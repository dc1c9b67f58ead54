//! Joins a client's connection to that of an application's instance, so that each side sees what the other did: its
//! bytes, the close of its half, or its reset.
//!
//! A *tunnel* crosses a Unix socket and TLS, which have no reset. So it carries chunks: a length (2 bytes, big-endian),
//! then that many bytes. An empty chunk closes the sender's half, and a tunnel that ends without one was reset. Both
//! ends read a tunnel to its end before they drop it, so the nodes in between only have to copy bytes.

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

use super::open_requests::Exchange;
use super::output_gate::{Gated, OutputGate};

const HEADER_BYTES: usize = 2;
/// A chunk with its header fills one TLS record (RFC 8446, 5.1).
const BUFFER_BYTES: usize = 16 << 10;

/// A reset discards what the kernel has not delivered, so the last bytes get this long to arrive.
const RESET_DELAY: Duration = Duration::from_millis(250);

/// What an instance has sent may still be in buffers when its epoch ends. It is passed on for as long as it flows:
/// each byte earns some time of waiting for the next. More than buffers hold comes from an instance that still runs.
const WAIT_PER_BYTE: Duration = Duration::from_micros(50);
const WAIT_MAX: Duration = Duration::from_secs(10);
const LATE_BYTES_MAX: usize = 64 << 20;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The connection to the client, or to the instance.
pub enum Side {
    Tcp(TcpStream),
    /// The connection to an instance with write-behind.
    Gated(Gated<TcpStream>),
    Tunnel(Box<dyn Stream>),
}

/// What has happened to a side.
#[derive(Default)]
struct Marks {
    /// It has been told that the other side has closed its half.
    is_finished: AtomicBool,
    /// A write has met its reset. The kernel reports that only once (`sock_error`), so a read then finds a plain end.
    is_reset: AtomicBool,
    /// It takes no more bytes.
    deaf: CancellationToken,
}

struct Half<'a, T> {
    io: T,
    has_chunks: bool,
    marks: &'a Marks,
}

type Reader<'a> = Half<'a, ReadHalf<&'a mut dyn Stream>>;
type Writer<'a> = Half<'a, WriteHalf<&'a mut dyn Stream>>;

impl Side {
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
        let marks = Marks::default();
        let mut chunk = [&[0; HEADER_BYTES], line.as_bytes()].concat();
        self.split(&marks).1.write(&mut chunk).await
    }

    fn split<'a>(&'a mut self, marks: &'a Marks) -> (Reader<'a>, Writer<'a>) {
        let (stream, has_chunks): (&mut dyn Stream, _) = match self {
            Self::Tcp(stream) => (stream, false),
            Self::Gated(stream) => (stream, false),
            Self::Tunnel(stream) => (stream, true),
        };
        let (reader, writer) = tokio::io::split(stream);
        (Half { io: reader, has_chunks, marks }, Half { io: writer, has_chunks, marks })
    }

    /// Errors need no report here, because they mean that the connection has already ended.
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
    /// Reads into the buffer behind the room for a header. Returns 0 if the side has closed its half.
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
            0 if self.marks.is_reset.load(Ordering::Relaxed) => {
                Err(io::ErrorKind::ConnectionReset.into())
            }
            len => Ok(len),
        }
    }

    /// After the side has closed its half, waits until it takes no more bytes either.
    async fn until_gone(&mut self) {
        tokio::select! {
            () = self.marks.deaf.cancelled() => {}
            _ = self.io.read_u8(), if self.has_chunks => {}
        }
    }
}

impl Writer<'_> {
    /// The chunk begins with room for its header. An empty one closes this half.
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

    /// A failure ends nothing yet, because the side may have answered before it stopped reading.
    async fn pass_on(&mut self, chunk: &mut [u8]) {
        if !self.marks.deaf.is_cancelled()
            && let Err(error) = self.write(chunk).await
        {
            let is_reset = error.kind() == io::ErrorKind::ConnectionReset;
            self.marks.is_reset.store(is_reset, Ordering::Relaxed);
            self.marks.deaf.cancel();
        }
    }

    /// Closes this half, and waits while the other direction is still in use.
    async fn finish(&mut self, from: &mut Reader<'_>) {
        self.pass_on(&mut [0; HEADER_BYTES]).await;
        self.marks.is_finished.store(true, Ordering::Relaxed);
        if !from.marks.is_finished.load(Ordering::Relaxed) {
            from.until_gone().await;
        }
    }
}

/// Returns when the whole connection is over, with an error if the client has reset it.
async fn pass_requests(
    mut from: Reader<'_>,
    mut to: Writer<'_>,
    exchange: Option<&Exchange>,
    ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let len @ 1.. = from.read(&mut buffer).await? {
        if !ended.is_cancelled() {
            if let Some(exchange) = exchange {
                exchange.note_request(&buffer[HEADER_BYTES..][..len]);
            }
            to.pass_on(&mut buffer[..HEADER_BYTES + len]).await;
        }
    }
    // After dropped bytes, the instance must not take the request for complete.
    if ended.is_cancelled() {
        from.until_gone().await;
    } else {
        to.finish(&mut from).await;
    }
    Ok(())
}

/// Returns when the whole connection is over, with an error if the instance has reset it.
async fn pass_answers(
    mut from: Reader<'_>,
    mut to: Writer<'_>,
    exchange: Option<&Exchange>,
    ended: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut earned = Duration::ZERO;
    let mut late_bytes = 0;
    while late_bytes < LATE_BYTES_MAX {
        let deadline = Instant::now() + earned;
        let len = tokio::select! {
            biased;
            len = from.read(&mut buffer) => len?,
            () = async { ended.cancelled().await; sleep_until(deadline).await } => return Ok(()),
        };
        if len == 0 {
            if let Some(exchange) = exchange {
                exchange.note_end();
            }
            to.finish(&mut from).await;
            return Ok(());
        }
        let left = deadline.saturating_duration_since(Instant::now());
        earned = (left + WAIT_PER_BYTE * len as u32).min(WAIT_MAX);
        late_bytes += if ended.is_cancelled() || to.marks.deaf.is_cancelled() { len } else { 0 };
        let answer = &buffer[HEADER_BYTES..][..len];
        let status_bytes = exchange.and_then(|exchange| exchange.note_answer(answer));
        if let Some(status_bytes) = status_bytes {
            for part in [&answer[..status_bytes], b"Connection: close\r\n"] {
                to.pass_on(&mut [&[0; HEADER_BYTES], part].concat()).await;
            }
        }
        to.pass_on(&mut buffer[status_bytes.unwrap_or(0)..HEADER_BYTES + len]).await;
    }
    Err(io::ErrorKind::ConnectionAborted.into())
}

/// Runs until the connection is over. Rule 60: once `epoch_ends` has returned, nothing more reaches the instance, and
/// the client only gets what is already on its way. So no client waits for a frozen machine. The relay on the
/// instance's own machine has an `exchange`, by which a stop waits for an open request.
pub async fn relay(
    mut client: Side,
    mut instance: Side,
    exchange: Option<Exchange>,
    epoch_ends: impl Future<Output = ()>,
) {
    let ended = CancellationToken::new();
    let of_client = Marks::default();
    let of_instance = Marks::default();
    let mut work = pin!(async {
        let outcome = {
            let (from_client, to_client) = client.split(&of_client);
            let (from_instance, to_instance) = instance.split(&of_instance);
            tokio::select! {
                outcome = pass_requests(from_client, to_instance, exchange.as_ref(), &ended) => outcome,
                outcome = pass_answers(from_instance, to_client, exchange.as_ref(), &ended) => outcome,
            }
        };
        drop(exchange);
        let is_open = |marks: &Marks| !marks.is_finished.load(Ordering::Relaxed);
        let close_instance = async {
            // Its machine may be frozen.
            tokio::select! {
                biased;
                () = instance.close(is_open(&of_instance)) => {}
                () = ended.cancelled() => {}
            }
        };
        tokio::join!(client.close(outcome.is_err() && is_open(&of_client)), close_instance);
    });
    tokio::select! {
        () = &mut work => return,
        () = epoch_ends => {}
    }
    ended.cancel();
    of_instance.deaf.cancel();
    work.await;
}
