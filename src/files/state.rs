//! [`Files`], the entry point of this crate, which builds and owns the parts that serve directories and ordinary files.
//!
//! The parts share the *tree*, the replicated SQLite database of all directories, files and file locks. Two kinds of
//! changes exist on one node before the tree has them, and are loaded here after a restart:
//!
//! - A *draft* holds the writes to an open file, until it is *published* (committed as the file's next version).
//! - A *record* describes a change in the directory of an *application*, a service that the cluster runs on one node at
//!   a time. Records reach the Raft log in *batches*. Each node lays them over its tree in memory, until a transaction
//!   *folds* them, which means that it stores them in the tree.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::attributes::Attributes;
use super::caching::KernelCache;
use super::content::FileContent;
use super::context::Context;
use super::creating::Creator;
use super::database_entries::DatabaseEntries;
use super::epochs::Epochs;
use super::error::Result;
use super::expiry::Retention;
use super::fetching::Fetcher;
use super::held_locks::Lease;
use super::kernel::Notifier;
use super::leases::Leases;
use super::links::Links;
use super::locking::FileLocks;
use super::lookups::Revision;
use super::names::Names;
use super::old_formats;
use super::open_files::OpenFiles;
use super::packing::Packer;
use super::pool::Pool;
use super::publish::Publisher;
use super::queue::CommitQueue;
use super::records::{Committer, OwnRecords, Recorder};
use super::sending::Sender;
use super::space::SizeLimit;
use super::syncing::Syncer;
use super::tables::{EXPIRY, Entry, FileId, Permissions, Subject};
use super::to_database::ToDatabase;
use super::to_file::ToFile;
use super::tree::Tree;
use super::waiting::VerdictWait;
use super::writeback::Writeback;
use super::xattrs::ExtendedAttributes;
use litefs_py_base::durable;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_logic::cluster::{Marks, State};

/// The durations that tests shorten.
#[derive(Clone, Copy)]
pub struct Timing {
    /// How long a node keeps its file locks without renewing them.
    pub lease: Lease,
    /// How long content may stay after its last use. It must be the same on all nodes.
    pub expiry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { lease: Lease::default(), expiry: EXPIRY }
    }
}

