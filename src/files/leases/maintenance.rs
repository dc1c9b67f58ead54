//! The background job that renews this node's *lease* on its file locks, and ends the leases of nodes that have died.
//!
//! Locks and leases are rows of the *tree*, the replicated SQLite database of all ordinary files, which stores node ids
//! as `i64`. Each renewal gives a lease a new number. Ending a lease frees all locks of its node.
//!
//! # Rules
//!
//! - **Locks under a grant need no lease.** A *grant* is the right of one node to run an application. While a node has
//!   it, its locks in that application's directory need no lease, so an idle application with a lock file causes no
//!   commits. If the application moves, its next grant frees those locks.
//! - **No lock outlives its node.** If a grant ends and no node takes the application over, the locks need a lease. Any
//!   node then begins one for them, so that it expires if their own node is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use super::Leases;
use crate::error::Result;
use crate::queue::ChangeKind;
use crate::tables::Tables;

/// A lease's row in the tree. Each renewal gives it a new number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseRow {
    node: i64,
    number: i64,
}

impl Leases {
    /// Renews this node's lease, begins one for each node that needs it, and ends those that are not renewed.
    ///
    /// `first_seen` is the job's state between rounds: when this node first saw each row.
    pub async fn maintain_leases(
        self: &Arc<Self>,
        first_seen: &mut BTreeMap<LeaseRow, Instant>,
    ) -> Result<()> {
        let round_began = (self.timing.clock)();
        // Without a quorum nobody could renew, so that time must not count against any lease.
        if !self.tree.databases.cluster().has_recent_quorum() {
            first_seen.clear();
            return Ok(());
        }
        // Release the locks that processes took on an earlier mount, if those processes have ended. No unlock will come
        // for them. The locks stay in the tree until the periodic writeback has published what was written under them.
        self.held.release(|_, holder| holder.has_ended());
        let (leases, missing_a_lease, own_locks) = self.tree.read(|tables| {
            let lockers: BTreeSet<_> = tables.locks().lockers()?.into_iter().collect();
            Ok((tables.leases().all()?, self.nodes_missing_a_lease(tables)?, lockers))
        })?;
        let rows: Vec<_> =
            leases.into_iter().map(|(node, number)| LeaseRow { node, number }).collect();

        // An idle node, which neither has nor needs a lease, commits nothing.
        let own_id = self.tree.node();
        let is_idle = self.held.matches_tree_without_lease(&own_locks)
            && !missing_a_lease.contains(&own_id)
            && rows.iter().all(|row| row.node != own_id);
        if is_idle {
            self.held.extend_trust_without_commit(round_began);
        } else {
            // This renews the lease, and deletes the rows of released locks.
            self.sync_locks().await?;
        }
        if missing_a_lease.iter().any(|node| *node != own_id) {
            self.begin_missing_leases().await?;
        }
        self.end_expired_leases(rows, first_seen).await
    }

    /// Returns the nodes that have a lock outside the directories whose grant they have.
    pub(super) fn nodes_with_leased_locks(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        let node_with_grant = |path: &[u8]| Some(self.tree.grant_of(path)?.node.0.cast_signed());
        tables.leases().nodes_with_leased_locks(node_with_grant)
    }

    /// Returns the nodes that need a lease, and have none.
    fn nodes_missing_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        let mut nodes = self.nodes_with_leased_locks(tables)?;
        for (node, _) in tables.leases().all()? {
            nodes.remove(&node);
        }
        Ok(nodes)
    }

    /// Begins a lease for each node that needs a new one, as after the end of its grant.
    async fn begin_missing_leases(self: &Arc<Self>) -> Result<()> {
        let this = Arc::clone(self);
        let begin = move |tables: &Tables<'_>| {
            let nodes = this.nodes_missing_a_lease(tables)?;
            nodes.into_iter().try_for_each(|node| tables.leases().renew(node))
        };
        self.queue.submit(ChangeKind::Locks, begin).await
    }

    /// Ends each lease whose row has stayed the same for too long.
    async fn end_expired_leases(
        &self,
        rows: Vec<LeaseRow>,
        first_seen: &mut BTreeMap<LeaseRow, Instant>,
    ) -> Result<()> {
        first_seen.retain(|row, _| rows.contains(row));
        for row in rows {
            let unchanged_for = first_seen.entry(row).or_insert_with(Instant::now).elapsed();
            if unchanged_for <= self.timing.ended_by_others_after() {
                continue;
            }
            // `end` does nothing if the lease was renewed meanwhile, and returns whether it has freed any locks.
            let LeaseRow { node, number } = row;
            let end = move |tables: &Tables<'_>| tables.leases().end(node, number);
            if self.queue.submit(ChangeKind::Locks, end).await? {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
