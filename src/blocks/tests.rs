//! Three nodes with real stores, over streams in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::runtime::Handle;

use crate::wire::{Answer, Request};
use crate::{Block, BlockError, BlockStore, Blocks, CHUNK_BYTES, Content, FetchSources};
use litefs_py_base::{NodeId, QuorumSet};
use litefs_py_raft::testing::{TestLinks, streams};

const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

/// The tests act on the first node.
struct Cluster {
    nodes: [Arc<Blocks>; 3],
    /// The nodes that answer.
    running: Arc<Mutex<BTreeMap<u64, Arc<Blocks>>>>,
    block: Block,
    content: Content,
    directory: TempDir,
}

fn voters() -> QuorumSet {
    QuorumSet::from_voters((1..=3).map(NodeId))
}

impl Cluster {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let running = Arc::<Mutex<BTreeMap<u64, Arc<Blocks>>>>::default();
        let nodes = [1, 2, 3].map(|id| {
            let (reached, serving) = (Arc::clone(&running), Arc::clone(&running));
            let links = TestLinks {
                reaches: Box::new(move |node| reached.lock().contains_key(&node)),
                stream: Box::new(move |node| {
                    let node = Arc::clone(serving.lock().get(&node)?);
                    let (ours, theirs) = streams(usize::MAX);
                    tokio::spawn(async move { node.serve(theirs).await });
                    Some(ours)
                }),
                ..TestLinks::default()
            };
            let data = directory.path().join(id.to_string());
            fs::create_dir(&data).unwrap();
            let node =
                Blocks::new(NodeId(id), data.join("blocks"), Arc::new(links), Handle::current());
            running.lock().insert(id, Arc::clone(&node));
            node
        });
        let bytes = CHUNK_BYTES + 9;
        let content = Content::from_bytes((0..bytes).map(|at| (at % 251) as u8).collect());
        let block = Block { id: 5, sha256: content.sha256, bytes };
        Self { nodes, running, block, content, directory }
    }

    fn stop(&self, node: u64) {
        self.running.lock().remove(&node);
    }

    fn holders(&self) -> [bool; 3] {
        self.nodes.each_ref().map(|node| node.store.read(&self.block).is_ok())
    }

    fn put(&self, store: &BlockStore) {
        store.put(&self.block, &self.content).unwrap();
    }

    fn damage(&self, store: &BlockStore) {
        let mut bytes = fs::read(store.path_of(&self.block)).unwrap();
        bytes[5000] ^= 1;
        fs::write(store.path_of(&self.block), bytes).unwrap();
    }

    /// A store that the first node has set aside.
    fn aside(&self) -> BlockStore {
        let path = self.directory.path().join("1/aside/old/blocks");
        fs::create_dir_all(&path).unwrap();
        BlockStore::new(path)
    }

    /// Each node is asked only once.
    async fn replicate(&self) -> Result<(), BlockError> {
        let is_new = !self.holders().contains(&true);
        let offer = (self.block, self.content.clone(), is_new);
        self.nodes[0].replicate(offer, OTHERS.into(), voters, Duration::ZERO, || false).await
    }

    async fn fetch(&self) -> Result<(), BlockError> {
        let quorums = FetchSources { others: OTHERS.into(), voters: voters() };
        let content = self.nodes[0].fetch(self.block, quorums).await?;
        assert!(content.chunks == self.content.chunks && self.holders()[0]);
        Ok(())
    }
}

/// A file must not depend on one disk.
#[tokio::test]
async fn a_block_is_replicated_only_when_a_quorum_has_it() {
    let cluster = Cluster::start();
    cluster.stop(3);
    cluster.replicate().await.unwrap();
    assert_eq!(cluster.holders(), [true, true, false]);
    cluster.stop(2);
    assert!(matches!(cluster.replicate().await, Err(BlockError::NoQuorum)));
}

#[tokio::test]
async fn a_damaged_copy_is_replaced_before_it_counts_for_the_quorum() {
    let cluster = Cluster::start();
    cluster.stop(3);
    cluster.replicate().await.unwrap();
    cluster.damage(&cluster.nodes[1].store);
    cluster.replicate().await.unwrap();
    assert_eq!(cluster.holders(), [true, true, false]);
}

