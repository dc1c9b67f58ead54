//! Sends a block to a quorum of the nodes, and fetches one from wherever a copy is left.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file, and travels outside the Raft log. [`Blocks`] has
//! this node's blocks on disk (`store`), a client for each other node (`peer`), and a reader of the `backup`.
//!
//! A writer calls [`Blocks::replicate`] before it *publishes* the block, which means that it commits a file that uses
//! it. A node that missed a block, or whose copy is damaged, calls [`Blocks::fetch`]. Both work with any executor,
//! because `on_runtime` moves their work to the node's Tokio runtime. `on_disk` runs a closure that may block.
//!
//! # Rules
//!
//! - **A quorum has each published block.** A block is published only when a quorum of the voters has synced it. That
//!   holds even for content whose hash the cluster knows, for which it reuses the existing block. Without it, node A
//!   could announce a block and die before it sends it. B would write the same bytes, find their hash known and send
//!   nothing, and no node would have the content.
//! - **A witness cannot declare a block lost.** A cluster of two nodes can have a *witness*, which stores no data, and
//!   lends its vote to one node, so that this one can work alone. The lent vote does not count when [`Blocks::find`]
//!   asks whether a quorum lacks a block. Without this, node B, working alone, would report the blocks of node A as lost,
//!   although A only has to be started.
//! - **A missing block holds nothing up.** If an operator is removing a node that cannot be reached, [`Blocks::find`]
//!   treats it as a node that lacks the block. The block then counts as lost. Other crates rely on that: a change of the
//!   voters does not wait for lost blocks, and the backup skips them and tries them again later. Without this, one file
//!   that only a dead node has would keep all later files out of the backup, and that node could never be replaced.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::block::{Block, Content};
use super::error::BlockError;
use super::shared::Blocks;
use super::wire::{Answer, Peer, Request};
use litefs_py_base::{NodeId, QuorumSet};

/// The time between two attempts to send a node a block, and between two checks whether to give up.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The nodes that [`Blocks::fetch`] asks for a block, and the voters among which it needs a quorum to call it lost.
#[derive(Debug, Clone)]
pub struct FetchSources {
    /// All members but this node.
    pub others: Vec<NodeId>,
    /// The voters, without any vote that a witness has lent, because that says nothing about the other node's blocks.
    pub voters: QuorumSet,
}

/// A block on its way to all nodes.
struct Offer {
    block: Block,
    content: Content,
    /// Whether the block has just been created, so that no node can have it yet, and none is asked whether it does.
    is_new: bool,
    /// No attempt begins after this time.
    deadline: Instant,
}

/// The final answer of one node to an [`Offer`].
enum OfferResult {
    Stored(NodeId),
    NoRoom(NodeId),
}

