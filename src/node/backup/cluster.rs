//! What the backup's uploader threads see of the cluster, while this node leads one Raft term.
//!
//! [`BackupCluster`] implements the trait [`Cluster`] of the crate `backup`, and [`DatabaseReader`] reads one database
//! for it. Their methods run on those threads, and block.
//!
//! Ordinary files are stored in the *tree*, an internal SQLite database that is backed up like any other. Two things
//! make it special:
//!
//! - A change of a file can enter the Raft log as a *record*, and is only later written (*folded*) into the tree. Until
//!   then the tree lags behind the other databases, and a restored row could refer to a file that the backup lacks. So
//!   for a consistent restore point, [`Cluster::pause`] briefly holds all commits back, and folds the records.
//! - The content of large files is in *blocks* beside the tree, which are deleted some time after their last use. The
//!   backup uploads the blocks of a tree before that tree. So a read transaction of the tree keeps its blocks from being
//!   deleted, until [`Cluster::list_blocks`] has pinned them for the upload. Otherwise a file could be removed during a
//!   long upload, and the stored tree would name a block that never arrives.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::messages::{ANSWER_TIMEOUT, PeerError};
use crate::health::HealthView;
use crate::leader_metadata::LeaderMetadata;
use crate::parts::NodeContext;
use crate::safety::Clock;
use litefs_py_backup::{
    BackupClaim, BackupClaims, BackupError, BlockList, ChangeTracker, Cluster, Committed,
    DatabaseVersion, Pause, ReadTransaction, agreed_offset_ms,
};
use litefs_py_base::clock::{signed_unix_ms, since_boot};
use litefs_py_base::{DatabaseName, QuorumSet, Txid};
use litefs_py_blocks::{Block, Content};
use litefs_py_commit::AllDatabases;
use litefs_py_commit::peers::Group;
use litefs_py_files::{BlockRows, Files, Hold, TreeCopy};
use litefs_py_logic::cluster::{DatabaseState, State};
use litefs_py_raft::RaftNode;
use litefs_py_store::{Database, IncrementalRead, PageSet, PageWatch, StoreError};

/// How long a pause waits for the transactions in the log to be committed. This and the next two steps usually take
/// about a millisecond each.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long it then waits until readers of the databases see those transactions.
const VISIBLE_TIMEOUT: Duration = Duration::from_millis(20);
/// How long it then lasts at most, for the backup to begin its read transactions.
const READ_TIMEOUT: Duration = Duration::from_millis(30);

/// How long a pause waits for the transaction that folds the last records into the tree. The same limit applies to the
/// commits that applications have made with write-behind.
const FOLD_TIMEOUT: Duration = Duration::from_millis(200);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONTACT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The node as the source of a backup, for one term of its leadership.
#[derive(Clone)]
pub struct BackupCluster {
    context: Arc<NodeContext>,
    health: Arc<HealthView>,
    /// The values that a leader keeps in the Raft log for its successors, among them the backup's claims.
    leader_metadata: LeaderMetadata,
    /// The term that this node leads, or 0 in the template from which [`Self::in_term`] makes copies.
    term: u64,
    /// The replicated state at the time when this node began to lead that term.
    state_at_election: Arc<State>,
    /// The term in which a leader first answered this process.
    first_contact_term: Arc<OnceLock<u64>>,
    runtime: Handle,
    time: Arc<Mutex<AgreedTime>>,
}

/// The time that the clocks of a quorum agreed on. It advances monotonically, so setting the system clock does not
/// affect it.
#[derive(Clone, Copy)]
struct AgreedTime {
    unix_ms: i64,
    measured: Instant,
}

impl AgreedTime {
    fn new(unix_ms: i64) -> Self {
        Self { unix_ms, measured: Instant::now() }
    }
}

