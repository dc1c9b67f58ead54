//! The network between the nodes, as Raft sees it: calls with one answer, and streams of *frames*, which are whole
//! messages.
//!
//! In a running node, [`Links`] is implemented by the [`Mesh`], the set of mutual TLS connections between the nodes,
//! and this file has the adapters for it. Tests and the simulation use a network that loses and delays messages
//! instead.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use litefs_py_base::NodeId;
use litefs_py_mesh::{
    CallError, CodecError, Connection, FrameError, FrameReceiver, FrameSender, Mesh, MeshError,
    PeerEventKind, Purpose, Transport,
};

/// Why a message did not reach another node, or its answer did not come back.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct LinkError {
    pub why: String,
    /// Whether the node cannot be connected to, so that an immediate retry is pointless.
    pub unreachable: bool,
}

impl LinkError {
    pub fn new(why: impl Into<String>) -> Self {
        Self { why: why.into(), unreachable: false }
    }
}

/// The connections to the other nodes, which are addressed by their ids.
pub trait Links: Send + Sync + 'static {
    /// Sends a request for the method with this number, and waits for the answer.
    fn call(
        &self,
        to: u64,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>>;

    /// Whether the node can be reached now, as far as this node knows.
    fn reaches(&self, _node: u64) -> bool {
        true
    }

    /// Opens a stream of frames in both directions. `purpose` selects the handler on the other node.
    fn stream(&self, to: u64, purpose: Purpose) -> BoxFuture<'_, Result<Stream, LinkError>>;
}

/// Lets the typed calls of the `mesh` crate go over any [`Links`].
impl Transport for dyn Links + '_ {
    type Error = LinkError;

    fn send(
        &self,
        to: NodeId,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        self.call(to.0, method, request, timeout)
    }

    fn codec_error(_: NodeId, error: CodecError) -> LinkError {
        LinkError::new(error.to_string())
    }
}

/// The two halves of a stream.
pub struct Stream {
    pub sender: Box<dyn Sender>,
    pub receiver: Box<dyn Receiver>,
}

/// The sending half of a [`Stream`].
pub trait Sender: Send + Sync {
    /// Sends a frame now. The future must not be dropped before it is ready.
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), LinkError>>;
    /// Closes the stream cleanly.
    fn close(self: Box<Self>) -> BoxFuture<'static, Result<(), LinkError>>;
}

/// The receiving half of a [`Stream`].
pub trait Receiver: Send + Sync {
    /// Receives the next frame, or `None` if the other side has closed the stream cleanly. No frame is lost if the
    /// future is dropped.
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>>;

    /// Like [`Self::receive`], but it fails if nothing arrives for `silence`. A frame may take longer while its bytes
    /// keep arriving.
    fn receive_unless_silent(
        &mut self,
        silence: Duration,
    ) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>> {
        Box::pin(async move {
            let frame = tokio::time::timeout(silence, self.receive()).await;
            frame.map_err(|_| LinkError::new(FrameError::Silent(silence).to_string()))?
        })
    }
}

impl Links for Mesh {
    fn call(
        &self,
        to: u64,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let answer = Mesh::call(self, NodeId(to), method, request, timeout).await;
            answer.map_err(|error| call_error(&error))
        })
    }

    fn reaches(&self, node: u64) -> bool {
        self.peer_state(NodeId(node)) == Some(PeerEventKind::Up)
    }

    fn stream(&self, to: u64, purpose: Purpose) -> BoxFuture<'_, Result<Stream, LinkError>> {
        Box::pin(async move {
            let connection = self.connect(NodeId(to), purpose).await;
            let connection = connection.map_err(|error| unreachable(&error))?;
            Ok(Stream::from(connection))
        })
    }
}

fn call_error(error: &CallError) -> LinkError {
    let unreachable = matches!(
        error,
        CallError::Refused { .. } | CallError::NotConnected { .. } | CallError::UnknownPeer(_)
    );
    LinkError { unreachable, why: error.to_string() }
}

fn unreachable(error: &MeshError) -> LinkError {
    LinkError { unreachable: true, why: error.to_string() }
}

impl From<Connection> for Stream {
    fn from(connection: Connection) -> Self {
        Self { sender: Box::new(connection.sender), receiver: Box::new(connection.receiver) }
    }
}

impl Sender for FrameSender {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), LinkError>> {
        Box::pin(async move {
            FrameSender::send(self, frame).await.map_err(|error| LinkError::new(error.to_string()))
        })
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, Result<(), LinkError>> {
        Box::pin(
            async move { (*self).close().await.map_err(|error| LinkError::new(error.to_string())) },
        )
    }
}

impl Receiver for FrameReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>> {
        Box::pin(
            async move { self.recv().await.map_err(|error| LinkError::new(error.to_string())) },
        )
    }

    fn receive_unless_silent(
        &mut self,
        silence: Duration,
    ) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>> {
        Box::pin(async move {
            let frame = self.recv_unless_silent(silence).await;
            frame.map_err(|error| LinkError::new(error.to_string()))
        })
    }
}
