//! On the leader: prepares the log for a transaction that changes the page size of its database.
//!
//! The state machine accepts only transactions with the page size that it knows, so [`Change::Resize`] has to come
//! first. If the transaction then never arrives, the next one changes the size back in the same way.

use std::time::Duration;

use tokio::time::timeout;

use litefs_py_commit::peers::GroupError;
use litefs_py_logic::cluster::{Change, Commit, Resize};
use litefs_py_raft::RaftNode;

/// How long the leader waits to apply the entries that a transaction with another page size builds on.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a transaction needs a resize, by the applied state.
#[derive(PartialEq, Eq)]
enum ResizeNeed {
    NotNeeded,
    /// The page sizes differ, and the database is at `commit.base`, the position on which the transaction builds.
    AtBase,
    /// The page sizes differ, and the database is at another position.
    NotAtBase,
}

fn resize_need(raft: &RaftNode, commit: &Commit) -> ResizeNeed {
    let state = raft.state();
    match state.database(&commit.database) {
        None => ResizeNeed::NotNeeded,
        Some(database) if database.page_size == commit.page_size => ResizeNeed::NotNeeded,
        Some(database) if database.position == commit.base => ResizeNeed::AtBase,
        Some(_) => ResizeNeed::NotAtBase,
    }
}

/// Proposes a change of the page size, if the transaction's page size differs from its database's.
pub async fn resize_for(raft: &RaftNode, commit: &Commit) -> Result<(), GroupError> {
    // The previous transaction may still be on its way through the log, so wait briefly for it.
    let mut applied = raft.applied();
    let base_reached = async {
        while resize_need(raft, commit) == ResizeNeed::NotAtBase && applied.changed().await.is_ok()
        {
        }
    };
    // A timeout needs no handling, because the log refuses a transaction whose base does not match.
    let _ = timeout(APPLY_TIMEOUT, base_reached).await;
    if resize_need(raft, commit) != ResizeNeed::AtBase {
        return Ok(());
    }
    // A database without an incarnation is only created by this transaction, so there is nothing to resize.
    let Some(incarnation) = commit.incarnation else { return Ok(()) };
    let database = commit.database.clone();
    let base = commit.base;
    let page_size = commit.page_size;
    let resize = Resize { database, incarnation, base, page_size };
    let changed = raft.change_registry(Change::SetPageSize(resize)).await;
    // `drop` ignores a refusal of the resize. The database has changed then, and the log refuses the transaction
    // too.
    Ok(changed.map(drop)?)
}
