//! Makes each start of a service on trial wait until the firewall knows its control group.
//!
//! systemd makes that group anew for each start, and a rule can only name one that exists. The unit's `ExecCondition` already
//! runs in it, and connects to a socket of the guard, which closes the connection when the service may go on.

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

use crate::systemd::PERMITS;

/// A service with a root directory of its own can see the directory of the permits too.
fn socket_of(application: &str) -> PathBuf {
    Path::new(PERMITS).join(format!("{application}.trial"))
}

/// Returns at once unless the application is on trial here. Blocks.
pub fn await_firewall(application: &str) -> io::Result<()> {
    let connected = std::os::unix::net::UnixStream::connect(socket_of(application));
    let Err(error) = connected.and_then(|mut guard| guard.read_to_end(&mut Vec::new())) else {
        return Ok(());
    };
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Ok(()),
        _ => Err(error),
    }
}

/// The guard's end of the socket. All starts go on when it is dropped.
pub struct Starts {
    path: PathBuf,
    listener: UnixListener,
    waiting: Vec<UnixStream>,
}

impl Starts {
    pub fn listen(application: &str) -> io::Result<Self> {
        let path = socket_of(application);
        // A killed guard may have left one.
        let _ = fs::remove_file(&path);
        Ok(Self { listener: UnixListener::bind(&path)?, path, waiting: Vec::new() })
    }

    /// Returns when a further start waits.
    pub async fn next(&mut self) {
        match self.listener.accept().await {
            Ok((start, _)) => self.waiting.push(start),
            // The connection stays in the queue for the next call.
            Err(_) => std::future::pending().await,
        }
    }

    pub fn release(&mut self) {
        self.waiting.clear();
    }
}

impl Drop for Starts {
    fn drop(&mut self) {
        // A socket without a listener makes nobody wait.
        let _ = fs::remove_file(&self.path);
    }
}
