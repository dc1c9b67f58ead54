//! Hands the calls and streams that arrive over the mesh to the code that serves them.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::append_receiver::serve_appends;
use super::server::Services;
use crate::links::Stream;
use litefs_py_base::NodeId;
use litefs_py_mesh::{Connection, HandlerError, Purpose, RpcHandler, StreamHandler};

/// Passes the calls and streams that arrive over the mesh to the code that serves them.
#[derive(Clone)]
pub struct RaftHandlers {
    pub(crate) services: Arc<Services>,
}

impl RaftHandlers {
    /// Serves a stream that another node opened, over any network, until it ends.
    pub fn serve(&self, from: NodeId, purpose: Purpose, stream: Stream) -> BoxFuture<'_, ()> {
        match purpose {
            Purpose::Raft => Box::pin(serve_appends(&self.services, from.0, stream)),
            Purpose::Bulk
            | Purpose::Rpc
            | Purpose::Litefs
            | Purpose::Application
            | Purpose::Blocks => Box::pin(self.services.serve_transfer(from.0, stream)),
        }
    }

    /// The handler for streams of [`Purpose::Raft`], which carry log entries.
    pub fn raft(&self) -> Arc<dyn StreamHandler> {
        Arc::new(AppendStreams(Arc::clone(&self.services)))
    }

    /// The handler for streams of [`Purpose::Bulk`], which carry snapshots, databases and large transactions.
    pub fn bulk(&self) -> Arc<dyn StreamHandler> {
        Arc::new(BulkStreams(Arc::clone(&self.services)))
    }
}

impl RpcHandler for RaftHandlers {
    fn call(
        &self,
        from: NodeId,
        method: u8,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        Box::pin(async move { self.services.answer(from.0, method, &request).await })
    }
}

struct AppendStreams(Arc<Services>);

impl StreamHandler for AppendStreams {
    fn accept(&self, from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(async move { serve_appends(&self.0, from.0, connection.into()).await })
    }
}

struct BulkStreams(Arc<Services>);

impl StreamHandler for BulkStreams {
    fn accept(&self, from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.0.serve_transfer(from.0, connection.into()).await })
    }
}
