//! Works out where the holder of the write lock stands after a restart of the daemon.
//!
//! The previous daemon has recorded that program as a [`Hold`], with the [`Phase`] of its transaction. But it may have
//! ended between a change of the files and the record of that change, so the phase is checked against the files:
//!
//! | Recorded phase | If | New phase |
//! |---|---|---|
//! | `Writing`: no COMMIT yet | The log has refused the tail. | `Doomed` |
//! | | Its commit is in the tail already. | `Pending` |
//! | | Its changed pages were in the daemon's memory, as with a rollback journal. | `Doomed` |
//! | `Committing`: COMMIT waits | Its proposal is in the files. | `Committed` |
//! | | It was never proposed. | `Writing`, or `Doomed` with a rollback journal |
//! | `OutcomeOpen`: COMMIT has timed out | Its proposal is not undecided any more. | `Doomed` |
//! | `Pending`, `Syncing`: its commit is in the tail | The tail has been committed. | `Committed` |
//!
//! Otherwise the phase stays. All further writes of a `Doomed` writer fail. The *tail* is the commits that are in the WAL
//! before the Raft log has decided them, as with write-behind.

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
    /// The index of the log entry of `head`.
    pub applied: u64,
    /// The writer was in the phase `Writing` with `locking_mode=EXCLUSIVE`, and has no hot journal. So it only keeps the
    /// lock between two transactions or writes to the WAL, has lost no changes, and stays in that phase.
    pub has_lost_nothing: bool,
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
        let WriterFacts { base, proposal, tail, head, applied, has_lost_nothing } = *facts;
        let phase = phase_matching_tail(tail, recorded.phase, applied);
        let (mut hold, undecided) =
            inherited_hold(Hold { phase, ..recorded }, base, proposal, head, applied);
        if has_lost_nothing {
            hold.phase = Phase::Writing;
        }
        Self { hold, undecided }
    }
}

/// Corrects the writer's recorded phase to match the tail. The tail is recorded before the phase, so the previous
/// daemon may have ended between the two. `applied` is the index of the database's last log entry.
fn phase_matching_tail(tail: Option<WalTail>, phase: Phase, applied: u64) -> Phase {
    match (tail, phase) {
        // The log has refused the tail, on which the writer builds.
        (Some(tail), Phase::Writing) if tail.stage == TailStage::Refused => Phase::Doomed,
        // The newest commit of the tail is not in the wal-index yet, so it is this writer's own.
        (Some(tail), Phase::Writing) if !tail.is_published => Phase::Pending,
        // The tail has been committed meanwhile.
        (None, Phase::Pending | Phase::Syncing) => Phase::Committed { index: applied },
        _ => phase,
    }
}

/// Corrects the writer's phase to match the last proposal, and returns the transaction that is still undecided. The
/// arguments are those of [`WriterFacts`].
fn inherited_hold(
    mut hold: Hold,
    base: Option<Position>,
    proposal: Option<Proposal>,
    head: Position,
    applied: u64,
) -> (Hold, Option<TransactionId>) {
    // The recorded time is on the previous daemon's clock.
    hold.since = Duration::ZERO;
    // The last proposal is committed if it leads to `head`. But if `base` is `head` too, that proposal belongs to the
    // previous transaction, and the current one was never proposed.
    let is_committed = base != Some(head) && proposal.is_some_and(|proposal| proposal.new == head);
    // A proposal that leads to the transaction number after `head` is not in the files yet.
    let undecided = match proposal {
        Some(Proposal { id, new }) if new.txid.0 == head.txid.0 + 1 => Some(id),
        _ => None,
    };
    let unfinished = if hold.has_journal() { Phase::Doomed } else { Phase::Writing };
    // The order of the arms matters: `Committing` is committed, or else undecided, or else was never proposed.
    hold.phase = match hold.phase {
        Phase::Committing if is_committed => Phase::Committed { index: applied },
        Phase::Committing | Phase::OutcomeOpen if undecided.is_some() => return (hold, undecided),
        Phase::Writing | Phase::Committing => unfinished,
        Phase::OutcomeOpen => Phase::Doomed,
        phase @ (Phase::Committed { .. } | Phase::Doomed | Phase::Pending | Phase::Syncing) => {
            phase
        }
    };
    (hold, None)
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

    /// Calls `inherited_hold` for a writer whose transaction builds on number 5. The last proposal leads to the number
    /// `proposed`, and the last committed one is `head`.
    fn inherited(phase: Phase, proposed: u64, head: u64) -> (Phase, Option<TransactionId>) {
        let owner = LockOwner::App(Owner(7));
        let handle = Handle(1);
        let since = Duration::from_secs(9);
        let file = LockFile::Shm;
        let hold = Hold { owner, handle, pid: 7, since, file, phase };
        let proposal = Some(Proposal { id: id(proposed), new: at(proposed) });
        let (hold, undecided) = inherited_hold(hold, Some(at(5)), proposal, at(head), APPLIED);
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
