//! The methods of [`RaftNode`] that wait until this node is up to date, as a linearizable read has to.

use super::RaftNode;
use crate::RaftError;
use crate::endpoints::ReadIndexCall;
use crate::network::server::Services;
use futures::future::BoxFuture;
use litefs_py_base::EntryId;
use litefs_py_mesh::Call;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// While a node catches up, it waits this long for the read index before it asks again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failed request for the read index.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(200);

impl RaftNode {
    /// Returns an entry that is at least as late as all that were committed when this was called. This node asks the
    /// leader, and the leader asks a quorum. A read that sees that entry is linearizable.
    ///
    /// # Errors
    /// There is no leader or no quorum, or the answer took too long.
    pub fn read_index(&self, within: Duration) -> BoxFuture<'_, Result<EntryId, RaftError>> {
        Box::pin(async move {
            let deadline = Instant::now() + within;
            let request = async {
                if self.inner.leadership.borrow().is_leader {
                    let Services { read_index, witness_proxy: proxy, .. } = &*self.inner.services;
                    return read_index.read(&self.inner.raft, proxy).await;
                }
                let leader = self.leader().ok_or(RaftError::NoLeader)?;
                let left = deadline.saturating_duration_since(Instant::now());
                let answer = ReadIndexCall::call(&*self.inner.links, leader, &(), left).await;
                answer.map_err(|error| RaftError::Peer { node: leader, why: error.to_string() })
            };
            timeout(within, request).await.map_err(|_| RaftError::Timeout(within))?
        })
    }

    /// Waits until this node has applied everything that was committed when this was called, however long that takes.
    /// Returns the index that it has waited for.
    pub fn catch_up(&self) -> BoxFuture<'_, u64> {
        Box::pin(async move {
            let committed = loop {
                match self.read_index(CATCH_UP_TIMEOUT).await {
                    Ok(entry) => break entry.index,
                    Err(_) => tokio::time::sleep(CATCH_UP_RETRY_DELAY).await,
                }
            };
            self.until_applied(committed).await;
            committed
        })
    }

    /// Waits until [`Self::state`] has the entry with this index.
    pub async fn until_applied(&self, index: u64) {
        let mut applied = self.applied();
        // This cannot fail, because `self` has the sender.
        let _ = applied.wait_for(|entry| entry.is_some_and(|entry| entry.index >= index)).await;
    }
}
