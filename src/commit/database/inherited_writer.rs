//! Works out where the holder of the write lock stands after a restart of the daemon.
//!
//! The previous daemon has recorded that program as a [`Hold`], with the [`Phase`] of its transaction. But it may have
//! ended between a change of the files and the record of that change, and what it had only in memory is lost. So
//! [`corrected_phase`] checks the recorded phase against the files. The phases are:
//!
//! | Phase | Meaning |
//! |---|---|
//! | `Writing` | The program has not reached its COMMIT. |
//! | `Committing` | Its COMMIT waits for the Raft log to accept or refuse the proposed transaction. |
//! | `OutcomeOpen` | Its COMMIT has failed with a timeout, and the Raft log may still accept the proposal. |
//! | `Pending` | Its commit is in the *tail*: the commits that are in the WAL before the Raft log has decided them. |
//! | `Syncing` | Like `Pending`, and the program waits for that decision in an `fsync`. |
//! | `Committed` | The Raft log has accepted its transaction. |
//! | `Doomed` | All its further writes fail. |

use std::time::Duration;

use super::restart_state::Proposal;
use litefs_py_base::{Position, TransactionId};
use litefs_py_logic::gate::{Hold, Phase};
use litefs_py_store::{TailStage, WalTail};

/// What the previous daemon has left behind about the writer's transaction.
pub struct WriterFacts {
    /// The position (transaction number and checksum) on which the transaction builds.
    pub base: Option<Position>,
    /// That daemon's last proposal to the log.
    pub proposal: Option<Proposal>,
    pub tail: Option<WalTail>,
    /// The last committed position in the files.
    pub head: Position,
    /// The index of the Raft log's entry for `head`.
    pub head_index: u64,
    /// The writer was in the phase `Writing` with `locking_mode=EXCLUSIVE`, and has no hot journal. Such a program
    /// keeps the write lock between its transactions.
    pub is_exclusive_without_journal: bool,
}

impl WriterFacts {
    /// Whether the writer's transaction was proposed, and is in the files.
    fn is_proposal_committed(&self) -> bool {
        // If the transaction builds on `head`, a proposal that leads there belongs to the transaction before it.
        self.base != Some(self.head)
            && self.proposal.is_some_and(|proposal| proposal.new == self.head)
    }

    /// The last proposal, if it leads to the transaction number after `head`, and so is not in the files yet.
    fn undecided_proposal(&self) -> Option<TransactionId> {
        let Proposal { id, new } = self.proposal?;
        (new.txid.0 == self.head.txid.0 + 1).then_some(id)
    }

    fn is_tail_refused(&self) -> bool {
        self.tail.is_some_and(|tail| tail.stage == TailStage::Refused)
    }

    /// Whether the newest commit of the tail is not in the wal-index yet, which shows that it is this writer's own.
    fn has_own_commit_in_tail(&self) -> bool {
        self.tail.is_some_and(|tail| !tail.is_published)
    }
}

/// The holder of the write lock, as the new daemon continues with it.
#[derive(Clone, Copy)]
pub struct InheritedWriter {
    pub hold: Hold,
    /// The transaction for which the writer still needs the log's decision.
    pub undecided: Option<TransactionId>,
}

impl InheritedWriter {
    pub fn new(recorded: Hold, facts: &WriterFacts) -> Self {
        let phase = corrected_phase(recorded, facts);
        let needs_decision = matches!(phase, Phase::Committing | Phase::OutcomeOpen);
        Self {
            // The recorded time is on the previous daemon's clock.
            hold: Hold { phase, since: Duration::ZERO, ..recorded },
            undecided: if needs_decision { facts.undecided_proposal() } else { None },
        }
    }
}

/// The phase in which the writer goes on. The first arm that matches counts.
fn corrected_phase(recorded: Hold, facts: &WriterFacts) -> Phase {
    let committed = Phase::Committed { index: facts.head_index };
    // With a rollback journal, the changed pages were in the previous daemon's memory. In WAL mode, they are on disk.
    let uncommitted = if recorded.has_journal() { Phase::Doomed } else { Phase::Writing };
    let is_proposal_undecided = facts.undecided_proposal().is_some();

    match recorded.phase {
        // Such a program has lost no changes: it is between two transactions, or its changes are in the WAL.
        Phase::Writing if facts.is_exclusive_without_journal => Phase::Writing,
        // The transaction builds on the refused commits.
        Phase::Writing if facts.is_tail_refused() => Phase::Doomed,
        // The tail is recorded before the phase, and the daemon has ended between the two.
        Phase::Writing if facts.has_own_commit_in_tail() => Phase::Pending,

        Phase::Committing if facts.is_proposal_committed() => committed,
        Phase::Committing if is_proposal_undecided => Phase::Committing,
        // The transaction was never proposed.
        Phase::Writing | Phase::Committing => uncommitted,

        Phase::OutcomeOpen if is_proposal_undecided => Phase::OutcomeOpen,
        // The program got an error for its COMMIT, so it must not go on writing, whatever the Raft log has decided.
        Phase::OutcomeOpen => Phase::Doomed,

        // The tail has been committed meanwhile.
        Phase::Pending | Phase::Syncing if facts.tail.is_none() => committed,
        Phase::Pending | Phase::Syncing | Phase::Committed { .. } | Phase::Doomed => recorded.phase,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::{Handle, Owner};
    use litefs_py_base::ports::LockFile;
    use litefs_py_base::{Boot, Checksum, NodeId, Txid};
    use litefs_py_logic::gate::request::LockOwner;

    const APPLIED: u64 = 30;

    fn at(txid: u64) -> Position {
        Position { txid: Txid(txid), checksum: Checksum(txid) }
    }

    fn id(number: u64) -> TransactionId {
        TransactionId { node: NodeId(1), boot: Boot(1), sequence: number }
    }

    /// Corrects the phase of a writer whose transaction builds on number 5. The last proposal leads to the number
    /// `proposed`, and the last committed one is `head`.
    fn inherited(phase: Phase, proposed: u64, head: u64) -> (Phase, Option<TransactionId>) {
        let owner = LockOwner::App(Owner(7));
        let handle = Handle(1);
        let since = Duration::from_secs(9);
        let file = LockFile::Shm;
        let hold = Hold { owner, handle, pid: 7, since, file, phase };
        let proposal = Some(Proposal { id: id(proposed), new: at(proposed) });
        let facts = WriterFacts {
            base: Some(at(5)),
            proposal,
            tail: None,
            head: at(head),
            head_index: APPLIED,
            is_exclusive_without_journal: false,
        };
        let InheritedWriter { hold, undecided } = InheritedWriter::new(hold, &facts);
        (hold.phase, undecided)
    }

    /// The daemon was killed after it had made the transaction ready, and before it proposed it.
    #[test]
    fn the_previous_proposal_is_not_taken_for_the_current_one() {
        assert_eq!(inherited(Phase::Committing, 5, 5), (Phase::Writing, None));
    }

    #[test]
    fn a_commit_is_answered_by_what_became_of_its_proposal() {
        assert_eq!(inherited(Phase::Committing, 6, 5), (Phase::Committing, Some(id(6))));
        assert_eq!(inherited(Phase::Committing, 6, 6), (Phase::Committed { index: APPLIED }, None));
        assert_eq!(inherited(Phase::OutcomeOpen, 6, 5), (Phase::OutcomeOpen, Some(id(6))));
        assert_eq!(inherited(Phase::OutcomeOpen, 6, 6), (Phase::Doomed, None));
    }
}
