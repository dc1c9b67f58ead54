//! The cluster as the backup's threads see it, while this node leads one term.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::peers::{ANSWER_TIMEOUT, ClaimsFile, PeerError, Request, ask};
use super::reader::Reader;
use crate::parts::Parts;
use litefs_py_backup::{
    BackupError, BlockList, Claim, Claims, Cluster, Committed, Pause, Version, Watch,
    agreed_offset_ms,
};
use litefs_py_base::clock::{signed_unix_ms, since_boot};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_blocks::{Block, BlockError, Blocks, Content};
use litefs_py_commit::AllDatabases;
use litefs_py_commit::peers::Group;
use litefs_py_files::{BlockRows, Files};
use litefs_py_logic::cluster::DatabaseState;
use litefs_py_members::{LateFiles, NodeGroup, Peers};
use litefs_py_raft::RaftNode;

/// How long the rest of the voters is waited for, once a majority has answered.
const MINORITY_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a pause waits for the transactions in the log to be committed, for readers to see them, and for the
/// backup's read transactions to begin. Each usually takes about a millisecond.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
const SHOW_TIMEOUT: Duration = Duration::from_millis(20);
const READ_TIMEOUT: Duration = Duration::from_millis(30);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct LedCluster {
    name: String,
    peers: Peers,
    raft: Arc<RaftNode>,
    group: Arc<NodeGroup>,
    databases: Arc<AllDatabases>,
    blocks: Arc<Blocks>,
    files: LateFiles,
    claims: Arc<ClaimsFile>,
    term: u64,
    runtime: Handle,
    /// The time that a quorum agreed on, and when it was measured. Setting the system clock does not affect it.
    time: Arc<Mutex<(i64, Instant)>>,
}

impl LedCluster {
    /// The cluster before this node has led it.
    pub fn new(parts: &Parts, claims: &Arc<ClaimsFile>) -> Self {
        Self {
            name: parts.config.cluster.clone(),
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            group: Arc::clone(&parts.group),
            databases: Arc::clone(&parts.databases),
            blocks: Arc::clone(&parts.blocks),
            files: Arc::clone(&parts.files),
            claims: Arc::clone(claims),
            term: 0,
            runtime: Handle::current(),
            time: Arc::new(Mutex::new((0, Instant::now()))),
        }
    }

    pub fn in_term(&self, term: u64) -> Arc<Self> {
        let time = Arc::new(Mutex::new((signed_unix_ms(), Instant::now())));
        Arc::new(Self { term, time, ..self.clone() })
    }

    fn files(&self) -> Result<&Arc<Files>, BackupError> {
        self.files.get().ok_or_else(tree_is_busy)
    }

    /// Runs a task on the node's runtime, which may end before this thread does.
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

