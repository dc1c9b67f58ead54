//! Runs the commands of `litefs-py app exec` inside a running application, as `docker exec` does for a container.
//!
//! The application's *watchdog*, the process that has started it, listens on a Unix socket. For each connection, it
//! starts a [`session`] process, which exchanges [`Frame`]s with the client. For a Compose project, the session runs the
//! command with `docker exec`. Otherwise it starts the command in the [`process_context`] of the application's main
//! process. Either way, the command is killed with the application, like the application's own processes.

mod process_context;
mod session;

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::time::sleep;

use super::clock::CHECK_INTERVAL;
use super::running::RunningInstance;
use super::tool::OWN_PROGRAM;
use litefs_py_base::ShortPath;

pub use session::run as run_session;

/// Opens the socket, and replaces that of an earlier watchdog. Whoever can connect can run commands, so the socket's
/// directory has to be private.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    crate::tree::unless_removed(std::fs::remove_file(path))?;
    UnixListener::bind(ShortPath::for_socket(path)?.as_path())
}

/// Accepts one connection, and starts a session process with that connection as its standard input.
async fn start_session(
    listener: &UnixListener,
    running: impl Fn() -> RunningInstance,
) -> io::Result<()> {
    let connection = OwnedFd::from(listener.accept().await?.0.into_std()?);
    let mut session = Command::new(OWN_PROGRAM);
    session.arg0("litefs-py").arg("run-exec").arg(serde_json::to_string(&running())?);
    session.stdin(connection).spawn().map(drop)
}

/// Starts a session for each connection, for ever. Without a `listener`, it does nothing. `running` returns the
/// application's main process, unit or project, which each session gets as its argument.
pub(crate) async fn serve(
    listener: Option<UnixListener>,
    running: impl Fn() -> RunningInstance,
) -> Infallible {
    let Some(listener) = listener else { match std::future::pending::<Infallible>().await {} };
    loop {
        // After a failure, the client sees its connection end.
        if start_session(&listener, &running).await.is_err() {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// How much of a stream is read at a time.
pub const PIECE_BYTES: usize = 64 << 10;

/// The limit on the content of a frame. It is above the kernel's usual limit on a command line.
const CONTENT_BYTES_MAX: u32 = 16 << 20;

/// What the client wants to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The service of a Compose project.
    pub service: Option<String>,
}

/// One message between the client and its session. It is sent as a kind (1 byte), a length (4 bytes, big-endian), and
/// the content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The client's first frame.
    Request(ExecRequest),
    /// The session is ready for the next piece of input, which the client sends only then. Otherwise unread input could
    /// pile up in the connection, and the session would not notice that the client has gone.
    WantsInput,
    /// A piece of the standard input. An empty one ends the input.
    Input(Vec<u8>),
    /// A piece of the standard output.
    Output(Vec<u8>),
    /// A piece of the standard error.
    Errors(Vec<u8>),
    /// The session's last frame, with the exit code as a shell reports it.
    Exit(u8),
}

impl Frame {
    pub async fn write(&self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (kind, content): (u8, &[u8]) = match self {
            Self::Request(request) => (0, &serde_json::to_vec(request)?),
            Self::WantsInput => (1, &[]),
            Self::Input(bytes) => (2, bytes),
            Self::Output(bytes) => (3, bytes),
            Self::Errors(bytes) => (4, bytes),
            Self::Exit(code) => (5, &[*code]),
        };
        let len = u32::try_from(content.len()).map_err(io::Error::other)?;
        to.write_all(&[&[kind][..], &len.to_be_bytes(), content].concat()).await?;
        to.flush().await
    }

    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = from.read_u8().await?;
        let len = from.read_u32().await?;
        if len > CONTENT_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut content = vec![0; len as usize];
        from.read_exact(&mut content).await?;
        Ok(match (kind, &content[..]) {
            (0, _) => Self::Request(serde_json::from_slice(&content)?),
            (1, []) => Self::WantsInput,
            (2, _) => Self::Input(content),
            (3, _) => Self::Output(content),
            (4, _) => Self::Errors(content),
            (5, [code]) => Self::Exit(*code),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        })
    }
}
