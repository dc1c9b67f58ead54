//! What the operations on files share.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use futures::executor::block_on;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::cached_entries::CachedEntries;
use super::error::{FileError, Result};
use super::holdings::{Holdings, Lease};
use super::instance::Instance;
use super::new_names::NewNames;
use super::open::{Draft, DraftFolder, OpenFile};
use super::pool::Pool;
use super::queue::{CommitQueue, Kind};
use super::tables::{EXPIRY, Entry, FileId, Permissions, PieceId, Subject, Tables};
use super::tree::{SizeLimit, Tree};
use super::waiters::Waiters;
use litefs_py_base::durable;
use litefs_py_base::engine::BlockStatus;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::{Absence, BlockError, BlockId, Blocks, Quorums};
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_commit::{AllDatabases, Except};

/// The suffixes of the files that SQLite keeps beside a database.
pub(super) const COMPANIONS: [&str; 3] = ["-journal", "-wal", "-shm"];

/// The threads of each pool.
const POOL_THREADS: usize = 4;

/// How many blocks are sent at the same time. Each one is in memory meanwhile.
const SENDING_MAX: usize = 8;

/// How long a writer waits for this node to show the newest tree. Then it goes on with what the node has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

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

/// The kernel's cache of ordinary files. Only [`Self::drop_attributes`] never waits for requests of the mount.
pub trait Kernel: Send + Sync {
    /// Makes the kernel ask for the attributes of an instance again.
    fn drop_attributes(&self, instance: Instance);

    /// Makes the kernel write the changed pages of an instance, and drop all its pages. `size` is the file's new size.
    fn drop_cache(&self, instance: Instance, size: Option<u64>);

    /// Makes the kernel start writing the changed pages of all files.
    fn write_back(&self) -> io::Result<()>;
}

/// How far this node has got with fetching blocks.
#[derive(Default)]
pub(super) struct Fetched {
    /// This node has had all blocks that were published up to this number, except for those below.
    pub cursor: i64,
    /// The blocks that could not be fetched or repaired.
    pub failed: BTreeSet<BlockId>,
    /// Those among them that nobody has provided.
    pub absent: BTreeMap<BlockId, Absence>,
    /// The paths of the files that use those.
    pub unreadable_files: BTreeSet<String>,
    /// The position of the tree at the last round that left nothing to do.
    pub settled: Option<Position>,
}

impl Fetched {
    pub fn forget(&mut self, block: BlockId) {
        self.failed.remove(&block);
        self.absent.remove(&block);
    }

    /// Without an absence, the block has failed for another reason, such as this node's disk.
    pub fn note_failure(&mut self, block: BlockId, absence: Option<Absence>) {
        self.forget(block);
        self.failed.insert(block);
        self.absent.extend(absence.map(|absence| (block, absence)));
        self.settled = None;
    }

    /// Whether another node may have a block that this one has failed to get.
    pub fn lacks_blocks_of_others(&self) -> bool {
        let is_elsewhere = |id| self.absent.get(id).is_none_or(|why| *why == Absence::Unreachable);
        self.failed.iter().any(is_elsewhere)
    }
}

/// The last file that was found to be no database. SQLite asks again and again.
#[derive(Default)]
pub(super) struct LastUnfit {
    /// The versions of its parts, and why.
    pub last: Option<(Vec<i64>, String)>,
    pub logged: FileId,
}

