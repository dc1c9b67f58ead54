//! Starts and stops LiteFS and everything that belongs to it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::attachment::keep_attached;
use super::consul::server::ConsulServer;
use super::error::HandoverError;
use super::lease::holding::keep_lease;
use super::lease::leader::watch_lease;
use super::node::Litefs;
use super::process::supervisor::{Launcher, supervise};
use super::tunnel::incoming_tunnels;
use litefs_py_base::durable;
use litefs_py_base::procfs::own_program;
use litefs_py_mesh::StreamHandler;

/// How often a stopping primary checks whether a quorum is still reachable.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why LiteFS could not be started.
#[derive(Debug, thiserror::Error)]
pub enum LitefsError {
    #[error("cannot create the directory {}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("cannot open a port on 127.0.0.1, through which LiteFS gets its lease: {0}")]
    Port(io::Error),
    #[error("cannot find the path of this program, which also guards LiteFS: {0}")]
    Program(io::Error),
}

impl Litefs {
    /// Starts LiteFS and the background tasks of this node.
    ///
    /// # Errors
    /// Nothing was started.
    pub async fn start(self: &Arc<Self>) -> Result<(), LitefsError> {
        for path in [&self.settings.own, &self.settings.directory] {
            let failed = |source| LitefsError::Directory { path: path.clone(), source };
            durable::make_directory(path).map_err(failed)?;
        }
        let server = ConsulServer::open().await.map_err(LitefsError::Port)?;
        let url = server.url().map_err(LitefsError::Port)?;
        let program = own_program().map_err(LitefsError::Program)?;
        self.spawn(server.serve(Arc::clone(self)));
        self.spawn(keep_attached(Arc::clone(self)));
        self.spawn(watch_lease(Arc::clone(self)));
        self.spawn(keep_lease(Arc::clone(self)));
        let this = Arc::clone(self);
        self.tasks.running.spawn(async move {
            supervise(&this, &Launcher { program }, &url).await;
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
        incoming_tunnels(self.client.address())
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
