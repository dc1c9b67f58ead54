//! The blocks of one node, with its connections to the other nodes and to the backup.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::block::{Block, BlockId, Content};
use super::error::BlockError;
use super::peer::Peer;
use super::store::BlockStore;
use super::wire::Released;
use litefs_py_base::NodeId;
use litefs_py_raft::links::Links;

/// A node whose disk is full keeps this many fetched blocks in memory, for the programs that read them.
const UNSTORED_MAX: usize = 8;

/// Fetches of blocks whose ids differ by a multiple of this take turns.
const FETCH_LOCKS: usize = 61;

/// Reads a block from the backup. `Ok(None)`: no target has it. It blocks.
pub type BackupReader = Box<dyn Fn(&Block) -> Result<Option<Content>, BlockError> + Send + Sync>;

/// This node removes none of these blocks while the pin lives. The ids are sorted.
pub type Pin = Arc<Vec<BlockId>>;

pub struct Blocks {
    pub store: BlockStore,
    /// This node has every block that was published up to this number, except those that are lost.
    pub progress: AtomicI64,
    pub backup: OnceLock<BackupReader>,
    pub(super) me: NodeId,
    pub(super) runtime: Handle,
    pub(super) fetch_locks: [tokio::sync::Mutex<()>; FETCH_LOCKS],
    pub(super) released: Mutex<Released>,
    links: Arc<dyn Links>,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    leaving: Mutex<BTreeSet<NodeId>>,
    unstored: Mutex<VecDeque<(BlockId, Content)>>,
    pins: Mutex<Vec<Weak<Vec<BlockId>>>>,
}

impl Blocks {
    pub fn new(
        me: NodeId,
        directory: PathBuf,
        links: Arc<dyn Links>,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: BlockStore::new(directory),
            progress: AtomicI64::new(0),
            backup: OnceLock::new(),
            me,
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

    /// Rule 119: whether an operator has given up this node, and with it the blocks that only it has.
    pub(super) fn is_given_up(&self, node: NodeId) -> bool {
        self.leaving.lock().contains(&node) && !self.links.reaches(node.0)
    }

    /// Runs work that waits for the disk, away from the runtime's own threads.
    pub(super) async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, BlockError> + Send + 'static,
    ) -> Result<T, BlockError> {
        let me = Arc::clone(self);
        self.runtime.spawn_blocking(move || work(&me)).await.map_err(|_| BlockError::Stopping)?
    }

    /// Runs a task on the node's runtime, so that the caller can use any executor.
    pub(super) async fn on_runtime<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, BlockError>> + Send + 'static,
    ) -> Result<T, BlockError> {
        self.runtime.spawn(task).await.map_err(|_| BlockError::Stopping)?
    }

    pub(super) fn unstored(&self, block: &Block) -> Option<Content> {
        let unstored = self.unstored.lock();
        unstored.iter().find(|(id, _)| *id == block.id).map(|(_, content)| content.clone())
    }

    pub(super) fn keep_unstored(&self, block: &Block, content: Content) {
        let mut unstored = self.unstored.lock();
        unstored.push_front((block.id, content));
        unstored.truncate(UNSTORED_MAX);
    }

    /// Reads what this node has, and fetches nothing. Blocks.
    pub fn read_piece(&self, block: &Block, index: usize) -> Result<Vec<u8>, BlockError> {
        self.store.read_piece(block, index).or_else(|error| {
            self.unstored(block).map(|content| content.piece(index).to_vec()).ok_or(error)
        })
    }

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
