//! `litefs-py node --restart`: restarts a node as systemd would, on machines without systemd.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Signal, WaitOptions, wait};
use tokio::signal::unix::{SignalKind, signal};

use super::fd_store::FdStore;
use super::process::{NodeProgram, Process};
use crate::config_file::load_config;
use crate::output::tell;
use crate::{Exit, Failure, block_on, file_failure};
use litefs_py_base::Backoff;

/// The delay before a node that exited by itself is restarted (`RestartSec` in the unit).
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The delay doubles up to this, until a node has run for as long.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);

/// What a signal asks the supervisor to do with the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    /// The node gets this signal.
    Stop(Signal),
    Restart,
}

/// Runs the node until it is told to stop, or ends for good.
///
/// # Errors
/// The node's own failure.
pub fn run(config: &Path) -> Result<(), Failure> {
    let directory = load_config(config)?.data_dir;
    std::fs::create_dir_all(&directory)
        .map_err(|error| file_failure("make", &directory, &error))?;
    let _alone = lock(&directory)?;
    let fd_store = FdStore::start(&directory).map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot listen in {}: {error}", directory.display()))
    })?;
    let program = NodeProgram::node(config, None);
    block_on(supervise(&program, &fd_store))
}

/// Locks the data directory, because a second supervisor would take the socket to which the daemon sends its mount. On a
/// file system that cannot lock a directory, only the daemons keep each other out.
fn lock(directory: &Path) -> Result<File, Failure> {
    let file = File::open(directory).map_err(|error| file_failure("open", directory, &error))?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        tell(&format!("litefs-py: waiting for the other node in {} to stop", directory.display()));
        file.lock().map_err(|error| file_failure("lock", directory, &error))?;
    }
    Ok(file)
}

async fn supervise(program: &NodeProgram, fd_store: &FdStore) -> Result<(), Failure> {
    let listen = |kind| {
        signal(kind).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot listen for signals: {error}"))
        })
    };
    let mut term = listen(SignalKind::terminate())?;
    let mut int = listen(SignalKind::interrupt())?;
    let mut again = listen(SignalKind::user_defined2())?;
    let mut failure = listen(SignalKind::user_defined1())?;
    let mut backoff = Backoff::new(RESTART_DELAY, RESTART_DELAY_MAX);
    loop {
        // The first process of a container inherits the helpers of earlier daemons. tokio has no child at this moment.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        let mut node = Process::start(program, fd_store)?;
        let started = Instant::now();
        let request = tokio::select! {
            () = node.wait() => None,
            _ = term.recv() => Some(Request::Stop(Signal::TERM)),
            _ = int.recv() => Some(Request::Stop(Signal::TERM)),
            _ = failure.recv() => Some(Request::Stop(Signal::USR1)),
            _ = again.recv() => Some(Request::Restart),
        };
        match request {
            Some(Request::Restart) if fd_store.has_mount() => node.signal(Signal::USR2),
            Some(Request::Restart) => node.signal(Signal::TERM),
            Some(Request::Stop(signal)) => node.signal(signal),
            None => {}
        }
        node.wait().await;
        let Some(end) = node.ended() else { continue };
        if matches!(request, Some(Request::Stop(_))) || end.code == Some(Exit::Config as i32) {
            return match end.code {
                Some(0) => Ok(()),
                code => std::process::exit(code.unwrap_or(Exit::Software as i32)),
            };
        }
        if started.elapsed() >= RESTART_DELAY_MAX {
            backoff.reset();
        }
        if request.is_none() {
            let delay = backoff.next_delay();
            tell(&format!(
                "litefs-py: the node ended ({}); starting it again in {delay:?}",
                end.how
            ));
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                _ = again.recv() => {}
                _ = term.recv() => return Ok(()),
                _ = int.recv() => return Ok(()),
                _ = failure.recv() => return Ok(()),
            }
        }
    }
}