/// The directories and ordinary files of a node. The mount answers each FUSE request through one of the public parts.
///
/// # Life cycle
///
/// 1. The node [loads](Self::load) it before the mount, with the drafts, locks and records of the previous daemon. From
///    then on changes of the tree are committed.
/// 2. The mount [attaches](Notifier::attach) the kernel, and then the node [starts](Self::start) the background jobs.
/// 3. Before an orderly unmount, the node calls [`Writeback::publish_all`]. Drafts that cannot be published stay in
///    the data directory for the next daemon.
/// 4. The jobs end when the node has stopped, or when this is dropped.
///
/// # Invariants
///
/// - `Files` itself has no lock, and no state that changes. All of that is in its parts.
/// - There are no reference cycles. A part gets the shared [`Context`], and any other parts that it uses, when it is
///   built, so it holds only parts that were built earlier. No part can reach `Files`, and the databases call back into
///   parts through weak references.
/// - A background job holds a strong reference to `Files` only during one round.
pub struct Files {
    /// The tree, and the services that all parts use.
    pub(super) context: Arc<Context>,
    /// The table of the open files, with their drafts.
    pub open_files: Arc<OpenFiles>,
    /// Invalidates the kernel's cache.
    pub notifier: Arc<Notifier>,
    /// Decides how long the kernel may cache an answer.
    pub cache: Arc<KernelCache>,
    /// Fetches the *blocks* that this node lacks. These hold the content of large files, outside the tree.
    pub fetcher: Fetcher,
    /// Publishes a draft.
    pub publisher: Arc<Publisher>,
    /// Answers `flock` and `fcntl` lock requests.
    pub locks: FileLocks,
    /// Publishes the drafts of files that stay open.
    pub writeback: Arc<Writeback>,
    /// Answers `sync` and `syncfs`.
    pub syncer: Arc<Syncer>,
    /// Turns a replicated SQLite database into an ordinary file, or deletes it.
    pub to_file: Arc<ToFile>,
    /// Turns an ordinary file into a replicated database.
    pub to_database: Arc<ToDatabase>,
    /// Maintains the entry that each database has in the tree.
    pub database_entries: DatabaseEntries,
    /// Answers the calls on open files, such as `read`, `write` and `fsync`.
    pub content: Arc<FileContent>,
    /// Looks up, lists, makes, removes and renames names.
    pub names: Names,
    /// Creates and opens a file before a quorum has its name.
    pub creator: Creator,
    /// Makes hard links.
    pub links: Links,
    pub attributes: Attributes,
    pub xattrs: ExtendedAttributes,
    /// Hands an application's files over from one of its runs (an *epoch*) to the next, as in a failover.
    pub epochs: Arc<Epochs>,
    /// Keeps content from being deleted while an open file, the backup or a new voter needs it.
    pub retention: Retention,
    /// Moves large content from the tree into blocks.
    pub packer: Packer,
    /// The threads on which the mount reads directory listings and `/proc`.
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

/// Empties the directory for the temporary copies that are made when a file becomes a database, or the reverse.
fn empty_scratch(tree: &Tree) -> io::Result<()> {
    // Best effort: the previous daemon may have ended while it converted a file.
    let _ = fs::remove_dir_all(tree.scratch());
    fs::create_dir_all(tree.scratch())
}

impl Files {
    /// Builds all parts, and loads what the previous daemon left in `directory`. `defaults` are the permissions of
    /// entries that no program has created.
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
        // Load what the previous daemon has left.
        let open_files = Arc::new(OpenFiles::load(&directory, start)?);
        old_formats::remove_leftovers(&directory);
        let own_records = OwnRecords::load(&directory)?;
        let pending = databases.cluster().pending();
        // A reboot destroys an application's database transactions that had returned before a quorum had them. This
        // daemon has then not inherited them. The records that followed them must not take effect either, so `strand`
        // holds them back.
        own_records.strand(|epoch| start == Start::NewMount && !pending.has_inherited(epoch));
        // Build the shared services.
        let tree = Arc::new(Tree::new(databases, blocks, directory, expiry, defaults, own_records));
        empty_scratch(&tree)?;
        let queue = Arc::new(CommitQueue::start(Arc::clone(&tree))?);
        let committer = Committer::new(&tree, &queue);
        let recorder = Arc::new(Recorder::new(&tree, &queue, &committer));
        let notifier = Arc::new(Notifier::new(Pool::new(&runtime)));
        let sender = Arc::new(Sender::new(&tree, &queue));
        let leases = Arc::new(Leases::load(&tree, &queue, &open_files, lease, start));
        // A program that has lost a file lock must not commit to a database either.
        let held = Arc::clone(leases.held());
        tree.databases.cluster().set_lost_lock_check(Box::new(move |pid| held.check(pid).is_err()));
        let context = Arc::new(Context {
            recorder,
            committer,
            leases,
            notifier: Arc::clone(&notifier),
            open_files: Arc::clone(&open_files),
            sender,
            slow_pool: Pool::new(&runtime),
            queue,
            tree,
        });
        // Build the parts that answer calls.
        let cache = Arc::new(KernelCache::new(&context));
        let publisher = Arc::new(Publisher::new(&context));
        let locks = FileLocks::new(&context, &publisher, &cache);
        let writeback = Arc::new(Writeback::new(&context, &publisher));
        let to_file = Arc::new(ToFile::new(&context));
        let to_database = Arc::new(ToDatabase::new(&context, &publisher));
        let content = Arc::new(FileContent::new(&context, &publisher, &writeback));
        let epochs = Epochs::new(&context, &cache, &publisher);
        Ok(Arc::new(Self {
            fetcher: Fetcher::new(&context.tree),
            database_entries: DatabaseEntries::new(&context),
            names: Names::new(&context, &publisher, &to_file),
            creator: Creator::new(&context, &content),
            links: Links::new(&context, &publisher),
            attributes: Attributes::new(&context),
            xattrs: ExtendedAttributes::new(&context),
            retention: Retention::new(&context),
            packer: Packer::new(&context),
            syncer: Arc::new(Syncer::new(&context, &publisher)),
            context,
            open_files,
            notifier,
            cache,
            publisher,
            locks,
            writeback,
            to_file,
            to_database,
            content,
            epochs,
            listing_pool: Pool::new(&runtime),
        }))
    }

