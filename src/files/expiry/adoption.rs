//! Rescues *blocks*, the immutable files that hold large content, from a node's old data before that is deleted.

use std::sync::Arc;

use super::Retention;
use crate::error::Result;
use litefs_py_base::transfer::TransferError;
use litefs_py_blocks::BlockId;

impl Retention {
    /// Rescues blocks from old data that is about to be deleted. When this node's history diverged from the cluster's,
    /// its data was moved aside under this `id`. The present tree may use some of the same blocks, and those are taken
    /// over.
    ///
    /// If that data has blocks, this needs a quorum, because a node that has just joined does not know yet which ones
    /// are in use. It has to run on the node's runtime.
    pub async fn adopt_blocks(&self, id: String) -> Result<()> {
        let tree = Arc::clone(&self.context.tree);
        let old_stores =
            self.context.slow_pool.try_run(move || Ok(tree.blocks.store.asides()?)).await?;
        let Some((_, old_store)) = old_stores.into_iter().find(|(old_id, _)| *old_id == id) else {
            return Ok(());
        };
        // Catch up with the cluster, so that the tree lists all blocks that are in use.
        let databases = &self.context.tree.databases;
        let timeout = databases.cluster().settings().stall_timeout();
        databases
            .visibility()
            .barrier(timeout)
            .await
            .map_err(|error| TransferError::Unavailable(error.to_string()))?;
        let tree = Arc::clone(&self.context.tree);
        self.context
            .slow_pool
            .try_run(move || {
                let mut bytes = 0;
                for (_, block) in
                    tree.read(|tables| tables.blocks().with_ids(0..BlockId::MAX, i64::MAX))?
                {
                    if tree.blocks.store.adopt(&old_store, &block)? {
                        bytes += block.bytes;
                    }
                }
                if bytes > 0 {
                    tracing::info!(
                        id,
                        bytes,
                        "blocks that were set aside are in use, and are kept"
                    );
                }
                Ok(())
            })
            .await
    }
}
