//! How the [`Arbiter`], the leader's keeper of the cluster-wide write locks, tracks the transactions that are *in
//! flight*: proposed, and not applied yet.
//!
//! No lock of a database is granted while one of its transactions is in flight, because the new holder would begin on a
//! stale state. So a proposal must not stay undecided. Its proposer repeats it until the log has decided it. If the
//! proposer dies, the proposal is *orphaned*, and the leader proposes [`Command::Abandon`] in its place. If the
//! transaction is in the log already, it comes before the abandon entry, and so still counts. Otherwise the log refuses
//! it from then on.
//!
//! The arbiter's field `leading` is `Some` only once this leader has applied the first entry of its term. It has the
//! `proposals` in flight, and the `table` of locks, which is told when each starts and finishes. A proposal goes
//! through these steps:
//!
//! 1. [`Arbiter::propose`] counts it as in flight, and passes it to Raft (`group`). While `leading` is not set yet, it
//!    is noted in `early_proposals`, from which `take_early_proposals` later fills `leading`.
//! 2. `abandon_orphaned` abandons it if it is not repeated in time, or if `orphan_proposals_of` says that its node is
//!    gone.
//! 3. [`Arbiter::proposal_finished`] runs when its entry or the abandon entry is applied. The table may then grant a
//!    lock or ask a node to return one, and `perform` sends those messages.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::timeout;

use super::Arbiter;
use crate::consensus::contact::SILENCE_MAX;
use crate::consensus::group::GroupError;
use litefs_py_base::{DatabaseName, NodeId, TransactionId};
use litefs_py_logic::cluster::{Command, WriteLocks};

/// How often the leader looks for orphaned proposals, in order to abandon them.
pub(super) const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// While a quorum answers, a proposer repeats its proposal every second. After this much silence the proposal is
/// *orphaned*. This covers a proposer that has died and restarted before the leader noticed that it was gone.
pub(super) const ORPHANED_AFTER: Duration = Duration::from_secs(5);

/// A proposal that arrived before this leader had applied the first entry of `term`.
pub(super) struct EarlyProposal {
    term: u64,
    database: DatabaseName,
}

/// A transaction that is in the log, or on its way there, and not applied yet.
pub(super) struct InFlight {
    pub database: DatabaseName,
    /// When it was last proposed. It is `None` if its node is gone, which makes it orphaned at once.
    last_proposed: Option<Duration>,
}

impl Arbiter {
    /// Proposes a command to this node's log, if it leads `term`. Returns when the command is queued.
    ///
    /// # Errors
    /// Raft did not accept the command.
    pub async fn propose(&self, term: u64, command: Command) -> Result<(), GroupError> {
        let id = command.id();
        // Only a command with one transaction is tracked. After any other, a writer may begin on a stale state. That is
        // still safe, because the log refuses a transaction that does not build on the database's newest state.
        if let Some(commit) = command.single_commit() {
            self.proposal_started(term, id, &commit.database);
        }
        let queued = self.group.propose_here(term, command).await;
        if queued.is_err() {
            self.proposal_finished(id);
        }
        queued
    }

    /// Counts a transaction as in flight. If it is counted already, only its orphan timeout starts over. If `term` has no
    /// table yet, the transaction is kept in `early_proposals`.
    fn proposal_started(&self, term: u64, id: TransactionId, database: &DatabaseName) {
        let last_proposed = Some(self.clock.now());
        let mut leading = self.leading.lock();
        let Some(leading) = leading.as_mut().filter(|leading| leading.term == term) else {
            self.early_proposals
                .lock()
                .insert(id, EarlyProposal { term, database: database.clone() });
            return;
        };
        let proposal = InFlight { database: database.clone(), last_proposed };
        if leading.proposals.insert(id, proposal).is_none() {
            leading.table.proposal_started(database);
        }
    }

