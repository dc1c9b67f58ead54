//! What the backup's uploader threads see of the cluster, while this node leads one Raft term.
//!
//! [`BackupCluster`] implements the trait [`Cluster`] of the crate `backup`, and [`DatabaseReader`] reads one database
//! for it. Their methods run on those threads, and block.
//!
//! Ordinary files are stored in the *tree*, an internal SQLite database, and the content of large ones in *blocks*
//! beside it. Changes of files can enter the log as *records*, which are later *folded* into the tree. For a restore
//! point that is consistent across databases, the uploader briefly pauses all commits. A *claim* is a random number
//! that a leader puts into the log and then into the backup, by which a cluster recognises its own backup.
//!
//! # Rules
//!
//! - **Blocks before their tree.** The backup sends the blocks of a tree before that tree, and the leader keeps them
//!   until they are sent: a read transaction of the tree holds them, until `list_blocks` has pinned them. Without it, a
//!   file is removed during a long upload, and the stored tree names a block that never arrives.

use std::path::Path;
use std::sync::Arc;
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
use litefs_py_base::{DatabaseName, QuorumSet};
use litefs_py_blocks::{Block, Content};
use litefs_py_commit::AllDatabases;
use litefs_py_commit::peers::Group;
use litefs_py_files::{BlockRows, Files, Hold, TreeCopy};
use litefs_py_logic::cluster::{DatabaseState, State};
use litefs_py_raft::RaftNode;
use litefs_py_store::{Database, IncrementalRead, PageSet, PageWatch, StoreError};

/// How long a pause waits for the transactions in the log to be committed, for readers to see them, and for the
/// backup's read transactions to begin. Each usually takes about a millisecond.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
const SHOW_TIMEOUT: Duration = Duration::from_millis(20);
const READ_TIMEOUT: Duration = Duration::from_millis(30);

/// How long a pause waits for the transaction that folds the last records into the tree. Without them, a restored row
/// could name a missing file.
const FOLD_TIMEOUT: Duration = Duration::from_millis(200);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The node as the source of a backup, for one term of its leadership.
#[derive(Clone)]
pub struct BackupCluster {
    context: Arc<NodeContext>,
    health: Arc<HealthView>,
    leader_metadata: LeaderMetadata,
    /// The term that this node leads, or 0 in the template from which [`Self::in_term`] makes copies.
    term: u64,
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
            runtime: Handle::current(),
            time: Arc::new(Mutex::new(AgreedTime::new(0))),
        }
    }

    /// Returns a copy for a term that this node leads.
    pub fn in_term(&self, term: u64) -> Arc<Self> {
        let time = Arc::new(Mutex::new(AgreedTime::new(signed_unix_ms())));
        Arc::new(Self { term, time, ..self.clone() })
    }

    fn files(&self) -> Result<&Arc<Files>, BackupError> {
        self.context.files.get().ok_or_else(tree_is_busy)
    }

    /// Returns the replicated state, and the index of the first entry whose records are not folded into the tree yet.
    fn state(&self) -> (Arc<State>, Option<u64>) {
        if let Some(files) = self.context.files.get() {
            return files.first_unfolded(|| self.context.raft.state());
        }
        let state = self.context.raft.state();
        let index = state.batches().next().map(|batch| batch.index);
        (state, index)
    }

    /// Returns the file system, if it has records to fold.
    fn files_with_records(&self) -> Option<&Arc<Files>> {
        let files = self.context.files.get()?;
        let (_, unfolded_index) = self.state();
        unfolded_index.is_some().then_some(files)
    }

    /// Runs a task on the node's runtime, and blocks until it ends. The runtime may end before this thread does.
    fn wait<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, PeerError>> + Send + 'static,
    ) -> Result<T, BackupError> {
        let done = futures::executor::block_on(self.runtime.spawn(task));
        let done = done.unwrap_or(Err(PeerError::Stopping));
        done.map_err(|error| BackupError::NoMajority(error.to_string()))
    }
}

impl Cluster for BackupCluster {
    fn name(&self) -> String {
        self.context.config.cluster.clone()
    }

    fn addresses(&self) -> Vec<String> {
        let known = self.context.peers.known();
        known.members.values().map(|member| member.address.clone()).collect()
    }

