//! Puts the parts of the files together.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use super::attributes::Attributes;
use super::caching::KernelCache;
use super::content::FileContent;
use super::creating::Creator;
use super::database_entries::DatabaseEntries;
use super::epochs::Epochs;
use super::error::Result;
use super::fetching::Fetcher;
use super::holdings::Lease;
use super::kernel::Notifier;
use super::leases::Leases;
use super::links::Links;
use super::locking::FileLocks;
use super::names::Names;
use super::old_formats;
use super::open_files::OpenFiles;
use super::packing::Packer;
use super::pool::Pool;
use super::publish::Publisher;
use super::queue::CommitQueue;
use super::records::{Committer, OwnRecords, Recorder};
use super::retention::Retention;
use super::revision::Revision;
use super::sending::Sender;
use super::space::SizeLimit;
use super::start::Start;
use super::syncing::Syncer;
use super::tables::{EXPIRY, Entry, FileId, Permissions, Subject};
use super::to_database::ToDatabase;
use super::to_file::ToFile;
use super::tree::Tree;
use super::verdict_wait::VerdictWait;
use super::writeback::Writeback;
use super::xattrs::ExtendedAttributes;
use litefs_py_base::durable;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_logic::cluster::State;

/// The times that tests shorten.
#[derive(Clone, Copy)]
pub struct Timing {
    pub lease: Lease,
    /// How long content may stay after its last use. It must be the same on all nodes.
    pub expiry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { lease: Lease::default(), expiry: EXPIRY }
    }
}

/// The directories and ordinary files of a node. It builds the parts that answer the calls, and runs their background
/// jobs.
///
/// # Life cycle
///
/// 1. The node [loads](Self::load) it before the mount, with the drafts, locks and records of the previous daemon. From
///    then on changes of the tree are committed.
/// 2. The mount [attaches](Notifier::attach) the kernel, and then the node [starts](Self::start) the background jobs.
/// 3. Before an orderly unmount, the node has it [write back](Writeback::write_back_all) all drafts. What is not published
///    stays in the data directory for the next daemon.
/// 4. The jobs end when the node has stopped, or when this is dropped.
///
/// # Invariants
///
/// - It has no lock, and no state that changes. All of that is in its parts.
/// - A part gets the parts that it uses when it is built, so it holds only earlier ones. No part can reach `Files`,
///   and the databases call back into parts through weak references.
/// - A background job keeps it alive only during one round.
pub struct Files {
    pub(super) tree: Arc<Tree>,
    pub(super) queue: Arc<CommitQueue>,
    pub(super) committer: Arc<Committer>,
    recorder: Arc<Recorder>,
    pub open_files: Arc<OpenFiles>,
    pub notifier: Arc<Notifier>,
    pub cache: Arc<KernelCache>,
    pub fetcher: Fetcher,
    pub(super) leases: Arc<Leases>,
    pub publisher: Arc<Publisher>,
    pub locks: FileLocks,
    pub writeback: Arc<Writeback>,
    pub syncer: Arc<Syncer>,
    pub to_file: Arc<ToFile>,
    pub to_database: Arc<ToDatabase>,
    pub database_entries: DatabaseEntries,
    pub content: Arc<FileContent>,
    pub names: Names,
    pub creator: Creator,
    pub links: Links,
    pub attributes: Attributes,
    pub xattrs: ExtendedAttributes,
    pub epochs: Arc<Epochs>,
    pub retention: Retention,
    pub packer: Packer,
    pub listing_pool: Pool,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

fn make_private_directory(directory: &Path) -> io::Result<()> {
    durable::make_directory(directory)?;
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700))
}

fn empty_scratch(tree: &Tree) -> io::Result<()> {
    // Best effort: the previous daemon may have ended while it converted a file.
    let _ = fs::remove_dir_all(tree.scratch());
    fs::create_dir_all(tree.scratch())
}

