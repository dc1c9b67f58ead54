//! Which replaced content the nodes no longer need. Only the tree knows what the numbers mean.

use std::sync::Arc;

use futures::future::join_all;

use super::shared::Blocks;
use super::wire::{Answer, Released, Request};
use litefs_py_base::NodeId;

/// So many rows fit into one frame. A node tells of the others when these are gone.
const ROWS_MAX: usize = 32_768;

impl Blocks {
    /// Sets what this node answers when it is asked what it has released.
    pub fn release(&self, rows: Released) {
        *self.released.lock() = rows.into_iter().take(ROWS_MAX).collect();
    }

    /// Rule 200: what this node and each of `others` have released. One that does not answer has released nothing. Works
    /// with any executor.
    pub async fn released_by(self: &Arc<Self>, others: Vec<NodeId>) -> Released {
        let ask = |node| {
            let peer = self.peer(node);
            self.runtime.spawn(async move { peer.ask(&Request::Released, None).await })
        };
        let mut by_all = self.released.lock().clone();
        for answer in join_all(others.into_iter().map(ask)).await {
            match answer {
                Ok(Ok((Answer::Released(rows), _))) => by_all.retain(|row| rows.contains(row)),
                _ => by_all.clear(),
            }
        }
        by_all
    }
}
