//! Hands the files in an application's directory over from one run of the application to the next, as in a failover.
//!
//! Only the node with the application's *grant* may run it and write its directory. Each new grant has a higher
//! number, its *epoch*. The directory is stored in the *tree*, the replicated SQLite database of all ordinary files and
//! their locks. But the writes to an open file stay on their node as a *draft*, until they are *published*: committed
//! as the file's next version. So a handover has to save the drafts of the old run, or else *fence* them: they go to
//! `lost+found`, and their handles never write again.
//!
//! When an application moves from node A to node B, the nodes call [`Epochs`] in this order:
//!
//! 1. Before A gives its grant up, [`Epochs::publish_directory`] commits all that only A has. If A fails, this step is
//!    left out.
//! 2. Before B gets the grant, [`Epochs::fence_directory`] fences the drafts that an earlier run has left on B.
//!    [`Epochs::fence`] does that for a single file.
//! 3. With the new grant, [`Epochs::begin_epoch`] frees the file locks of the earlier run. It also fences B's open
//!    files whose version never reached a quorum ([`Epochs::fence_lost_versions`]).
//!
//! Step 1 has a second form, for use during a run. The *output gate* holds back an application's answers to its clients
//! until a quorum has the writes before them, and calls [`DraftSource::publish_drafts`] to get the drafts committed.

use std::sync::Arc;

use futures::executor::block_on;
use futures::future::{BoxFuture, join_all};

use super::caching::KernelCache;
use super::context::Context;
use super::error::Result;
use super::instance::FileInstance;
use super::open::OpenFile;
use super::pool::Pool;
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::tables::{Entry, FileId, Tables};
use super::tree::VERDICT_TIMEOUT;
use litefs_py_base::applications::is_within;
use litefs_py_commit::DraftSource;

/// A draft is published as for a `close`, but no program has asked for it, so the call has no thread id.
const AS_IF_CLOSED: Cause = Cause::Call(0);

/// Whether any name of the file lies in or below `directory`.
fn lies_in(tables: &Tables<'_>, file: FileId, directory: &str) -> Result<bool> {
    let Some(entry) = tables.entries().get_unless_removed(file)? else { return Ok(false) };
    Ok(tables.entries().paths(&entry)?.iter().any(|path| is_within(path, directory.as_bytes())))
}

/// Frees the locks of all nodes on the files in `directory`, and outdates all transactions that are in flight.
fn free_locks_in(tables: &Tables<'_>, directory: &str) -> Result<()> {
    for file in tables.locks().locked_files()? {
        if lies_in(tables, file, directory)? {
            tables.locks().unlock_file(file)?;
        }
    }
    outdate_transactions_in_flight(tables)
}

/// Advances the tree's counter of ids, only so that the tree changes. A node that did not know of a new grant yet may
/// have built a transaction on the earlier tree. The Raft log then refuses that, because its base is outdated.
fn outdate_transactions_in_flight(tables: &Tables<'_>) -> Result<()> {
    tables.next_number().map(drop)
}

/// Keeps what an application's previous run has open or locked from affecting the next epoch.
pub struct Epochs {
    /// The tree, this node's open files, and the queue and threads that commit their changes.
    context: Arc<Context>,
    cache: Arc<KernelCache>,
    /// Commits a draft as its file's next version.
    publisher: Arc<Publisher>,
    /// The threads that publish for the output gate. An attempt goes on there even if the gate drops its future,
    /// because a draft whose commit was abandoned would not know whether it is published.
    gate_pool: Pool,
}

impl Epochs {
    /// Also registers the new object with the output gate, which keeps a weak reference.
    pub(crate) fn new(
        context: &Arc<Context>,
        cache: &Arc<KernelCache>,
        publisher: &Arc<Publisher>,
    ) -> Arc<Self> {
        let epochs = Arc::new(Self {
            context: Arc::clone(context),
            cache: Arc::clone(cache),
            publisher: Arc::clone(publisher),
            gate_pool: Pool::new(context.tree.databases.cluster().runtime()),
        });
        context.tree.databases.cluster().set_draft_source(Arc::downgrade(&epochs) as _);
        epochs
    }

    /// Returns the files in a directory that are open for writing on this node, or have unpublished writes.
    fn drafts_in(&self, directory: &str) -> Result<Vec<Arc<OpenFile>>> {
        let mut drafts = Vec::new();
        for open in self.context.open_files.all() {
            let is_written = {
                let state = &open.draft.lock().state;
                state.has_writer() || state.is_unpublished()
            };
            if is_written
                && self
                    .context
                    .tree
                    .read(|tables| lies_in(tables, open.instance.file, directory))?
            {
                drafts.push(open);
            }
        }
        Ok(drafts)
    }

