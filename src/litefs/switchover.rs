//! Moves the role of LiteFS's primary to another node on purpose (a *switchover*), without losing an acknowledged write.
//!
//! The primary is the only node that takes writes, and holds the *lease* in the Raft log. An operator can ask for a
//! switchover. A node also asks for one to *promote* itself (`litefs.promote`, `litefs run -promote`), and a primary
//! does when it shuts down or becomes a learner.
//!
//! LiteFS's own handoff loses writes under load, and often makes LiteFS exit. So nobody may write during a switchover:
//!
//! 1. Choose a target that is *attached* to (replicating from) this primary, and record the choice in the log.
//! 2. Take LiteFS's HALT lock, which blocks all writers, on every database of the primary.
//! 3. Wait until the target has all transactions, by comparing *positions* (last transaction ids).
//! 4. Tell LiteFS to hand the lease over, and wait until the target holds it.
//! 5. Release the HALT locks. One that expires blocks the replicas, so each is released, whatever happened.
//!
//! [`Litefs`] is the supervisor of this node's LiteFS process. Its `client` calls that process's HTTP API, its `mesh`
//! reaches the other nodes, and its `switchover` mutex allows one switchover at a time.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::calls::{HandOverCall, Handover, RemoteError, StatusCall};
use super::error::HandoverError;
use super::node::Litefs;
use super::positions::{LitefsStatus, Positions, holds_all_of};
use super::process::application::BeforeExec;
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
    /// Moves the lease to `to`, or to the node with the most transactions, and returns the new primary. It can be
    /// called on any node, and forwards the request to the primary. `asked` says who requested it.
    ///
    /// # Errors
    /// The switchover was refused, or was not confirmed in time. In the second case the primary may still change.
    pub async fn switch_over(
        self: &Arc<Self>,
        to: Option<NodeId>,
        asked: String,
        within: Duration,
    ) -> Result<NodeId, SwitchoverError> {
        let no_primary = || SwitchoverError::Unavailable("no node is primary".to_owned());
        let holder = self.raft.state().lease().holder().ok_or_else(no_primary)?.node;
        if holder == self.node_id {
            let done = self.switch_over_as_primary(to, Some(asked), within).await;
            return done.map_err(|error| SwitchoverError::Unavailable(error.to_string()));
        }
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        let request = Handover { to, asked, within_ms };
        let answer =
            HandOverCall::call(&self.mesh, holder, &request, within + REQUEST_TIMEOUT).await;
        let done = answer.map_err(|error| SwitchoverError::Unavailable(error.to_string()))?;
        done.map_err(|RemoteError(why)| SwitchoverError::Unavailable(why))
    }

    /// Carries out steps 1 to 5 on the primary, and returns the new primary. The arguments are those of
    /// [`Self::switch_over`]. `asked` is `None` if the primary hands over because it shuts down.
    pub(super) async fn switch_over_as_primary(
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
        // This node has promoted itself to run migrations, which would fail if another node took over now. A node
        // that is shutting down (retiring) hands over all the same.
        if *self.process.before_exec.lock() == BeforeExec::NeedsPrimary && !self.is_retiring() {
            return Err(HandoverError::Preparing(self.settings.name.clone()));
        }
        // Step 1. From now on only the target can acquire the lease, once it is handed over.
        let (target, target_status) = self.choose_target(to, &ours.positions).await?;
        let choose = LeaseChange::Choose { node: target, requested_by: asked.clone() };
        self.propose(choose, REQUEST_TIMEOUT).await??;
        // This node is about to be a replica, on which the daemon has to keep the `-shm` files open, or
        // applications could die of SIGBUS (see `wal_indexes.rs`).
        self.open_or_close_shm_files().await;
        // Steps 2 to 4. LiteFS identifies a HALT lock by a number that its taker chooses.
        let lock_id = i64::from(rand::random::<u32>());
        let mut halted = Vec::new();
        let within = within.min(WRITES_BLOCKED_MAX);
        let handed =
            timeout(within, self.halt_and_pass_lease(&target_status, target, lock_id, &mut halted))
                .await;
        let handed = handed.unwrap_or(Err(HandoverError::Timeout(within)));
        // Step 5.
        for name in &halted {
            if let Err(error) = self.client.unhalt(name, lock_id, REQUEST_TIMEOUT).await {
                tracing::warn!(database = name, %error, "cannot release a HALT lock; it will expire");
            }
        }
        if handed.is_err() && self.holds_lease() {
            // The log still names the target as the next primary, so it could acquire the lease later. Undo that choice.
            let back = LeaseChange::Choose { node: self.node_id, requested_by: None };
            if let Err(error) = self.propose(back, REQUEST_TIMEOUT).await {
                let why = error.to_string();
                tracing::warn!(why, "cannot take back the choice of the next primary");
            }
        }
        handed.map(|()| target)
    }

    /// Whether the applied log names this node as the holder of the lease.
    pub(super) fn holds_lease(&self) -> bool {
        let state = self.raft.state();
        state.lease().holder().is_some_and(|holder| holder.node == self.node_id)
    }

    /// Chooses the node to hand over to, and returns it with its status. It is `to`, if that can be primary. Without
    /// `to`, it is the attached candidate that lacks the fewest of this node's transactions (`ours`).
    async fn choose_target(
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
            if to == self.node_id {
                return Err(HandoverError::AlreadyPrimary(name));
            }
            if self.mesh.peer_state(to) != Some(PeerEventKind::Up) {
                return Err(HandoverError::Unreachable(name));
            }
        }
        let answers = self.all_statuses().await;
        // A node declines if it has `litefs.candidate: false`.
        if let Some(to) = to.filter(|to| answers.get(to).is_some_and(|status| status.declines)) {
            return Err(HandoverError::Declines(self.name_of(to)));
        }
        let can_take_over = |(id, status): &(NodeId, LitefsStatus)| {
            *id != self.node_id
                && to.is_none_or(|to| to == *id)
                && membership.voters.contains(id)
                && status.running
                && !status.declines
                && status.attached_to.as_deref() == Some(self.settings.name.as_str())
        };
        let missing_transactions = |status: &LitefsStatus| {
            let missing_in_database = |(name, our_position): (&String, &Position)| {
                let their_txid = status.positions.get(name).map_or(0, |position| position.txid.0);
                u128::from(our_position.txid.0.saturating_sub(their_txid))
            };
            ours.iter().map(missing_in_database).sum::<u128>()
        };
        let attached = answers.into_iter().filter(can_take_over);
        let best = attached.min_by_key(|(_, status)| missing_transactions(status));
        best.ok_or_else(|| match to {
            Some(to) => HandoverError::NotAttached(self.name_of(to)),
            None => HandoverError::NoneAttached,
        })
    }

    /// Takes a HALT lock on each database that is not in `positions` yet, and adds it there and to `halted`. Returns
    /// whether there was such a database.
    async fn halt_remaining(
        &self,
        lock_id: i64,
        positions: &mut Positions,
        halted: &mut Vec<String>,
    ) -> Result<bool, HandoverError> {
        let databases = self.client.status(REQUEST_TIMEOUT).await?.positions;
        let mut has_halted_any = false;
        for name in databases.into_keys() {
            if positions.contains_key(&name) {
                continue;
            }
            has_halted_any = true;
            // Record the name first, because the lock must be released even if LiteFS's answer is lost.
            halted.push(name.clone());
            let final_position = self.client.halt(&name, lock_id, HALT_TIMEOUT).await?;
            positions.insert(name, final_position);
        }
        Ok(has_halted_any)
    }

    /// Waits until `target` has reached `positions` in all databases. Fails if it stops following this primary.
    async fn wait_until_caught_up(
        &self,
        target: NodeId,
        positions: &Positions,
    ) -> Result<(), HandoverError> {
        loop {
            let theirs: LitefsStatus =
                StatusCall::call(&self.mesh, target, &(), REQUEST_TIMEOUT).await?;
            // A LiteFS that answers slowly does not say to whom it is attached, so `None` is no reason to give up.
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

    /// Steps 2 to 4. The caller has to release the lock on each database in `halted`, even if this fails or is cancelled.
    async fn halt_and_pass_lease(
        &self,
        target_status: &LitefsStatus,
        target: NodeId,
        lock_id: i64,
        halted: &mut Vec<String>,
    ) -> Result<(), HandoverError> {
        let mut positions = Positions::new();
        // Repeat this, because an application may create a database in the meantime.
        while self.halt_remaining(lock_id, &mut positions, halted).await? {
            self.wait_until_caught_up(target, &positions).await?;
        }
        self.client.hand_over(&target_status.litefs_id, REQUEST_TIMEOUT).await?;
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