impl BackupCluster {
    /// Creates the template for [`Self::in_term`].
    pub fn new(
        context: &Arc<NodeContext>,
        health: &Arc<HealthView>,
        leader_metadata: &LeaderMetadata,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            health: Arc::clone(health),
            leader_metadata: leader_metadata.clone(),
            term: 0,
            state_at_election: Arc::default(),
            first_contact_term: Arc::default(),
            runtime: Handle::current(),
            time: Arc::new(Mutex::new(AgreedTime::new(0))),
        }
    }

    /// Returns a copy for a term that this node leads, and whose first entry it has applied.
    pub fn in_term(&self, term: u64) -> Arc<Self> {
        let time = Arc::new(Mutex::new(AgreedTime::new(signed_unix_ms())));
        Arc::new(Self { term, time, state_at_election: self.context.raft.state(), ..self.clone() })
    }

    /// Waits until a leader has answered this process once, and notes the term for [`Cluster::inherited_from`]. The
    /// leader that Raft names after a start proves no contact, because it comes from the stored vote.
    pub async fn note_first_contact(&self) {
        while self.first_contact_term.get().is_none() {
            if self.context.databases.visibility().until_applied(ANSWER_TIMEOUT).await.is_ok() {
                self.first_contact_term
                    .get_or_init(|| self.context.group.leadership().borrow().term);
            } else {
                tokio::time::sleep(CONTACT_RETRY_DELAY).await;
            }
        }
    }

    /// Returns the ordinary files. Until the node has mounted, there are none, and the backup is told to retry the tree.
    fn files(&self) -> Result<&Arc<Files>, BackupError> {
        self.context.files.get().ok_or_else(tree_is_busy)
    }

    /// Returns the replicated state, and the index of the first log entry whose records are not folded into the tree
    /// yet. That index is `None` if the tree has all records.
    fn state_and_first_unfolded(&self) -> (Arc<State>, Option<u64>) {
        if let Some(files) = self.context.files.get() {
            return files.first_unfolded(|| self.context.raft.state());
        }
        // Before the mount, all batches of records that the state still keeps count as unfolded.
        let state = self.context.raft.state();
        let index = state.batches().next().map(|batch| batch.index);
        (state, index)
    }

    /// Returns the ordinary files, if they have records to fold.
    fn files_with_records(&self) -> Option<&Arc<Files>> {
        let files = self.context.files.get()?;
        let (_, unfolded_index) = self.state_and_first_unfolded();
        unfolded_index.is_some().then_some(files)
    }

    /// Folds the remaining records during a pause, by letting this one transaction of the tree through. It blocks.
    fn fold_during_pause(&self) {
        if let Some(files) = self.files_with_records() {
            // If the fold fails, the restore point lacks the tree.
            let _ = self.context.group.pause.admitting_own_tree(|| files.try_fold());
        }
    }

    /// Runs a task on the node's runtime, and blocks until it ends. It fails if the runtime shuts down first. The backup
    /// treats each failure as a missing quorum.
    fn block_on<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, PeerError>> + Send + 'static,
    ) -> Result<T, BackupError> {
        let joined = futures::executor::block_on(self.runtime.spawn(task));
        let outcome = joined.unwrap_or(Err(PeerError::Stopping));
        outcome.map_err(|error| BackupError::NoQuorum(error.to_string()))
    }
}

impl Cluster for BackupCluster {
    fn name(&self) -> String {
        self.context.config.cluster.clone()
    }

    fn addresses(&self) -> Vec<String> {
        let member_list = self.context.peers.member_list();
        member_list.members.values().map(|member| member.address.clone()).collect()
    }

    fn is_listening(&self, address: &str) -> bool {
        let address = address.to_owned();
        let connect = async {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            Ok(matches!(connected, Ok(Ok(_))))
        };
        self.block_on(connect).unwrap_or(false)
    }

