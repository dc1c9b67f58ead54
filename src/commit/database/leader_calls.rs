//! The calls to other nodes that concern the cluster's write lock of one database.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::shared::Shared;
use crate::consensus::group::{Leadership, unless_changed};
use crate::consensus::rpc::{Answer, Program, Request};
use crate::settings::{CALL_TIMEOUT, LOCK_CALL_TIME};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::Ticket;

/// The leader that did not answer this node's last request for the write lock.
#[derive(Default)]
pub struct SilentLeader(Option<NodeId>);

impl SilentLeader {
    pub fn note_answer(&mut self, asked: Option<NodeId>, answer: &Answer) {
        match answer {
            Answer::Granted { .. } | Answer::Waiting => self.0 = None,
            _ => self.0 = self.0.or(asked),
        }
    }

    pub fn other_than(&self, leader: NodeId) -> Option<NodeId> {
        self.0.filter(|silent| *silent != leader)
    }
}

pub struct LeaderCalls<'a> {
    shared: &'a Shared,
    name: &'a DatabaseName,
}

impl<'a> LeaderCalls<'a> {
    pub fn new(shared: &'a Shared, name: &'a DatabaseName) -> Self {
        Self { shared, name }
    }

    /// Asks the leader for the lock once. A call to another node is given up when `leadership` changes.
    pub async fn request_lock(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        term: u64,
        leader: NodeId,
        ticket: Ticket,
    ) -> Answer {
        let database = self.name.clone();
        if leader == self.shared.group.me() {
            let arbiter = self.shared.arbiter();
            return arbiter.request(term, database, leader, ticket).await;
        }
        let request = Request::Lock { term, database, ticket };
        let call = ask(self.shared, leader, &request, LOCK_CALL_TIME + CALL_TIMEOUT);
        let call = async { Ok(call.await) };
        unless_changed(leadership, call).await.unwrap_or(Answer::NotLeader)
    }

    /// Tells the new leader that its predecessor `silent` died while this node waited for the lock. An application on
    /// that node may still hold the lock and go on writing. Returns false if `leader` does not lead yet.
    pub async fn report_silent_leader(&self, term: u64, leader: NodeId, silent: NodeId) -> bool {
        if leader == self.shared.group.me() {
            return self.shared.arbiter().was_waited_for(term, self.name, silent);
        }
        let request = Request::WaitedFor { term, database: self.name.clone(), leader: silent };
        ask(self.shared, leader, &request, CALL_TIMEOUT).await != Answer::Waiting
    }

    /// Asks the leader which other node has the lock, and that node which program holds it.
    pub async fn ask_who_writes(&self, leader: NodeId) -> Option<(NodeId, Program)> {
        let request = Request::Writer { database: self.name.clone() };
        let node = if leader == self.shared.group.me() {
            self.shared.arbiter().holder(self.name)?
        } else {
            match ask(self.shared, leader, &request, CALL_TIMEOUT).await {
                Answer::Writer { node: Some(node), program } if node == leader => {
                    return Some((node, program?));
                }
                Answer::Writer { node: Some(node), .. } => node,
                _ => return None,
            }
        };
        if node == self.shared.group.me() {
            return None;
        }
        match ask(self.shared, node, &request, CALL_TIMEOUT).await {
            Answer::Writer { program, .. } => Some((node, program?)),
            _ => None,
        }
    }
}

/// Releases a lock at the leader of `term`, if that node still leads.
pub fn tell_release(shared: &Arc<Shared>, name: &DatabaseName, term: u64, ticket: Ticket) {
    let now = *shared.group.leadership().borrow();
    let Some(leader) = now.leader.filter(|_| now.term == term) else { return };
    let me = Arc::clone(shared);
    let database = name.clone();
    shared.runtime.spawn(async move {
        if leader == me.group.me() {
            me.arbiter().release(term, &database, leader, ticket);
        } else {
            let request = Request::Unlock { term, database, ticket };
            ask(&me, leader, &request, CALL_TIMEOUT).await;
        }
    });
}

async fn ask(shared: &Shared, leader: NodeId, request: &Request, limit: Duration) -> Answer {
    let answer = match request.encode() {
        Ok(request) => shared.group.call(leader, request, limit).await,
        Err(error) => Err(error.into()),
    };
    match answer.map(|bytes| Answer::decode(&bytes)) {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => {
            tracing::warn!(leader = leader.0, %error, "another node's answer cannot be read");
            Answer::NotLeader
        }
        Err(error) => {
            tracing::debug!(leader = leader.0, %error, "the lock request was not answered");
            Answer::NotLeader
        }
    }
}
