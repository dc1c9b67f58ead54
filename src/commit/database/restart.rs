//! Resumes a database after a restart of the daemon, while applications have it open and may be in a transaction.
//!
//! The FUSE mount outlives the daemon. Before it answers a request, a daemon records the applications' open files and
//! locks, and the writer's phase ([`super::restart_state`]). So however it ends, even by SIGKILL, the next daemon knows
//! everything that the applications were told, and [`resume`] rebuilds its state from that. The kernel sends the
//! unanswered requests again.
//!
//! Only a COMMIT that was proposed to the Raft log needs more. It must not be proposed twice, and its writer must get
//! the *verdict*, the log's decision to accept or refuse it. So the log is asked first
//! ([`Proposer::settle`](crate::consensus::propose::Proposer::settle)). A transaction with a rollback journal cannot
//! continue unless it is committed, because its changes were in the memory of the previous daemon. It is *doomed*: all
//! its further writes fail.
//!
//! A [`Hold`] describes the holder of the write lock. The *tail* of the WAL is the commits that were written before
//! their verdict, which are called *pending*. The *gate* is the state machine that has the database's locks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::handles::Handles;
use super::lifecycle::Database;
use super::lock_caches::LockCaches;
use super::open_transaction::{OpenTransaction, WriteTracker};
use super::restart_state::{Proposal, read_users};
use super::withheld::CommitStage;
use crate::consensus::propose;
use crate::file_api::{Errno, FileKind};
use litefs_py_base::{Position, TransactionId};
use litefs_py_logic::cluster::{Refusal, Verdict};
use litefs_py_logic::gate::{Event, Hold, Phase};
use litefs_py_store::{Inherited, StoreError, TailStage, WalTail};

/// Resumes serving the applications that opened the database under the previous daemon. `left` is what that daemon has
/// recorded.
///
/// # Errors
/// The previous daemon's record cannot be read.
pub fn resume(database: &Arc<Database>, left: &Inherited) -> Result<(), StoreError> {
    let unreadable = |reason: String| StoreError::Invalid { name: database.name.clone(), reason };
    let users = read_users(left).map_err(|error| unreadable(error.to_string()))?;
    let proposal = left.proposal.as_deref().and_then(|left| postcard::from_bytes(left).ok());
    // The header alone does not tell whether the previous daemon showed a WAL.
    let is_wal_open = users.open.values().any(|opened| opened.kind == FileKind::Wal);
    database
        .store
        .journal_choice()
        .show_wal(is_wal_open || database.store.handles().wal_len()? > 0);
    let mut state = database.state.lock();
    state.journal_choice.set_reader_without_wal(&database.storage, users.reads_without_wal)?;
    let writes = users.hold.filter(|hold| hold.application().is_some());
    if writes.is_none() {
        // There was no writer, or it has gone. The outcome of its transaction is in the log.
        if database.storage.journal_is_hot() {
            database.store.rollback_journal().remove()?;
        }
        database.store.history().publish_if_needed()?;
    }
    let tail = database.store.history().tail();
    let writer = writes.as_ref().and_then(Hold::application);
    let is_alone = writer.is_some_and(|owner| users.locks.has_database_alone(owner));
    // Work out the writer's phase, and whether it waits for the verdict on a proposal.
    let (hold, undecided_id) = match writes {
        Some(hold) => {
            let head = database.store.head();
            let applied = database.store.applied().index;
            // A writer that has the database to itself keeps the lock between transactions, and loses nothing then.
            let is_idle =
                hold.phase == Phase::Writing && is_alone && !database.storage.journal_is_hot();
            let hold = Hold { phase: phase_matching_tail(tail, hold.phase, applied), ..hold };
            let (hold, id) = inherited_hold(hold, users.base, proposal, head, applied);
            let hold = if is_idle { Hold { phase: Phase::Writing, ..hold } } else { hold };
            (Some(hold), id)
        }
        None => (None, None),
    };
    // Rebuild the writer's transaction from what it has written to the files.
    if let Some(hold) = &hold {
        let has_own_index =
            hold.application().is_some_and(|owner| users.locks.has_own_index(owner));
        if has_own_index {
            // The previous daemon may have ended before it wrote the last commit to the wal-index.
            database.store.history().publish_if_needed()?;
        }
        let tracker = WriteTracker::resume(&database.storage, hold)
            .map_err(|error| unreadable(error.to_string()))?;
        let mut transaction = OpenTransaction::new(database.store.head(), tracker);
        transaction.has_own_index = has_own_index;
        transaction.is_next = is_alone;
        transaction.leaves_wal = users.leaves_wal;
        if undecided_id.is_some() {
            transaction.stage = CommitStage::Inherited;
        }
        state.transaction = Some(transaction);
    }

    // Restore the handles and locks. A fenced handle belongs to a replaced instance, and must not write.
    let is_fenced = hold.is_some_and(|hold| users.fenced.contains(&hold.handle));
    database.is_writer_fenced.store(is_fenced, Ordering::SeqCst);
    state.handles =
        Handles::inherit(users.open.into_owned(), users.fenced.into_owned(), users.backing_id);
    state.lock_caches = LockCaches::inherit(&database.store)?;
    let (tail_frame, mode) = (tail.map(|tail| tail.tip.frame), database.storage.gate_mode());
    state.gate.resume(users.locks.into_owned(), hold, tail_frame, users.cluster, mode);
    if tail.is_some_and(|tail| tail.is_group()) {
        // The previous daemon may have ended before it told the writer that the tail is a group commit.
        database.store.wal().announce_group(true);
    }
    if state.lock_caches.of_writer(&state.gate).is_some() {
        database.recall_write_lock_soon(&mut state);
    }
    if hold.is_some_and(|hold| hold.has_journal() && matches!(hold.phase, Phase::Committed { .. }))
    {
        state.read_on_without_wal(&database.storage)?;
    }
    state.record_for_restart(&database.storage);
    database.note_use(&mut state);
    drop(state);
    // A program such as `cp` may be in the middle of reading the database file, and must get all transactions.
    database.file_upkeep().complete_main_file()?;
    if let (Some(id), Some(hold)) = (undecided_id, hold) {
        settle_inherited(database, id, hold.pid);
    }
    Ok(())
}