    /// Holds new commits back, and returns when the databases and the tree are at one point of the log. The pause ends
    /// when the result is dropped, or after [`READ_TIMEOUT`].
    ///
    /// Each step has a timeout, and its failure is ignored, so that applications never wait long. The backup finds out
    /// from the positions that it reads whether the pause has worked.
    fn pause(&self) -> Pause {
        // Fold most records before the pause, so that it stays short.
        if let Some(files) = self.files_with_records() {
            let _ = files.fold();
        }
        let this = self.clone();
        // The caller gets `pause_guard`. Nothing is sent on it, and dropping it ends the pause.
        let (pause_guard, guard_dropped) = oneshot::channel::<()>();
        let (ready_sender, ready) = oneshot::channel();
        self.runtime.spawn(async move {
            // With write-behind, commits return before they are in the log, and the restore point has to include those.
            // So stop further commits from returning early, and wait until the log has the earlier ones.
            let shared = this.context.databases.shared();
            let all_databases = None;
            let _write_behind_suspended = shared.pending.suspend(all_databases);
            let root_path = b"";
            let _best_effort = shared.commit_pending(root_path, FOLD_TIMEOUT).await;
            // From here until the task ends, no transaction enters the log.
            let _paused = this.context.group.pause.begin().await;
            drain(&this.context.raft, &this.context.databases).await;
            let has_records = this.context.raft.state().batches().next().is_some();
            if has_records {
                let fold = tokio::task::spawn_blocking(move || this.fold_during_pause());
                let _best_effort = timeout(FOLD_TIMEOUT, fold).await;
            }
            if ready_sender.send(()).is_ok() {
                let _dropped_or_timed_out = timeout(READ_TIMEOUT, guard_dropped).await;
            }
        });
        // This fails only when the node stops.
        let _ = futures::executor::block_on(ready);
        Arc::new(pause_guard)
    }

    fn index(&self) -> u64 {
        self.context.raft.state().applied().index
    }

    /// Returns the committed version of each database that has pages, and the log index up to which they are complete.
    /// While records are not folded, that is the index before the first of them.
    fn committed(&self) -> Committed {
        let (state, unfolded_index) = self.state_and_first_unfolded();
        let index = unfolded_index.map_or(state.applied().index, |index| index - 1);
        Committed {
            index,
            databases: versions_in(&state),
            tree_is_behind_log: unfolded_index.is_some(),
        }
    }

    fn inherited_from(&self, term: u64) -> Option<BTreeMap<DatabaseName, DatabaseVersion>> {
        let terms_with_contact = *self.first_contact_term.get()?..self.term;
        terms_with_contact.contains(&term).then(|| versions_in(&self.state_at_election))
    }

    fn now_ms(&self) -> i64 {
        let time = *self.time.lock();
        time.unix_ms + time.measured.elapsed().as_millis() as i64
    }

    /// Adopts the time on which a quorum of the voters agrees. A witness, which votes but stores no data, counts as
    /// one.
    fn compare_clocks(&self) -> Result<(), BackupError> {
        let member_list = self.context.peers.member_list();
        let others = member_list.voters.iter().filter(|node| **node != self.context.peers.own_id());
        let witness = self.context.raft.witness_unix_ms().map(Clock::at);
        let clocks = others.filter_map(|node| self.health.member(*node).clock).chain(witness);
        // How far each of the other clocks is ahead of this node's.
        let others_ms: Vec<_> = clocks.map(Clock::ahead_ms).collect();
        let voters = member_list.voters.len() + usize::from(witness.is_some());
        let clocks_with_own = others_ms.len() + 1;
        if clocks_with_own < QuorumSet::size(voters) {
            return Err(BackupError::NoQuorum("too few voters have told their time".to_owned()));
        }
        let offset_ms = agreed_offset_ms(&others_ms, voters).ok_or(BackupError::ClocksApart)?;
        *self.time.lock() = AgreedTime::new(signed_unix_ms() + offset_ms);
        Ok(())
    }

    /// Confirms with a quorum that this node still leads its term, and returns the claims of this cluster's leaders.
    ///
    /// A *claim* is a random number that a leader puts into the Raft log and then into the backup. By it, a cluster
    /// recognises its own backup.
    fn confirm_and_read_claims(&self) -> Result<BackupClaims, BackupError> {
        let this = self.clone();
        self.block_on(async move {
            let applied = this.context.databases.visibility().until_applied(ANSWER_TIMEOUT).await;
            applied.map_err(|why| PeerError::NotCaughtUp(why.into()))?;
            let leadership = *this.context.group.leadership().borrow();
            // `ready` means that this node leads, and has applied the first entry of its term.
            if !leadership.ready || leadership.term != this.term {
                return Err(PeerError::NotLeading);
            }
            Ok(this.leader_metadata.claims().await?)
        })
    }

