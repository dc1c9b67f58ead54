//! Sends a block to a quorum, and fetches one from any node that has it. These calls work with any executor.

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
use super::wire::{Answer, Request};
use litefs_py_base::{NodeId, QuorumSet};

/// The time between two attempts to send a node a block, and between two checks whether to give up.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The nodes of a cluster, as far as blocks are concerned.
#[derive(Debug, Clone)]
pub struct Quorums {
    /// All members but this node.
    pub others: Vec<NodeId>,
    /// Rule 98: a witness's vote does not count here, because it says nothing about the partner's blocks.
    pub voters: QuorumSet,
}

/// A block on its way to all nodes.
struct Offer {
    block: Block,
    content: Content,
    /// No node can have it yet, so none is asked whether it does.
    is_new: bool,
    /// No attempt begins after this time.
    deadline: Instant,
}

impl Blocks {
    /// Rule 63: returns when a quorum has synced the block, so that a published file does not depend on one disk. The
    /// other nodes get it too, unless they are slow. Failed attempts are repeated for `retry_time`, and the call ends
    /// as soon as `is_hopeless` says so. `voters` may change meanwhile, when this node borrows a witness's vote.
    pub async fn replicate(
        self: &Arc<Self>,
        (block, content, is_new): (Block, Content, bool),
        others: Vec<NodeId>,
        voters: impl Fn() -> QuorumSet + Send + Sync + 'static,
        retry_time: Duration,
        is_hopeless: impl Fn() -> bool + Send + 'static,
    ) -> Result<(), BlockError> {
        let me = Arc::clone(self);
        self.on_runtime(async move {
            let offer =
                Arc::new(Offer { block, content, is_new, deadline: Instant::now() + retry_time });
            let (tell, mut answers) = mpsc::unbounded_channel();
            for node in others.into_iter().chain([me.me]) {
                tokio::spawn(Arc::clone(&me).offer_to(node, Arc::clone(&offer), tell.clone()));
            }
            drop(tell);
            let mut stored = BTreeSet::new();
            let mut full = BTreeSet::new();
            while !voters().is_met(|node| stored.contains(&node)) {
                match timeout(RETRY_DELAY, answers.recv()).await {
                    Ok(Some((node, true))) => stored.insert(node),
                    Ok(Some((node, false))) => full.insert(node),
                    Err(_) if !is_hopeless() => continue,
                    Ok(None) if !full.is_empty() => return Err(BlockError::NoRoomOnQuorum),
                    Ok(None) | Err(_) => return Err(BlockError::NoQuorum),
                };
                if !voters().is_met(|node| !full.contains(&node)) {
                    return Err(BlockError::NoRoomOnQuorum);
                }
            }
            Ok(())
        })
        .await
    }

