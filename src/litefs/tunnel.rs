//! Carries LiteFS's HTTP connections between nodes through the *mesh*, the daemons' mutual-TLS network.
//!
//! LiteFS has no authentication, so it listens only on a private Unix socket. To let a replica reach the primary, its
//! daemon opens another local socket for that node ([`Tunnels::open`]), and gives LiteFS that socket as the primary's
//! address. Each connection to it becomes a mesh connection, whose other end ([`incoming_tunnels`]) connects to the
//! socket of the LiteFS there. The bytes travel as frames of the mesh, and an empty frame is a heartbeat.
//!
//! LiteFS reads its replication stream without a timeout. So the tunnel closes a connection when
//!
//! - the other daemon's heartbeats stop,
//! - the other LiteFS is silent, although it should send something every second, or
//! - another node becomes primary ([`Tunnels::close_all`]). Nothing from the previous one may arrive after that.

use std::collections::btree_map::{BTreeMap, Entry};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, timeout};

use super::sockets::{Socket, tunnel_to};
use litefs_py_base::NodeId;
use litefs_py_mesh::{Connection, FrameReceiver, FrameSender, Mesh, Purpose, StreamHandler};

/// The interval between heartbeats.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long the other node may be silent.
const NODE_SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long the other LiteFS may be silent once it has answered. Its stream has a heartbeat every
/// second.
const LITEFS_SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long LiteFS may take to read what arrives. It waits for readers of its databases, so this is
/// long.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);
/// How many bytes are read at once.
const READ_BUFFER: usize = 64 << 10;

/// The local sockets that lead to the LiteFS of other nodes.
pub struct Tunnels {
    mesh: Mesh,
    directory: PathBuf,
    /// The task that accepts connections on the socket for each node.
    listeners: Mutex<BTreeMap<NodeId, JoinHandle<()>>>,
    /// A counter that every outgoing connection watches. Each change closes them all.
    close_signal: watch::Sender<u64>,
}

impl Drop for Tunnels {
    fn drop(&mut self) {
        for task in self.listeners.get_mut().values() {
            task.abort();
        }
    }
}

impl Tunnels {
    pub fn new(mesh: Mesh, directory: PathBuf) -> Self {
        Self { mesh, directory, listeners: Mutex::default(), close_signal: watch::Sender::new(0) }
    }

    /// Returns the name of the socket that leads to `node`, and starts to listen there if necessary.
    pub async fn open(&self, node: NodeId) -> std::io::Result<String> {
        let name = tunnel_to(node);
        if let Entry::Vacant(place) = self.listeners.lock().await.entry(node) {
            let listener = Socket::new(&self.directory, &name).listen()?;
            place.insert(tokio::spawn(accept(
                listener,
                self.mesh.clone(),
                node,
                self.close_signal.subscribe(),
            )));
        }
        Ok(name)
    }

    /// Closes all connections from this node to others.
    pub fn close_all(&self) {
        self.close_signal.send_modify(|close_signal| *close_signal += 1);
    }
}

/// Accepts the local LiteFS's connections to `node`, and carries each through a mesh connection of its own.
async fn accept(
    listener: UnixListener,
    mesh: Mesh,
    node: NodeId,
    close_signal: watch::Receiver<u64>,
) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection from LiteFS");
                tokio::time::sleep(PING_INTERVAL).await;
                continue;
            }
        };
        let mesh = mesh.clone();
        let mut close_signal = close_signal.clone();
        // Only a `close_all` after this moment closes the new connection.
        close_signal.mark_unchanged();
        tokio::spawn(async move {
            // Connecting to a frozen node takes long. LiteFS must not wait for it once another node
            // may be primary.
            let connected = tokio::select! {
                connected = mesh.connect(node, Purpose::Litefs) => connected,
                _ = close_signal.changed() => return,
            };
            match connected {
                Ok(connection) => relay(stream, connection, Some(close_signal)).await,
                // LiteFS tries again when its connection ends.
                Err(error) => tracing::debug!(%node, %error, "cannot reach LiteFS on another node"),
            }
        });
    }
}

/// Connects another node's LiteFS to the one on this node.
async fn connect_incoming(connection: Connection, litefs: &Socket) {
    match litefs.connect().await {
        Ok(stream) => relay(stream, connection, None).await,
        Err(error) => tracing::debug!(%error, "LiteFS does not listen here"),
    }
}

/// Copies bytes in both directions until one side ends or is silent. `close_signal` is `Some` on the node that opened the
/// connection, and ends it when its value changes.
async fn relay(
    stream: UnixStream,
    connection: Connection,
    close_signal: Option<watch::Receiver<u64>>,
) {
    let is_client = close_signal.is_some();
    let (from_litefs, to_litefs) = stream.into_split();
    let closing = async {
        match close_signal {
            Some(mut close_signal) => drop(close_signal.changed().await),
            None => std::future::pending().await,
        }
    };
    let why = tokio::select! {
        why = send(from_litefs, connection.sender) => why,
        why = receive(connection.receiver, to_litefs, is_client) => why,
        () = closing => "another node became primary".to_owned(),
    };
    tracing::debug!(why, "a connection of LiteFS ended");
}

/// Sends the bytes from the local LiteFS, and heartbeats. Returns why it has stopped.
async fn send(mut from: OwnedReadHalf, mut sender: FrameSender) -> String {
    let mut ping = interval(PING_INTERVAL);
    let mut buffer = vec![0; READ_BUFFER];
    loop {
        let frame = tokio::select! {
            read = from.read(&mut buffer) => match read {
                Ok(0) => break,
                Ok(read) => Bytes::copy_from_slice(buffer.get(..read).unwrap_or_default()),
                Err(error) => return error.to_string(),
            },
            _ = ping.tick() => Bytes::new(),
        };
        if let Err(error) = sender.send(frame).await {
            return error.to_string();
        }
    }
    // The other side then sees a normal end. It does not matter if this fails.
    drop(sender.close().await);
    "LiteFS ended it".to_owned()
}

/// Writes the received bytes to the local LiteFS. Returns why it has stopped. Only the side that opened the connection
/// (`is_client`) expects a steady stream of data.
async fn receive(mut receiver: FrameReceiver, mut to: OwnedWriteHalf, is_client: bool) -> String {
    receiver.expect_within(NODE_SILENCE_MAX);
    let mut last_data: Option<Instant> = None;
    loop {
        let frame = match receiver.recv().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return "the other side ended it".to_owned(),
            Err(error) => return error.to_string(),
        };
        if frame.is_empty() {
            if is_client && last_data.is_some_and(|at| at.elapsed() > LITEFS_SILENCE_MAX) {
                return "LiteFS on the other node is silent".to_owned();
            }
            continue;
        }
        match timeout(WRITE_TIMEOUT, to.write_all(&frame)).await {
            // The time that the local LiteFS took to read is no silence of the other one.
            Ok(Ok(())) => last_data = Some(Instant::now()),
            Ok(Err(error)) => return error.to_string(),
            Err(_) => return "LiteFS does not read what arrives".to_owned(),
        }
    }
}

/// Accepts tunnels of other nodes, for [`litefs_py_mesh::Handlers`].
struct IncomingTunnels {
    litefs: Socket,
}

impl StreamHandler for IncomingTunnels {
    fn accept(&self, _from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(connect_incoming(connection, &self.litefs))
    }
}

/// The mesh's handler for tunnels to this node's LiteFS.
pub fn incoming_tunnels(litefs: Socket) -> Arc<dyn StreamHandler> {
    Arc::new(IncomingTunnels { litefs })
}
