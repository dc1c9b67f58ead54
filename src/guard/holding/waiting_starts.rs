//! Delays the start of a systemd service until the firewall of a release on trial knows its control group.
//!
//! The guard listens with [`WaitingStarts`], and the service's `ExecCondition` connects with [`await_firewall`].

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

use crate::systemd::PERMITS;

/// The socket at which a service waits for the firewall. It is in [`PERMITS`], the directory of the files that allow
/// units to start, because even a service with `RootDirectory=` can see that one.
fn socket_of(application: &str) -> PathBuf {
    Path::new(PERMITS).join(format!("{application}.trial"))
}

/// Waits until the firewall knows the control group of the calling service. It is called from the unit's
/// `ExecCondition`, and returns at once unless the application is on trial here. This call blocks.
pub fn await_firewall(application: &str) -> io::Result<()> {
    // The guard sends nothing. It closes the connection when the service may start.
    let connected = std::os::unix::net::UnixStream::connect(socket_of(application));
    let Err(error) = connected.and_then(|mut guard| guard.read_to_end(&mut Vec::new())) else {
        return Ok(());
    };
    match error.kind() {
        // No guard is listening, or the guard has just closed its socket.
        ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Ok(()),
        _ => Err(error),
    }
}

/// The starts of services that wait until the firewall knows their control groups.
///
/// systemd makes that group anew for each start, and a rule can only name one that exists. The unit's `ExecCondition`
/// already runs in it, and connects to this socket. Closing the connection lets the service go on, so all starts go on
/// when this is dropped.
pub struct WaitingStarts {
    path: PathBuf,
    listener: UnixListener,
    waiting: Vec<UnixStream>,
}

impl WaitingStarts {
    pub fn listen(application: &str) -> io::Result<Self> {
        let path = socket_of(application);
        // A killed guard may have left one.
        let _ = fs::remove_file(&path);
        Ok(Self { listener: UnixListener::bind(&path)?, path, waiting: Vec::new() })
    }

    /// Accepts the connection of one more service that wants to start, and keeps it open so that the service waits.
    pub async fn accept_one(&mut self) {
        match self.listener.accept().await {
            Ok((start, _)) => self.waiting.push(start),
            // The connection stays in the queue for the next call.
            Err(_) => std::future::pending().await,
        }
    }

    /// Lets all waiting starts go on.
    pub fn release(&mut self) {
        self.waiting.clear();
    }
}

impl Drop for WaitingStarts {
    fn drop(&mut self) {
        // If this fails, it does no harm, because a socket without a listener makes nobody wait.
        let _ = fs::remove_file(&self.path);
    }
}