    /// Tells whether the node has stored the block, or has no room for it. After other failures it tells nothing.
    async fn offer_to(
        self: Arc<Self>,
        node: NodeId,
        offer: Arc<Offer>,
        tell: mpsc::UnboundedSender<(NodeId, bool)>,
    ) {
        let peer = self.peer(node);
        let _slot = tokio::select! {
            biased;
            slot = peer.puts.acquire() => slot,
            () = tell.closed() => return,
        };
        loop {
            let answer = if node == self.me {
                self.offer_here(Arc::clone(&offer)).await
            } else {
                let ask = async |request, content| match peer.ask(&request, content).await {
                    Ok((answer, _)) => answer,
                    Err(error) => Answer::Failed(error.to_string()),
                };
                let Offer { block, content, is_new, .. } = &*offer;
                let known = if *is_new {
                    Answer::Missing
                } else {
                    ask(Request::Confirm(*block), None).await
                };
                match known {
                    Answer::Missing => {
                        ask(Request::Put(*block, content.sums.clone()), Some(content)).await
                    }
                    answer => answer,
                }
            };
            if matches!(answer, Answer::Stored | Answer::NoRoom) {
                // The caller may have its quorum already.
                let _ = tell.send((node, matches!(answer, Answer::Stored)));
                return;
            }
            tracing::debug!(node = node.0, ?answer, "a node has not stored a block");
            if tell.is_closed() || Instant::now() >= offer.deadline {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn offer_here(self: &Arc<Self>, offer: Arc<Offer>) -> Answer {
        let stored = self.on_disk(move |me| {
            let is_here = !offer.is_new && me.store.confirm(&offer.block).is_ok();
            if is_here { Ok(()) } else { me.store.put(&offer.block, &offer.content) }
        });
        match stored.await {
            Ok(()) => Answer::Stored,
            Err(error) if error.is_out_of_room() => Answer::NoRoom,
            Err(error) => Answer::Failed(error.to_string()),
        }
    }

    /// Gets a block that this node lacks, from `aside`, another node or else the backup, and stores it. If the disk
    /// does not take it, it stays in memory for a while.
    pub async fn fetch(
        self: &Arc<Self>,
        block: Block,
        quorums: Quorums,
    ) -> Result<Content, BlockError> {
        let me = Arc::clone(self);
        self.on_runtime(async move {
            // The kernel reads ahead, so several requests need the same block at once.
            let _turn = me.fetch_locks[block.id.cast_unsigned() as usize % me.fetch_locks.len()]
                .lock()
                .await;
            if let Ok(content) = me.on_disk(move |me| me.store.read(&block)).await {
                return Ok(content);
            }
            let in_memory = me.unstored(&block);
            let was_in_memory = in_memory.is_some();
            let content = match in_memory {
                Some(content) => content,
                None => me.find(block, quorums).await?,
            };
            me.on_disk(move |me| {
                if let Err(error) = me.store.put(&block, &content)
                    && !was_in_memory
                {
                    tracing::debug!(%error, "a fetched block is only kept in memory");
                    me.keep_unstored(&block, content.clone());
                }
                Ok(content)
            })
            .await
        })
        .await
    }

    async fn find(self: &Arc<Self>, block: Block, quorums: Quorums) -> Result<Content, BlockError> {
        if let Some(content) = self.on_disk(move |me| Ok(me.store.read_aside(&block))).await? {
            return Ok(content);
        }
        let mut others = quorums.others.clone();
        let mut lacking = BTreeSet::from([self.me]);
        others.shuffle(&mut rand::rng());
        for node in others {
            match self.peer(node).ask(&Request::Get(block), None).await {
                Ok((_, Some(content))) if content.is_of(&block) => return Ok(content),
                Ok((Answer::Missing, _)) => _ = lacking.insert(node),
                Ok(_) | Err(_) => {}
            }
        }
        let from_backup = move |me: &Self| me.backup.get().map_or(Ok(None), |read| read(&block));
        // A quorum had the block when it was published, and any two quorums have a node in common.
        let is_on_no_node = quorums.voters.is_met(|node| lacking.contains(&node))
            || quorums.others.iter().all(|node| lacking.contains(node) || self.is_given_up(*node));
        match self.on_disk(from_backup).await {
            Ok(Some(content)) => Ok(content),
            Ok(None) | Err(BlockError::Backup { .. }) if !is_on_no_node => {
                Err(BlockError::Unreachable(block))
            }
            Ok(None) => Err(BlockError::Lost(block)),
            Err(error) => Err(error),
        }
    }

    /// The [`Self::progress`] of any node. `None`: it does not answer, or runs a version without blocks.
    pub async fn progress_of(self: &Arc<Self>, node: NodeId) -> Option<i64> {
        if node == self.me {
            return Some(self.progress.load(Ordering::Acquire));
        }
        let peer = self.peer(node);
        match self.runtime.spawn(async move { peer.ask(&Request::Progress, None).await }).await {
            Ok(Ok((Answer::Progress(number), _))) => Some(number),
            _ => None,
        }
    }
}
