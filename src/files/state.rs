//! Puts the parts of the files together.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, fs, io};

use super::caching::KernelCache;
use super::error::{FileError, Result};
use super::fetching::Fetcher;
use super::holdings::Lease;
use super::kernel::Notifier;
use super::leases::Leases;
use super::link_counts::LinkCounts;
use super::locking::FileLocks;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::publish::Publisher;
use super::queue::{CommitQueue, Kind};
use super::records::{Committer, OwnRecords, Recorder, Scope};
use super::revision::Revision;
use super::sending::Sender;
use super::space::SizeLimit;
use super::tables::{EXPIRY, Entry, FileId, Permissions, Subject, Tables};
use super::tree::Tree;
use super::unfit::LastUnfit;
use litefs_py_base::durable;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_logic::cluster::State;

/// The times that tests shorten.
#[derive(Clone, Copy)]
pub struct Timing {
    pub lease: Lease,
    /// How long content stays after its last use. It must be the same on all nodes.
    pub expiry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { lease: Lease::default(), expiry: EXPIRY }
    }
}

/// The directories and ordinary files of a node. It answers the calls on names and content, and owns no lock itself: all
/// that changes is in its parts. Each part uses only parts that are listed before it.
///
/// The node [loads](Self::load) it before the mount, and [starts](Self::start) its background jobs, which end with the node.
pub struct Files {
    pub(super) tree: Arc<Tree>,
    pub(super) queue: Arc<CommitQueue>,
    pub(super) committer: Arc<Committer>,
    pub(super) recorder: Arc<Recorder>,
    pub open_files: Arc<OpenFiles>,
    pub notifier: Arc<Notifier>,
    pub cache: Arc<KernelCache>,
    pub fetcher: Fetcher,
    pub(super) sender: Arc<Sender>,
    pub(super) leases: Arc<Leases>,
    pub publisher: Arc<Publisher>,
    pub locks: FileLocks,
    pub(super) link_counts: LinkCounts,
    pub(super) unfit: LastUnfit,
    /// For calls that copy databases, or ask other nodes.
    slow_pool: Pool,
    pub listing_pool: Pool,
    me: Weak<Self>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

impl Files {
    /// Loads what the previous daemon left in `folder`. `is_resumed` says that programs still use its mount.
    pub fn load(
        databases: Arc<AllDatabases>,
        blocks: Arc<Blocks>,
        folder: PathBuf,
        defaults: Permissions,
        Timing { lease, expiry }: Timing,
        is_resumed: bool,
    ) -> io::Result<Arc<Self>> {
        durable::make_folder(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o700))?;
        let runtime = databases.shared().runtime.clone();
        let open_files = Arc::new(OpenFiles::load(&folder, is_resumed)?);
        let directory_in = |epoch| {
            let applications = databases.shared().applications.borrow();
            let (_, owner) =
                applications.all().find(|(_, it)| it.grant.is_some_and(|it| it.epoch == epoch))?;
            Some(owner.options.directory.clone())
        };
        let own_records = OwnRecords::load(&folder, is_resumed, directory_in)?;
        let tree = Arc::new(Tree::new(databases, blocks, folder, expiry, defaults, own_records));
        let queue = Arc::new(CommitQueue::start(Arc::clone(&tree))?);
        let committer = Committer::new(&tree, &queue);
        let recorder = Arc::new(Recorder::new(&tree, &queue, &committer));
        let notifier = Arc::new(Notifier::new(Pool::new(&runtime)));
        let cache = Arc::new(KernelCache::new(&tree, &open_files, &notifier));
        let fetcher = Fetcher::new(&tree);
        let sender = Arc::new(Sender::new(&tree, &queue));
        let leases = Arc::new(Leases::load(&tree, &queue, &open_files, lease, is_resumed));
        let publisher = Arc::new(Publisher::new(
            &tree,
            &queue,
            &recorder,
            &open_files,
            &sender,
            &leases,
            &notifier,
        ));
        let locks =
            FileLocks::new(&tree, &queue, &open_files, &leases, &publisher, &cache, &notifier);
        let files = Arc::new_cyclic(|me| Self {
            tree,
            queue,
            committer,
            recorder,
            open_files,
            notifier,
            cache,
            fetcher,
            sender,
            leases,
            publisher,
            locks,
            link_counts: LinkCounts::default(),
            unfit: LastUnfit::default(),
            slow_pool: Pool::new(&runtime),
            listing_pool: Pool::new(&runtime),
            me: Weak::clone(me),
        });
        // Best effort: the previous daemon may have ended while it converted a file.
        let _ = fs::remove_dir_all(files.scratch());
        fs::create_dir_all(files.scratch())?;
        Ok(files)
    }

