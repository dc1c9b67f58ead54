//! What the backup's uploader threads see of the cluster, while this node leads one Raft term.
//!
//! [`BackupCluster`] implements the trait [`Cluster`] of the crate `backup`, and [`DatabaseReader`] reads one database
//! for it. Their methods run on those threads, and block.
//!
//! Ordinary files are stored in the *tree*, an internal SQLite database, and the content of large ones in *blocks* beside
//! it. Changes of files can enter the log as *records*, which are later *folded* into the tree. For a restore point that
//! is consistent across databases, the uploader briefly pauses all commits. A *claim* is a random number that a leader
//! puts into the log and then into the backup, by which a cluster recognises its own backup.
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

use super::peers::{ANSWER_TIMEOUT, PeerError};
use super::reader::Reader;
use crate::bookmarks::Bookmarks;
use crate::health::HealthView;
use crate::parts::Parts;
use crate::safety::Clock;
use litefs_py_backup::{
    BackupError, BlockList, Claim, Claims, Cluster, Committed, Pause, Version, Watch,
    agreed_offset_ms,
};
use litefs_py_base::clock::{signed_unix_ms, since_boot};
use litefs_py_base::{DatabaseName, QuorumSet};
use litefs_py_blocks::{Block, Blocks, Content};
use litefs_py_commit::AllDatabases;
use litefs_py_commit::peers::Group;
use litefs_py_files::{BlockRows, Files, TreeCopy};
use litefs_py_logic::cluster::{DatabaseState, State};
use litefs_py_members::{LateFiles, NodeGroup, Peers};
use litefs_py_raft::RaftNode;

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
pub struct LedCluster {
    name: String,
    peers: Peers,
    raft: Arc<RaftNode>,
    group: Arc<NodeGroup>,
    databases: Arc<AllDatabases>,
    blocks: Arc<Blocks>,
    files: LateFiles,
    health: Arc<HealthView>,
    bookmarks: Bookmarks,
    /// The term that this node leads, or 0 in the template from which [`Self::in_term`] makes copies.
    term: u64,
    runtime: Handle,
    time: Arc<Mutex<AgreedTime>>,
}

/// The time that the clocks of a quorum agreed on. It advances monotonically, so setting the system clock does not affect
/// it.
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

