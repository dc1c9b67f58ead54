//! [`AllDatabases`], the one object through which the FUSE mount, Raft and the node's services reach the replicated
//! SQLite databases of this node.
//!
//! It has little logic of its own. The file has three parts:
//!
//! 1. The steps of the node's start, from `new` to `end_catching_up`. They take over the databases that applications
//!    had open under the previous daemon, and close the databases whose files do not match the Raft log.
//! 2. One-line methods that forward a call, or hand out a short-lived view for one job, such as [`Visibility`].
//! 3. The traits through which the mount lists, creates and deletes databases, and the API imports an uploaded one.
//!
//! Nearly all state is in the [`Catalog`], which maps names to databases, and in [`Shared`], which has what all
//! databases need: the Raft `group`, the `proposer` of transactions, and the last `applied` entry of the log. The
//! [`Store`] keeps the files on the disk.
//!
//! A *verdict* is the Raft log's decision to accept or refuse a transaction. A commit that is in the WAL before its
//! verdict is *pending*, as with write-behind, where COMMIT returns at once. The pending commits are the WAL's *tail*.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::announcements::{AnnouncedChanges, AnnouncementListener, Announcer};
use super::catalog::Catalog;
use super::closing::Closing;
use super::cluster_view::ClusterView;
use super::consensus::arbiter::{Arbiter, LocalHolder};
use super::database::{Database, NodeNames, Shared, resume as resume_handles_and_locks};
use super::deletion::delete_on_all_nodes;
use super::entry_applier::EntryApplier;
use super::file_api::{self, DatabaseFiles, Errno, Reply};
use super::file_conversion::FileConversion;
use super::member_survey::MemberSurvey;
use super::own_database::OwnDatabases;
use super::own_proposals::OwnProposals;
use super::transfer::diverged::DivergedData;
use super::transfer::export::{check, export};
use super::transfer::import::{Import, ImportedFrom, prepare_file, verify_upload};
use super::transfer::lost::LostDatabases;
use super::transfer::repair::PageRepair;
use super::transfer::snapshot_source::SnapshotSource;
use super::transfer::uploads::UploadImporter;
use super::visibility::Visibility;
use litefs_py_base::engine::Copy as CopyState;
use litefs_py_base::transfer::{Export, Imported, TransferError, Upload, UploadId};
use litefs_py_base::{Clock, DatabaseName, EntryId, Position, TransactionId};
use litefs_py_logic::cluster::State;
use litefs_py_store::{self as store, Store, StoreError};

/// All databases of this node. It owns the [`Catalog`], the map from names to databases, and hands each request to the
/// part that has that job. The mount knows it as [`file_api::Databases`], and Raft as [`litefs_py_raft::Replica`].
///
/// # Life cycle
/// 1. [`Self::new`] takes the databases that the store has, and [`Self::resume`] takes over the files that applications
///    had open under the previous daemon. [`Self::create_arbiter`] must follow before the first entry arrives.
/// 2. Raft replays the log. Only resumed databases are open to applications.
/// 3. [`Self::begin_to_serve`] checks the files and gives applications access. A database with damaged or missing files
///    is *lost*, and [`Self::fetch_lost`] replaces it with another node's copy.
/// 4. [`Self::closing`] lets running transactions end and makes the files durable. Nothing is applied after that.
///
/// # Invariants
/// - A name has at most one database at a time.
/// - Entries arrive in the order of the log. Each accepted transaction goes either to the application that waits for
///   it, or into its database's queue, before [`Self::applied`] reports its entry.
/// - Committed files are removed only for a deletion that is durable in the log. Otherwise they are *set aside*: moved
///   out of the way and kept for the operator. The exception is a snapshot that replaces a lost database, or one that
///   `litefs-py convert` has made.
/// - There are no reference cycles. No part owns this type, no database owns the catalog, and the references that lead
///   back here are weak.
pub struct AllDatabases {
    catalog: Arc<Catalog>,
    file_conversion: FileConversion,
    /// See [`Self::begin_catching_up`].
    catching_up: AtomicBool,
    /// The databases that the last [`Self::close_databases_of_other_history`] has found.
    of_other_history: Mutex<Vec<DatabaseName>>,
    /// The notices with which nodes tell each other of changes of ordinary files, ahead of the log.
    pub(crate) announcements: Arc<Announcer>,
}