impl Blocks {
    /// Sends a block to all nodes, and returns when a quorum has synced it. The others get it too, unless they are
    /// slow.
    ///
    /// - `is_new` says that no node can have the block yet. Otherwise each node is first asked whether it has it.
    /// - `others` are all members but this node.
    /// - `voters` returns the present voters. It is called again and again, because the quorum changes when this node
    ///   borrows a witness's vote.
    /// - Failed attempts are repeated for `retry_time`. The call fails earlier if `is_hopeless` returns true, as it does
    ///   when the node has lost its quorum.
    pub async fn replicate(
        self: &Arc<Self>,
        (block, content, is_new): (Block, Content, bool),
        others: Vec<NodeId>,
        voters: impl Fn() -> QuorumSet + Send + Sync + 'static,
        retry_time: Duration,
        is_hopeless: impl Fn() -> bool + Send + 'static,
    ) -> Result<(), BlockError> {
        let this = Arc::clone(self);
        self.on_runtime(async move {
            // Offer the block to all nodes at once. The channel closes when the last of these tasks has ended.
            let offer =
                Arc::new(Offer { block, content, is_new, deadline: Instant::now() + retry_time });
            let (results, mut answers) = mpsc::unbounded_channel();
            for node in others.into_iter().chain([this.own_id]) {
                tokio::spawn(Arc::clone(&this).offer_to(node, Arc::clone(&offer), results.clone()));
            }
            drop(results);

            // Collect the results until a quorum has the block.
            let mut stored_on = BTreeSet::new();
            let mut full_nodes = BTreeSet::new();
            while !voters().is_met(|node| stored_on.contains(&node)) {
                match timeout(RETRY_DELAY, answers.recv()).await {
                    Ok(Some(OfferResult::Stored(node))) => _ = stored_on.insert(node),
                    Ok(Some(OfferResult::NoRoom(node))) => _ = full_nodes.insert(node),
                    // All tasks have ended, so no further result will come.
                    Ok(None) if !full_nodes.is_empty() => return Err(BlockError::NoRoomOnQuorum),
                    Ok(None) => return Err(BlockError::NoQuorum),
                    Err(_elapsed) if is_hopeless() => return Err(BlockError::NoQuorum),
                    Err(_elapsed) => continue,
                }
                // Waiting is useless if even all nodes that may still have room would not form a quorum.
                if !voters().is_met(|node| !full_nodes.contains(&node)) {
                    return Err(BlockError::NoRoomOnQuorum);
                }
            }
            Ok(())
        })
        .await
    }

