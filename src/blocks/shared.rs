//! [`Blocks`], the object through which a node reads, sends and fetches blocks.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. This module has the state that the operations
//! share: the local store, the clients for the other nodes, and what must not be deleted yet. [`crate::replication`]
//! and [`crate::wire`] add the methods for transfers.
//!
//! # Deleting replaced content
//!
//! When a file is overwritten or removed, its old content stays for two minutes, because a program on some node may
//! still be reading it. To free the space sooner, each node lists the old content that it does not need, and so
//! *releases* it ([`Blocks::set_released`]). The leader deletes what all members have released
//! ([`Blocks::released_by_all`]). The crate `files` makes these lists, whose items are rows of its replicated database.
//! This module only stores and exchanges them.
//!
//! # Rules
//!
//! - **Early deletion needs every member.** Old content is deleted before the two minutes are over only if every member
//!   has seen that no file uses it, and needs it neither for an open file nor for a reader such as the backup
//!   ([decision](../../docs/internals/decisions/replaced-content.md)). Without this, a download on one node would break
//!   off when another node replaces the file.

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

/// The number of locks in `Blocks::fetch_locks`. A fetch takes the one at the block's id modulo this.
const FETCH_LOCKS: usize = 61;

/// A function that reads a block from the backup, and blocks its thread meanwhile. `Ok(None)` means that no target has
/// it.
pub type BackupReader = Box<dyn Fn(&Block) -> Result<Option<Content>, BlockError> + Send + Sync>;

/// A sorted list of blocks that this node does not delete until the last clone of the list is dropped.
pub type Pin = Arc<Vec<BlockId>>;

/// The blocks of one node, with its connections to the other nodes and to the backup.
pub struct Blocks {
    pub store: BlockStore,
    /// Blocks are numbered in the order in which files first use them. This node has every block up to this number,
    /// except those that are lost.
    pub progress: AtomicI64,
    /// Reads from the backup a block that no node can provide. It is set once, after this object is made.
    pub backup: OnceLock<BackupReader>,
    pub(super) own_id: NodeId,
    pub(super) runtime: Handle,
    /// These keep the same block from being fetched twice at once.
    pub(super) fetch_locks: [tokio::sync::Mutex<()>; FETCH_LOCKS],
    /// The old content that this node does not need, with which it answers [`Request::Released`].
    pub(super) released: Mutex<Released>,
    /// The connections to the other nodes.
    links: Arc<dyn Links>,
    /// The client for each other node, which is made at its first use.
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// The members whose removal an operator has asked for.
    leaving: Mutex<BTreeSet<NodeId>>,
    /// The fetched blocks that could not be written to the disk, the newest first.
    unstored: Mutex<VecDeque<(BlockId, Content)>>,
    /// The [`Pin`]s that were handed out. An entry is dead once its pin has been dropped.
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

    /// Returns a fetched block that is kept in memory, because it could not be written to the disk.
    pub(super) fn unstored(&self, block: &Block) -> Option<Content> {
        let unstored = self.unstored.lock();
        unstored.iter().find(|(id, _)| *id == block.id).map(|(_, content)| content.clone())
    }

    /// Keeps a fetched block in memory, and drops the oldest one if there are too many.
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

/// The most rows that a node reports as released, because the report has to fit into one network frame. Further rows
/// follow in later reports, when the leader has deleted these.
const ROWS_MAX: usize = 32_768;

impl Blocks {
    /// Replaces the list of the old content that this node does not need.
    pub fn set_released(&self, rows: Released) {
        *self.released.lock() = rows.into_iter().take(ROWS_MAX).collect();
    }

    /// Returns the rows that this node and all of `others` have released. The result is empty if any of them does not
    /// answer. Works with any executor.
    pub async fn released_by_all(self: &Arc<Self>, others: Vec<NodeId>) -> Released {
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
