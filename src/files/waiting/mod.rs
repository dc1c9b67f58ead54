//! The methods of [`Tree`] (this node's access to the replicated database of all ordinary files) that concern the other
//! nodes. They wait for a quorum, for a newer tree, or for a *block* of a large file that has to be fetched.
//!
//! [`verdict`] keeps a program's call waiting until the cluster has decided on its change.

mod verdict;

use std::time::Duration;

use futures::executor::block_on;

use super::error::{FileError, Result};
use super::tables::{PieceId, Subject};
use super::tree::Tree;
use litefs_py_base::Position;
use litefs_py_blocks::{BlockError, BlockId, FetchSources};
use litefs_py_commit::TreeChange;
pub use verdict::{VerdictWait, calling_thread, on_behalf_of};

/// How long a writer waits for this node to apply the newest commits of the tree. Then it goes on with what the node
/// has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the node is asked whether it has a quorum.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Tree {
    /// Sleeps on any executor, by a timer of the node's runtime.
    pub async fn sleep(&self, time: Duration) {
        let slept =
            self.databases.cluster().runtime().spawn(async move { tokio::time::sleep(time).await });
        if slept.await.is_err() {
            // The runtime has ended. Callers that wait in a loop must not spin until the process does.
            std::thread::sleep(time);
        }
    }

    /// Waits until a quorum answers, or the node has stopped. Only the first waiter polls, so that many do not use up
    /// the processor.
    pub async fn until_quorum_or_stop(&self) {
        let _first = self.quorum_waiters.lock().await;
        while !self.databases.cluster().has_recent_quorum() && !self.is_stopped() {
            self.sleep(QUORUM_POLL_INTERVAL).await;
        }
    }

    /// Waits until the tree has moved on from `seen`, but no longer than `timeout`.
    pub async fn until_changed(&self, seen: Position, timeout: Duration) {
        self.databases
            .visibility()
            .try_until_shows_txid(&self.name, seen.txid.0 + 1, timeout)
            .await;
    }

    /// A node announces a change to the others before they can see it, so that their readers wait for it. This returns
    /// such a change of `subject` (a name or an entry) that has not been applied here yet, and how long a reader may
    /// still wait.
    pub fn announced(&self, subject: Subject<'_>) -> Option<(TreeChange, Duration)> {
        self.databases.announced_changes().awaited_change(subject.key())
    }

    /// Waits until this node has applied all that was committed to the tree before the call. Without a quorum, nobody
    /// can say what that is, so it returns at once.
    pub async fn catch_up(&self) {
        if self.databases.cluster().has_recent_quorum() {
            self.databases.visibility().try_barrier_of(&self.name, CATCH_UP_TIMEOUT).await;
        }
    }

    /// If `error` says that a block is missing, fetches that block, so that the operation can be repeated. Any other
    /// error is returned. `fetched` lists the blocks that were fetched for this operation, and none is fetched twice.
    pub async fn fetch_block_or_fail(
        &self,
        error: FileError,
        fetched: &mut Vec<BlockId>,
    ) -> Result<()> {
        match error {
            FileError::Block(BlockError::Missing(block)) if !fetched.contains(&block.id) => {
                fetched.push(block.id);
                Ok(self.blocks.fetch(block, self.quorums()).await.map(drop)?)
            }
            error => Err(error),
        }
    }

    /// Reads a piece (64 KiB of a file), and fetches its block if that is needed. Blocks the calling thread.
    pub fn fetch_piece(&self, id: PieceId) -> Result<Vec<u8>> {
        let mut fetched = Vec::new();
        loop {
            match self.read(|tables| tables.pieces().read(id)) {
                Err(error) => block_on(self.fetch_block_or_fail(error, &mut fetched))?,
                piece => return piece,
            }
        }
    }

    /// Returns the nodes that a fetch can ask.
    pub fn quorums(&self) -> FetchSources {
        let cluster = self.databases.cluster();
        FetchSources { others: cluster.others(), voters: cluster.quorum_set() }
    }
}
