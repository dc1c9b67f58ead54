//! The calls with which a node gets and releases the cluster's write lock of one database, and finds out who holds it.
//!
//! Before SQLite gets its write lock on any node, that node needs a cluster-wide lock for the database. The Raft leader
//! grants these locks from a table in its memory, the *arbiter*. A request carries a *ticket*, which identifies it so
//! that a repeated call keeps its place in the queue. [`super::steps`] makes these calls through [`LeaderCalls`], which
//! goes to the local arbiter directly if this node leads.
//!
//! The second half of this file identifies the program that holds the lock ([`LockHolder`]), on this node or another.
//! That is needed only for the status, and for the warning that an application finds its database locked.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::shared::Shared;
use crate::consensus::group::{GroupError, Leadership, unless_changed};
use crate::consensus::rpc::{
    Hold, LockAnswer, LockCall, Program, Progress, UnlockCall, WaitedForCall, WriterCall,
};
use crate::settings::{CALL_TIMEOUT, LOCK_CALL_TIME};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::Ticket;
use litefs_py_mesh::Call;

/// Remembers the leader that did not answer this node's last request for the write lock. If that leader has died, its
/// successor is told ([`LeaderCalls::report_silent_leader`]).
#[derive(Default)]
pub struct SilentLeader(Option<NodeId>);

impl SilentLeader {
    /// Records the result of a request to the node `asked`. `NotLeader` also stands for a call that got no answer.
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
        if leader == self.shared.group.me() {
            let arbiter = self.shared.arbiter();
            return arbiter.request(term, database, leader, ticket).await;
        }
        let request = Hold { term, database, ticket };
        let call = ask::<LockCall>(self.shared, leader, &request, LOCK_CALL_TIME + CALL_TIMEOUT);
        let call = async { Ok(call.await) };
        unless_changed(leadership, call).await.ok().flatten().unwrap_or(LockAnswer::NotLeader)
    }

    /// Tells the new leader that its predecessor `silent` died while this node waited for the lock. An application on
    /// that node may still hold the lock and go on writing. Returns false if `leader` does not lead yet.
    pub async fn report_silent_leader(&self, term: u64, leader: NodeId, silent: NodeId) -> bool {
        if leader == self.shared.group.me() {
            return self.shared.arbiter().was_waited_for(term, self.name, silent);
        }
        let request = (term, self.name.clone(), silent);
        ask::<WaitedForCall>(self.shared, leader, &request, CALL_TIMEOUT).await
            != Some(Progress::Waiting)
    }

    /// Asks the leader which other node has the lock, and that node which program holds it. Returns `None` if nobody on
    /// another node holds it, or a call fails.
    pub async fn ask_who_writes(&self, leader: NodeId) -> Option<(NodeId, Program)> {
        let writer_at = |node| ask::<WriterCall>(self.shared, node, self.name, CALL_TIMEOUT);
        let node = if leader == self.shared.group.me() {
            self.shared.arbiter().holder(self.name)?
        } else {
            let writer = writer_at(leader).await?;
            if writer.node == Some(leader) {
                return Some((leader, writer.program?));
            }
            writer.node?
        };
        if node == self.shared.group.me() {
            return None;
        }
        Some((node, writer_at(node).await?.program?))
    }
}

/// Releases a lock at the leader of `term` in the background, if that node still leads.
pub fn tell_release(shared: &Arc<Shared>, name: &DatabaseName, term: u64, ticket: Ticket) {
    let now = *shared.group.leadership().borrow();
    let Some(leader) = now.leader else { return };
    if now.term != term {
        return;
    }
    let me = Arc::clone(shared);
    let database = name.clone();
    shared.runtime.spawn(async move {
        if leader == me.group.me() {
            me.arbiter().release(term, &database, leader, ticket);
        } else {
            let request = Hold { term, database, ticket };
            ask::<UnlockCall>(&me, leader, &request, CALL_TIMEOUT).await;
        }
    });
}

/// Makes one call to another node. It logs a failure, and returns `None` for it.
async fn ask<C: Call>(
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
