//! How the Raft leader finds out who holds the cluster-wide write locks, after an election or the failure of a node.
//!
//! Each database has one such lock. The leader's [`Arbiter`] grants it to one node at a time, and keeps the holders in
//! a *table* ([`WriteLocks`]). The table is only in memory, so a new leader asks each node for a *report* of the locks
//! that it holds. A holder can also disappear, while its *daemon* (the litefs-py process) restarts, or for good:
//!
//! | Event | Method | What happens to the locks |
//! |---|---|---|
//! | This node is elected | [`Arbiter::begin_term`] | None is granted until all nodes have reported, or time is up. |
//! | The old leader restarts | [`Arbiter::keep_for_previous_leader`] | Those that it probably held are kept for it. |
//! | A node stays silent | [`Arbiter::handle_unreachable_node`] | They are freed at once. |
//! | A node's daemon ends | [`Arbiter::handle_daemon_exit`] | They are kept briefly for its next daemon. |
//! | That next daemon is up | [`Arbiter::node_returned`] | It reports which ones its open transactions still need. |
//!
//! A wrong guess loses no data, because the log refuses a transaction that is based on a stale state.
//!
//! A lock gets no new holder while a *proposal* (a transaction on its way into the log) for its database is undecided.
//! So the leader marks the proposals of a node that is gone as *orphaned*, and asks the log to refuse them.
//!
//! These fields of the [`Arbiter`], which every node has, are used here:
//!
//! - `leading` has the table and the undecided proposals of the term that this node leads. On a follower it is `None`.
//!   `with_table` calls a closure with that table, and then sends the grants and recalls (an [`Action`] each) that the
//!   closure returns. A *recall* tells a node to release a lock.
//! - `exited_at` says when each node's daemon ended, until the node is back. Followers keep it too, for their election.
//! - `restart_graces` says how long each node's locks wait for its next daemon.
//! - `local_holder` knows the locks that this node holds itself, and `group` makes the calls to the other nodes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::{Arbiter, LeaderTerm};
use crate::consensus::rpc::{HeldCall, LockTicket, RecallCall};
use crate::settings::{CALL_TIMEOUT, RECLAIM_TIME};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{
    Action, CRASH_RESTART_GRACE, PLANNED_RESTART_GRACE, Ticket, WriteLocks,
};
use litefs_py_mesh::Call;

/// How long a new leader waits for the reports before it begins to grant locks.
const REPORTS_WAIT: Duration = RECLAIM_TIME;

/// The timeout of the call for such a report. It is longer than that wait, so a late report still reaches the table.
const REPORT_TIMEOUT: Duration = REPORTS_WAIT.saturating_mul(2);

/// The timeout of the call for a restarted daemon's report. It is as long as a planned restart may take.
const RESTART_REPORT_TIMEOUT: Duration = PLANNED_RESTART_GRACE;

/// Why a node was asked to report its locks.
#[derive(Clone, Copy)]
enum ReportReason {
    NewTerm,
    DaemonRestarted,
}

impl Arbiter {
    /// Makes the table for a term that this node leads, and asks all nodes for their reports. It is called once this
    /// node has applied the first entry of that term, and with it all that earlier leaders have committed.
    pub(super) fn begin_term(self: &Arc<Self>, term: u64) {
        let others = self.group.others();
        let mut members: BTreeSet<NodeId> = others.iter().copied().collect();
        members.insert(self.group.own_id());
        let now = self.clock.now();
        let mut table = WriteLocks::new(term, members, now + REPORTS_WAIT);
        // The table has to know which nodes are restarting, to give their next daemons time to report.
        for (node, exited_at) in &*self.exited_at.lock() {
            table.handle_daemon_exit(*exited_at, *node, self.restart_grace(*node));
        }
        let own_locks = self.local_holder.upgrade().map_or_default(|holder| holder.held(term));
        let actions = {
            let mut leading = self.leading.lock();
            // Proposals may have reached this leader before it had a table. They too keep a lock from getting a new
            // holder.
            let proposals = self.take_early_proposals(term, now);
            for proposal in proposals.values() {
                table.proposal_started(&proposal.database);
            }
            let mut actions = table.note_first_entry_applied(now);
            // This node reports its own locks directly. The other nodes are asked below.
            actions.extend(table.handle_report(now, self.group.own_id(), &own_locks).actions);
            *leading = Some(LeaderTerm { term, table, waiting_calls: HashMap::new(), proposals });
            actions
        };
        self.perform(term, actions);
        let arbiter = Arc::clone(self);
        self.runtime.spawn(async move { arbiter.abandon_orphaned(term).await });
        for node in others {
            let arbiter = Arc::clone(self);
            self.runtime.spawn(async move { arbiter.collect_held_locks(term, node).await });
        }
    }

