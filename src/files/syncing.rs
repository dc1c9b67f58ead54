//! Answers `sync` and `syncfs`, which wait until a quorum has all that programs have written on this node: the *drafts*
//! of open files, the [records](crate::records) of applications, and their *pending commits* (database transactions
//! that have returned before a quorum had them).
//!
//! A machine syncs before it shuts down. So unlike `fsync`, these calls do not wait for a quorum to return.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use futures::future::{Either, join_all, select};

use super::context::Context;
use super::error::{FileError, Result};
use super::pool::Pool;
use super::publish::{Cause, Publisher};
use super::tree::VERDICT_TIMEOUT;

/// How often a sync checks that a quorum still answers.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Answers the syncs of the whole mount.
pub struct Syncer {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    /// An attempt goes on in these threads when its call has given up, because a draft must learn its outcome.
    pool: Pool,
}

impl Syncer {
    pub(crate) fn new(context: &Arc<Context>, publisher: &Arc<Publisher>) -> Self {
        Self {
            context: Arc::clone(context),
            publisher: Arc::clone(publisher),
            pool: Pool::new(context.tree.databases.cluster().runtime()),
        }
    }

    /// Returns when a quorum has all drafts, records and pending commits. If it fails, those are on this node's disk,
    /// and are committed later. The kernel has written the changed pages of mappings before it asks (`fuse_sync_fs`,
    /// fs/fuse/inode.c).
    pub async fn sync_all(self: &Arc<Self>, thread: u32) -> Result<()> {
        let this = Arc::clone(self);
        let replicated = pin!(self.pool.try_run(move || block_on(this.replicate(thread))));
        let error = match select(pin!(self.until_silent()), replicated).await {
            Either::Right((Ok(()), _)) => return Ok(()),
            Either::Right((Err(error), _)) => error,
            Either::Left(_) if self.has_nothing() => return Ok(()),
            Either::Left(_) => FileError::refused(
                libc::EIO,
                "no quorum answers, so what was written is only on this node's disk for now",
            ),
        };
        let this = Arc::clone(self);
        self.context.tree.block_pool.try_run(move || this.keep()).await.and(Err(error))
    }

    /// Waits until no quorum answers.
    async fn until_silent(&self) {
        while self.context.tree.databases.cluster().has_recent_quorum() {
            self.context.tree.sleep(QUORUM_POLL_INTERVAL).await;
        }
    }

    async fn replicate(&self, thread: u32) -> Result<()> {
        let open_files = self.context.open_files.all();
        let publish = |open| self.publisher.publish(open, Cause::Sync(thread));
        let published: Result<()> =
            join_all(open_files.iter().map(publish)).await.into_iter().collect();
        self.context.committer.wait_for_all().await?;
        if !self.context.tree.databases.cluster().commit_pending(b"", VERDICT_TIMEOUT).await? {
            let why = "the cluster has refused commits of an application with write-behind";
            return Err(FileError::refused(libc::EIO, why));
        }
        published
    }

    /// Whether there is nothing that only this node has.
    fn has_nothing(&self) -> bool {
        self.context.open_files.all().iter().all(|open| !open.draft.lock().state.is_unpublished())
            && self.context.committer.uncommitted_runs().is_empty()
            && self.context.tree.databases.cluster().pending().oldest_commit_age().is_none()
    }

    /// Syncs all that only this node has to its disk, so that it survives a power loss. Blocks the calling thread.
    fn keep(&self) -> Result<()> {
        self.context.tree.databases.cluster().pending().sync_to_disk();
        let mut kept = self.context.committer.sync_records();
        for open in self.context.open_files.all() {
            let mut draft = open.draft.lock();
            if draft.state.is_unpublished() {
                kept = kept.and(draft.sync());
            }
        }
        Ok(kept?)
    }
}
