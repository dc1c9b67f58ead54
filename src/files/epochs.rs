//! Ends one epoch of an application's directory, and begins the next.

use std::sync::Arc;

use futures::executor::block_on;
use futures::future::{BoxFuture, join_all};

use super::caching::KernelCache;
use super::error::Result;
use super::instance::Instance;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::publish::{Cause, Publisher};
use super::queue::{CommitQueue, Kind};
use super::records::Committer;
use super::tables::{Entry, FileId, Tables};
use super::tree::{Tree, VERDICT_TIMEOUT};
use litefs_py_base::applications::is_within;
use litefs_py_commit::DraftSource;

fn lies_in(tables: &Tables<'_>, file: FileId, directory: &str) -> Result<bool> {
    let Some(entry) = tables.entries().named(file)? else { return Ok(false) };
    Ok(tables.entries().paths(&entry)?.iter().any(|path| is_within(path, directory.as_bytes())))
}

/// It changes the tree even if there are no locks.
fn free_locks_in(tables: &Tables<'_>, directory: &str) -> Result<()> {
    for file in tables.locks().locked_files()? {
        if lies_in(tables, file, directory)? {
            tables.locks().unlock_file(file)?;
        }
    }
    tables.next_number().map(drop)
}

/// Keeps what an application's former instance has open or locked from reaching into the next epoch.
pub struct Epochs {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    committer: Arc<Committer>,
    open_files: Arc<OpenFiles>,
    cache: Arc<KernelCache>,
    publisher: Arc<Publisher>,
    slow_pool: Pool,
    /// A publication for the output gate goes on in these threads, because a draft must learn its outcome.
    gate_pool: Pool,
}

impl Epochs {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        committer: &Arc<Committer>,
        open_files: &Arc<OpenFiles>,
        cache: &Arc<KernelCache>,
        publisher: &Arc<Publisher>,
        slow_pool: &Pool,
    ) -> Arc<Self> {
        let epochs = Arc::new(Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            committer: Arc::clone(committer),
            open_files: Arc::clone(open_files),
            cache: Arc::clone(cache),
            publisher: Arc::clone(publisher),
            slow_pool: slow_pool.clone(),
            gate_pool: Pool::new(tree.databases.cluster().runtime()),
        });
        tree.databases.cluster().find_drafts_in(Arc::downgrade(&epochs) as _);
        epochs
    }

    /// The files in a directory that programs on this node are writing.
    fn drafts_in(&self, directory: &str) -> Result<Vec<Arc<OpenFile>>> {
        let mut drafts = Vec::new();
        for open in self.open_files.all() {
            let is_written = {
                let state = &open.draft.lock().state;
                state.has_writer() || state.is_unpublished()
            };
            if is_written
                && self.tree.read(|tables| lies_in(tables, open.instance.file, directory))?
            {
                drafts.push(open);
            }
        }
        Ok(drafts)
    }

    /// Publishes what an instance has left behind, before its node releases the grant. A draft that fails goes to
    /// `lost+found` later.
    pub async fn publish_directory(&self, directory: &str) -> Result<()> {
        let drafts = self.drafts_in(directory)?;
        join_all(drafts.iter().map(|open| self.publisher.publish(open, Cause::Call(0)))).await;
        self.tree.databases.cluster().commit_pending(directory.as_bytes(), VERDICT_TIMEOUT).await?;
        self.committer.commit_all().await
    }

    /// Rule 54: what is unpublished now goes to `lost+found`, and the handles that are open now never write again. So an
    /// old instance cannot overwrite the work of a later one. Blocks.
    pub fn fence_directory(&self, directory: &str) -> Result<()> {
        for open in self.drafts_in(directory)? {
            open.draft.lock().fence();
        }
        Ok(())
    }

    /// Rule 133: a program may have a version open whose record was lost. No other one must get that for the newest.
    pub(super) fn fence_lost_versions(&self) -> Result<()> {
        if !self.tree.own_records.has_losses() {
            return Ok(());
        }
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            let is_older = |entry: Entry| entry.version < draft.state.entry.version;
            if !draft.state.stage.is_fenced()
                && self.tree.entry(open.instance.file)?.is_some_and(is_older)
            {
                draft.fence();
            }
        }
        Ok(())
    }

    /// Rule 54: the handles of this instance never write again, so they cannot overwrite the work of a later epoch.
    pub fn fence(&self, instance: Instance) -> Result<()> {
        self.open_files.get(instance).map(|open| open.draft.lock().fence())
    }

    /// Rule 55: frees all locks in a directory, in a transaction that always changes the tree. The log then refuses
    /// every transaction that a node built before it knew of the present grant, because its base is outdated.
    pub async fn begin_epoch(self: &Arc<Self>, directory: &str) -> Result<()> {
        let directory = directory.to_owned();
        let begin = move |tables: &Tables<'_>| free_locks_in(tables, &directory);
        self.queue.submit(Kind::Locks, begin).await?;
        let me = Arc::clone(self);
        self.slow_pool.try_run(move || me.fence_lost_versions()).await?;
        self.cache.until_cache_is_current().await
    }
}

impl DraftSource for Epochs {
    fn publish_drafts(self: Arc<Self>, directory: String) -> BoxFuture<'static, bool> {
        let pool = self.gate_pool.clone();
        let publish = move || {
            let Ok(drafts) = self.drafts_in(&directory) else { return false };
            // Writeback retries a draft that has failed, at a pace that suits its size.
            let has_failed = |open: &Arc<OpenFile>| {
                let state = &open.draft.lock().state;
                state.is_unpublished() && state.stage.is_overdue()
            };
            let all = drafts.iter().map(|open| self.publisher.publish(open, Cause::Call(0)));
            !drafts.iter().any(has_failed) && block_on(join_all(all)).iter().all(Result::is_ok)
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

    /// Rule 55: the new instance must not find its lock file held, and older transactions must be outdated.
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