impl LedCluster {
    /// Creates the template for [`Self::in_term`].
    pub fn new(parts: &Parts, health: &Arc<HealthView>, bookmarks: &Bookmarks) -> Self {
        Self {
            name: parts.config.cluster.clone(),
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            group: Arc::clone(&parts.group),
            databases: Arc::clone(&parts.databases),
            blocks: Arc::clone(&parts.blocks),
            files: Arc::clone(&parts.files),
            health: Arc::clone(health),
            bookmarks: bookmarks.clone(),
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
        self.files.get().ok_or_else(tree_is_busy)
    }

    /// Returns the replicated state, and the index of the first entry whose records are not folded into the tree yet.
    fn state(&self) -> (Arc<State>, Option<u64>) {
        if let Some(files) = self.files.get() {
            return files.first_unfolded(|| self.raft.state());
        }
        let state = self.raft.state();
        let index = state.batches().next().map(|batch| batch.index);
        (state, index)
    }

    /// Returns the file system, if it has records to fold.
    fn files_with_records(&self) -> Option<&Arc<Files>> {
        let files = self.files.get()?;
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

impl Cluster for LedCluster {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn addresses(&self) -> Vec<String> {
        let known = self.peers.known();
        known.members.values().map(|member| member.address.clone()).collect()
    }

    fn is_listening(&self, address: &str) -> bool {
        let address = address.to_owned();
        let connect = async { Ok(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await) };
        matches!(self.wait(connect), Ok(Ok(Ok(_))))
    }

    /// Holds new commits back, and returns when the databases and the tree are at one point of the log. The pause ends when
    /// the result is dropped, or after [`READ_TIMEOUT`].
    fn pause(&self) -> Pause {
        // Most records are folded before the pause, which is then short. If a fold fails, the restore point lacks the tree.
        let _ = self.files_with_records().map(|files| files.fold());
        let this = self.clone();
        let (pause, dropped) = oneshot::channel::<()>();
        let (tell, drained) = oneshot::channel();
        self.runtime.spawn(async move {
            // With write-behind, commits return before they are in the log. The restore point has to include those, and its fold
            // must not wait for later ones.
            let shared = this.databases.shared();
            let _no_tail = shared.pending.suspend(None);
            let _either = shared.commit_pending(b"", FOLD_TIMEOUT).await;
            let _paused = this.group.pause.begin().await;
            drain(&this.raft, &this.databases).await;
            if this.raft.state().batches().next().is_some() {
                let fold = move || {
                    this.files_with_records()
                        .map(|files| this.group.pause.admitting_own_tree(|| files.fold_now()))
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
        self.raft.state().applied().index
    }

    fn committed(&self) -> Committed {
        let (state, unfolded_index) = self.state();
        let databases = state.databases().filter(|(_, at)| at.pages > 0).map(|(name, at)| {
            let DatabaseState { incarnation, position, page_size, pages, .. } = *at;
            (name.clone(), Version { incarnation, position, page_size, pages })
        });
        let index = unfolded_index.map_or(state.applied().index, |index| index - 1);
        Committed { index, databases: databases.collect(), lacks_records: unfolded_index.is_some() }
    }

    fn now_ms(&self) -> i64 {
        let time = *self.time.lock();
        time.unix_ms + time.measured.elapsed().as_millis() as i64
    }

    /// Adopts the time on which a quorum of the voters agrees. A witness, which votes but stores no data, counts as one.
    fn compare_clocks(&self) -> Result<(), BackupError> {
        let known = self.peers.known();
        let others = known.voters.iter().filter(|node| **node != self.peers.me());
        let witness = self.raft.witness_unix_ms().map(Clock::at);
        let clocks = others.filter_map(|node| self.health.of(*node).clock).chain(witness);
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

    fn confirm(&self) -> Result<Claims, BackupError> {
        let this = self.clone();
        self.wait(async move {
            let applied = this.databases.visibility().until_applied(ANSWER_TIMEOUT).await;
            applied.map_err(|why| PeerError::NotCaughtUp(why.into()))?;
            let now = *this.group.leadership().borrow();
            if !now.ready || now.term != this.term {
                return Err(PeerError::NotLeading);
            }
            Ok(this.bookmarks.claims().await?)
        })
    }

    fn new_claim(&self) -> Result<Claim, BackupError> {
        let claim = Claim { term: self.term, random: rand::random() };
        self.store_claims(Claims::of(claim)).map(|()| claim)
    }

    fn store_claims(&self, claims: Claims) -> Result<(), BackupError> {
        let this = self.clone();
        self.wait(async move { Ok(this.bookmarks.add_claims(this.term, claims).await?) })
    }

    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn Watch>, BackupError> {
        let files = name.is_tree().then(|| self.files().cloned()).transpose()?;
        Ok(Box::new(Reader::open(&self.databases, name, files)?))
    }

    fn list_blocks(
        &self,
        published_after: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        let files = self.files()?;
        let rows = files.retention.block_rows(published_after).map_err(|_| tree_is_busy())?;
        let Some(BlockRows { blocks, last_number }) = rows else { return Ok(None) };
        let pin = self.blocks.pin(blocks.iter().map(|(_, block)| block.id).collect());
        // The rows are newer than the state that is backed up. But unless too much time has passed, none of that state's blocks
        // can have expired, because its reader holds them.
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
            // A block that nobody provides is skipped, or it would keep all later files out of the backup. A leader that is cut
            // off leaves the block to its successor.
            Err(error) if error.absence().is_some() && self.databases.shared().hears_majority() => {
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
    BackupError::Busy(DatabaseName::of_tree())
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
