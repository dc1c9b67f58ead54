//! [`Files`], the entry point of this crate, which builds and owns the parts that serve directories and ordinary files.
//!
//! The parts share the *tree*, the replicated SQLite database of all directories, files and file locks. Two kinds of
//! changes exist on one node before the tree has them, and are loaded here after a restart:
//!
//! - A *draft* holds the writes to an open file, until it is *published* (committed as the file's next version).
//! - A *record* describes a change in the directory of an *application*, a service that the cluster runs on one node at
//!   a time. That node applies it at once, and sends it to the Raft log for the others to replay, which is cheaper than
//!   a transaction of the tree.
//!
//! [`requests`] has the few methods that the node and the mount call on `Files` itself.

mod requests;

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
use super::expiry::Retention;
use super::fetching::Fetcher;
use super::held_locks::LeaseTiming;
use super::kernel::Notifier;
use super::links::Links;
use super::locking::FileLocks;
use super::names::Names;
use super::old_formats;
use super::open_files::OpenFiles;
use super::packing::Packer;
use super::pool::Pool;
use super::publish::Publisher;
use super::records::OwnRecords;
use super::syncing::Syncer;
use super::tables::{EXPIRY, Permissions};
use super::to_database::ToDatabase;
use super::to_file::ToFile;
use super::tree::Tree;
use super::writeback::Writeback;
use super::xattrs::ExtendedAttributes;
use litefs_py_base::durable;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;

/// The durations that tests shorten.
#[derive(Clone, Copy)]
pub struct Timing {
    /// How long a node keeps its file locks without renewing them, and the clock that measures that.
    pub lease: LeaseTiming,
    /// How long content may stay after its last use. It must be the same on all nodes.
    pub expiry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { lease: LeaseTiming::default(), expiry: EXPIRY }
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

/// The directories and ordinary files of a node. The mount answers each FUSE request through one of the public parts.
///
/// # Life cycle
///
/// 1. The node [loads](Self::load) it before the mount, with the drafts, locks and records of the previous daemon. That
///    starts the thread which commits changes of the tree, so they work before there is a mount.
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

/// An application's SQLite commits may return before a quorum has them. They then survive a restart of the daemon,
/// which inherits them, but not a reboot. The records that came after such a commit must never take effect without it.
///
/// So after a reboot, this *strands* those records: they are held back, and count as lost when the application's run
/// (its `epoch`) ends.
fn strand_records_after_reboot(records: &OwnRecords, databases: &AllDatabases, start: Start) {
    let pending_commits = databases.cluster().pending();
    // A reboot ends the mount, and leaves nothing to inherit.
    let may_have_lost_commits =
        |epoch| start == Start::NewMount && !pending_commits.has_inherited(epoch);
    records.strand(may_have_lost_commits);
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
        strand_records_after_reboot(&own_records, &databases, start);
        // Build the shared services.
        let tree = Arc::new(Tree::new(databases, blocks, directory, expiry, defaults, own_records));
        empty_scratch(&tree)?;
        let context = Context::load(tree, &open_files, lease, start)?;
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
            notifier: Arc::clone(&context.notifier),
            context,
            open_files,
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
}