impl AllDatabases {
    /// `on_disk` has the databases that were in the store at the start. `names` looks up node names for messages.
    pub fn new(
        shared: &Arc<Shared>,
        store: Store,
        on_disk: Vec<Arc<store::Database>>,
        names: NodeNames,
    ) -> Arc<Self> {
        shared.set_node_names(names);
        let catalog = Arc::new(Catalog::new(shared, store, on_disk));
        Arc::new(Self {
            file_conversion: FileConversion::new(Arc::clone(&catalog)),
            catalog,
            catching_up: AtomicBool::new(false),
            of_other_history: Mutex::default(),
            announcements: Arc::default(),
        })
    }

    /// Resumes serving the applications that had databases open under the previous daemon.
    ///
    /// # Errors
    /// The previous daemon's record of a database cannot be used.
    pub fn resume(&self) -> Result<(), StoreError> {
        // Write-behind sends the pending commits of all databases of an application together. So the tails are
        // collected by epoch, the number that identifies one run of an application, and handed over at the end.
        let mut tails = BTreeMap::<u64, Vec<_>>::new();
        for database in self.all() {
            // First the open handles and the locks of the database's applications.
            if let Some(inherited) = database.store().restart_state().take_inherited() {
                resume_handles_and_locks(&database, &inherited)?;
            }
            // Then its tail, which has one of two origins. In a *group commit*, several waiting writers of this one
            // database share a log entry, and `resume_group` continues that by itself. A tail from write-behind is
            // returned by `take_over_tail`.
            database.resume_group();
            if let Some((epoch, tail)) = database.take_over_tail()? {
                tails.entry(epoch).or_default().push(tail);
            }
        }
        self.shared().pending.inherit(&tails);
        Ok(())
    }

    /// Like [`Self::resume`], when the mount has ended together with the previous daemon. No application has a file
    /// open then, but pending commits still have to be sent. So the store has kept the previous daemon's state only for
    /// the databases that have a tail. That state also lists file handles of the old mount, which are closed here.
    ///
    /// # Errors
    /// As for [`Self::resume`].
    pub fn resume_without_mount(&self) -> Result<(), StoreError> {
        let mut resumed = self.all();
        resumed.retain(|database| database.store().history().tail().is_some());
        self.resume()?;
        resumed.iter().for_each(Database::close_all_handles);
        Ok(())
    }

    /// For how long programs have waited for the verdicts on their commits in a directory, since the node's start.
    pub fn commit_wait_in(&self, directory: &str) -> Duration {
        self.catalog.databases_in(directory).iter().map(|database| database.commit_wait()).sum()
    }

    /// Creates the *arbiter*, which grants the cluster-wide write locks while this node is the Raft leader.
    pub fn create_arbiter(&self, clock: Arc<dyn Clock>) -> Arc<Arbiter> {
        // Through this, the arbiter asks which locks this node holds, and takes them back.
        let holder: Weak<dyn LocalHolder> = Arc::downgrade(&self.catalog) as _;
        // With each lock, the arbiter names the database's last entry, up to which the new holder has to catch up.
        let last_index = {
            let catalog = Arc::downgrade(&self.catalog);
            Arc::new(move |name: &_| {
                catalog.upgrade().map_or(0, |catalog| catalog.last_index(name))
            })
        };
        let group = Arc::clone(&self.shared().group);
        let runtime = self.shared().runtime.clone();
        let arbiter = Arbiter::new(group, runtime, clock, last_index, holder);
        self.shared().set_arbiter(&arbiter);
        arbiter
    }

    /// Gives applications access once the log is replayed into the files. A database whose files do not match the log
    /// is set aside, and stays closed until [`Self::fetch_lost`] has fetched it, so that damage is never served.
    ///
    /// # Errors
    /// The files cannot be read or moved.
    pub fn begin_to_serve(&self) -> Result<(), StoreError> {
        self.lost_databases().serve_or_set_aside()
    }

    /// The lost databases, which this node has to fetch from another one.
    pub fn lost(&self) -> Vec<Arc<Database>> {
        self.lost_databases().list()
    }

