//! The signals that stop a daemon: SIGTERM, SIGINT, SIGUSR1, SIGUSR2 and SIGHUP. SIGUSR1 says that something has
//! failed, so that the stop is no planned work. SIGUSR2 announces a restart
//! ([`super::fd_store`]). SIGHUP comes when the node's terminal is closed.

use rustix::process::Signal;
use tokio::signal::unix::{Signal as Incoming, SignalKind, signal};

use super::error::NodeError;

/// Listens for all signals that stop the daemon.
pub struct StopSignals {
    term: Incoming,
    int: Incoming,
    restart: Incoming,
    failure: Incoming,
    hangup: Hangup,
}

impl StopSignals {
    pub fn new() -> Result<Self, NodeError> {
        let listen = |kind| signal(kind).map_err(NodeError::io("listen for signals"));
        let term = listen(SignalKind::terminate())?;
        let int = listen(SignalKind::interrupt())?;
        let hangup = Hangup::new().map_err(NodeError::io("listen for signals"))?;
        let restart = listen(SignalKind::user_defined2())?;
        let failure = listen(SignalKind::user_defined1())?;
        Ok(Self { term, int, restart, failure, hangup })
    }

    /// Waits for a signal. Returns SIGTERM for SIGHUP, because the node's application gets the signal too, and many
    /// programs only read their configuration again at a SIGHUP.
    pub async fn wait(&mut self) -> Signal {
        tokio::select! {
            _ = self.term.recv() => Signal::TERM,
            _ = self.int.recv() => Signal::INT,
            _ = self.restart.recv() => Signal::USR2,
            _ = self.failure.recv() => Signal::USR1,
            () = self.hangup.wait() => Signal::TERM,
        }
    }
}

/// SIGHUP, unless the process was started with the signal ignored, as nohup(1) does it.
pub struct Hangup(Option<Incoming>);

impl Hangup {
    /// # Errors
    /// The signal handler cannot be installed.
    pub fn new() -> std::io::Result<Self> {
        if litefs_py_base::procfs::ignores_hangup() {
            return Ok(Self(None));
        }
        signal(SignalKind::hangup()).map(Some).map(Self)
    }

    pub async fn wait(&mut self) {
        match &mut self.0 {
            Some(signal) => _ = signal.recv().await,
            None => std::future::pending().await,
        }
    }
}