    fn new_claim(&self) -> Result<BackupClaim, BackupError> {
        let claim = BackupClaim { term: self.term, random: rand::random() };
        self.store_claims(BackupClaims::from_claim(claim)).map(|()| claim)
    }

    fn store_claims(&self, claims: BackupClaims) -> Result<(), BackupError> {
        let this = self.clone();
        self.block_on(async move { Ok(this.leader_metadata.add_claims(this.term, claims).await?) })
    }

    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn ChangeTracker>, BackupError> {
        let files = if name.is_tree() { Some(Arc::clone(self.files()?)) } else { None };
        Ok(Box::new(DatabaseReader::open(&self.context, self.term, name, files)?))
    }

    /// Lists the tree's blocks, and pins them so that this node does not delete them while the list lives. Returns
    /// `None` if the tree does not exist yet.
    ///
    /// Each block gets a rising number when a file first uses it. With `published_after`, only the blocks with higher
    /// numbers are listed. `read_at` is the time since boot at which the backup read the tree that it is uploading.
    fn list_blocks(
        &self,
        published_after: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        let files = self.files()?;
        let rows = files.retention.block_rows(published_after).map_err(|_| tree_is_busy())?;
        let Some(BlockRows { blocks, last_number }) = rows else { return Ok(None) };
        let pin = self.context.blocks.pin(blocks.iter().map(|(_, block)| block.id).collect());
        // The list comes from the present tree, which is newer than the one being uploaded. It still has all blocks of
        // that older tree, because the backup's read transaction holds them. But a hold lasts only for the expiry time,
        // so the backup has to start again once half of that has passed.
        if since_boot().saturating_sub(read_at) > files.retention.expiry() / 2 {
            return Err(tree_is_busy());
        }
        Ok(Some(BlockList { blocks, last_number, pin }))
    }

    /// Reads a block, from another node if necessary. Returns `None` if the block is lost, and the backup has to skip
    /// it.
    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError> {
        let files = self.files()?;
        match files.fetcher.fetch_now(block) {
            // The block expired before this node fetched it. The next attempt begins with a newer tree.
            Err(_) if !files.retention.has_block(block.id).unwrap_or(false) => Err(tree_is_busy()),
            // No node provides the block. Skip it, or it would keep all later files out of the backup. A leader without
            // a quorum fails instead, because it may only be cut off, and its successor may get the block.
            Err(error)
                if error.absence().is_some()
                    && self.context.databases.shared().has_recent_quorum() =>
            {
                Ok(None)
            }
            fetched => Ok(Some(fetched?)),
        }
    }

    fn blocks_of(&self, tree: &Path) -> std::io::Result<Vec<(i64, Block)>> {
        TreeCopy::used_blocks(tree)
    }
}

/// Returns the version of each database that has pages.
fn versions_in(state: &State) -> BTreeMap<DatabaseName, DatabaseVersion> {
    let with_pages = state.databases().filter(|(_, database)| database.pages > 0);
    let versions = with_pages.map(|(name, database)| {
        let DatabaseState { incarnation, position, page_size, pages, .. } = *database;
        (name.clone(), DatabaseVersion { incarnation, position, page_size, pages })
    });
    versions.collect()
}

/// Returns the error after which the backup tries the tree again later.
fn tree_is_busy() -> BackupError {
    BackupError::Busy(DatabaseName::tree())
}

/// Waits until readers see all transactions that are in the log, for at most [`DRAIN_TIMEOUT`] and [`VISIBLE_TIMEOUT`].
async fn drain(raft: &RaftNode, databases: &AllDatabases) {
    let applied = async {
        // Raft may have been given transactions that it has not appended yet. This request queues behind them, so
        // afterwards `last_log` includes them.
        databases.visibility().until_applied(DRAIN_TIMEOUT).await.ok()?;
        let last_index = raft.status().last_log?;
        databases.applied().wait_for(|entry| entry.index >= last_index).await.ok()?;
        Some(last_index)
    };
    if let Ok(Some(index)) = timeout(DRAIN_TIMEOUT, applied).await {
        let _best_effort =
            timeout(VISIBLE_TIMEOUT, databases.visibility().until_all_show(index)).await;
    }
}

