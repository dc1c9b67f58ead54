//! Runs the commands of `litefs-py app exec` inside an instance.
//!
//! The instance's watchdog listens on a socket, and starts a process for each connection. That [`session`] exchanges
//! [`frame`]s with the client. It has Docker run the command, or gives it the [`likeness`] of the main process. So a command
//! ends with its instance, like any of that one's processes.

mod frame;
mod likeness;
mod session;

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::time::sleep;

use crate::clock::CHECK_INTERVAL;
use crate::running::Running;
use crate::tool::OWN_PROGRAM;
use litefs_py_base::ShortPath;

pub use frame::{ExecRequest, Frame, PIECE_BYTES};
pub use session::run as run_session;

/// The socket's directory has to be private. The socket of an earlier instance is replaced.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    crate::tree::unless_removed(std::fs::remove_file(path))?;
    UnixListener::bind(ShortPath::of(path)?.as_path())
}

async fn start_session(listener: &UnixListener, running: impl Fn() -> Running) -> io::Result<()> {
    let connection = OwnedFd::from(listener.accept().await?.0.into_std()?);
    let mut session = Command::new(OWN_PROGRAM);
    session.arg0("litefs-py").arg("run-exec").arg(serde_json::to_string(&running())?);
    session.stdin(connection).spawn().map(drop)
}

pub(crate) async fn serve(
    listener: Option<UnixListener>,
    running: impl Fn() -> Running,
) -> Infallible {
    let Some(listener) = listener else { match std::future::pending::<Infallible>().await {} };
    loop {
        // The client sees its connection end.
        if start_session(&listener, &running).await.is_err() {
            sleep(CHECK_INTERVAL).await;
        }
    }
}