    fn pause(&self) -> Pause {
        let this = self.clone();
        let ((pause, dropped), (tell, drained)) = (oneshot::channel::<()>(), oneshot::channel());
        self.runtime.spawn(async move {
            let _paused = this.group.pause.begin().await;
            drain(&this.raft, &this.databases).await;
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
        let state = self.raft.state();
        let databases = state.databases().filter(|(_, at)| at.pages > 0).map(|(name, at)| {
            let DatabaseState { incarnation, position, page_size, pages, .. } = *at;
            (name.clone(), Version { incarnation, position, page_size, pages })
        });
        Committed { index: state.applied().index, databases: databases.collect() }
    }

    fn now_ms(&self) -> i64 {
        let (then_ms, then) = *self.time.lock();
        then_ms + then.elapsed().as_millis() as i64
    }

    fn compare_clocks(&self) -> Result<(), BackupError> {
        let peers = self.peers.clone();
        let witness_ms = self.raft.witness_unix_ms().map(|ms| ms.saturating_sub(signed_unix_ms()));
        let offset_ms = self.wait(async move {
            let mut others_ms = Vec::from_iter(witness_ms);
            let voters = peers.known().voters.len() + others_ms.len();
            let take = |their_ms: i64| {
                others_ms.push(their_ms - signed_unix_ms());
                agreed_offset_ms(&others_ms, voters).is_some()
            };
            ask_majority(&peers, &Request::Time, take).await?;
            Ok(agreed_offset_ms(&others_ms, voters))
        })?;
        *self.time.lock() =
            (signed_unix_ms() + offset_ms.ok_or(BackupError::ClocksApart)?, Instant::now());
        Ok(())
    }

    fn confirm(&self) -> Result<Claims, BackupError> {
        let this = self.clone();
        self.wait(async move {
            let applied = this.databases.until_applied(ANSWER_TIMEOUT).await;
            applied.map_err(|why| PeerError::NotCaughtUp(why.into()))?;
            let now = *this.group.leadership().borrow();
            if !now.ready || now.term != this.term {
                return Err(PeerError::NotLeading);
            }
            exchange_claims(&this.peers, &this.claims, Claims::default()).await
        })
    }

    fn new_claim(&self) -> Result<Claim, BackupError> {
        let claim = Claim { term: self.term, random: rand::random() };
        self.store_claims(Claims::of(claim)).map(|()| claim)
    }

    fn store_claims(&self, claims: Claims) -> Result<(), BackupError> {
        let this = self.clone();
        self.wait(async move { exchange_claims(&this.peers, &this.claims, claims).await.map(drop) })
    }

    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn Watch>, BackupError> {
        Ok(Box::new(Reader::open(&self.databases, name)?))
    }

    fn list_blocks(
        &self,
        published_after: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        let files = self.files()?;
        let rows = files.block_rows(published_after).map_err(|_| tree_is_busy())?;
        let Some(BlockRows { blocks, last_number }) = rows else { return Ok(None) };
        let pin = self.blocks.pin(blocks.iter().map(|(_, block)| block.id).collect());
        // Rule 68: the rows are newer than the state that is backed up, but none of its blocks can have expired yet.
        if since_boot().saturating_sub(read_at) > files.expiry() / 2 {
            return Err(tree_is_busy());
        }
        Ok(Some(BlockList { blocks, last_number, pin }))
    }

    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError> {
        let (files, blocks) = (self.files()?, &self.blocks);
        match futures::executor::block_on(blocks.fetch(*block, files.quorums())) {
            // The block expired before this node fetched it. The next attempt begins with a newer tree.
            Err(_) if !files.has_block(block.id).unwrap_or(false) => Err(tree_is_busy()),
            Err(BlockError::Lost(_)) => Ok(None),
            fetched => Ok(Some(fetched?)),
        }
    }
}

fn tree_is_busy() -> BackupError {
    BackupError::Busy(DatabaseName::of_tree())
}

/// Waits until readers see the transactions that are in the log, but not for long.
async fn drain(raft: &RaftNode, databases: &AllDatabases) {
    let applied = async {
        // This call queues behind the transactions that Raft has been given and has not appended yet.
        databases.until_applied(DRAIN_TIMEOUT).await.ok()?;
        let last = raft.status().last_log?;
        databases.applied().wait_for(|entry| entry.index >= last).await.ok().map(|_| last)
    };
    if let Ok(Some(index)) = timeout(DRAIN_TIMEOUT, applied).await {
        let _either = timeout(SHOW_TIMEOUT, databases.until_all_show(index)).await;
    }
}

/// Sends these claims and this node's own to a quorum, and merges theirs.
pub async fn exchange_claims(
    peers: &Peers,
    file: &Arc<ClaimsFile>,
    more: Claims,
) -> Result<Claims, PeerError> {
    let mut claims = file.store(more).await?;
    let request = Request::Claims(claims.clone());
    // Wait for every node that answers in time, because one node of a bare quorum may have lost its disk.
    let take = |theirs| {
        claims.merge(&theirs);
        false
    };
    ask_majority(peers, &request, take).await?;
    file.store(claims).await
}

/// Asks the other voters, until `take` has enough or all have answered. Fails without a majority.
async fn ask_majority<T: Serialize + DeserializeOwned>(
    peers: &Peers,
    request: &Request,
    mut take: impl FnMut(T) -> bool,
) -> Result<(), PeerError> {
    let (me, (quorum, asked)) = (peers.me(), peers.quorum_to_ask());
    let mut answers: FuturesUnordered<_> = asked
        .into_iter()
        .map(|node| async move { (node, ask(peers, node, request, ANSWER_TIMEOUT).await) })
        .collect();
    let is_quorum = |nodes: &[NodeId]| quorum.is_met(|node| nodes.contains(&node));
    let (mut answered, mut why) = (vec![me], PeerError::NoQuorum);
    loop {
        let limit = if is_quorum(&answered) { MINORITY_TIMEOUT } else { ANSWER_TIMEOUT };
        match timeout(limit, answers.next()).await {
            Ok(Some((node, Ok(answer)))) => {
                answered.push(node);
                if take(answer) && is_quorum(&answered) {
                    return Ok(());
                }
            }
            Ok(Some((_, Err(error)))) => why = error,
            Ok(None) | Err(_) => return if is_quorum(&answered) { Ok(()) } else { Err(why) },
        }
    }
}
