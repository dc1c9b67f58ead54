//! Waits until this node has a quorum, a newer tree, or a block that the tree names.

use std::time::Duration;

use futures::executor::block_on;

use super::error::{FileError, Result};
use super::tables::{PieceId, Subject};
use super::tree::Tree;
use litefs_py_base::Position;
use litefs_py_blocks::{BlockError, BlockId, Quorums};
use litefs_py_commit::Announced;

/// How long a writer waits for this node to show the newest tree. Then it goes on with what the node has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the node is asked whether it has a quorum.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Tree {
    /// Works with any executor, because the node's runtime keeps the time.
    pub async fn sleep(&self, time: Duration) {
        let slept =
            self.databases.cluster().runtime().spawn(async move { tokio::time::sleep(time).await });
        if slept.await.is_err() {
            // The runtime has ended. Callers that wait in a loop must not spin until the process does.
            std::thread::sleep(time);
        }
    }

    /// Waits until a quorum answers, or the node has stopped. Rule 46: only the first waiter looks, so that many do not use
    /// up the processor.
    pub async fn until_quorum_or_stop(&self) {
        let _first = self.quorum_line.lock().await;
        while !self.databases.cluster().hears_majority() && !self.is_stopped() {
            self.sleep(QUORUM_POLL_INTERVAL).await;
        }
    }

    /// Waits until the tree has moved on from `seen`, but no longer than `timeout`.
    pub async fn until_changed(&self, seen: Position, timeout: Duration) {
        self.databases.visibility().until_at(&self.name, seen.txid.0 + 1, timeout).await;
    }

    /// The change that is about to come for this, and for how much longer it may be waited for.
    pub fn announced(&self, subject: Subject<'_>) -> Option<(Announced, Duration)> {
        self.databases.announced_changes().pending(subject.key())
    }

    /// Waits until this node shows all that was published before the call, if a quorum can say what that is.
    pub async fn catch_up(&self) {
        if self.databases.cluster().hears_majority() {
            self.databases.visibility().catch_up(&self.name, CATCH_UP_TIMEOUT).await;
        }
    }

    /// Fetches the block that an operation has missed, so that it can be repeated. Any other error is returned.
    /// `fetched`: the blocks that were fetched for this operation before.
    pub async fn fetch_missing(&self, error: FileError, fetched: &mut Vec<BlockId>) -> Result<()> {
        match error {
            FileError::Block(BlockError::Missing(block)) if !fetched.contains(&block.id) => {
                fetched.push(block.id);
                Ok(self.blocks.fetch(block, self.quorums()).await.map(drop)?)
            }
            error => Err(error),
        }
    }

    /// Reads a piece, and fetches its block if that is needed. Blocks.
    pub fn fetch_piece(&self, id: PieceId) -> Result<Vec<u8>> {
        let mut fetched = Vec::new();
        loop {
            match self.read(|tables| tables.pieces().read(id)) {
                Err(error) => block_on(self.fetch_missing(error, &mut fetched))?,
                piece => return piece,
            }
        }
    }

    pub fn quorums(&self) -> Quorums {
        let cluster = self.databases.cluster();
        Quorums { others: cluster.others(), voters: cluster.quorum_set() }
    }
}