    /// Asks a node for its report of the locks that it holds from earlier leaders, and tells the table.
    async fn collect_held_locks(&self, term: u64, node: NodeId) {
        match HeldCall::call(&*self.group, node, &term, REPORT_TIMEOUT).await {
            Ok(locks) => self.handle_report(term, node, locks, ReportReason::NewTerm).await,
            // The node is dead or partitioned, so the locks that it had from earlier leaders are free. If it is alive
            // after all, the log still refuses a commit that it makes on a stale state. The node keeps the locks that it
            // got in this term, because a starting node can make calls before it can answer them.
            Err(error) => {
                tracing::debug!(node = node.0, %error, "a node did not report the locks that it holds");
                self.with_table(term, |table, now| table.stop_awaiting_report(now, node));
            }
        }
    }

    /// Gives the table the locks that a node reports to hold, and recalls those that the table does not let it keep.
    /// Each lock is named by its database and by the [`Ticket`], the id of the request for which it was granted.
    async fn handle_report(
        &self,
        term: u64,
        node: NodeId,
        reported: Vec<(DatabaseName, Ticket)>,
        reason: ReportReason,
    ) {
        let mut lost = Vec::new();
        self.with_table(term, |table, now| {
            let answer = match reason {
                ReportReason::NewTerm => table.handle_report(now, node, &reported),
                ReportReason::DaemonRestarted => {
                    table.handle_report_after_restart(now, node, &reported)
                }
            };
            lost = answer.lost;
            answer.actions
        });
        // Tell the node which locks it has lost. If the recall does not arrive and another node writes, the log refuses
        // this node's next commit, which is based on a stale state.
        for (database, ticket) in reported.into_iter().filter(|(name, _)| lost.contains(name)) {
            tracing::info!(node = node.0, %database, "a lock was not reclaimed");
            let request = LockTicket { term, database, ticket };
            if let Err(error) = RecallCall::call(&*self.group, node, &request, CALL_TIMEOUT).await {
                tracing::debug!(node = node.0, %error, "cannot tell a node that it has lost a lock");
            }
        }
    }

    /// Keeps a lock for the previous `leader`, which cannot report it while its daemon restarts:
    ///
    /// 1. A program on the leader A holds the lock, and node B waits for it.
    /// 2. A's daemon ends, and this node is elected.
    /// 3. B tells this node that it was waiting, which calls this method. So somebody held the lock, and unless another
    ///    node reports it, that was A. The lock stays with A until A's next daemon has reported, or its time is up.
    ///
    /// Returns false if this node does not lead `term`, or not yet.
    pub fn keep_for_previous_leader(
        &self,
        term: u64,
        database: &DatabaseName,
        leader: NodeId,
    ) -> bool {
        self.with_table(term, |table, now| {
            table.keep_for_previous_leader(now, database, leader);
            Vec::new()
        })
    }

    /// Frees the locks of a node that has been silent for too long, or is no longer a member.
    pub fn handle_unreachable_node(&self, node: NodeId) {
        self.exited_at.lock().remove(&node);
        self.handle_departure(node, WriteLocks::handle_unreachable_node);
    }

    /// Records that a node's daemon has ended. The node keeps its locks for its [`Self::restart_grace`], because the next
    /// daemon may start soon.
    pub fn handle_daemon_exit(&self, node: NodeId) {
        self.exited_at.lock().entry(node).or_insert_with(|| self.clock.now());
        let wait = self.restart_grace(node);
        self.handle_departure(node, |table, now, node| table.handle_daemon_exit(now, node, wait));
    }

    /// Sets how long a node's locks are kept for its next daemon. Zero means that no daemon can resume its
    /// applications.
    pub fn set_restart_grace(&self, node: NodeId, time: Duration) {
        self.restart_graces.lock().insert(node, time);
    }

    /// How long the locks of this node are kept after its daemon has ended.
    fn restart_grace(&self, node: NodeId) -> Duration {
        self.restart_graces.lock().get(&node).copied().unwrap_or(CRASH_RESTART_GRACE)
    }

    /// Records that a node is reachable again. If its previous daemon left locks behind, the next one is asked which of
    /// them its applications still use.
    pub fn node_returned(self: &Arc<Self>, node: NodeId) {
        self.exited_at.lock().remove(&node);
        let leading = self.leading.lock();
        let Some(leading) =
            leading.as_ref().filter(|leading| leading.table.awaits_restart_of(node))
        else {
            return;
        };
        let arbiter = Arc::clone(self);
        let term = leading.term;
        self.runtime.spawn(async move {
            match HeldCall::call(&*arbiter.group, node, &term, RESTART_REPORT_TIMEOUT).await {
                Ok(locks) => {
                    arbiter.handle_report(term, node, locks, ReportReason::DaemonRestarted).await;
                }
                Err(error) => tracing::debug!(
                    node = node.0,
                    %error,
                    "a node did not report the locks that it holds"
                ),
            }
        });
    }

    /// On the leader, tells the table by `step` that a node is gone, and marks the node's proposals as orphaned.
    fn handle_departure(
        &self,
        node: NodeId,
        step: impl FnOnce(&mut WriteLocks, Duration, NodeId) -> Vec<Action>,
    ) {
        let term = self.leading.lock().as_ref().map(|leading| leading.term);
        if let Some(term) = term {
            self.with_table(term, |table, now| step(table, now, node));
            self.orphan_proposals_of(node);
        }
    }
}