    /// Closes the databases whose files are *of another history*: they have transactions that this node's Raft log does
    /// not have. `log` is the state that the log has led to. Returns their names. It blocks the thread.
    ///
    /// For example, a snapshot as of transaction 10 brings a file that has 11 already, because the sender went on
    /// writing. If the cluster is then restored from older copies, its log continues with a different transaction 11.
    pub fn close_databases_of_other_history(&self, log: &State) -> Vec<DatabaseName> {
        // A comparison is valid only once the databases have got all entries of `log`. Until then, the last result
        // stands.
        if self.shared().applied.borrow().index >= log.applied().index {
            let close_if_of_other_history =
                |database: &Arc<Database>| database.update_divergence(log);
            let closed = self.all().into_iter().filter(close_if_of_other_history);
            let names = closed.map(|database| database.name.clone()).collect();
            *self.of_other_history.lock() = names;
        }
        self.of_other_history.lock().clone()
    }

    /// Whether the last comparison with the log has found a database of another history.
    pub fn has_other_history(&self) -> bool {
        !self.of_other_history.lock().is_empty()
    }

    /// Fetches lost databases until none is left.
    pub async fn fetch_lost(self: Arc<Self>) {
        self.lost_databases().fetch_all().await;
    }

    /// The last entry of the log that this node has applied. The databases' files may lag behind it.
    pub fn applied(&self) -> watch::Receiver<EntryId> {
        self.shared().applied.subscribe()
    }

    /// Marks the node as catching up: its readers do not yet see everything that was committed when it started. A
    /// program may then see older data than it saw on this node before.
    pub fn begin_catching_up(&self) {
        self.catching_up.store(true, Ordering::Release);
    }

    pub fn end_catching_up(&self) {
        self.catching_up.store(false, Ordering::Release);
    }

    pub fn is_catching_up(&self) -> bool {
        self.catching_up.load(Ordering::Acquire)
    }

    pub fn shared(&self) -> &Arc<Shared> {
        self.catalog.shared()
    }

    pub fn all(&self) -> Vec<Arc<Database>> {
        self.catalog.all()
    }

    pub fn find(&self, name: &DatabaseName) -> Option<Arc<Database>> {
        self.catalog.find(name)
    }

    /// Forbids ("fences") all database handles that are open in a directory to write again, so that a leftover process
    /// of an application cannot overwrite what a later run has written. It blocks the thread.
    ///
    /// Returns an id that is above those of all transactions that were made through these handles, so that the log can
    /// refuse the ones that are still on their way.
    pub fn fence_directory(&self, directory: &str) -> TransactionId {
        for database in self.catalog.databases_in(directory) {
            database.fence_open_handles();
        }
        self.shared().proposer.next_id()
    }

    /// Reads a whole database to check that its pages match its checksum, and returns the state of this node's copy. It
    /// blocks the thread.
    pub fn verify_copy(&self, name: &DatabaseName, timeout: Duration) -> CopyState {
        check(&self.catalog, name, timeout)
    }

    /// Begins to read a consistent image of a database. `directory` takes a temporary copy if one is needed. It blocks
    /// the thread.
    ///
    /// # Errors
    /// The database does not exist, it stays busy for longer than `timeout`, or the disk is full.
    pub fn export(
        &self,
        name: &DatabaseName,
        directory: &Path,
        timeout: Duration,
    ) -> Result<Export, TransferError> {
        export(&self.catalog, name, directory, timeout)
    }

    /// The names of the databases that begin with `prefix`.
    pub fn names_with(&self, prefix: &str) -> Vec<DatabaseName> {
        self.catalog.names_with(prefix)
    }

    /// The position (transaction number and checksum) that a new reader on this node sees.
    pub fn position_of(&self, name: &DatabaseName) -> Position {
        self.catalog.position_of(name)
    }

    /// The entry that a node must have applied before it writes the database.
    pub fn last_index(&self, name: &DatabaseName) -> u64 {
        self.catalog.last_index(name)
    }

    /// The index of the last entry that deleted a database.
    pub fn last_deletion(&self) -> u64 {
        self.catalog.deletions().last_index()
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Turns ordinary files into databases, and back.
    pub fn file_conversion(&self) -> &FileConversion {
        &self.file_conversion
    }

    /// What the code for directories and ordinary files needs of the cluster.
    pub fn cluster(&self) -> ClusterView<'_> {
        ClusterView::new(self.shared())
    }