/// A writer often blocks the reader for a moment, so the reader retries this many times, with this delay.
const ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Reads one database for the backup, and tracks which of its pages change between two reads.
struct DatabaseReader {
    context: Arc<NodeContext>,
    /// The term whose leader reads.
    term: u64,
    store: Arc<Database>,
    pages: PageWatch,
    /// The ordinary files, if this database is the tree. They are needed to hold its blocks.
    files: Option<Arc<Files>>,
}

impl DatabaseReader {
    fn open(
        context: &Arc<NodeContext>,
        term: u64,
        name: &DatabaseName,
        files: Option<Arc<Files>>,
    ) -> Result<Self, BackupError> {
        let store =
            store_of(&context.databases, name).ok_or_else(|| BackupError::Busy(name.clone()))?;
        let pages = store.history().watch_pages();
        Ok(Self { context: Arc::clone(context), term, pages, store, files })
    }

    /// Whether this transaction of the database was committed in this leader's term or earlier. A deposed leader goes on
    /// applying the log, but its successor relies on it that no upload of it has a later state.
    fn is_from_own_term(&self, txid: Txid) -> bool {
        let state = self.context.raft.state();
        let committed = state.database(self.store.name());
        state.applied().term <= self.term
            && committed.is_some_and(|database| txid <= database.position.txid)
    }
}

/// Returns the storage of a database, unless that is missing, empty or damaged.
fn store_of(databases: &AllDatabases, name: &DatabaseName) -> Option<Arc<Database>> {
    let database = databases
        .find(name)
        .filter(|database| !database.state().is_lost() && database.store().pages() > 0);
    database.map(|database| Arc::clone(database.store()))
}

impl ChangeTracker for DatabaseReader {
    /// Begins a read transaction. It adds the pages that have changed since the last call to `changed`, and puts the
    /// checksum of each page into `sums`. Returns `None` if the database's files were replaced, so that it needs a new
    /// reader.
    fn read(
        &self,
        changed: &mut PageSet,
        mut sums: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn ReadTransaction + '_>>, BackupError> {
        let name = self.store.name();
        let hold = self.files.as_ref().map(|files| files.retention.hold());
        for _ in 0..ATTEMPTS {
            let is_same_store = store_of(&self.context.databases, name)
                .is_some_and(|current| Arc::ptr_eq(&current, &self.store));
            if !is_same_store {
                return Ok(None);
            }
            match self.store.readers().read_changed(&self.pages, changed, sums.as_deref_mut()) {
                // `Unpublished` means that the last commit is not visible to readers yet.
                Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {}
                Ok(reading) if !self.is_from_own_term(reading.position().txid) => {
                    if let Some(sums) = &mut sums {
                        sums.clear();
                    }
                }
                reading => {
                    return Ok(Some(Box::new(Transaction {
                        reader: self,
                        reading: reading?,
                        _hold: hold,
                    })));
                }
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(BackupError::Busy(name.clone()))
    }
}

/// A read transaction, which shows one version of the database.
struct Transaction<'a> {
    reader: &'a DatabaseReader,
    reading: IncrementalRead<'a>,
    /// Keeps the blocks of this version of the tree, until the backup has listed and pinned them.
    _hold: Option<Hold>,
}

impl ReadTransaction for Transaction<'_> {
    fn version(&self) -> DatabaseVersion {
        let reading = &self.reading;
        DatabaseVersion {
            incarnation: reading.incarnation().unwrap_or_default(),
            position: reading.position(),
            page_size: reading.page_size(),
            pages: reading.pages(),
        }
    }

    /// Reads a page. A corrupt one is queued for repair, and is never backed up.
    fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), BackupError> {
        let has_valid_checksum = self.reading.page(pgno, page)?;
        if has_valid_checksum {
            return Ok(());
        }
        // Either the page is corrupt on the disk, or a transaction has changed it during the read, which takes no lock.
        let DatabaseReader { context, store, .. } = self.reader;
        let name = store.name().clone();
        if !store.scrubber().is_corrupt(pgno).unwrap_or(false) {
            return Err(BackupError::Busy(name));
        }
        context.databases.shared().corrupt_pages.add((
            name.clone(),
            self.version().incarnation,
            pgno,
        ));
        Err(BackupError::CorruptPage { name, pgno })
    }
}
