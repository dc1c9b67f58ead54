//! Brings an open file up to the newest version that any node has committed.
//!
//! A program normally keeps the version that it has opened, plus this node's uncommitted writes (the *draft*). But one
//! that has just got a lock, or has opened the file to change it, has to see the work of the writer before it.

use std::sync::Arc;

use super::{Cause, Publisher};
use crate::error::Result;
use crate::instance::FileInstance;
use crate::open::{Change, OpenFile};

impl Publisher {
    /// Updates an open file to the newest version. Any local writes are published first, so the program sees them on
    /// top of that version.
    pub async fn refresh(self: &Arc<Self>, instance: FileInstance) -> Result<()> {
        // This fails with EIO if the draft must not be published, for example because its file lock may be lost.
        let open = self.context.leases.unfenced_file(instance)?;
        let version = open.draft.lock().state.entry.version;
        if self
            .context
            .tree
            .get_unless_removed(instance.file)?
            .is_some_and(|entry| entry.version > version)
        {
            // The program has asked for the newest version, and not for this commit.
            self.publish(&open, Cause::Writeback).await?;
            let _writer = open.writer.lock().await;
            self.rebase_if_unchanged(&open)?;
        }
        // A program that takes a lock is expected to read again, so it may overwrite what other nodes have changed.
        open.draft.lock().unread_changes.clear();
        let has_outdated_pages = open.cache.lock().is_behind();
        if has_outdated_pages { self.context.notifier.drop_cache(&open).await } else { Ok(()) }
    }

    /// Switches an unchanged draft to the newest version. The caller holds the writer's lock.
    ///
    /// It checks again whether that is needed. A program may have written or closed the file before the lock was taken,
    /// or publishing may have brought the newest version already.
    fn rebase_if_unchanged(&self, open: &Arc<OpenFile>) -> Result<()> {
        let file = open.instance.file;
        let mut draft = open.draft.lock();
        if draft.state.change != Change::None || draft.state.handles.is_empty() {
            return Ok(());
        }
        let newer = self.context.tree.read(|tables| {
            let entry = tables.entries().get_unless_removed(file)?;
            let entry = entry.filter(|entry| entry.version > draft.state.entry.version);
            entry.map(|entry| Ok((entry, tables.entries().pieces(file)?))).transpose()
        })?;
        if let Some((entry, pieces)) = newer {
            let old_draft = draft.rebase(entry, pieces);
            // The kernel still has the pages of the old version.
            self.context.notifier.changed_beneath_kernel(open, &draft, Some(old_draft));
        }
        Ok(())
    }
}