    /// Commits all that the application has left behind on this node, before the node releases the grant.
    pub async fn publish_directory(&self, directory: &str) -> Result<()> {
        let drafts = self.drafts_in(directory)?;
        // 1. The drafts. One that fails goes to `lost+found` later, so the results do not matter here.
        join_all(drafts.iter().map(|open| self.publisher.publish(open, AS_IF_CLOSED))).await;
        // 2. The application's SQLite commits that have returned before a quorum had them (write-behind).
        self.context
            .tree
            .databases
            .cluster()
            .commit_pending(directory.as_bytes(), VERDICT_TIMEOUT)
            .await?;
        // 3. The changes of names and files that have returned before a quorum had them.
        self.context.committer.wait_for_all().await
    }

    /// Fences all drafts in the directory: what is unpublished goes to `lost+found`, and the handles that are open
    /// never write again. So an old run cannot overwrite the work of a later one. Blocks the calling thread.
    pub fn fence_directory(&self, directory: &str) -> Result<()> {
        for open in self.drafts_in(directory)? {
            open.draft.lock().fence();
        }
        Ok(())
    }

    /// Fences the open files whose version is newer than the tree's.
    ///
    /// The node that runs an application applies its changes of files locally at once, as [records](crate::records),
    /// and commits them later. If the epoch ends first, those records are lost. A file that is still open may then have
    /// a version that the cluster never got, and no other program must get that as the newest one.
    pub(super) fn fence_lost_versions(&self) -> Result<()> {
        // Without a lost record, no open file can be ahead of the tree.
        if !self.context.tree.own_records.has_losses() {
            return Ok(());
        }
        for open in self.context.open_files.all() {
            let mut draft = open.draft.lock();
            let is_older_than_draft = |entry: Entry| entry.version < draft.state.entry.version;
            if !draft.state.stage.is_fenced()
                && self.context.tree.entry(open.instance.file)?.is_some_and(is_older_than_draft)
            {
                draft.fence();
            }
        }
        Ok(())
    }

    /// Fences one open file, so that its handles cannot overwrite the work of a later epoch.
    pub fn fence(&self, instance: FileInstance) -> Result<()> {
        self.context.open_files.get(instance).map(|open| open.draft.lock().fence())
    }

    /// Prepares the directory for a new run: frees all its file locks, fences the versions that the last run has lost,
    /// and waits until the kernel caches nothing outdated.
    pub async fn begin_epoch(self: &Arc<Self>, directory: &str) -> Result<()> {
        let directory = directory.to_owned();
        let begin = move |tables: &Tables<'_>| free_locks_in(tables, &directory);
        self.context.queue.submit(ChangeKind::Locks, begin).await?;
        let this = Arc::clone(self);
        self.context.slow_pool.try_run(move || this.fence_lost_versions()).await?;
        self.cache.until_cache_is_current().await
    }
}

impl DraftSource for Epochs {
    /// Publishes the drafts in a directory for the output gate. The result says whether all of them were published.
    fn publish_drafts(self: Arc<Self>, directory: String) -> BoxFuture<'static, bool> {
        let pool = self.gate_pool.clone();
        let publish = move || {
            let Ok(drafts) = self.drafts_in(&directory) else { return false };
            // A draft is *overdue* if an attempt to publish it has failed. It is left to the periodic writeback, which
            // retries at a pace that suits its size, and this call gives up without trying.
            let has_failed = |open: &Arc<OpenFile>| {
                let state = &open.draft.lock().state;
                state.is_unpublished() && state.stage.is_overdue()
            };
            if drafts.iter().any(has_failed) {
                return false;
            }
            let attempts = drafts.iter().map(|open| self.publisher.publish(open, AS_IF_CLOSED));
            block_on(join_all(attempts)).iter().all(Result::is_ok)
        };
        Box::pin(async move { pool.run(publish).await.unwrap_or(false) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Locker;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};
    use litefs_py_base::ports::{ByteRange, LockKind};

    /// The application's new run must not find its lock file held, and older transactions must be outdated.
    #[test]
    fn a_new_epoch_frees_only_the_locks_in_its_directory_and_always_changes_the_tree() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [_, outside] = [&b"web"[..], b"web2"].map(|path| {
            let directory = tables.entries().make_directories(path, DIRECTORY).unwrap();
            let file = tables.entries().insert(directory, b"lock", FILE, b"").unwrap().id;
            let locker = Locker { file, is_flock: true, owner: 9 };
            on(&sql, 2, 0)
                .locks()
                .lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Shared)
                .unwrap();
            file
        });
        for _ in 0..2 {
            let before = tables.transaction().last_number().unwrap();
            free_locks_in(&tables, "web").unwrap();
            assert_eq!(tables.locks().locked_files().unwrap(), [outside]);
            assert!(tables.transaction().last_number().unwrap() > before);
        }
    }
}
