//! Changes and renews the primary's lease through the Raft leader.
//!
//! The node whose Consul-style *session* holds the *lease* runs the LiteFS primary. The lease is part of the Raft state
//! machine, so acquiring or ending it is a log entry. A renewal is not: the leader only confirms its leadership with a
//! quorum, and notes the time in memory.
//!
//! [`Litefs::propose`] and [`Litefs::renew`] can be called on any node, and forward the request to the leader. Their
//! `_here` counterparts are the leader's side.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};

use crate::calls::{ChangeCall, RenewCall, Renewal};
use crate::error::LeaseError;
use crate::node::Litefs;
use litefs_py_base::clock::unix_ms;
use litefs_py_logic::cluster::{Change, ChangeRefusal, LeaseChange, SessionEnd};
use litefs_py_mesh::Call;

/// The delay before a request to the leader is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Litefs {
    /// Returns the term in which this node leads the Raft group, or `None` if it does not lead or has not applied all
    /// entries of earlier terms yet.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        let leadership = *self.raft.leadership().borrow();
        (leadership.is_leader && leadership.first_entry_applied).then_some(leadership.term)
    }

    /// Changes the lease through the leader. Retries until `within` has passed. The inner result is the state machine's
    /// decision.
    ///
    /// # Errors
    /// The outcome is not known. The change may still be committed.
    pub(crate) async fn propose(
        &self,
        change: LeaseChange,
        within: Duration,
    ) -> Result<Result<(), ChangeRefusal>, LeaseError> {
        let on_this_node = |time_left| {
            let change = change.clone();
            async move {
                let proposed = timeout(time_left, self.propose_here(change)).await;
                proposed.unwrap_or(Err(LeaseError::Timeout(within)))
            }
            .boxed()
        };
        self.ask_leader::<ChangeCall>(&change, within, on_this_node).await
    }

    /// Sends the request to the leader, or calls `on_this_node` with the remaining time if this node is the leader. Retries
    /// until `within` has passed.
    async fn ask_leader<'a, C: Call>(
        &self,
        request: &C::Request,
        within: Duration,
        on_this_node: impl Fn(Duration) -> BoxFuture<'a, Result<C::Answer, LeaseError>>,
    ) -> Result<C::Answer, LeaseError> {
        let deadline = Instant::now() + within;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let leader = self.raft.leadership().borrow().leader;
            let outcome = match leader {
                None => Err(LeaseError::NoLeader),
                Some(leader) if leader == self.node_id => on_this_node(left).await,
                Some(leader) => {
                    C::call(&self.mesh, leader, request, left).await.map_err(LeaseError::Call)
                }
            };
            match outcome {
                Ok(answer) => return Ok(answer),
                Err(error) if Instant::now() + RETRY_DELAY >= deadline => return Err(error),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Proposes a change of the lease to the Raft log. This node must be the leader. The results are as for
    /// [`Self::propose`], except that a cluster of the other engine is reported as an error too.
    pub(crate) async fn propose_here(
        &self,
        change: LeaseChange,
    ) -> Result<Result<(), ChangeRefusal>, LeaseError> {
        // A cluster whose data belongs to the built-in engine must never have a LiteFS primary.
        if !self.cluster_admits_litefs() {
            return Err(ChangeRefusal::OtherEngine.into());
        }
        // Only a voter may take the lease. A node that was just demoted to a learner may not know that yet.
        if let LeaseChange::Acquire { node, .. } = &change
            && !self.raft.membership().borrow().voters.contains(node)
        {
            return Ok(Err(ChangeRefusal::NotChosen));
        }
        // This appends any change of the cluster's state to the log, and waits for its result.
        Ok(self.raft.change_registry(Change::Lease(change)).await?)
    }

    /// Renews a session through the leader. Returns false if the session has ended.
    ///
    /// # Errors
    /// No leader has answered in time.
    pub(crate) async fn renew(&self, session: &str, within: Duration) -> Result<bool, LeaseError> {
        let request = Renewal { session: session.to_owned() };
        self.ask_leader::<RenewCall>(&request, within, |left| {
            self.renew_here(session, left).boxed()
        })
        .await
    }

    /// Renews a session on the leader, and returns false if it has ended. A quorum must first confirm that this node
    /// still leads (Raft's read index), because another leader may have given the lease to another node.
    pub(crate) async fn renew_here(
        &self,
        session: &str,
        within: Duration,
    ) -> Result<bool, LeaseError> {
        let term = self.leading_term().ok_or(LeaseError::NotLeader)?;
        let read = self.raft.read_index(within).await?;
        let mut applied = self.raft.applied();
        // Apply the log up to the read index, so that the lease which is read below is the current one.
        let caught_up =
            applied.wait_for(|entry| entry.is_some_and(|entry| entry.index >= read.index));
        match timeout(within, caught_up).await {
            Ok(Ok(_)) => {}
            _ => return Err(LeaseError::LogNotApplied),
        }
        let state = self.raft.state();
        let holds = state.lease().holder().is_some_and(|holder| holder.session == session);
        if self.leading_term() != Some(term) {
            return Err(LeaseError::NotLeader);
        }
        if !holds {
            return Ok(false);
        }
        // This restarts the session's timeout. It returns false if the leader has already begun to end the session.
        Ok(self.local_lease.renewals.lock().renew(term, session, Instant::now()))
    }

    /// Ends this node's lease, if it has one, because LiteFS has exited or released it. `end` is the reason. Returns
    /// false if the leader did not answer in time, in which case the lease expires by itself.
    pub(crate) async fn end_session(self: &Arc<Self>, end: SessionEnd, within: Duration) -> bool {
        let state = self.raft.state();
        let Some(holder) = state.lease().holder().filter(|holder| holder.node == self.node_id)
        else {
            return true;
        };
        // A node that shuts down does not wait for a quorum that it cannot reach.
        let within = if self.is_retiring() && self.lacks_quorum() { RETRY_DELAY } else { within };
        let node = self.node_id;
        let session = holder.session.clone();
        let change = LeaseChange::End { node, session, end, now_ms: unix_ms() };
        let done = self.propose(change, within).await;
        if let Err(error) = &done {
            tracing::warn!(why = error.to_string(), "cannot release the lease; it will expire");
        }
        done.is_ok()
    }
}