    fn is_listening(&self, address: &str) -> bool {
        let address = address.to_owned();
        let connect = async { Ok(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await) };
        matches!(self.wait(connect), Ok(Ok(Ok(_))))
    }

    /// Holds new commits back, and returns when the databases and the tree are at one point of the log. The pause ends
    /// when the result is dropped, or after [`READ_TIMEOUT`].
    fn pause(&self) -> Pause {
        // Most records are folded before the pause, which is then short. If a fold fails, the restore point lacks the
        // tree.
        let _ = self.files_with_records().map(|files| files.fold());
        let this = self.clone();
        let (pause, dropped) = oneshot::channel::<()>();
        let (tell, drained) = oneshot::channel();
        self.runtime.spawn(async move {
            // With write-behind, commits return before they are in the log. The restore point has to include those, and
            // its fold must not wait for later ones.
            let shared = this.context.databases.shared();
            let _no_tail = shared.pending.suspend(None);
            let _either = shared.commit_pending(b"", FOLD_TIMEOUT).await;
            let _paused = this.context.group.pause.begin().await;
            drain(&this.context.raft, &this.context.databases).await;
            if this.context.raft.state().batches().next().is_some() {
                let fold = move || {
                    this.files_with_records().map(|files| {
                        this.context.group.pause.admitting_own_tree(|| files.fold_now())
                    })
                };
                let _either = timeout(FOLD_TIMEOUT, tokio::task::spawn_blocking(fold)).await;
            }
            if tell.send(()).is_ok() {
                let _either = timeout(READ_TIMEOUT, dropped).await;
            }
        });
        // It fails only when the node stops.
        let _ = futures::executor::block_on(drained);
        Arc::new(pause)
    }

    fn index(&self) -> u64 {
        self.context.raft.state().applied().index
    }

    fn committed(&self) -> Committed {
        let (state, unfolded_index) = self.state();
        let databases = state.databases().filter(|(_, at)| at.pages > 0).map(|(name, at)| {
            let DatabaseState { incarnation, position, page_size, pages, .. } = *at;
            (name.clone(), DatabaseVersion { incarnation, position, page_size, pages })
        });
        let index = unfolded_index.map_or(state.applied().index, |index| index - 1);
        Committed { index, databases: databases.collect(), lacks_records: unfolded_index.is_some() }
    }

    fn now_ms(&self) -> i64 {
        let time = *self.time.lock();
        time.unix_ms + time.measured.elapsed().as_millis() as i64
    }

    /// Adopts the time on which a quorum of the voters agrees. A witness, which votes but stores no data, counts as
    /// one.
    fn compare_clocks(&self) -> Result<(), BackupError> {
        let known = self.context.peers.known();
        let others = known.voters.iter().filter(|node| **node != self.context.peers.own_id());
        let witness = self.context.raft.witness_unix_ms().map(Clock::at);
        let clocks = others.filter_map(|node| self.health.member(*node).clock).chain(witness);
        let others_ms: Vec<_> = clocks.map(Clock::ahead_ms).collect();
        let voters = known.voters.len() + usize::from(witness.is_some());
        if others_ms.len() + 1 < QuorumSet::size(voters) {
            return Err(BackupError::NoMajority("too few voters have told their time".to_owned()));
        }
        let offset_ms = agreed_offset_ms(&others_ms, voters);
        *self.time.lock() =
            AgreedTime::new(signed_unix_ms() + offset_ms.ok_or(BackupError::ClocksApart)?);
        Ok(())
    }

