//! One end of a relayed connection: a TCP socket, or a *tunnel* to the relay on another machine. Both are read and
//! written in the same way, and both carry bytes, an EOF (the close of the sending half), and a reset.
//!
//! A tunnel crosses a Unix socket and TLS, which cannot pass a reset on. So it carries chunks: a length (2 bytes,
//! big-endian), then that many bytes. An empty chunk means EOF, and a tunnel that ends without one was reset. Both ends
//! read a tunnel to its end before they drop it, so the daemons in between only have to copy bytes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadHalf, WriteHalf,
};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::output_gate::{Gated, OutputGate};

/// The size of the length that precedes each chunk of a tunnel.
const HEADER_BYTES: usize = 2;
/// A chunk with its header fills one TLS record (RFC 8446, 5.1).
const BUFFER_BYTES: usize = 16 << 10;

/// A reset discards what the kernel has not delivered, so the last bytes get this long to arrive.
const RESET_DELAY: Duration = Duration::from_millis(250);

/// Any byte stream that can carry a tunnel.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The connection to the client, or to the *instance*, the running application.
pub enum Side {
    Tcp(TcpStream),
    /// The connection to an instance with write-behind, whose commits return before they are replicated. Reading from it
    /// holds each answer back until a quorum has the commits before that answer.
    Gated(Gated<TcpStream>),
    /// A tunnel to the relay on another machine.
    Tunnel(Box<dyn Stream>),
}

/// A buffer for the data of one read. It has room for a tunnel's header before the data, which saves a copy.
pub struct Chunk {
    buffer: Vec<u8>,
    data_len: usize,
}

impl Chunk {
    /// Makes an empty chunk to read into.
    pub fn for_reading() -> Self {
        Self { buffer: vec![0; BUFFER_BYTES], data_len: 0 }
    }

    pub fn copied_from(data: &[u8]) -> Self {
        Self { buffer: [&[0; HEADER_BYTES], data].concat(), data_len: data.len() }
    }

    pub fn data(&self) -> &[u8] {
        &self.buffer[HEADER_BYTES..][..self.data_len]
    }

    fn header_and_data(&mut self) -> &mut [u8] {
        &mut self.buffer[..HEADER_BYTES + self.data_len]
    }
}

/// The state of one side, which its [`Reader`] and its [`Writer`] share.
#[derive(Default)]
pub struct SideState {
    /// Whether the other side's EOF has been forwarded to this side.
    eof_delivered: AtomicBool,
    /// Whether a write has failed because this side has reset the connection. The kernel reports a reset only once
    /// (`sock_error`), so without this flag the next read would take it for an ordinary EOF.
    is_reset: AtomicBool,
    /// Cancelled when nothing more may be written to this side: a write has failed, or the relay has cut it off.
    pub write_closed: CancellationToken,
}

impl SideState {
    pub fn was_sent_eof(&self) -> bool {
        self.eof_delivered.load(Ordering::Relaxed)
    }
}

/// The reading or the writing half of a side.
pub struct Half<'a, T> {
    io: T,
    is_tunnel: bool,
    pub state: &'a SideState,
}

pub type Reader<'a> = Half<'a, ReadHalf<&'a mut dyn Stream>>;
pub type Writer<'a> = Half<'a, WriteHalf<&'a mut dyn Stream>>;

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
        let mut chunk = Chunk::copied_from(line.as_bytes());
        let (_, mut writer) = self.split(&state);
        writer.write(chunk.header_and_data()).await
    }

    pub(super) fn split<'a>(&'a mut self, state: &'a SideState) -> (Reader<'a>, Writer<'a>) {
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
    pub(super) async fn close(self, should_reset: bool) {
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
    /// Replaces the chunk's data by the next bytes. Returns their number, 0 for EOF, or an error for a reset.
    pub async fn read(&mut self, chunk: &mut Chunk) -> io::Result<usize> {
        let room = &mut chunk.buffer[HEADER_BYTES..];
        chunk.data_len = if self.is_tunnel {
            let len = self.io.read_u16().await?.into();
            self.io.read_exact(room.get_mut(..len).ok_or(io::ErrorKind::InvalidData)?).await?
        } else {
            let len = self.io.read(room).await?;
            if len == 0 && self.state.is_reset.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            len
        };
        Ok(chunk.data_len)
    }

    /// After this side's EOF, waits until the side is gone altogether: writing to it has failed, or its tunnel has
    /// ended.
    pub async fn until_gone(&mut self) {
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

    /// Writes like [`Self::write`], or discards the chunk if the side takes no more bytes. A failure is only recorded,
    /// because the side may have sent an answer before it stopped reading, and that still has to be relayed.
    async fn write_or_discard(&mut self, chunk: &mut [u8]) {
        if !self.state.write_closed.is_cancelled()
            && let Err(error) = self.write(chunk).await
        {
            let is_reset = error.kind() == io::ErrorKind::ConnectionReset;
            self.state.is_reset.store(is_reset, Ordering::Relaxed);
            self.state.write_closed.cancel();
        }
    }

    /// Sends the chunk's data, unless the side takes no more bytes.
    pub async fn forward(&mut self, chunk: &mut Chunk) {
        self.write_or_discard(chunk.header_and_data()).await;
    }

    /// Sends EOF, unless the side takes no more bytes.
    pub async fn forward_eof(&mut self) {
        self.write_or_discard(&mut [0; HEADER_BYTES]).await;
        self.state.eof_delivered.store(true, Ordering::Relaxed);
    }
}