    /// Offers the block to one node, and sends the result to `results` once the node has stored it or has no room. After
    /// any other failure it retries. It gives up, and sends nothing, at the deadline or when [`Self::replicate`] has
    /// returned.
    async fn offer_to(
        self: Arc<Self>,
        node: NodeId,
        offer: Arc<Offer>,
        results: mpsc::UnboundedSender<OfferResult>,
    ) {
        let peer = self.peer(node);
        // Only a few blocks may be on their way to one node. If `replicate` returns before it is this block's turn, the
        // node is skipped, and fetches the block later.
        let _permit = tokio::select! {
            biased;
            permit = peer.puts.acquire() => permit,
            () = results.closed() => return,
        };
        loop {
            let answer = if node == self.own_id {
                self.offer_here(Arc::clone(&offer)).await
            } else {
                offer_to_peer(&peer, &offer).await
            };
            if matches!(answer, Answer::Stored | Answer::NoRoom) {
                let result = if matches!(answer, Answer::Stored) {
                    OfferResult::Stored(node)
                } else {
                    OfferResult::NoRoom(node)
                };
                // The caller may have its quorum already.
                let _ = results.send(result);
                return;
            }
            tracing::debug!(node = node.0, ?answer, "a node has not stored a block");
            if results.is_closed() || Instant::now() >= offer.deadline {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Stores the block on this node, unless an undamaged copy is here.
    async fn offer_here(self: &Arc<Self>, offer: Arc<Offer>) -> Answer {
        let stored = self.on_disk(move |this| {
            let is_here = !offer.is_new && this.store.confirm(&offer.block).is_ok();
            if is_here { Ok(()) } else { this.store.put(&offer.block, &offer.content) }
        });
        match stored.await {
            Ok(()) => Answer::Stored,
            Err(error) if error.is_out_of_room() => Answer::NoRoom,
            Err(error) => Answer::Failed(error.to_string()),
        }
    }

    /// Gets a block that this node lacks, and stores it. If that fails, for example on a full disk, the block is kept in
    /// memory for a while, so that programs can still read it.
    pub async fn fetch(
        self: &Arc<Self>,
        block: Block,
        sources: FetchSources,
    ) -> Result<Content, BlockError> {
        let this = Arc::clone(self);
        self.on_runtime(async move {
            // The kernel reads ahead, so several requests need the same block at once. They take turns, and all but the
            // first find the block on this node.
            let lock_index = block.id.cast_unsigned() as usize % this.fetch_locks.len();
            let _turn = this.fetch_locks[lock_index].lock().await;
            if let Ok(content) = this.on_disk(move |this| this.store.read(&block)).await {
                return Ok(content);
            }
            let in_memory = this.in_memory(&block);
            let was_in_memory = in_memory.is_some();
            let content = match in_memory {
                Some(content) => content,
                None => this.find(block, sources).await?,
            };
            // A block from memory is stored too, because the disk may have room by now.
            this.on_disk(move |this| {
                if let Err(error) = this.store.put(&block, &content)
                    && !was_in_memory
                {
                    tracing::debug!(%error, "a fetched block is only kept in memory");
                    this.keep_in_memory(&block, content.clone());
                }
                Ok(content)
            })
            .await
        })
        .await
    }

    /// Looks for a block in three places: in the old data that this node has set aside after a recovery or a restore, on
    /// the other nodes, and in the backup.
    ///
    /// If none has it, the error is `Unreachable` as long as too few nodes have answered to call the block lost.
    /// Otherwise it is `Lost`, or the backup's own error.
    async fn find(
        self: &Arc<Self>,
        block: Block,
        sources: FetchSources,
    ) -> Result<Content, BlockError> {
        if let Some(content) =
            self.on_disk(move |this| Ok(this.store.read_from_asides(&block))).await?
        {
            return Ok(content);
        }

        // Ask the nodes in a random order, and note those that say that they lack the block.
        let mut others = sources.others.clone();
        let mut lacking = BTreeSet::from([self.own_id]);
        others.shuffle(&mut rand::rng());
        for node in others {
            match self.peer(node).ask(&Request::Get(block), None).await {
                Ok((_, Some(content))) if content.matches_block(&block) => return Ok(content),
                Ok((Answer::Missing, _)) => _ = lacking.insert(node),
                Ok(_) | Err(_) => {}
            }
        }

        // A quorum had the block when it was published, and any two quorums have a node in common. So if a quorum lacks
        // it now, a copy has been destroyed. A silent node may still have another, but nothing promises that any more,
        // so the block counts as lost. It does so too if the only nodes that have not answered are being removed.
        let counts_as_lost = sources.voters.is_met(|node| lacking.contains(&node))
            || sources
                .others
                .iter()
                .all(|node| lacking.contains(node) || self.is_unreachable_and_leaving(*node));

        let from_backup =
            move |this: &Self| this.backup.get().map_or(Ok(None), |read| read(&block));
        match self.on_disk(from_backup).await {
            Ok(Some(content)) => Ok(content),
            Ok(None) | Err(BlockError::Backup { .. }) if !counts_as_lost => {
                Err(BlockError::Unreachable(block))
            }
            Ok(None) => Err(BlockError::Lost(block)),
            Err(error) => Err(error),
        }
    }

    /// Returns the number up to which `node` has all blocks, which are numbered in the order of their first use. Returns
    /// `None` if the node does not answer, or runs a version without blocks.
    pub async fn progress_of(self: &Arc<Self>, node: NodeId) -> Option<i64> {
        if node == self.own_id {
            return Some(self.complete_up_to.load(Ordering::Acquire));
        }
        let peer = self.peer(node);
        match self.runtime.spawn(async move { peer.ask(&Request::Progress, None).await }).await {
            Ok(Ok((Answer::Progress(number), _))) => Some(number),
            _ => None,
        }
    }
}

/// Makes one attempt to store the block on another node. The content is sent only if the node lacks the block.
async fn offer_to_peer(peer: &Peer, offer: &Offer) -> Answer {
    let ask = async |request, content| match peer.ask(&request, content).await {
        Ok((answer, _)) => answer,
        Err(error) => Answer::Failed(error.to_string()),
    };
    let Offer { block, content, is_new, .. } = offer;
    let confirmation =
        if *is_new { Answer::Missing } else { ask(Request::Confirm(*block), None).await };
    match confirmation {
        Answer::Missing => ask(Request::Put(*block, content.sums.clone()), Some(content)).await,
        answer => answer,
    }
}