impl Files {
    /// Loads what the previous daemon left in `directory`.
    pub fn load(
        databases: Arc<AllDatabases>,
        blocks: Arc<Blocks>,
        directory: PathBuf,
        defaults: Permissions,
        Timing { lease, expiry }: Timing,
        start: Start,
    ) -> io::Result<Arc<Self>> {
        make_private_directory(&directory)?;
        let runtime = databases.cluster().runtime().clone();
        let open_files = Arc::new(OpenFiles::load(&directory, start)?);
        old_formats::remove_leftovers(&directory);
        let own_records = OwnRecords::load(&directory)?;
        let pending = databases.cluster().pending();
        own_records.strand(|epoch| start == Start::NewMount && !pending.has_inherited(epoch));
        let tree = Arc::new(Tree::new(databases, blocks, directory, expiry, defaults, own_records));
        empty_scratch(&tree)?;
        let queue = Arc::new(CommitQueue::start(Arc::clone(&tree))?);
        let committer = Committer::new(&tree, &queue);
        let recorder = Arc::new(Recorder::new(&tree, &queue, &committer));
        let notifier = Arc::new(Notifier::new(Pool::new(&runtime)));
        let cache = Arc::new(KernelCache::new(&tree, &open_files, &notifier));
        let sender = Arc::new(Sender::new(&tree, &queue));
        let leases = Arc::new(Leases::load(&tree, &queue, &open_files, lease, start));
        let held = Arc::clone(leases.held());
        tree.databases.cluster().find_lost_locks_by(Box::new(move |pid| held.check(pid).is_err()));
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
        // For calls that copy databases, or ask other nodes.
        let slow_pool = Pool::new(&runtime);
        let writeback = Arc::new(Writeback::new(
            &tree,
            &committer,
            &open_files,
            &notifier,
            &sender,
            &publisher,
        ));
        let to_file = Arc::new(ToFile::new(&tree, &queue, &sender, &slow_pool));
        let to_database = Arc::new(ToDatabase::new(
            &tree,
            &queue,
            &open_files,
            &leases,
            &publisher,
            &notifier,
            &slow_pool,
        ));
        let database_entries = DatabaseEntries::new(&tree, &queue);
        let content = Arc::new(FileContent::new(
            &tree,
            &committer,
            &open_files,
            &notifier,
            &leases,
            &publisher,
            &writeback,
        ));
        let names = Names::new(&tree, &recorder, &committer, &open_files, &publisher, &to_file);
        let creator = Creator::new(&tree, &queue, &recorder, &committer, &open_files, &content);
        let links = Links::new(&tree, &queue, &recorder, &open_files, &sender, &publisher);
        let attributes = Attributes::new(&tree, &queue, &recorder, &open_files);
        let epochs =
            Epochs::new(&tree, &queue, &committer, &open_files, &cache, &publisher, &slow_pool);
        Ok(Arc::new(Self {
            fetcher: Fetcher::new(&tree),
            xattrs: ExtendedAttributes::new(&tree, &recorder),
            retention: Retention::new(&tree, &queue, &open_files, &sender, &slow_pool),
            packer: Packer::new(&tree, &queue, &sender, &slow_pool),
            syncer: Arc::new(Syncer::new(&tree, &committer, &open_files, &publisher)),
            tree,
            queue,
            committer,
            recorder,
            open_files,
            notifier,
            cache,
            leases,
            publisher,
            locks,
            writeback,
            to_file,
            to_database,
            database_entries,
            content,
            names,
            creator,
            links,
            attributes,
            epochs,
            listing_pool: Pool::new(&runtime),
        }))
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

    /// Rule 144: repeats a `close` or an `fsync` while the cluster is unavailable. What it has not published is published
    /// later, so an error would not be true.
    pub async fn until_decided<F>(&self, call: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        VerdictWait::on_file(&self.tree).repeat(call).await
    }

    /// Rule 49: waits for a change of this that another node has announced, so that a program does not find the old
    /// state.
    pub async fn await_announced(&self, subject: Subject<'_>) {
        if let Some((change, timeout)) = self.tree.announced(subject) {
            self.tree.databases.announced_changes().until_shown(change, timeout).await;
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

    /// Whether `lost+found` has a file.
    pub fn has_set_aside(&self) -> Result<bool> {
        Ok(self.tree.exists() && self.tree.read(|tables| tables.contents().has_set_aside())?)
    }

    pub fn revision(&self) -> Revision {
        self.tree.revision()
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.tree.entry_at(path)
    }
}