    /// Takes the entries that Raft applies.
    pub fn entry_applier(&self) -> EntryApplier<'_> {
        EntryApplier::new(&self.catalog)
    }

    /// Waits until readers see what is committed.
    pub fn visibility(&self) -> Visibility<'_> {
        Visibility::new(&self.catalog)
    }

    /// Holds readers of files back while another node's change of them is on its way.
    pub fn announced_changes(&self) -> AnnouncedChanges<'_> {
        AnnouncedChanges::new(&self.catalog, &self.announcements)
    }

    /// Sets the function that is called for each announced change, with the keys that identify its files and names.
    /// Only the first listener is kept.
    pub fn listen_to_announcements(&self, listener: AnnouncementListener) {
        self.announcements.set_listener(listener);
    }

    /// Reads and commits through the daemon's own SQLite connections.
    pub fn own_databases(&self) -> OwnDatabases<'_> {
        OwnDatabases::new(&self.catalog, &self.announcements)
    }

    /// Proposes the daemon's own commands.
    pub fn own_proposals(&self) -> OwnProposals<'_> {
        OwnProposals::new(self.shared())
    }

    /// Asks the other members what their programs do.
    pub fn member_survey(&self) -> MemberSurvey<'_> {
        MemberSurvey::new(self.shared())
    }

    /// Finds and repairs corrupt pages.
    pub fn page_repair(&self) -> PageRepair<'_> {
        PageRepair::new(&self.catalog)
    }

    /// The files that were set aside, because they were damaged or of another history.
    pub fn diverged_data(&self) -> DivergedData<'_> {
        DivergedData::new(self.catalog.store())
    }

    /// The steps of a stop or a restart.
    pub fn closing(&self) -> Closing<'_> {
        Closing::new(&self.catalog)
    }

    pub(crate) fn lost_databases(&self) -> LostDatabases<'_> {
        LostDatabases::new(&self.catalog)
    }

    pub(crate) fn snapshot_source(&self) -> SnapshotSource<'_> {
        SnapshotSource::new(&self.catalog)
    }
}

impl file_api::Databases for AllDatabases {
    fn list(&self) -> Vec<Arc<dyn DatabaseFiles>> {
        self.all().into_iter().map(|database| database as Arc<dyn DatabaseFiles>).collect()
    }

    fn get(&self, name: &DatabaseName) -> Option<Arc<dyn DatabaseFiles>> {
        self.find(name).map(|database| database as Arc<dyn DatabaseFiles>)
    }

    fn create(&self, name: &DatabaseName) -> Result<Arc<dyn DatabaseFiles>, Errno> {
        if self.shared().is_read_only_for(name) && self.find(name).is_none() {
            return Err(Errno(libc::EROFS));
        }
        self.catalog.find_or_create_or_eio(name).map(|database| database as Arc<dyn DatabaseFiles>)
    }

    fn unlink(&self, name: &DatabaseName, thread: u32, reply: Reply<()>) {
        delete_on_all_nodes(&self.catalog, name, thread, reply);
    }

    /// The leader's name. It is `None` on the leader itself, as in LiteFS.
    fn primary(&self) -> Option<String> {
        let leader = self.shared().group.leadership().borrow().leader?;
        if leader == self.shared().group.own_id() { None } else { self.shared().name_of(leader) }
    }

    fn lag_ms(&self) -> i64 {
        let delay = i64::try_from(self.visibility().longest_lag().as_millis()).unwrap_or(i64::MAX);
        self.shared().group.lag_ms().max(delay)
    }
}

impl UploadImporter for AllDatabases {
    fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError> {
        Import::new(&self.catalog, name).check_name_is_free()
    }

    fn import_upload(
        self: Arc<Self>,
        id: UploadId,
        upload: Upload,
        data: PathBuf,
    ) -> BoxFuture<'static, Result<Imported, TransferError>> {
        Box::pin(async move {
            let this = Arc::clone(&self);
            let description = upload.clone();
            // The uploaded file is checked and encoded on a blocking thread, and then committed as one transaction.
            let prepared = tokio::task::spawn_blocking(move || {
                let file = verify_upload(&description, &data)?;
                prepare_file(
                    this.shared(),
                    &description.database,
                    &file,
                    id.as_str(),
                    ImportedFrom::Upload,
                )
            });
            let stopped = |_| TransferError::Unavailable("the node is stopping".to_owned());
            let prepared = prepared.await.map_err(stopped).flatten()?;
            Import::new(&self.catalog, &upload.database).commit(prepared).await
        })
    }
}
