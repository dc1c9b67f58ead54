//! The calls with which a node gets and releases the cluster's write lock of one database, and asks who holds it.
//!
//! Before SQLite gets its write lock on any node, that node needs a cluster-wide lock for the database. The Raft leader
//! grants these locks from a table in its memory, the *arbiter*. A request carries a *ticket*, which identifies it so
//! that a repeated call keeps its place in the queue. [`LeaderCalls`] goes to the local arbiter directly if this node
//! leads.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::shared::Shared;
use crate::consensus::group::{GroupError, Leadership, unless_changed};
use crate::consensus::rpc::{
    LockAnswer, LockCall, LockTicket, Program, Progress, UnlockCall, WaitedForCall, WriterCall,
};
use crate::settings::{CALL_TIMEOUT, LOCK_CALL_TIME};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::Ticket;
use litefs_py_mesh::Call;

/// Remembers a leader that has not answered this node's request for the write lock.
///
/// This prevents two writers when a leader's daemon restarts:
///
/// 1. A program on the leader A holds the lock, and node B waits for it.
/// 2. A's daemon ends, but the program keeps writing. The new leader C cannot ask the absent daemon about its locks.
/// 3. B has noted here that A fell silent, and tells C ([`LeaderCalls::report_unresponsive_leader`]).
/// 4. C reserves the lock for A, until A's next daemon reports its locks, or the time allowed for a restart is up.
#[derive(Default)]
pub struct UnresponsiveLeader(Option<NodeId>);

impl UnresponsiveLeader {
    /// Records the result of a request to the node `asked`, which is `None` if no leader was known. `NotLeader` also
    /// stands for a call that got no answer. The first such node is remembered until any leader answers.
    pub fn note_answer(&mut self, asked: Option<NodeId>, answer: LockAnswer) {
        match answer {
            LockAnswer::Granted { .. } | LockAnswer::Waiting => self.0 = None,
            LockAnswer::NotLeader => self.0 = self.0.or(asked),
        }
    }

    /// The unresponsive leader, unless that is the present `leader`.
    pub fn other_than(&self, leader: NodeId) -> Option<NodeId> {
        self.0.filter(|silent| *silent != leader)
    }
}

/// Makes the calls about the write lock of one database.
pub struct LeaderCalls<'a> {
    shared: &'a Shared,
    name: &'a DatabaseName,
}

impl<'a> LeaderCalls<'a> {
    pub fn new(shared: &'a Shared, name: &'a DatabaseName) -> Self {
        Self { shared, name }
    }

    /// Asks the leader for the lock once. A call to another node is given up when `leadership` changes, and any failure
    /// is returned as `NotLeader`.
    pub async fn request_lock(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        term: u64,
        leader: NodeId,
        ticket: Ticket,
    ) -> LockAnswer {
        let database = self.name.clone();
        if leader == self.shared.group.own_id() {
            // The arbiter takes the id of the requesting node. That is this node, which is `leader` here.
            let arbiter = self.shared.arbiter();
            return arbiter.request(term, database, leader, ticket).await;
        }
        let request = LockTicket { term, database, ticket };
        let timeout = LOCK_CALL_TIME + CALL_TIMEOUT;
        let call =
            async { Ok(call_node::<LockCall>(self.shared, leader, &request, timeout).await) };
        match unless_changed(leadership, call).await {
            Ok(Some(answer)) => answer,
            Ok(None) | Err(_) => LockAnswer::NotLeader,
        }
    }

    /// Tells the new `leader` that this node was waiting for the lock when the previous leader, `silent`, stopped
    /// answering. Returns whether the caller may go on to request the lock, which is false only if `leader` says that
    /// it does not lead `term` yet.
    pub async fn report_unresponsive_leader(
        &self,
        term: u64,
        leader: NodeId,
        silent: NodeId,
    ) -> bool {
        if leader == self.shared.group.own_id() {
            // The arbiter reserves the lock for `silent`, and returns whether this node leads. On another node,
            // `WaitedForCall` below runs this same method.
            return self.shared.arbiter().keep_for_previous_leader(term, self.name, silent);
        }
        let request = (term, self.name.clone(), silent);
        let answer = call_node::<WaitedForCall>(self.shared, leader, &request, CALL_TIMEOUT).await;
        // In this call, `Waiting` means that the node does not lead yet. A failed call does not hold up the request
        // for the lock.
        let is_not_leading_yet = answer == Some(Progress::Waiting);
        !is_not_leading_yet
    }

    /// Asks the leader which other node has the lock, and that node which program holds it. Returns `None` if nobody on
    /// another node holds it, or a call fails.
    pub async fn ask_lock_holder(&self, leader: NodeId) -> Option<(NodeId, Program)> {
        // The answer to a `WriterCall` has two parts: `node`, which only the leader knows from its arbiter, and
        // `program`, the writer on the answering node. So ask the leader for the first, and that node for the second.
        let ask_for_writer =
            |node| call_node::<WriterCall>(self.shared, node, self.name, CALL_TIMEOUT);
        let holding_node = if leader == self.shared.group.own_id() {
            self.shared.arbiter().holder(self.name)?
        } else {
            let writer = ask_for_writer(leader).await?;
            // If the leader holds the lock itself, its answer has both parts.
            if writer.node == Some(leader) {
                return Some((leader, writer.program?));
            }
            writer.node?
        };
        if holding_node == self.shared.group.own_id() {
            return None;
        }
        Some((holding_node, ask_for_writer(holding_node).await?.program?))
    }
}

/// Releases a lock at the leader of `term` in the background, if that node still leads.
pub fn send_release(shared: &Arc<Shared>, name: &DatabaseName, term: u64, ticket: Ticket) {
    let leadership = *shared.group.leadership().borrow();
    let Some(leader) = leadership.leader else { return };
    if leadership.term != term {
        return;
    }
    let this = Arc::clone(shared);
    let database = name.clone();
    shared.runtime.spawn(async move {
        if leader == this.group.own_id() {
            this.arbiter().release(term, &database, leader, ticket);
        } else {
            let request = LockTicket { term, database, ticket };
            call_node::<UnlockCall>(&this, leader, &request, CALL_TIMEOUT).await;
        }
    });
}

/// Makes one call to another node. It logs a failure, and returns `None` for it.
async fn call_node<C: Call>(
    shared: &Shared,
    node: NodeId,
    request: &C::Request,
    limit: Duration,
) -> Option<C::Answer> {
    let answer = C::call(&*shared.group, node, request, limit).await;
    match &answer {
        Ok(_) => {}
        Err(GroupError::Encoding(error)) => {
            tracing::warn!(node = node.0, %error, "another node's answer cannot be read");
        }
        Err(error) => {
            tracing::debug!(node = node.0, %error, "a call about a lock was not answered");
        }
    }
    answer.ok()
}
