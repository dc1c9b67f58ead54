//! `sync` and `syncfs`, which wait for all that programs have written on this node.
//!
//! A machine syncs before it shuts down. So unlike `fsync`, these calls do not wait for a quorum to return.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use futures::future::{Either, join_all, select};

use super::error::{FileError, Result};
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::publish::{Cause, Publisher};
use super::records::Committer;
use super::tree::{Tree, VERDICT_TIMEOUT};

/// How often a sync checks that a quorum still answers.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Answers the syncs of the whole mount.
pub struct Syncer {
    tree: Arc<Tree>,
    committer: Arc<Committer>,
    open_files: Arc<OpenFiles>,
    publisher: Arc<Publisher>,
    /// An attempt goes on in these threads when its call has given up, because a draft must learn its outcome.
    pool: Pool,
}

impl Syncer {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        committer: &Arc<Committer>,
        open_files: &Arc<OpenFiles>,
        publisher: &Arc<Publisher>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            committer: Arc::clone(committer),
            open_files: Arc::clone(open_files),
            publisher: Arc::clone(publisher),
            pool: Pool::new(tree.databases.cluster().runtime()),
        }
    }

    /// Returns when a quorum has all drafts, records and pending commits. If it fails, those are on this node's disk, and
    /// are committed later. The kernel has written the changed pages of mappings before it asks (`fuse_sync_fs`,
    /// fs/fuse/inode.c).
    pub async fn sync_all(self: &Arc<Self>, thread: u32) -> Result<()> {
        let me = Arc::clone(self);
        let replicated = pin!(self.pool.try_run(move || block_on(me.replicate(thread))));
        let error = match select(pin!(self.until_silent()), replicated).await {
            Either::Right((Ok(()), _)) => return Ok(()),
            Either::Right((Err(error), _)) => error,
            Either::Left(_) if self.has_nothing() => return Ok(()),
            Either::Left(_) => FileError::refused(
                libc::EIO,
                "no quorum answers, so what was written is only on this node's disk for now",
            ),
        };
        let me = Arc::clone(self);
        self.tree.block_pool.try_run(move || me.keep()).await.and(Err(error))
    }

    async fn until_silent(&self) {
        while self.tree.databases.cluster().hears_majority() {
            self.tree.sleep(QUORUM_POLL_INTERVAL).await;
        }
    }

    async fn replicate(&self, thread: u32) -> Result<()> {
        let open_files = self.open_files.all();
        let publish = |open| self.publisher.publish(open, Cause::Sync(thread));
        let published: Result<()> =
            join_all(open_files.iter().map(publish)).await.into_iter().collect();
        self.committer.commit_all().await?;
        if !self.tree.databases.cluster().commit_pending(b"", VERDICT_TIMEOUT).await? {
            let why = "the cluster has refused commits of an application with write-behind";
            return Err(FileError::refused(libc::EIO, why));
        }
        published
    }

    fn has_nothing(&self) -> bool {
        self.open_files.all().iter().all(|open| !open.draft.lock().state.is_unpublished())
            && self.committer.uncommitted().is_empty()
            && self.tree.databases.cluster().pending().age().is_none()
    }

    /// Rule 34: makes all that only this node has survive a power loss. Blocks.
    fn keep(&self) -> Result<()> {
        self.tree.databases.cluster().pending().keep();
        let mut kept = self.committer.keep();
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            if draft.state.is_unpublished() {
                kept = kept.and(draft.sync());
            }
        }
        Ok(kept?)
    }
}