    /// Runs `work` on the newest tree, and returns when a quorum has what it changed. It runs again if another node
    /// came first, or if it needs a block that has to be fetched.
    pub(super) async fn change<T: Send + 'static>(
        &self,
        kind: Kind,
        work: impl Fn(&Self, &Tables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let me = self.shared()?;
        self.queue.change(kind, move |tables| work(&me, tables)).await
    }

    /// Like [`Self::change`], for `work` that uses only [`Tables::perform`]. In the directory of a running application it
    /// makes a record, and with write-behind it returns before a quorum has that.
    pub(super) async fn perform<T: Send + 'static>(
        &self,
        scope: Scope<'_>,
        work: impl Fn(&Self, &Tables<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let me = self.shared()?;
        self.recorder.change(scope, move |tables| work(&me, tables)).await
    }

    /// Whether changes in the directory of this application return before a quorum has them.
    pub fn set_write_behind(&self, directory: &str, is_on: bool) {
        self.recorder.set_write_behind(directory, is_on);
    }

    /// Returns when the tree has all records that this node shows. Blocks.
    pub fn fold(&self) -> Result<()> {
        futures::executor::block_on(self.queue.fold())
    }

    /// Like [`Self::fold`], in one attempt that does not wait for other changes.
    pub fn fold_now(&self) -> Result<()> {
        self.tree.fold_now()
    }

    /// Takes the cluster's state from `state`. Returns it with the first entry whose records its tree may lack. Blocks.
    pub fn first_unfolded(&self, state: impl Fn() -> Arc<State>) -> (Arc<State>, Option<u64>) {
        // The marks come first, so that they are not newer than the tree of the state.
        let is_needed = state().batches().next().is_some();
        let marks = is_needed.then(|| self.tree.stored_marks().ok()).flatten().unwrap_or_default();
        let state = state();
        let index = marks.first_unfolded(state.batches());
        (state, index)
    }

    /// Works with any executor.
    pub async fn sleep(&self, time: Duration) {
        self.tree.sleep(time).await;
    }

    fn shared(&self) -> Result<Arc<Self>> {
        self.me.upgrade().ok_or_else(FileError::stopping)
    }

    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let me = self.shared()?;
        self.slow_pool.run(move || work(&me)).await?
    }

    /// Rule 49: waits for a change of this that another node has announced.
    pub async fn await_announced(&self, subject: Subject<'_>) {
        if let Some((change, timeout)) = self.tree.announced(subject) {
            self.tree.databases.until_announced_is_shown(change, timeout).await;
        }
    }

    /// Waits until this node shows all that was published before the call, for a program that is about to change this file.
    pub async fn catch_up_with(&self, file: FileId) {
        if !self.tree.is_sole_writer(file) {
            self.tree.catch_up().await;
        }
    }

    pub fn set_size_limit(&self, limit: Option<SizeLimit>) {
        *self.tree.size_limit.lock() = limit;
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.tree.folder.join("scratch")
    }

    pub fn revision(&self) -> Revision {
        self.tree.revision()
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.tree.read(|tables| tables.entries().at(path))
    }

    pub(super) fn folder_defaults(&self) -> Permissions {
        let mode = self.tree.defaults.mode & 0o666;
        Permissions { mode: libc::S_IFDIR | mode | (mode & 0o444) >> 2, ..self.tree.defaults }
    }
}