#[tokio::test]
async fn a_node_stores_no_content_that_contradicts_its_checksums() {
    let cluster = Cluster::start();
    let other = Content::from_bytes(vec![7; cluster.block.bytes as usize]);
    let put = Request::Put(cluster.block, cluster.content.sums.clone());
    let (answer, _) = cluster.nodes[0].peer(NodeId(2)).ask(&put, Some(&other)).await.unwrap();
    assert!(matches!(answer, Answer::Missing) && !cluster.nodes[1].store.has(&cluster.block));
}

#[tokio::test]
async fn a_fetch_passes_over_damaged_copies_and_repairs_its_own() {
    let cluster = Cluster::start();
    cluster.nodes.iter().for_each(|node| cluster.put(&node.store));
    cluster.nodes[..2].iter().for_each(|node| cluster.damage(&node.store));
    cluster.fetch().await.unwrap();
}

/// A node that does not answer may belong to the quorum that has the block, unless an operator is removing it.
#[tokio::test]
async fn a_block_is_lost_only_if_a_quorum_lacks_it_or_its_nodes_are_given_up() {
    let cluster = Cluster::start();
    cluster.stop(3);
    assert!(matches!(cluster.fetch().await, Err(BlockError::Lost(_))));
    cluster.stop(2);
    assert!(matches!(cluster.fetch().await, Err(BlockError::Unreachable(_))));
    cluster.nodes[0].set_leaving(BTreeSet::from(OTHERS));
    assert!(matches!(cluster.fetch().await, Err(BlockError::Lost(_))));
}

#[tokio::test]
async fn a_block_that_no_node_has_comes_from_the_backup() {
    let cluster = Cluster::start();
    let in_backup = Arc::new(Mutex::new(None));
    let found = Arc::clone(&in_backup);
    let read = move |block: &Block| {
        let failure = BlockError::Backup { block: *block, why: "it is down".into() };
        found.lock().clone().map(Some).ok_or(failure)
    };
    assert!(cluster.nodes[0].backup.set(Box::new(read)).is_ok());
    assert!(matches!(cluster.fetch().await, Err(BlockError::Backup { .. })), "it is not lost");
    *in_backup.lock() = Some(cluster.content.clone());
    cluster.fetch().await.unwrap();
}

#[tokio::test]
async fn a_block_that_was_set_aside_is_fetched_from_there() {
    let cluster = Cluster::start();
    cluster.put(&cluster.aside());
    cluster.fetch().await.unwrap();
}

#[tokio::test]
async fn a_copy_that_was_set_aside_is_adopted_only_if_it_is_the_better_one() {
    let cluster = Cluster::start();
    let (own, aside) = (&cluster.nodes[0].store, cluster.aside());
    let adopts = || own.adopt(&aside, &cluster.block).unwrap();
    cluster.put(&aside);
    cluster.put(own);
    assert!(!adopts());
    cluster.damage(own);
    assert!(adopts() && cluster.holders()[0]);
    cluster.put(&aside);
    cluster.damage(&aside);
    cluster.damage(own);
    assert!(!adopts());
    fs::remove_file(own.path_of(&cluster.block)).unwrap();
    assert!(adopts() && own.read_piece(&cluster.block, 1).is_ok(), "its sound pieces are kept");
}

#[tokio::test]
async fn the_progress_of_a_silent_node_is_unknown() {
    let cluster = Cluster::start();
    cluster.nodes[1].complete_up_to.store(7, Ordering::Release);
    assert_eq!(cluster.nodes[0].progress_of(NodeId(2)).await, Some(7));
    cluster.stop(2);
    assert_eq!(cluster.nodes[0].progress_of(NodeId(2)).await, None);
}

#[tokio::test]
async fn a_block_is_pinned_while_any_pin_has_it() {
    let node = &Cluster::start().nodes[0];
    let (first, _second) = (node.pin(vec![9, 5]), node.pin(vec![5]));
    assert_eq!([5, 7, 9].map(|id| node.is_pinned(id)), [true, false, true]);
    drop(first);
    assert_eq!([5, 9].map(|id| node.is_pinned(id)), [true, false]);
}
