//! The port on which a node accepts the connections of other nodes.
//!
//! [`listen`] opens it, and serves each connection in a task. The task makes the handshake, which authenticates the
//! member and names the [`Purpose`] of the connection, and then runs the handler for that purpose. It drops the
//! connection as soon as the member is removed, its program becomes too old for the cluster, or it turns out to be a
//! *clone*: a copy of a member's machine, while another process answers at that member's address.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{JoinHandle, JoinSet};

use super::calls::server;
use super::connection::handshake::{Admitted, HandshakeContext, NotAdmitted, admit};
use super::joining;
use super::shared::Shared;
use super::{Handlers, LogThrottle, MeshError, Purpose, open_port};
use litefs_py_base::panics;

/// The most handshakes that run at the same time. Further connections are refused at once, so that unauthenticated
/// clients cannot use up memory.
const HANDSHAKES_MAX: usize = 512;
/// The pause after a failed accept, for example because no file descriptors are left.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A connection that closes within this time without a byte is a port check, and is not logged.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);

/// The open port. It is closed, with all its connections, when this is dropped or stopped.
#[derive(Debug)]
pub struct Listening {
    local: SocketAddr,
    /// Dropping this sender tells the task to stop.
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Listening {
    /// The address, with the actual port if the configured one was 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Closes the port and all its connections, and waits until that is done. Running handlers are
    /// dropped.
    pub async fn stop(mut self) {
        self.stop.take();
        // Fails only if the task has already ended.
        let _ = (&mut self.task).await;
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Opens the port at `address`, and starts to accept connections. `shared` is the state that all connections of this
/// node share, such as the members and the TLS settings.
pub async fn listen(
    shared: Arc<Shared>,
    address: &str,
    handlers: Handlers,
) -> Result<Listening, MeshError> {
    let opened = async {
        let first = tokio::net::lookup_host(address).await?.next();
        TcpListener::from_std(open_port(first.ok_or(io::ErrorKind::AddrNotAvailable)?)?)
    };
    let listener = opened.await.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => MeshError::PortInUse { address: address.to_owned() },
        _ => MeshError::Listen { address: address.to_owned(), source },
    })?;
    let local = listener
        .local_addr()
        .map_err(|source| MeshError::Listen { address: address.to_owned(), source })?;
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(panics::watch_task(accept_until(listener, shared, handlers, stopped)));
    Ok(Listening { local, stop: Some(stop), task })
}

/// Accepts connections until `stopped` fires, and then ends all of them.
async fn accept_until(
    listener: TcpListener,
    shared: Arc<Shared>,
    handlers: Handlers,
    mut stopped: oneshot::Receiver<()>,
) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let mut connections = JoinSet::new();
    let failures = LogThrottle::new();
    loop {
        let accepted = tokio::select! {
            _ = &mut stopped => break,
            // This only removes the tasks of finished connections from the set.
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, address)) => {
                let Ok(permit) = Arc::clone(&handshakes).try_acquire_owned() else {
                    refuse(&shared, address, &"too many handshakes at the same time");
                    continue;
                };
                let shared = Arc::clone(&shared);
                connections.spawn(serve_connection(
                    shared,
                    handlers.clone(),
                    stream,
                    address,
                    permit,
                ));
            }
            Err(error) => {
                // `may_log` limits the rate of the message. `others` counts the ones that it has suppressed.
                if let Some(others) = failures.may_log() {
                    tracing::warn!(%error, others, "cannot accept a connection");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    connections.shutdown().await;
}

/// Serves one connection to its end. `handshaking` is its share of [`HANDSHAKES_MAX`], and is released after the
/// handshake.
async fn serve_connection(
    shared: Arc<Shared>,
    handlers: Handlers,
    stream: TcpStream,
    address: SocketAddr,
    handshaking: OwnedSemaphorePermit,
) {
    let tls = shared.tls();
    let context = HandshakeContext {
        cluster: &shared.cluster,
        local_id: shared.local.id,
        own_process_number: shared.process_number,
        member_id_of: |name: &str| shared.members.borrow().by_name(name).map(|peer| peer.id),
        is_clone: &|peer, process_number| shared.is_clone(peer, process_number),
        log: shared.log_members.borrow().clone(),
    };
    // `litefs-py doctor` and health checks only connect and close, so that the peek finds the end of the stream.
    if let Ok(Ok(0)) = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await {
        return;
    }
    let admitted = admit(stream, &tls, context).await;
    // `process` has the random number of the peer's process, and the version of its program.
    let (peer, process, purpose, connection) = match admitted {
        Ok(Admitted::Member { from, process, purpose, connection }) => {
            (from, process, purpose, connection)
        }
        // A node that wants to join is not authenticated yet, so it keeps its handshake permit until it is answered.
        Ok(Admitted::Joiner(connection, version_check)) => {
            return joining::serve(connection, version_check, handlers.joins).await;
        }
        // This node probes its own address to detect clones of itself. That is not worth a log message.
        Err(NotAdmitted::Itself) => return,
        Err(reason) => {
            // A *stranger* says that it has joined by a log entry that this node lacks. Publish that, so that a newer list
            // of members can be fetched.
            if let NotAdmitted::Rejected { stranger: Some(stranger), .. } = &reason {
                shared.stranger.send_replace(Some(stranger.clone()));
            }
            return refuse(&shared, address, &reason);
        }
    };
    drop(handshaking);
    // The peer is up, so the task that reconnects to it need not wait before its next attempt.
    let _ = shared.arrivals.send(peer);
    let handled = async {
        match purpose {
            Purpose::Rpc => server::serve(peer, connection, Arc::clone(&handlers.rpc)).await,
            Purpose::Raft => handlers.raft.accept(peer, connection).await,
            Purpose::Bulk => handlers.bulk.accept(peer, connection).await,
            Purpose::Litefs => handlers.litefs.accept(peer, connection).await,
            Purpose::Application => handlers.application.accept(peer, connection).await,
            Purpose::Blocks => handlers.blocks.accept(peer, connection).await,
        }
    };
    // Run the handler until it ends, or until the peer is no longer allowed. Returning drops the connection.
    let mut members = shared.members.subscribe();
    tokio::select! {
        biased;
        // A clone is admitted while this node has no connection to the original. It is noticed once there is one.
        () = shared.until_clone(peer, process.number) => {}
        () = shared.until_outdated(process) => {}
        () = handled => {}
        // A removed member is disconnected at once.
        _ = members.wait_for(|members| members.get(peer).is_none()) => {}
    }
}

/// Logs that a connection is refused, at a limited rate. The caller drops it.
fn refuse(shared: &Shared, address: SocketAddr, reason: &dyn std::fmt::Display) {
    if let Some(others) = shared.refusals.may_log() {
        tracing::warn!(from = %address, %reason, others, "refused a connection");
    }
}
