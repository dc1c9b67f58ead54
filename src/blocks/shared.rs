//! [`Blocks`], the object through which a node reads, sends and fetches blocks.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. This module has the state that the operations
//! share: the local store, the clients for the other nodes, and what must not be deleted yet. [`crate::replication`]
//! and [`crate::wire`] add the methods for transfers.
//!
//! It also carries the reports by which content is deleted early. Content is *replaced* when no file uses it any more,
//! and a node *releases* it when it does not need it either. The crate `files` decides that, and gives the numbers
//! their meaning.
//!
//! # Rules
//!
//! - **Early deletion needs every member.** Replaced content is deleted before its time only if every member has seen
//!   it replaced, and needs it neither for an open file nor for a *hold*, which readers such as the backup take
//!   ([decision](../../docs/internals/decisions/replaced-content.md)). Without it, a download on one node breaks off
//!   when another node replaces the file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, OnceLock, Weak};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::block::{Block, BlockId, Content};
use super::error::BlockError;
use super::store::BlockStore;
use super::wire::{Answer, Peer, Released, Request};
use litefs_py_base::NodeId;
use litefs_py_raft::links::Links;

/// A node whose disk is full keeps this many fetched blocks in memory, for the programs that read them.
const UNSTORED_MAX: usize = 8;

/// Fetches of blocks whose ids differ by a multiple of this take turns.
const FETCH_LOCKS: usize = 61;

/// A function that reads a block from the backup, and blocks its thread meanwhile. `Ok(None)` means that no target has
/// it.
pub type BackupReader = Box<dyn Fn(&Block) -> Result<Option<Content>, BlockError> + Send + Sync>;

/// A sorted list of blocks that this node does not delete while the list lives.
pub type Pin = Arc<Vec<BlockId>>;

/// The blocks of one node, with its connections to the other nodes and to the backup.
pub struct Blocks {
    pub store: BlockStore,
    /// Blocks are numbered in the order in which files first use them. This node has every block up to this number,
    /// except those that are lost.
    pub progress: AtomicI64,
    pub backup: OnceLock<BackupReader>,
    pub(super) own_id: NodeId,
    pub(super) runtime: Handle,
    /// These keep the same block from being fetched twice at once.
    pub(super) fetch_locks: [tokio::sync::Mutex<()>; FETCH_LOCKS],
    /// What this node answers when it is asked what it has released.
    pub(super) released: Mutex<Released>,
    links: Arc<dyn Links>,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// The members whose removal an operator has asked for.
    leaving: Mutex<BTreeSet<NodeId>>,
    /// The fetched blocks that the disk did not take, the newest first.
    unstored: Mutex<VecDeque<(BlockId, Content)>>,
    pins: Mutex<Vec<Weak<Vec<BlockId>>>>,
}

impl Blocks {
    pub fn new(
        own_id: NodeId,
        directory: PathBuf,
        links: Arc<dyn Links>,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: BlockStore::new(directory),
            progress: AtomicI64::new(0),
            backup: OnceLock::new(),
            own_id,
            runtime,
            fetch_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            released: Mutex::default(),
            links,
            peers: Mutex::default(),
            leaving: Mutex::default(),
            unstored: Mutex::default(),
            pins: Mutex::default(),
        })
    }

    pub(super) fn peer(&self, node: NodeId) -> Arc<Peer> {
        let new = || Arc::new(Peer::new(node, Arc::clone(&self.links)));
        Arc::clone(self.peers.lock().entry(node).or_insert_with(new))
    }

    /// Sets the members whose removal an operator has asked for.
    pub fn set_leaving(&self, nodes: BTreeSet<NodeId>) {
        *self.leaving.lock() = nodes;
    }

    /// Whether an operator is removing this node and it cannot be reached. The blocks that only it has then count as
    /// lost.
    pub(super) fn is_given_up(&self, node: NodeId) -> bool {
        self.leaving.lock().contains(&node) && !self.links.reaches(node.0)
    }

    /// Runs work that waits for the disk, away from the runtime's own threads.
    pub(super) async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, BlockError> + Send + 'static,
    ) -> Result<T, BlockError> {
        let this = Arc::clone(self);
        self.runtime.spawn_blocking(move || work(&this)).await.map_err(|_| BlockError::Stopping)?
    }

    /// Runs a task on the node's runtime, so that the caller can use any executor.
    pub(super) async fn on_runtime<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, BlockError>> + Send + 'static,
    ) -> Result<T, BlockError> {
        self.runtime.spawn(task).await.map_err(|_| BlockError::Stopping)?
    }

    /// Returns a block that is kept in memory, because the disk did not take it.
    pub(super) fn unstored(&self, block: &Block) -> Option<Content> {
        let unstored = self.unstored.lock();
        unstored.iter().find(|(id, _)| *id == block.id).map(|(_, content)| content.clone())
    }

    pub(super) fn keep_unstored(&self, block: &Block, content: Content) {
        let mut unstored = self.unstored.lock();
        unstored.push_front((block.id, content));
        unstored.truncate(UNSTORED_MAX);
    }

    /// Reads a piece (64 KiB) of a block from this node's disk or memory, and fetches nothing. Blocks the calling
    /// thread.
    pub fn read_piece(&self, block: &Block, index: usize) -> Result<Vec<u8>, BlockError> {
        self.store.read_piece(block, index).or_else(|error| {
            self.unstored(block).map(|content| content.piece(index).to_vec()).ok_or(error)
        })
    }

    /// Keeps these blocks on this node's disk until the result is dropped.
    pub fn pin(&self, mut ids: Vec<BlockId>) -> Pin {
        ids.sort_unstable();
        let pin = Arc::new(ids);
        let mut pins = self.pins.lock();
        pins.retain(|other| other.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    pub fn is_pinned(&self, id: BlockId) -> bool {
        self.pins.lock().iter().filter_map(Weak::upgrade).any(|pin| pin.binary_search(&id).is_ok())
    }
}

/// So many released rows fit into one frame. A node reports further ones when these are deleted.
const ROWS_MAX: usize = 32_768;

impl Blocks {
    /// Sets what this node answers when it is asked what it has released.
    pub fn release(&self, rows: Released) {
        *self.released.lock() = rows.into_iter().take(ROWS_MAX).collect();
    }

    /// Returns the rows that this node and each of `others` have released. A node that does not answer has released
    /// nothing. Works with any executor.
    pub async fn released_by(self: &Arc<Self>, others: Vec<NodeId>) -> Released {
        let ask = |node| {
            let peer = self.peer(node);
            self.runtime.spawn(async move { peer.ask(&Request::Released, None).await })
        };
        let mut by_all = self.released.lock().clone();
        for answer in join_all(others.into_iter().map(ask)).await {
            match answer {
                Ok(Ok((Answer::Released(rows), _))) => by_all.retain(|row| rows.contains(row)),
                _ => by_all.clear(),
            }
        }
        by_all
    }
}