/// Asks the log for the verdict on a proposal of the previous daemon. The process `pid` waits for it.
fn settle_inherited(database: &Arc<Database>, id: TransactionId, pid: u32) {
    let this = Arc::clone(database);
    let name = database.name.clone();
    let limit = database.wait_limit(pid, database.shared.settings.now().commit_timeout);
    let on_event = Box::new(move |id, event| match event {
        propose::Event::Verdict { mut verdict, in_snapshot, .. } => {
            tracing::info!(
                database = %this.name, %id, ?verdict,
                "a COMMIT from before the restart has its verdict"
            );
            if in_snapshot {
                // Its pages arrive only with a snapshot, not in the files that its writer has open. So the COMMIT
                // fails even if it was accepted, and is indeterminate for its writer.
                verdict = Verdict::Refused(Refusal::Base);
            }
            inherited_verdict(&this, verdict);
        }
        propose::Event::TimedOut | propose::Event::NotProposed => inherited_timed_out(&this),
    });
    database.shared.proposer.settle(id, Some(name), limit, on_event);
}

/// Delivers the verdict on another thread. For an accepted transaction, it first waits until this node has applied the
/// log entry, which is then in the gate's queue.
fn inherited_verdict(database: &Arc<Database>, verdict: Verdict) {
    let this = Arc::clone(database);
    let mut applied = database.shared.applied.subscribe();
    database.shared.runtime.spawn(async move {
        if let Verdict::Accepted { index, .. } = verdict {
            // It fails when the node stops.
            let _ = applied.wait_for(|entry| entry.index >= index).await;
        }
        let work =
            move || this.with_state(|state, deferred| this.take_verdict(state, verdict, deferred));
        let _ = tokio::task::spawn_blocking(work).await;
    });
}

/// Fails the inherited COMMIT without a verdict, because its writer is being killed or the operator's timeout has
/// passed.
fn inherited_timed_out(database: &Arc<Database>) {
    database.with_state(|state, deferred| {
        let Some(stage) = state.stage().filter(|stage| stage.is_inherited()) else { return };
        if let CommitStage::Resent(withheld) = std::mem::replace(stage, CommitStage::Inherited) {
            tracing::warn!(
                database = %database.name,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail(withheld, Errno(libc::EIO));
        }
        // A request that the kernel has yet to send again fails at once.
        database.step_locked(state, Event::OutcomeOpen, deferred);
    });
}

/// Corrects the writer's recorded phase to match the tail. The tail is recorded before the phase, so the previous
/// daemon may have ended between the two. `applied` is the index of the database's last log entry.
fn phase_matching_tail(tail: Option<WalTail>, phase: Phase, applied: u64) -> Phase {
    match (tail, phase) {
        (Some(tail), Phase::Writing) if tail.stage == TailStage::Refused => Phase::Doomed,
        (Some(tail), Phase::Writing) if !tail.is_published => Phase::Pending,
        (None, Phase::Pending | Phase::Syncing) => Phase::Committed { index: applied },
        _ => phase,
    }
}

/// Determines the phase of a writer of the previous daemon, and the transaction whose verdict it waits for.
///
/// `base` is the position (transaction number and checksum) on which its transaction builds, and `proposal` is that
/// daemon's last proposal. `head` is the last committed position, and `applied` is the index of its entry.
fn inherited_hold(
    mut hold: Hold,
    base: Option<Position>,
    proposal: Option<Proposal>,
    head: Position,
    applied: u64,
) -> (Hold, Option<TransactionId>) {
    // The recorded time is on the previous daemon's clock.
    hold.since = Duration::ZERO;
    // The last proposal may belong to the previous transaction, which is the base of this one.
    let is_committed = base != Some(head) && proposal.is_some_and(|proposal| proposal.new == head);
    let undecided = match proposal {
        Some(Proposal { id, new }) if new.txid.0 == head.txid.0 + 1 => Some(id),
        _ => None,
    };
    let unfinished = if hold.has_journal() { Phase::Doomed } else { Phase::Writing };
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
