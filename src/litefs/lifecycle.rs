//! Starts and stops LiteFS and everything that belongs to it.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::attachment::keep_attached;
use super::error::HandoverError;
use super::lease::holding::keep_lease;
use super::lease::leader::watch_lease;
use super::node::Litefs;
use super::process::supervisor::{Launcher, supervise};
use super::promotion::resign_when_demoted;
use super::tunnel::incoming_tunnels;
use super::{consul, port, sockets};
use litefs_py_base::durable;
use litefs_py_base::procfs::own_program;
use litefs_py_mesh::StreamHandler;

/// How often a stopping primary checks whether a quorum is still reachable.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why LiteFS could not be started.
#[derive(Debug, thiserror::Error)]
pub enum LitefsError {
    #[error("cannot make {} a private directory: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error(
        "cannot listen on 127.0.0.1:{port}: {source}; stop what has that port, or change litefs.port"
    )]
    Port { port: u16, source: io::Error },
    #[error("cannot open the socket {}, through which LiteFS gets its lease: {source}", path.display())]
    Socket { path: PathBuf, source: io::Error },
    #[error("cannot find the path of this program, which also guards LiteFS: {0}")]
    Program(io::Error),
}

/// Makes a directory if it is missing, and lets only its owner in.
fn make_private(path: &Path) -> io::Result<()> {
    durable::make_directory(path)?;
    let mode = path.metadata()?.permissions().mode();
    let private = std::fs::Permissions::from_mode(mode & !0o077);
    if private.mode() == mode { Ok(()) } else { std::fs::set_permissions(path, private) }
}

impl Litefs {
    /// Starts LiteFS and the background tasks of this node.
    ///
    /// # Errors
    /// Nothing was started.
    pub async fn start(self: &Arc<Self>) -> Result<(), LitefsError> {
        let settings = &self.settings;
        // LiteFS lets everybody read what it stores, and its directory may hold other things too.
        for path in [settings.own.clone(), settings.directory.join("dbs")] {
            make_private(&path).map_err(|source| LitefsError::Directory { path, source })?;
        }
        let socket = settings.socket(sockets::DAEMON);
        let from_litefs = socket
            .listen()
            .map_err(|source| LitefsError::Socket { path: socket.path().to_owned(), source })?;
        let from_users = port::open(settings.port)
            .await
            .map_err(|source| LitefsError::Port { port: settings.port, source })?;
        let program = own_program().map_err(LitefsError::Program)?;
        self.spawn(consul::server::serve(from_litefs, Arc::clone(self)));
        self.spawn(port::serve(from_users, settings.access, settings.socket(sockets::LITEFS)));
        self.spawn(resign_when_demoted(Arc::clone(self)));
        self.spawn(keep_attached(Arc::clone(self)));
        self.spawn(watch_lease(Arc::clone(self)));
        self.spawn(keep_lease(Arc::clone(self)));
        let this = Arc::clone(self);
        self.tasks.running.spawn(async move {
            supervise(&this, &Launcher { program }).await;
            this.tasks.stopped.cancel();
        });
        Ok(())
    }

    /// Runs a task until LiteFS has stopped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.tasks.stopped.clone();
        self.tasks.running.spawn(async move { stopped.run_until_cancelled(task).await });
    }

    /// The handler for connections of other nodes' LiteFS to this one.
    #[must_use]
    pub fn streams(&self) -> Arc<dyn StreamHandler> {
        incoming_tunnels(self.settings.socket(sockets::LITEFS))
    }

    /// Prepares to stop: a primary hands over to another node, if it can. LiteFS here does not
    /// become primary again.
    pub async fn give_up(self: &Arc<Self>, within: Duration) {
        self.tasks.retiring.cancel();
        if !self.seen().primary {
            return;
        }
        // If all nodes stop at the same time, there is soon nobody to hand over to.
        let alone = async {
            while !self.lacks_quorum() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let handed_over = tokio::select! {
            result = self.hand_over(None, None, within) => result,
            () = alone => Err(HandoverError::NoQuorum),
        };
        match handed_over {
            Ok(to) => tracing::info!("handed over to {}", self.name_of(to)),
            Err(error) => {
                let why = error.to_string();
                tracing::warn!(why, "cannot hand over; the other nodes will elect a primary");
            }
        }
    }

    /// Stops LiteFS and waits until it has ended.
    pub async fn stop(&self) {
        self.tasks.retiring.cancel();
        self.tasks.stopping.cancel();
        self.tasks.running.close();
        self.tasks.running.wait().await;
    }
}
