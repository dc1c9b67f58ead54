//! Puts a change of the replicated state into the log, from any node.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::endpoints::ProposeCall;
use super::peers::Peers;
use litefs_py_base::UpgradeUnfinished;
use litefs_py_base::applications::ApplicationError;
use litefs_py_logic::cluster::{Change, Refused};
use litefs_py_mesh::Call;
use litefs_py_raft::{ProposeError, RaftNode};

/// The delay before a retry while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why a change has not been made, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeFailure {
    #[error(transparent)]
    UpgradeUnfinished(#[from] UpgradeUnfinished),
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("no leader is known, so nothing was changed; try again when the cluster has a quorum")]
    NoLeader,
    #[error("no quorum has confirmed the change, which may still take effect: {0}")]
    Unconfirmed(String),
}

impl From<ChangeFailure> for ApplicationError {
    fn from(failure: ChangeFailure) -> Self {
        let why = failure.to_string();
        match failure {
            ChangeFailure::UpgradeUnfinished(_) | ChangeFailure::Refused(_) => Self::Refused(why),
            ChangeFailure::NoLeader | ChangeFailure::Unconfirmed(_) => Self::Unavailable(why),
        }
    }
}

/// On the leader: proposes a change, and returns an index at which it is applied.
pub(super) async fn propose_here(raft: &RaftNode, change: Change) -> Result<u64, ChangeFailure> {
    // A new leader may not have applied the entry that raised the version.
    let mut leadership = raft.leadership();
    let _stopped =
        leadership.wait_for(|now| !now.me_leading || now.first_entry_applied).await.is_err();
    match raft.change_registry(change).await {
        Ok(verdict) => Ok(verdict.map(|()| raft.state().applied().index)?),
        Err(ProposeError::NotLeader { .. }) => Err(ChangeFailure::NoLeader),
        Err(ProposeError::UpgradeUnfinished(why)) => Err(why.into()),
        Err(error) => Err(ChangeFailure::Unconfirmed(error.to_string())),
    }
}

impl Peers {
    /// Asks the leader to put a change into the log, at most once. Returns when this node has applied it, with an index at which
    /// it is applied. `feature` names the change in the message about an unfinished upgrade.
    pub async fn propose(
        &self,
        change: Change,
        feature: &str,
        timeout: Duration,
    ) -> Result<u64, ChangeFailure> {
        self.require(change.needed_version(), feature).await?;
        let deadline = Instant::now() + timeout;
        let late = |_| ChangeFailure::Unconfirmed(format!("no answer within {timeout:?}"));
        let index = loop {
            match timeout_at(deadline, self.propose_once(&change, timeout)).await.map_err(late)? {
                Err(ChangeFailure::NoLeader) if Instant::now() + 2 * RETRY_DELAY < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                outcome => break outcome?,
            }
        };
        timeout_at(deadline, self.raft.until_applied(index)).await.map_err(late)?;
        Ok(index)
    }

    /// Makes one attempt with the present leader. Only after `NoLeader` is it safe to try again.
    async fn propose_once(&self, change: &Change, timeout: Duration) -> Result<u64, ChangeFailure> {
        let leader = self.raft.leadership().borrow().leader;
        let leader = leader.filter(|leader| self.is_up(*leader)).ok_or(ChangeFailure::NoLeader)?;
        if leader == self.me() {
            return propose_here(&self.raft, change.clone()).await;
        }
        match ProposeCall::call(self, leader, change, timeout).await {
            Ok(outcome) => outcome,
            Err(why) if why.never_arrived() => Err(ChangeFailure::NoLeader),
            Err(why) => Err(ChangeFailure::Unconfirmed(why.to_string())),
        }
    }
}