pub struct Files {
    pub(super) me: Weak<Self>,
    pub(super) tree: Arc<Tree>,
    pub(super) queue: CommitQueue,
    /// The permissions from the settings, for entries that no program has created.
    pub(super) defaults: Permissions,
    pub(super) lease: Lease,
    /// It is taken before any draft.
    pub(super) open: Mutex<BTreeMap<Instance, Arc<OpenFile>>>,
    pub(super) draft_folder: Arc<DraftFolder>,
    /// It is taken after any draft.
    pub(super) holdings: Mutex<Holdings>,
    /// Held while the tree's locks are changed. It has the time at which the last renewal of the lease began.
    pub(super) locking: tokio::sync::Mutex<Option<Instant>>,
    pub(super) waiters: Waiters,
    /// The link count of a directory, as of its change time.
    pub(super) folder_links: Mutex<BTreeMap<FileId, (i64, u32)>>,
    pub(super) unfit: Mutex<LastUnfit>,
    pub(super) cached_entries: CachedEntries,
    /// The version that the kernel may have cached of each instance that is closed (Rule 70). It is taken after any
    /// draft.
    pub(super) cached_versions: Mutex<BTreeMap<Instance, i64>>,
    pub(super) sending_slots: Semaphore,
    /// What the last round of fetching has found.
    pub(super) block_status: Mutex<BlockStatus>,
    pub(super) fetched: Mutex<Fetched>,
    pub kernel: OnceLock<Arc<dyn Kernel>>,
    /// For calls that wait for the kernel.
    pub kernel_pool: Pool,
    /// For calls that copy databases, or ask other nodes.
    pub slow_pool: Pool,
    pub listing_pool: Pool,
    /// For reading blocks from the disk, and for making blocks of drafts.
    pub(super) block_pool: Pool,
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
        let (draft_folder, mut drafts) = Draft::load_all(&folder, is_resumed)?;
        let mut holdings = Holdings::load(&folder, is_resumed);
        holdings.confirmed = (lease.clock)();
        if !is_resumed {
            for draft in &mut drafts {
                draft.state.handles.clear();
                draft.state.users.openers.clear();
                draft.state.is_fenced |= !draft.state.is_overdue;
                draft.note();
            }
        }
        let open = drafts
            .into_iter()
            .map(|draft| (draft.instance(), Arc::new(OpenFile::inherited(draft))));
        let runtime = databases.shared().runtime.clone();
        let new_names = NewNames::load(&folder, is_resumed)?;
        let tree = Arc::new(Tree::new(databases, blocks, folder, expiry, new_names));
        let queue = CommitQueue::start(Arc::clone(&tree))?;
        let files = Arc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            tree,
            queue,
            defaults,
            lease,
            open: Mutex::new(open.collect()),
            draft_folder,
            holdings: Mutex::new(holdings),
            locking: tokio::sync::Mutex::default(),
            waiters: Waiters::default(),
            folder_links: Mutex::default(),
            unfit: Mutex::default(),
            cached_entries: CachedEntries::default(),
            cached_versions: Mutex::default(),
            sending_slots: Semaphore::new(SENDING_MAX),
            block_status: Mutex::default(),
            fetched: Mutex::default(),
            block_pool: Pool::new(&runtime, POOL_THREADS),
            kernel: OnceLock::new(),
            kernel_pool: Pool::new(&runtime, POOL_THREADS),
            slow_pool: Pool::new(&runtime, POOL_THREADS),
            listing_pool: Pool::new(&runtime, POOL_THREADS),
        });
        // Best effort: the previous daemon may have ended while it converted a file.
        let _ = fs::remove_dir_all(files.scratch());
        fs::create_dir_all(files.scratch())?;
        Ok(files)
    }

    /// Whether anything was ever committed to the tree.
    pub(super) fn exists(&self) -> bool {
        self.position() != Position::EMPTY
    }

    pub(super) fn leads(&self) -> bool {
        self.tree.databases.shared().group.leadership().borrow().ready
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.tree.databases.shared().stopped.load(Ordering::Acquire)
    }

    /// Runs `work` on the newest tree, and returns when a quorum has what it changed. It runs again if another node
    /// came first, or if it needs a block that has to be fetched.
    pub(super) async fn change<T: Send + 'static>(
        &self,
        kind: Kind,
        work: impl Fn(&Self, &Tables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (work, mut fetched) = (Arc::new(Mutex::new(work)), Vec::new());
        loop {
            let (me, work) = (self.shared()?, Arc::clone(&work));
            match self.queue.submit(kind, move |tables| work.lock()(&me, tables)).await {
                Err(error) => self.fetch_missing(error, &mut fetched).await?,
                done => return done,
            }
        }
    }

    /// Fetches the block that an operation has missed, so that it can be repeated. Any other error is returned.
    /// `fetched`: the blocks that were fetched for this operation before.
    pub(super) async fn fetch_missing(
        &self,
        error: FileError,
        fetched: &mut Vec<BlockId>,
    ) -> Result<()> {
        match error {
            FileError::Block(BlockError::Missing(block)) if !fetched.contains(&block.id) => {
                fetched.push(block.id);
                Ok(self.tree.blocks.fetch(block, self.quorums()).await.map(drop)?)
            }
            error => Err(error),
        }
    }

    /// Reads a piece, and fetches its block if that is needed. Blocks.
    pub(super) fn fetch_piece(&self, id: PieceId) -> Result<Vec<u8>> {
        let mut fetched = Vec::new();
        loop {
            match self.tree.read(|tables| tables.piece(id)) {
                Err(error) => block_on(self.fetch_missing(error, &mut fetched))?,
                piece => return piece,
            }
        }
    }

    pub fn quorums(&self) -> Quorums {
        let group = &self.tree.databases.shared().group;
        Quorums { others: group.others(), voters: group.quorum_set() }
    }

    pub(super) fn shared(&self) -> Result<Arc<Self>> {
        self.me.upgrade().ok_or_else(FileError::stopping)
    }

    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let me = self.shared()?;
        self.slow_pool.run(move || work(&me)).await?
    }

    /// Works with any executor, because the node's runtime keeps the time.
    pub async fn sleep(&self, time: Duration) {
        let slept = self
            .tree
            .databases
            .shared()
            .runtime
            .spawn(async move { tokio::time::sleep(time).await });
        if slept.await.is_err() {
            // The runtime has ended. Callers that wait in a loop must not spin until the process does.
            std::thread::sleep(time);
        }
    }

    /// Waits until the tree has moved on from `seen`, but no longer than `timeout`.
    pub(super) async fn until_changed(&self, seen: Position, timeout: Duration) {
        self.tree.databases.until_at(&self.tree.name, seen.txid.0 + 1, timeout).await;
    }

    /// Rule 49: waits for a change of this that another node has announced.
    pub async fn await_announced(&self, subject: Subject<'_>) {
        if let Some((txid, timeout)) = self.announced(subject) {
            self.tree.databases.until_at(&self.tree.name, txid, timeout).await;
        }
    }

    /// The transaction that is about to change this, and for how much longer it may be waited for.
    pub fn announced(&self, subject: Subject<'_>) -> Option<(u64, Duration)> {
        let pending = self.tree.databases.announcements.pending(subject.key(), Instant::now());
        pending.filter(|(txid, _)| self.position().txid.0 < *txid)
    }

    /// Waits until this node shows all that was published before the call, if a quorum can say what that is.
    pub async fn catch_up(&self) {
        if self.tree.databases.hears_majority() {
            self.tree.databases.catch_up(&self.tree.name, CATCH_UP_TIMEOUT).await;
        }
    }

    /// Like [`Self::catch_up`], for a program that is about to change this file.
    pub async fn catch_up_with(&self, file: FileId) {
        if !self.tree.is_sole_writer(file) {
            self.catch_up().await;
        }
    }

    pub fn set_size_limit(&self, limit: Option<SizeLimit>) {
        *self.tree.size_limit.lock() = limit;
    }

    pub(super) fn open_files(&self) -> Vec<Arc<OpenFile>> {
        self.open.lock().values().cloned().collect()
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.tree.folder.join("scratch")
    }

    /// Whatever was read from the tree stays valid as long as this position does not change.
    pub fn position(&self) -> Position {
        self.tree.position()
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.tree.read(|tables| tables.at(path))
    }

    pub(super) fn open_file(&self, instance: Instance) -> Result<Arc<OpenFile>> {
        self.open.lock().get(&instance).cloned().ok_or(FileError::Errno(libc::ESTALE))
    }

    pub(super) fn instances(&self, file: FileId) -> Vec<Arc<OpenFile>> {
        let all = Instance { file, number: 0 }..=Instance { file, number: u16::MAX };
        self.open.lock().range(all).map(|(_, open)| Arc::clone(open)).collect()
    }

    /// The database that hides this path.
    pub(super) fn database_at(&self, path: &[u8]) -> Result<Option<DatabaseName>> {
        let name = str::from_utf8(path).ok().and_then(|path| DatabaseName::of_path(path).ok());
        let Some(database) =
            name.filter(|name| !name.is_tree()).and_then(|name| self.tree.databases.find(&name))
        else {
            return Ok(None);
        };
        // Until its first commit, the other nodes see an empty file. They may have filled or removed that, or have put
        // a file beside it.
        let has_changed = |tables: &Tables<'_>| {
            for suffix in COMPANIONS {
                if tables.at(&[path, suffix.as_bytes()].concat())?.is_some() {
                    return Ok(true);
                }
            }
            let is_taken =
                |entry: Entry| entry.size > 0 || entry.hard_links > 0 || entry.is_tombstone();
            Ok(tables.file_at(path)?.is_none_or(is_taken))
        };
        let is_outdated = database.incarnation().is_none()
            && !database.is_open()
            && self.tree.read(has_changed)?
            && self.tree.databases.discard_empty(&database.name, Except::Nobody);
        Ok((!is_outdated).then(|| database.name.clone()))
    }

    /// Rule 50: whether the entry has gone with its database.
    pub(super) fn is_deleted(&self, tables: &Tables<'_>, entry: &Entry) -> Result<bool> {
        Ok(entry.is_tombstone() && self.database_at(&tables.path(entry.id)?)?.is_none())
    }

    /// The databases in this directory, and in the directories below it.
    pub(super) fn databases_below(&self, folder: &[u8]) -> Result<Vec<DatabaseName>> {
        let Ok(folder) = str::from_utf8(folder) else { return Ok(Vec::new()) };
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let names = self.tree.databases.names_with(&prefix);
        names
            .iter()
            .filter_map(|name| self.database_at(name.as_str().as_bytes()).transpose())
            .collect()
    }

    pub(super) fn folder_defaults(&self) -> Permissions {
        let mode = self.defaults.mode & 0o666;
        Permissions { mode: libc::S_IFDIR | mode | (mode & 0o444) >> 2, ..self.defaults }
    }
}
