//! Tunnels for LiteFS's HTTP between nodes.
//!
//! LiteFS has no authentication, so it listens on a private socket (authenticated-access). A tunnel leads
//! from another such socket through the mesh, which uses mutual TLS, to the LiteFS of another node.
//!
//! LiteFS reads its replication stream without a time limit. So the tunnel closes a connection when
//!
//! - the other node is silent: it sends empty frames as heartbeats,
//! - the other LiteFS is silent: it sends something every second,
//! - another node becomes primary. Nothing from the previous one may arrive after that.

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

/// The interval between empty frames.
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

/// The sockets that lead to the LiteFS of other nodes.
pub struct Tunnels {
    mesh: Mesh,
    directory: PathBuf,
    listeners: Mutex<BTreeMap<NodeId, JoinHandle<()>>>,
    /// Every change closes all connections.
    cut: watch::Sender<u64>,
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
        Self { mesh, directory, listeners: Mutex::default(), cut: watch::Sender::new(0) }
    }

    /// The name of the socket that leads to a node. Opens it if necessary.
    pub async fn open(&self, node: NodeId) -> std::io::Result<String> {
        let name = tunnel_to(node);
        if let Entry::Vacant(place) = self.listeners.lock().await.entry(node) {
            let listener = Socket::new(&self.directory, &name).listen()?;
            place.insert(tokio::spawn(accept(
                listener,
                self.mesh.clone(),
                node,
                self.cut.subscribe(),
            )));
        }
        Ok(name)
    }

    /// Closes all connections from this node to others.
    pub fn cut(&self) {
        self.cut.send_modify(|cut| *cut += 1);
    }
}

async fn accept(listener: UnixListener, mesh: Mesh, node: NodeId, cut: watch::Receiver<u64>) {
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
        let mut cut = cut.clone();
        cut.mark_unchanged();
        tokio::spawn(async move {
            // Connecting to a frozen node takes long. LiteFS must not wait for it once another node
            // may be primary.
            let connected = tokio::select! {
                connected = mesh.connect(node, Purpose::Litefs) => connected,
                _ = cut.changed() => return,
            };
            match connected {
                Ok(connection) => carry(stream, connection, Some(cut)).await,
                // LiteFS tries again when its connection ends.
                Err(error) => tracing::debug!(%node, %error, "cannot reach LiteFS on another node"),
            }
        });
    }
}

/// Connects another node's LiteFS to the one on this node.
async fn connect_incoming(connection: Connection, litefs: &Socket) {
    match litefs.connect().await {
        Ok(stream) => carry(stream, connection, None).await,
        Err(error) => tracing::debug!(%error, "LiteFS does not listen here"),
    }
}

/// Copies bytes in both directions until one side ends or is silent. `cut` is set on the node that
/// opened the connection.
async fn carry(stream: UnixStream, connection: Connection, cut: Option<watch::Receiver<u64>>) {
    let is_client = cut.is_some();
    let (from_litefs, to_litefs) = stream.into_split();
    let cutting = async {
        match cut {
            Some(mut cut) => drop(cut.changed().await),
            None => std::future::pending().await,
        }
    };
    let why = tokio::select! {
        why = send(from_litefs, connection.sender) => why,
        why = receive(connection.receiver, to_litefs, is_client) => why,
        () = cutting => "another node became primary".to_owned(),
    };
    tracing::debug!(why, "a connection of LiteFS ended");
}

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
        last_data = Some(Instant::now());
        match timeout(WRITE_TIMEOUT, to.write_all(&frame)).await {
            Ok(Ok(())) => {}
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
