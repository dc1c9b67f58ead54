//! Brings back the application that an addition has stopped, if the cluster has taken that addition back. The command does
//! this, or `app serve` if the command has died.

use crate::cluster::{Cluster, STOP_TIMEOUT};
use crate::definition::{StoredWayBack, Successor};
use crate::error::Error;
use crate::removal::await_removal;
use litefs_py_base::releases::ReleaseOutcome;

/// Does what an earlier addition on this machine has left undone.
pub fn settle_earlier(cluster: &Cluster<'_>) -> Result<(), Error> {
    StoredWayBack::take(&cluster.installation())?.map_or(Ok(()), |stored| settle(cluster, stored))
}

/// Does nothing while the addition is under way.
pub fn settle(cluster: &Cluster<'_>, stored: StoredWayBack) -> Result<(), Error> {
    let name = cluster.name;
    let way_back = &stored.way_back;
    cluster.barrier()?;
    let history = cluster.history()?;
    if history.operation.is_some() {
        return Ok(());
    }
    let approval = cluster.approval()?;
    let is_taken_back = history
        .numbered(way_back.release)
        .is_some_and(|it| it.outcome == ReleaseOutcome::TakenBack);
    if !is_taken_back || approval.as_ref().is_some_and(|it| it.definition.is_some()) {
        return Ok(stored.remove()?);
    }
    let was_approved = approval.is_some_and(|it| it.revision > way_back.revision);
    let successor = if was_approved { Successor::Removed } else { Successor::None };
    if successor == Successor::Removed {
        cluster
            .observer
            .tell(&format!("{name} does not work as it did before, so it is removed again"));
        cluster.wait("the stop", STOP_TIMEOUT, |_, one| one.is_none_or(|it| it.node.is_none()))?;
        await_removal(cluster)?;
    }
    if way_back.revive(name, successor)? {
        cluster.observer.tell(&format!("{name} runs again as it did before"));
    }
    // Otherwise a repetition of the command overwrites the copies.
    if successor == Successor::Removed
        && let Some(kept) = way_back.clear_mount()?
    {
        cluster.observer.tell(&format!("what it has written meanwhile is in {}", kept.display()));
    }
    Ok(stored.remove()?)
}
