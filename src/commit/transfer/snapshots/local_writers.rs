//! Keeps this node's writers from blocking the installation of a Raft snapshot.
//!
//! A COMMIT keeps its database locked while it waits for its *verdict*, the log's decision to accept or refuse it. The
//! entry with that verdict may be among those that the snapshot replaces, and the log goes on only after the
//! installation. So the installation delivers such verdicts itself.
//!
//! # Rules
//! - **A snapshot never waits for a COMMIT whose verdict it holds up,** or the two would wait for each other.
//!   - On a database that [is behind](SnapshotInstall::is_behind) the snapshot, an undecided COMMIT is refused, and the
//!     node gives the cluster's write lock back. Otherwise one doomed writer after another could take the database's
//!     lock, and keep the snapshot out.
//!   - Any other database is not locked for the snapshot, and the log decides its COMMITs. Refusing them here could
//!     report a committed transaction as refused.

use super::SnapshotInstall;
use litefs_py_logic::cluster::{Refusal, Verdict};
use litefs_py_logic::gate::Event;

impl SnapshotInstall<'_> {
    /// Ends the local transactions that keep a database locked, as far as the snapshot can decide them. Call it before
    /// and while waiting for a database.
    pub(super) fn unblock_local_writers(self) {
        // New proposals must not reuse a transaction id on which the snapshot has a verdict.
        self.catalog.shared().proposer.skip_used_ids(self.cluster_state);
        self.decide_waiting_commits();
        self.refuse_commits_of_ended_epochs();
        self.fail_outdated_writers();
    }

    /// Delivers the verdicts that the snapshot has, and refuses the COMMITs that were built on outdated pages.
    fn decide_waiting_commits(self) {
        let proposer = &self.catalog.shared().proposer;
        for (id, name) in proposer.undecided_proposals() {
            // The state machine remembers the verdict if the proposal was among the replaced entries.
            let stored_verdict = self.cluster_state.verdict(id);
            // Otherwise, a COMMIT on a database that is behind has a stale base, and can never be accepted. Any other
            // COMMIT may still be accepted by a later entry, and goes on waiting.
            let refusal_if_stale = || {
                let database = self.catalog.find(name.as_ref()?)?;
                let is_stale = database.state().awaits_verdict() && self.is_behind(&database);
                is_stale.then_some(Verdict::Refused(Refusal::Base))
            };
            if let Some(verdict) = stored_verdict.or_else(refusal_if_stale) {
                let entry = match verdict {
                    Verdict::Accepted { index, .. } => self.entry_at(index),
                    Verdict::Refused(_) => self.cluster_state.applied(),
                };
                proposer.deliver_snapshot_verdict(id, verdict, entry);
            }
        }
    }

    /// With write-behind, an application's COMMITs return before their verdict. They are valid only during its *epoch*,
    /// the period for which the cluster grants it to this node. If the epoch has ended, the log is sure to refuse them.
    /// This refuses them at once, because their databases cannot be installed while they are undecided.
    fn refuse_commits_of_ended_epochs(self) {
        let shared = self.catalog.shared();
        let is_current = |epoch| self.cluster_state.applications().in_epoch(epoch).is_some();
        for id in shared.pending.undecided_proposals_of_ended_epochs(is_current) {
            shared.proposer.deliver_snapshot_verdict(
                id,
                Verdict::Refused(Refusal::Grant),
                self.cluster_state.applied(),
            );
        }
    }

    /// Fails the open transaction of each database that is behind, and gives that database's cluster-wide lock back.
    fn fail_outdated_writers(self) {
        for database in self.catalog.all() {
            if let Some(in_snapshot) = self.cluster_state.database(&database.name)
                && self.is_behind(&database)
            {
                database.step(Event::FellBehind { index: in_snapshot.index });
            }
        }
    }
}