    /// Stops counting a transaction as in flight, because it was applied or never will be.
    pub fn proposal_finished(&self, id: TransactionId) {
        let now = self.clock.now();
        let mut term_and_actions = None;
        {
            let mut leading = self.leading.lock();
            self.early_proposals.lock().remove(&id);
            if let Some(leading) = leading.as_mut()
                && let Some(InFlight { database, .. }) = leading.proposals.remove(&id)
            {
                let step = |table: &mut WriteLocks| table.proposal_finished(now, &database);
                term_and_actions = Some((leading.term, self.step_locked(&mut leading.table, step)));
            }
        }
        if let Some((term, actions)) = term_and_actions {
            self.perform(term, actions);
        }
    }

    /// Takes the proposals that reached this leader before it had a lock table for `term`. They are in flight too.
    pub(super) fn take_early_proposals(
        &self,
        term: u64,
        now: Duration,
    ) -> HashMap<TransactionId, InFlight> {
        let early = std::mem::take(&mut *self.early_proposals.lock());
        let early = early.into_iter().filter(|(_, proposal)| proposal.term == term);
        let in_flight = |database| InFlight { database, last_proposed: Some(now) };
        early.map(|(id, proposal)| (id, in_flight(proposal.database))).collect()
    }

    /// Marks the proposals of a node that is gone as orphaned, so that they are abandoned at once.
    pub(super) fn orphan_proposals_of(&self, node: NodeId) {
        if let Some(leading) = self.leading.lock().as_mut() {
            for (_, proposal) in leading.proposals.iter_mut().filter(|(id, _)| id.node == node) {
                proposal.last_proposed = None;
            }
        }
        self.node_departed.notify_one();
    }

    /// Abandons orphaned proposals for as long as this node leads `term`.
    pub(super) async fn abandon_orphaned(&self, term: u64) {
        loop {
            let _either = timeout(ORPHAN_CHECK_INTERVAL, self.node_departed.notified()).await;
            let Some(ids) = self.orphaned_proposals(term) else { return };
            for id in ids {
                tracing::info!(%id, "abandoning an orphaned proposal");
                match self.group.propose_here(term, Command::Abandon { id }).await {
                    Ok(()) => self.restart_orphan_timeout(id),
                    Err(error) => tracing::debug!(%id, %error, "cannot abandon the proposal yet"),
                }
            }
        }
    }

    /// Restarts the timeout of a proposal, after its abandon entry was proposed.
    fn restart_orphan_timeout(&self, id: TransactionId) {
        let now = self.clock.now();
        let mut leading = self.leading.lock();
        let proposal = leading.as_mut().and_then(|leading| leading.proposals.get_mut(&id));
        if let Some(proposal) = proposal {
            proposal.last_proposed = Some(now);
        }
    }

    /// Lists the proposals that are orphaned now, or restarts all timeouts if there is no quorum. Returns `None` if this
    /// node no longer leads `term`.
    pub(super) fn orphaned_proposals(&self, term: u64) -> Option<Vec<TransactionId>> {
        let now = self.clock.now();
        let has_quorum = self.group.time_without_quorum_contact() < SILENCE_MAX;
        let mut leading = self.leading.lock();
        let leading = leading.as_mut().filter(|leading| leading.term == term)?;
        if !has_quorum {
            // Without a quorum, live proposers stop repeating too, and no abandon entry could be committed. So nothing
            // counts as orphaned, and the timeouts start over.
            for proposal in leading.proposals.values_mut() {
                if let Some(last_proposed) = &mut proposal.last_proposed {
                    *last_proposed = now;
                }
            }
            return Some(Vec::new());
        }
        let is_orphaned = |proposal: &InFlight| {
            proposal.last_proposed.is_none_or(|last| now.saturating_sub(last) >= ORPHANED_AFTER)
        };
        let orphaned = leading.proposals.iter().filter(|(_, proposal)| is_orphaned(proposal));
        let mut ids: Vec<_> = orphaned.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        Some(ids)
    }
}
