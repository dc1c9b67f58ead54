//! The leader's handling of a transaction that changes the page size of a database.
//!
//! The state machine accepts only transactions with the page size that it knows. So the leader first proposes an entry
//! that changes that size ([`Change::Resize`]). If the transaction then never arrives, the next one changes the size
//! back in the same way.

use std::time::Duration;

use tokio::time::timeout;

use super::group::NodeGroup;
use litefs_py_commit::peers::GroupError;
use litefs_py_logic::cluster::{Change, Commit, Resize};
use litefs_py_raft::RaftNode;

/// How long the leader waits until it has applied the transaction's base.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeGroup {
    /// On the leader: proposes a change of the page size, if a transaction's page size differs from its database's.
    ///
    /// The state machine accepts only transactions with the page size that it knows, so [`Change::Resize`] has to come first.
    /// If the transaction then never arrives, the next one changes the size back in the same way.
    pub(super) async fn resize_for(
        &self,
        raft: &RaftNode,
        commit: &Commit,
    ) -> Result<(), GroupError> {
        // This is `None` if the page size stays, and otherwise says whether the database is at the transaction's base.
        let is_due = |raft: &RaftNode| {
            let state = raft.state();
            let present = state.database(&commit.database)?;
            let is_resized = present.page_size != commit.page_size;
            is_resized.then_some(present.position == commit.base)
        };
        let mut applied = raft.applied();
        let reached =
            async { while is_due(raft) == Some(false) && applied.changed().await.is_ok() {} };
        // After the timeout, the log refuses a transaction whose base does not match.
        let _ = timeout(APPLY_TIMEOUT, reached).await;
        if is_due(raft) != Some(true) {
            return Ok(());
        }
        let Some(incarnation) = commit.incarnation else { return Ok(()) };
        let database = commit.database.clone();
        let base = commit.base;
        let page_size = commit.page_size;
        let resize = Resize { database, incarnation, base, page_size };
        let changed = raft.change_registry(Change::Resize(resize)).await;
        // If the database has changed since, the log refuses the transaction.
        Ok(changed.map(drop)?)
    }
}
