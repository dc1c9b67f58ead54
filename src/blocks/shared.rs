//! [`Blocks`], the object through which a node reads, sends and fetches blocks.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. This module has the state that the operations
//! share: the local store, the clients for the other nodes, the *pins* that keep blocks from being deleted, and a few
//! blocks in memory for which the disk had no room. [`crate::replication`] and [`crate::wire`] add the methods for
//! transfers. [`crate::released`] adds those by which the nodes agree to delete replaced content before its grace period
//! of two minutes is over.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::block::{Block, BlockId, Content};
use super::error::BlockError;
use super::store::BlockStore;
use super::wire::{Peer, Released};
use litefs_py_base::NodeId;
use litefs_py_raft::links::Links;

/// A node whose disk is full keeps this many fetched blocks in memory, for the programs that read them.
const IN_MEMORY_MAX: usize = 8;

/// The number of locks in `Blocks::fetch_locks`. A fetch takes the one at the block's id modulo this.
const FETCH_LOCKS: usize = 61;

/// A function that reads a block from the backup, and blocks its thread meanwhile. `Ok(None)` means that no target has
/// it.
pub type BackupReader = Box<dyn Fn(&Block) -> Result<Option<Content>, BlockError> + Send + Sync>;

/// A sorted list of blocks that this node does not delete until the last clone of the list is dropped.
pub type BlockPin = Arc<Vec<BlockId>>;

/// The blocks of one node, with its connections to the other nodes and to the backup.
pub struct Blocks {
    pub store: BlockStore,
    /// Blocks are numbered in the order in which files first use them. This node has every block up to this number,
    /// except those that are lost.
    pub complete_up_to: AtomicI64,
    /// Reads from the backup a block that no node can provide. It is set once, after this object is made.
    pub backup: OnceLock<BackupReader>,
    pub(super) own_id: NodeId,
    pub(super) runtime: Handle,
    /// These keep the same block from being fetched twice at once.
    pub(super) fetch_locks: [tokio::sync::Mutex<()>; FETCH_LOCKS],
    /// The old content of overwritten or removed files that this node no longer needs. The leader asks each node for this
    /// list, and deletes what is on all of them.
    pub(super) released: Mutex<Released>,
    /// The connections to the other nodes.
    links: Arc<dyn Links>,
    /// The client for each other node, which is made at its first use.
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// The members whose removal an operator has asked for.
    leaving: Mutex<BTreeSet<NodeId>>,
    /// The fetched blocks that could not be written to the disk, the newest first.
    in_memory: Mutex<VecDeque<(BlockId, Content)>>,
    /// The [`BlockPin`]s that were handed out. An entry is dead once its pin has been dropped.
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
            complete_up_to: AtomicI64::new(0),
            backup: OnceLock::new(),
            own_id,
            runtime,
            fetch_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            released: Mutex::default(),
            links,
            peers: Mutex::default(),
            leaving: Mutex::default(),
            in_memory: Mutex::default(),
            pins: Mutex::default(),
        })
    }

    /// Returns the client for another node.
    pub(super) fn peer(&self, node: NodeId) -> Arc<Peer> {
        let new_peer = || Arc::new(Peer::new(node, Arc::clone(&self.links)));
        Arc::clone(self.peers.lock().entry(node).or_insert_with(new_peer))
    }

    /// Sets the members whose removal an operator has asked for.
    pub fn set_leaving(&self, nodes: BTreeSet<NodeId>) {
        *self.leaving.lock() = nodes;
    }

    /// Whether an operator is removing `node`, and `node` cannot be reached. The blocks that only that node has then count
    /// as lost.
    pub(super) fn is_unreachable_and_leaving(&self, node: NodeId) -> bool {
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

    /// Returns a fetched block that is kept in memory, because it could not be written to the disk.
    pub(super) fn in_memory(&self, block: &Block) -> Option<Content> {
        let in_memory = self.in_memory.lock();
        in_memory.iter().find(|(id, _)| *id == block.id).map(|(_, content)| content.clone())
    }

    /// Keeps a fetched block in memory, and drops the oldest one if there are too many.
    pub(super) fn keep_in_memory(&self, block: &Block, content: Content) {
        let mut in_memory = self.in_memory.lock();
        in_memory.push_front((block.id, content));
        in_memory.truncate(IN_MEMORY_MAX);
    }

    /// Reads a piece (64 KiB) of a block from this node's disk or memory, and fetches nothing. Blocks the calling
    /// thread.
    pub fn read_piece(&self, block: &Block, index: usize) -> Result<Vec<u8>, BlockError> {
        self.store.read_piece(block, index).or_else(|error| {
            self.in_memory(block).map(|content| content.piece(index).to_vec()).ok_or(error)
        })
    }

    /// Keeps these blocks on this node's disk until the result is dropped.
    pub fn pin(&self, mut ids: Vec<BlockId>) -> BlockPin {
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
