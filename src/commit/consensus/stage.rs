//! Sends a large transaction to the other nodes as a file, before it is proposed to the Raft log.
//!
//! Such a transaction is *staged*: its log entry has only the hash and the length of the file. A node that meets the
//! entry without the file has to fetch it before it takes any later entry, and so holds up all databases. So the
//! proposer first asks the other nodes to fetch the file from it ([`StagedPayload::distribute`]). Each answers `Waiting`
//! until it has the file, and is asked again. Only the leader has to get the file before the proposal.
//! So to *send* the file, here, is to ask a node to fetch it, and to wait for that.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use super::group::{GroupError, SharedGroup, unless_changed};
use super::rpc::{Progress, StageCall};
use crate::settings::CALL_TIMEOUT;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Payload;
use litefs_py_mesh::Call;

/// How long a new leader may take to fetch a file that is proposed to it.
pub(crate) const STAGING_TIMEOUT: Duration = Duration::from_mins(1);

/// The delay before the leader is asked again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How often a transfer to a follower is tried, and the delay between tries. A node that does not take the file falls
/// behind, and the others continue.
const TRIES_MAX: u32 = 5;
const PAUSE_BETWEEN_TRIES: Duration = Duration::from_millis(500);

/// Identifies the staged file of a transaction.
#[derive(Debug, Clone, Copy)]
pub struct StagedPayload {
    sha256: [u8; 32],
    len: u64,
}

impl StagedPayload {
    /// Returns `None` if the transaction travels inside its log entry.
    pub fn from_payload(payload: &Payload) -> Option<Self> {
        match *payload {
            Payload::Staged { sha256, len } => Some(Self { sha256, len }),
            Payload::Inline(_) => None,
        }
    }

    /// Postpones the removal of this node's file. A staged file that no log entry names is removed after a while.
    pub fn postpone_removal(self, group: &SharedGroup) {
        group.keep_staged(self.sha256, self.len);
    }

    /// Asks `node` to fetch the file, and tries again a few times if that fails.
    ///
    /// # Errors
    /// The node cannot be reached, or cannot store the file.
    pub async fn send_with_retries(
        self,
        group: &SharedGroup,
        node: NodeId,
    ) -> Result<(), GroupError> {
        for _ in 1..TRIES_MAX {
            if self.send_once(group, node).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(PAUSE_BETWEEN_TRIES).await;
        }
        self.send_once(group, node).await
    }

    /// Asks `node` to fetch the file, and waits until it has it. This needs no timeout, because the node reports an error
    /// if its fetch makes no progress.
    async fn send_once(self, group: &SharedGroup, node: NodeId) -> Result<(), GroupError> {
        while self.poll_fetch(group, node).await? == Progress::Waiting {}
        Ok(())
    }

    /// Sends the file to the other nodes, and then makes sure that the leader has it. The result and `silence_max` are
    /// those of that second step ([`Self::send_to_leader`]).
    pub async fn distribute(self, group: &SharedGroup, silence_max: Duration) -> bool {
        // A failure here is not fatal: a follower that lacks the file fetches it when it gets the log entry.
        self.send_to_all(group).await;
        self.send_to_leader(group, silence_max).await
    }

    /// Sends the file to all reachable nodes. Once a quorum has it, the slower nodes get as long again as the quorum
    /// took. This also returns when all transfers have ended, with or without a quorum.
    async fn send_to_all(self, group: &SharedGroup) {
        // A transfer yields its node if it succeeds, and `None` if it fails.
        let send = async |node: NodeId| self.send_once(group, node).await.ok().map(|()| node);
        let began = Instant::now();
        let quorum = group.write_quorum_set();
        let reachable = group.others().into_iter().filter(|node| group.can_reach(*node));
        let mut transfers: FuturesUnordered<_> = reachable.map(send).collect();
        let mut holders = BTreeSet::from([group.own_id()]);
        while !quorum.is_met(|node| holders.contains(&node)) {
            let Some(new_holder) = transfers.next().await else { return };
            holders.extend(new_holder);
        }
        // `count` only serves to drive the remaining transfers to their ends.
        let _ = timeout(began.elapsed(), transfers.count()).await;
    }

    /// Makes one call that starts the node's fetch, or waits a while for the running one.
    async fn poll_fetch(self, group: &SharedGroup, node: NodeId) -> Result<Progress, GroupError> {
        // A large file takes long to send, and must not be removed here meanwhile.
        self.postpone_removal(group);
        StageCall::call(&**group, node, &(self.sha256, self.len), CALL_TIMEOUT).await
    }

    /// Asks the current leader to fetch the file, and returns true when it has it. Returns false if no leader has
    /// reported progress for `silence_max`.
    pub async fn send_to_leader(self, group: &SharedGroup, silence_max: Duration) -> bool {
        let mut deadline = Instant::now() + silence_max;
        let mut leadership = group.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            if leader == Some(group.own_id()) {
                return true;
            }
            // Without a leader, there is nothing to retry before the leadership changes.
            let mut retry_at = deadline;
            if let Some(leader) = leader {
                let call = self.poll_fetch(group, leader);
                // The call fails if another leader is elected meanwhile.
                let call = unless_changed(&mut leadership, call);
                let Ok(answer) = timeout_at(deadline, call).await else { return false };
                match answer {
                    Ok(Progress::Done) => return true,
                    Ok(Progress::Waiting) => {
                        deadline = Instant::now() + silence_max;
                        continue;
                    }
                    Err(error) => {
                        tracing::debug!(leader = leader.0, %error, "a file was not staged");
                        retry_at = deadline.min(Instant::now() + RETRY_DELAY);
                    }
                }
            }
            let _changed_or_elapsed = timeout_at(retry_at, leadership.changed()).await;
            if Instant::now() >= deadline {
                return false;
            }
        }
    }
}
