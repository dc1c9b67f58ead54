//! Hands the lease over to another node, without losing an acknowledged write.
//!
//! LiteFS's own handoff loses writes under load, and often ends LiteFS. So nobody may write during
//! a switchover:
//!
//! 1. take LiteFS's HALT lock on every database of the primary,
//! 2. wait until the target has all transactions,
//! 3. hand the lease over, and wait until the target is primary,
//! 4. release the HALT locks. A HALT lock that expires blocks the replicas, so each one is
//!    released, whatever happened.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::error::HandoverError;
use super::messages::{HandOverCall, Handover, RemoteError, StatusCall};
use super::node::Litefs;
use super::positions::{LitefsStatus, Positions, holds_all_of};
use super::process::start::Start;
use litefs_py_base::engine::SwitchoverError;
use litefs_py_base::{NodeId, Position};
use litefs_py_logic::cluster::LeaseChange;
use litefs_py_mesh::{Call, PeerEventKind};

/// The longest time for which writers are blocked.
const WRITES_BLOCKED_MAX: Duration = Duration::from_secs(10);
/// How long one HALT lock may take. It waits for the present writer.
const HALT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long any other request to LiteFS may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the target may take to acquire the lease.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks whether the target has caught up, or has acquired the lease.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Litefs {
    /// Hands the lease over to `to`, or to the node with the most transactions. Can be called on
    /// any node. `asked`: who asked for it.
    ///
    /// # Errors
    /// The primary has not changed.
    pub async fn switch_over(
        self: &Arc<Self>,
        to: Option<NodeId>,
        asked: String,
        within: Duration,
    ) -> Result<NodeId, SwitchoverError> {
        let no_primary = || SwitchoverError::Unavailable("no node is primary".to_owned());
        let holder = self.raft.state().lease().holder().ok_or_else(no_primary)?.node;
        if holder == self.me {
            let done = self.hand_over(to, Some(asked), within).await;
            return done.map_err(|error| SwitchoverError::Unavailable(error.to_string()));
        }
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        let request = Handover { to, asked, within_ms };
        let answer =
            HandOverCall::call(&self.mesh, holder, &request, within + REQUEST_TIMEOUT).await;
        let done = answer.map_err(|error| SwitchoverError::Unavailable(error.to_string()))?;
        done.map_err(|RemoteError(why)| SwitchoverError::Unavailable(why))
    }

    /// Hands the lease over. This node must be primary.
    pub(super) async fn hand_over(
        self: &Arc<Self>,
        to: Option<NodeId>,
        asked: Option<String>,
        within: Duration,
    ) -> Result<NodeId, HandoverError> {
        let _guard = self.switchover.lock().await;
        let ours = self.client.status(REQUEST_TIMEOUT).await?;
        if !ours.primary {
            return Err(HandoverError::NotPrimary);
        }
        // Another node's promotion would make a migration fail here.
        if *self.process.start.lock() == Start::NeedsPrimary && !self.is_retiring() {
            return Err(HandoverError::Preparing(self.settings.name.clone()));
        }
        let (target, seen) = self.target(to, &ours.positions).await?;
        // From now on only the target can acquire the lease, once it is handed over.
        let choose = LeaseChange::Choose { node: target, asked: asked.clone() };
        self.propose(choose, REQUEST_TIMEOUT).await??;
        self.update_wal_indexes().await;
        let lock = i64::from(rand::random::<u32>());
        let mut halted = Vec::new();
        let within = within.min(WRITES_BLOCKED_MAX);
        let handed =
            timeout(within, self.halt_and_hand_over(&seen, target, lock, &mut halted)).await;
        let handed = handed.unwrap_or(Err(HandoverError::Timeout(within)));
        for name in &halted {
            if let Err(error) = self.client.unhalt(name, lock, REQUEST_TIMEOUT).await {
                tracing::warn!(database = name, %error, "cannot release a HALT lock; it will expire");
            }
        }
        if handed.is_err() && self.holds_lease() {
            // Otherwise the target could acquire the lease later.
            let back = LeaseChange::Choose { node: self.me, asked: None };
            if let Err(error) = self.propose(back, REQUEST_TIMEOUT).await {
                let why = error.to_string();
                tracing::warn!(why, "cannot take back the choice of the next primary");
            }
        }
        handed.map(|()| target)
    }

    pub(super) fn holds_lease(&self) -> bool {
        let state = self.raft.state();
        state.lease().holder().is_some_and(|holder| holder.node == self.me)
    }

    /// The node to hand over to: attached to this one, and with the fewest missing transactions
    /// (caught-up).
    async fn target(
        &self,
        to: Option<NodeId>,
        ours: &Positions,
    ) -> Result<(NodeId, LitefsStatus), HandoverError> {
        let membership = self.raft.membership().borrow().clone();
        if let Some(to) = to {
            let name = self.name_of(to);
            if !membership.voters.contains(&to) {
                return Err(HandoverError::NotVoter(name));
            }
            if to == self.me {
                return Err(HandoverError::AlreadyPrimary(name));
            }
            if self.mesh.peer_state(to) != Some(PeerEventKind::Up) {
                return Err(HandoverError::Unreachable(name));
            }
        }
        let answers = self.all_statuses().await;
        if let Some(to) = to.filter(|to| answers.get(to).is_some_and(|seen| seen.declines)) {
            return Err(HandoverError::Declines(self.name_of(to)));
        }
        let fits = |(id, seen): &(NodeId, LitefsStatus)| {
            *id != self.me
                && to.is_none_or(|to| to == *id)
                && membership.voters.contains(id)
                && seen.running
                && !seen.declines
                && seen.attached_to.as_deref() == Some(self.settings.name.as_str())
        };
        let lacks = |seen: &LitefsStatus| {
            let lack = |(name, at): (&String, &Position)| {
                let theirs = seen.positions.get(name).map_or(0, |position| position.txid.0);
                u128::from(at.txid.0.saturating_sub(theirs))
            };
            ours.iter().map(lack).sum::<u128>()
        };
        let attached = answers.into_iter().filter(fits);
        let best = attached.min_by_key(|(_, seen)| lacks(seen));
        best.ok_or_else(|| match to {
            Some(to) => HandoverError::NotAttached(self.name_of(to)),
            None => HandoverError::NoneAttached,
        })
    }

    /// Takes a HALT lock on each database that has none yet. Returns whether there was any.
    async fn halt_others(
        &self,
        lock: i64,
        positions: &mut Positions,
        halted: &mut Vec<String>,
    ) -> Result<bool, HandoverError> {
        let there = self.client.status(REQUEST_TIMEOUT).await?.positions;
        let mut any = false;
        for name in there.into_keys() {
            if positions.contains_key(&name) {
                continue;
            }
            any = true;
            // Record the name first, because the lock must be released even if LiteFS's answer is lost.
            halted.push(name.clone());
            let at = self.client.halt(&name, lock, HALT_TIMEOUT).await?;
            positions.insert(name, at);
        }
        Ok(any)
    }

    /// Waits until a node has all these transactions.
    async fn wait_until_caught_up(
        &self,
        target: NodeId,
        positions: &Positions,
    ) -> Result<(), HandoverError> {
        loop {
            let theirs: LitefsStatus =
                StatusCall::call(&self.mesh, target, &(), REQUEST_TIMEOUT).await?;
            // A LiteFS that answers slowly does not say to whom it is attached.
            let gone =
                !theirs.running || theirs.attached_to.is_some_and(|to| to != self.settings.name);
            if gone {
                return Err(HandoverError::Detached(self.name_of(target)));
            }
            if holds_all_of(&theirs.positions, positions) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn halt_and_hand_over(
        &self,
        seen: &LitefsStatus,
        target: NodeId,
        lock: i64,
        halted: &mut Vec<String>,
    ) -> Result<(), HandoverError> {
        let mut positions = Positions::new();
        // Repeat this, because an application may create a database in the meantime.
        while self.halt_others(lock, &mut positions, halted).await? {
            self.wait_until_caught_up(target, &positions).await?;
        }
        self.client.hand_over(&seen.litefs_id, REQUEST_TIMEOUT).await?;
        let begun = Instant::now();
        loop {
            let state = self.raft.state();
            if state.lease().holder().is_some_and(|holder| holder.node == target) {
                return Ok(());
            }
            if begun.elapsed() > ACQUIRE_TIMEOUT {
                return Err(HandoverError::NotAcquired(self.name_of(target)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