    /// Sets whether changes in the directory of this application return before a quorum has them.
    pub fn set_write_behind(&self, directory: &str, is_on: bool) {
        self.context.recorder.set_write_behind(directory, is_on);
    }

    /// Waits until the stored tree has all records that this node shows. Blocks the calling thread.
    pub fn fold(&self) -> Result<()> {
        futures::executor::block_on(self.context.queue.fold())
    }

    /// Like [`Self::fold`], in one attempt that does not wait for other changes. If another transaction comes first, it
    /// returns without having folded.
    pub fn fold_now(&self) -> Result<()> {
        self.context.tree.fold_now()
    }

    /// Returns the Raft state machine's state, with the index of the first log entry whose batch of records the stored
    /// tree may lack. That is `None` if the tree has all. `read_state` returns the present state. Blocks the calling
    /// thread.
    pub fn first_unfolded(&self, read_state: impl Fn() -> Arc<State>) -> (Arc<State>, Option<u64>) {
        // The tree's marks say up to which record it has folded. If they cannot be read, no batch counts as folded.
        let has_batches = read_state().batches().next().is_some();
        let marks = if has_batches {
            self.context.tree.stored_marks().unwrap_or_default()
        } else {
            Marks::default()
        };
        // Read the state again, so that it is at least as new as the marks.
        let state = read_state();
        let index = marks.first_unfolded(state.batches());
        (state, index)
    }

    /// Sleeps on any executor.
    pub async fn sleep(&self, time: Duration) {
        self.context.tree.sleep(time).await;
    }

    /// Repeats a `close` or an `fsync` while the cluster is unavailable. The writeback would publish the draft later in
    /// any case, so an error would wrongly tell the program that its writes are lost.
    pub async fn until_decided<F>(&self, call: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        VerdictWait::on_file(&self.context.tree).repeat(call).await
    }

    /// A node *announces* a change to the others before it answers its caller. This waits until such a change of this
    /// name, entry or listing has arrived here, so that a program does not find the old state after the change has
    /// returned.
    pub async fn await_announced(&self, subject: Subject<'_>) {
        if let Some((change, timeout)) = self.context.tree.announced(subject) {
            self.context.tree.databases.announced_changes().until_shown(change, timeout).await;
        }
    }

    /// Waits until this node shows all that was committed before the call, for a program that is about to change this
    /// file. There is nothing to wait for if only this node may write the file.
    pub async fn catch_up_with(&self, file: FileId) {
        if !self.context.tree.is_sole_writer(file) {
            self.context.tree.catch_up().await;
        }
    }

    /// Sets how large the tree may grow, so that it still fits on the disks of the other nodes.
    pub fn set_size_limit(&self, limit: Option<SizeLimit>) {
        *self.context.tree.size_limit.lock() = limit;
    }

    /// Whether `lost+found` has a file.
    pub fn has_set_aside(&self) -> Result<bool> {
        Ok(self.context.tree.exists()
            && self.context.tree.read(|tables| tables.contents().has_set_aside())?)
    }

    pub fn revision(&self) -> Revision {
        self.context.tree.revision()
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.context.tree.entry_at(path)
    }
}

/// What has become of the mount of the previous daemon, when a daemon starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// That mount has ended, and with it all handles.
    NewMount,
    /// Programs still use that mount, and the new daemon takes over their handles.
    ResumedMount,
}
