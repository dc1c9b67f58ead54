//! Saves the blocks that the tree needs from data that was set aside, before that is deleted.

use super::error::Result;
use super::state::Files;
use litefs_py_base::transfer::TransferError;
use litefs_py_blocks::BlockId;

impl Files {
    /// `id` names what was set aside. If that has blocks, this needs a quorum, because a node that has just joined does
    /// not know yet which ones are in use. It has to run on the node's runtime.
    pub async fn adopt_blocks(&self, id: String) -> Result<()> {
        let asides = self.blocking(|files| Ok(files.tree.blocks.store.asides()?)).await?;
        let Some((_, aside)) = asides.into_iter().find(|(one, _)| *one == id) else {
            return Ok(());
        };
        let databases = &self.tree.databases;
        let timeout = databases.shared().settings.now().commit_timeout;
        databases
            .barrier(timeout)
            .await
            .map_err(|error| TransferError::Unavailable(error.to_string()))?;
        self.blocking(move |files| {
            let mut bytes = 0;
            for (_, block) in
                files.tree.read(|tables| tables.blocks().with_ids(0..BlockId::MAX, i64::MAX))?
            {
                if files.tree.blocks.store.adopt(&aside, &block)? {
                    bytes += block.bytes;
                }
            }
            if bytes > 0 {
                tracing::info!(id, bytes, "blocks that were set aside are in use, and are kept");
            }
            Ok(())
        })
        .await
    }
}
