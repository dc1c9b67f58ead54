//! Upgrades the tree from format 1 of early releases, which had no blocks. Packing moves the content of its large files
//! into blocks, and [`Packer::upgrade`] then shrinks the tree.

use std::sync::Arc;

use futures::executor::block_on;

use super::Packer;
use crate::error::Result;
use crate::queue::ChangeKind;
use crate::tables::{Tables, schema};
use litefs_py_base::members::FilesUpgrade;

/// A larger tree is not rebuilt (with VACUUM), because that keeps the whole tree in memory, several times.
const REBUILD_BYTES_MAX: u64 = 512 << 20;

impl Packer {
    /// Lists the loose files of format 1, which are not in `loose_files` yet. Each transaction examines some of them.
    pub(super) fn register_loose_files_of_old_releases(&self) -> Result<()> {
        block_on(self.store_newest_format())?;
        while self.context.tree.read(|tables| tables.loose_files().unexamined_up_to())? > 0 {
            block_on(
                self.context
                    .queue
                    .submit(ChangeKind::Small, |tables| tables.loose_files().examine_old_files()),
            )?;
        }
        Ok(())
    }

    /// Upgrades the schema of an old tree to the newest format. Any transaction does that, and `fold` commits an empty
    /// one.
    async fn store_newest_format(&self) -> Result<()> {
        if self.context.tree.stored_format()? == schema::FORMAT {
            Ok(())
        } else {
            self.context.queue.fold().await
        }
    }

    /// Reports the progress of the upgrade from format 1. When all old files are packed, it rebuilds the tree, so that
    /// the tree can give free pages back to the disk. Call it on the leader.
    pub async fn upgrade(&self) -> Result<FilesUpgrade> {
        if !self.context.tree.exists() {
            return Ok(FilesUpgrade::Done);
        }
        self.store_newest_format().await?;
        let tree = Arc::clone(&self.context.tree);
        let progress = self.context.slow_pool.try_run(move || tree.read(upgrade_progress)).await?;
        if let Some(progress) = progress {
            return Ok(progress);
        }
        let rebuild = |tables: &Tables<'_>| {
            if tables.pages().can_shrink()? { Ok(()) } else { tables.pages().rebuild() }
        };
        self.context.queue.submit(ChangeKind::Rebuild, rebuild).await.map(|()| FilesUpgrade::Done)
    }
}

/// Returns the step that the upgrade from format 1 has reached, or `None` if the tree can be rebuilt now.
fn upgrade_progress(tables: &Tables<'_>) -> Result<Option<FilesUpgrade>> {
    let files = tables.loose_files().count_old()?;
    let used_bytes = tables.pages().used_bytes()?;
    Ok(if files > 0 || tables.loose_files().unexamined_up_to()? > 0 {
        Some(FilesUpgrade::Packing { files })
    } else if tables.pages().can_shrink()? {
        // The tree was rebuilt already, or never had format 1.
        Some(FilesUpgrade::Done)
    } else if used_bytes.saturating_sub(tables.pieces().unused_bytes()?) > REBUILD_BYTES_MAX {
        // The tree will be too large even after its unused pieces have expired.
        Some(FilesUpgrade::DoneWithoutRebuild)
    } else if used_bytes > REBUILD_BYTES_MAX {
        // The tree will be small enough once its unused pieces have expired.
        Some(FilesUpgrade::Expiring)
    } else {
        None
    })
}
