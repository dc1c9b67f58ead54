//! The traits by which other crates handle the calls and streams of other nodes. They pass [`Handlers`] to
//! [`super::Mesh::listen`].

use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::joining::JoinHandler;
use crate::framing::frame::Connection;
use litefs_py_base::NodeId;

/// Why a handler did not answer a call. The mesh sends the text of the error to the caller.
#[derive(Debug, thiserror::Error)]
pub enum HandlerError {
    /// The caller gets [`super::CallError::UnknownMethod`]. This text is part of the wire format.
    #[error("there is no method {0}")]
    UnknownMethod(u8),

    /// The number is known, but none of its calls has the request's tag.
    #[error("method {0} has no such request")]
    UnknownTag(u8),

    /// The error of the crate that handled the call.
    #[error(transparent)]
    Failed(Box<dyn Error + Send + Sync>),
}

impl HandlerError {
    pub fn failed(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Failed(error.into())
    }
}

/// Answers calls.
pub trait RpcHandler: Send + Sync + 'static {
    /// Answers one call, in a task of its own. The task goes on if the caller disconnects, so it must end by itself.
    fn call(
        &self,
        from: NodeId,
        method: u8,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>>;
}

/// Serves incoming streams.
pub trait StreamHandler: Send + Sync + 'static {
    /// Serves one stream, in a task of its own. The task is aborted when the listener stops, or
    /// when `from` is no longer a member.
    fn accept(&self, from: NodeId, connection: Connection) -> BoxFuture<'_, ()>;
}

/// One handler for each [`super::Purpose`], and one for new nodes.
#[derive(Clone)]
pub struct Handlers {
    pub rpc: Arc<dyn RpcHandler>,
    pub raft: Arc<dyn StreamHandler>,
    pub bulk: Arc<dyn StreamHandler>,
    pub litefs: Arc<dyn StreamHandler>,
    pub application: Arc<dyn StreamHandler>,
    pub blocks: Arc<dyn StreamHandler>,
    pub joins: Arc<dyn JoinHandler>,
}

/// The handler for a purpose that this node does not serve. It closes the stream at once.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoStreams;

impl StreamHandler for NoStreams {
    fn accept(&self, _from: NodeId, _connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