    fn confirm(&self) -> Result<BackupClaims, BackupError> {
        let this = self.clone();
        self.wait(async move {
            let applied = this.context.databases.visibility().until_applied(ANSWER_TIMEOUT).await;
            applied.map_err(|why| PeerError::NotCaughtUp(why.into()))?;
            let now = *this.context.group.leadership().borrow();
            if !now.ready || now.term != this.term {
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
        self.wait(async move { Ok(this.leader_metadata.add_claims(this.term, claims).await?) })
    }

    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn ChangeTracker>, BackupError> {
        let files = name.is_tree().then(|| self.files().cloned()).transpose()?;
        Ok(Box::new(DatabaseReader::open(&self.context.databases, name, files)?))
    }

    fn list_blocks(
        &self,
        published_after: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        let files = self.files()?;
        let rows = files.retention.block_rows(published_after).map_err(|_| tree_is_busy())?;
        let Some(BlockRows { blocks, last_number }) = rows else { return Ok(None) };
        let pin = self.context.blocks.pin(blocks.iter().map(|(_, block)| block.id).collect());
        // The rows are newer than the state that is backed up. But unless too much time has passed, none of that
        // state's blocks can have expired, because its reader holds them.
        if since_boot().saturating_sub(read_at) > files.retention.expiry() / 2 {
            return Err(tree_is_busy());
        }
        Ok(Some(BlockList { blocks, last_number, pin }))
    }

    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError> {
        let files = self.files()?;
        match files.fetcher.fetch_block(block) {
            // The block expired before this node fetched it. The next attempt begins with a newer tree.
            Err(_) if !files.retention.has_block(block.id).unwrap_or(false) => Err(tree_is_busy()),
            // A block that nobody provides is skipped, or it would keep all later files out of the backup. A leader
            // that is cut off leaves the block to its successor.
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

fn tree_is_busy() -> BackupError {
    BackupError::Busy(DatabaseName::tree())
}

/// Waits until readers see the transactions that are in the log, but not for long.
async fn drain(raft: &RaftNode, databases: &AllDatabases) {
    let applied = async {
        // This call queues behind the transactions that Raft has been given and has not appended yet.
        databases.visibility().until_applied(DRAIN_TIMEOUT).await.ok()?;
        let last = raft.status().last_log?;
        databases.applied().wait_for(|entry| entry.index >= last).await.ok().map(|_| last)
    };
    if let Ok(Some(index)) = timeout(DRAIN_TIMEOUT, applied).await {
        let _either = timeout(SHOW_TIMEOUT, databases.visibility().until_all_show(index)).await;
    }
}

/// A writer often blocks the reader for a moment, so the reader retries this many times, with this delay.
const ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Reads one database for the backup, and tracks which of its pages change between two reads.
pub struct DatabaseReader {
    databases: Arc<AllDatabases>,
    store: Arc<Database>,
    pages: PageWatch,
    /// The files, if the database is their tree.
    files: Option<Arc<Files>>,
}

impl DatabaseReader {
    pub fn open(
        databases: &Arc<AllDatabases>,
        name: &DatabaseName,
        files: Option<Arc<Files>>,
    ) -> Result<Self, BackupError> {
        let store = store_of(databases, name).ok_or_else(|| BackupError::Busy(name.clone()))?;
        Ok(Self {
            databases: Arc::clone(databases),
            pages: store.history().watch_pages(),
            store,
            files,
        })
    }
}

/// Returns the storage of a database, unless that is missing, empty or damaged.
fn store_of(databases: &AllDatabases, name: &DatabaseName) -> Option<Arc<Database>> {
    let database =
        databases.find(name).filter(|found| !found.state().is_lost() && found.store().pages() > 0);
    database.map(|database| Arc::clone(database.store()))
}

impl ChangeTracker for DatabaseReader {
    fn read(
        &self,
        changed: &mut PageSet,
        mut sums: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn ReadTransaction + '_>>, BackupError> {
        let name = self.store.name();
        let hold = self.files.as_ref().map(|files| files.retention.hold());
        for _ in 0..ATTEMPTS {
            if !store_of(&self.databases, name).is_some_and(|now| Arc::ptr_eq(&now, &self.store)) {
                return Ok(None);
            }
            match self.store.readers().read_changed(&self.pages, changed, sums.as_deref_mut()) {
                Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {
                    std::thread::sleep(RETRY_DELAY);
                }
                reading => {
                    return Ok(Some(Box::new(Transaction {
                        reader: self,
                        reading: reading?,
                        _hold: hold,
                    })));
                }
            }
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
        if self.reading.page(pgno, page)? {
            return Ok(());
        }
        let DatabaseReader { databases, store, .. } = self.reader;
        let name = store.name().clone();
        if !store.scrubber().is_corrupt(pgno).unwrap_or(false) {
            return Err(BackupError::Busy(name));
        }
        databases.shared().corrupt.add((name.clone(), self.version().incarnation, pgno));
        Err(BackupError::CorruptPage { name, pgno })
    }
}
