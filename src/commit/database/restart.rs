//! Resumes a database after a restart of the daemon, while applications have it open and may be in a transaction.
//!
//! The FUSE mount outlives the daemon. Before it answers a request, a daemon records the applications' open files and
//! locks ([`super::restart_state`]). So however it ends, even by SIGKILL, the next daemon knows everything that the
//! applications were told, and [`resume`] rebuilds its state from that. The kernel sends the unanswered requests again.
//!
//! The hard part is the holder of the write lock. A [`Hold`] describes it, with the [`Phase`] of its transaction:
//!
//! | Phase | Meaning | After the restart |
//! |---|---|---|
//! | `Writing` | There is no COMMIT yet. | It goes on in WAL mode, and is `Doomed` with a rollback journal. |
//! | `Committing` | COMMIT waits for the *verdict*, the Raft log's decision. | The log is asked for the verdict. |
//! | `OutcomeOpen` | COMMIT has failed without a verdict. | The log is asked, and the lock is kept until then. |
//! | `Committed` | The log has accepted the transaction. | It stays so. |
//! | `Pending`, `Syncing` | The commit is in the WAL ahead of its verdict. | It stays so. |
//! | `Doomed` | All further writes fail. | It stays so. |
//!
//! A transaction with a rollback journal is doomed because its changed pages were in the previous daemon's memory.
//! Write-behind and group commits are `Pending`, and `Syncing` while their writer waits in `fsync`. Their frames are
//! the *tail* of the WAL. `state.gate` is the state machine that has the database's locks.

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
use litefs_py_store::{InheritedRestartState, StoreError, TailStage, WalTail};

/// Resumes serving the applications that opened the database under the previous daemon. `inherited` is what that daemon
/// has recorded.
///
/// # Errors
/// The previous daemon's record cannot be read.
pub fn resume(
    database: &Arc<Database>,
    inherited: &InheritedRestartState,
) -> Result<(), StoreError> {
    let unreadable = |reason: String| StoreError::Invalid { name: database.name.clone(), reason };
    let users = read_users(inherited).map_err(|error| unreadable(error.to_string()))?;
    let proposal = inherited.proposal.as_deref().and_then(|bytes| postcard::from_bytes(bytes).ok());

    // Restore the journal mode. The header does not tell whether the mount had a `-wal` file, because the header can
    // say WAL while this node uses a rollback journal.
    let is_wal_open = users.open.values().any(|opened| opened.kind == FileKind::Wal);
    let has_wal = is_wal_open || database.store.handles().wal_len()? > 0;
    database.store.journal_choice().show_wal(has_wal);
    let mut state = database.state.lock();
    state.journal_choice.set_reader_without_wal(&database.storage, users.reads_without_wal)?;

    // The daemon itself has the hold if the writer has gone. Such a hold is dropped, because the log has the outcome of
    // its transaction. The writer's journal is removed, and its last commit is entered into the wal-index.
    let recorded_hold = users.hold.filter(|hold| hold.application().is_some());
    if recorded_hold.is_none() {
        if database.storage.journal_is_hot() {
            database.store.rollback_journal().remove()?;
        }
        database.store.history().publish_if_needed()?;
    }

    // Work out the writer's phase, and whether it waits for the verdict on a proposal.
    let tail = database.store.history().tail();
    let writer = recorded_hold.as_ref().and_then(Hold::application);
    let has_exclusive_lock = writer.is_some_and(|owner| users.locks.has_database_alone(owner));
    let (hold, undecided_id) = match recorded_hold {
        Some(hold) => {
            let head = database.store.head();
            let applied = database.store.applied().index;
            // With `locking_mode=EXCLUSIVE`, a program keeps the lock between transactions. Without a hot journal, it
            // has no changes that the restart could have lost, so it need not be doomed.
            let has_lost_nothing = hold.phase == Phase::Writing
                && has_exclusive_lock
                && !database.storage.journal_is_hot();
            let hold = Hold { phase: phase_matching_tail(tail, hold.phase, applied), ..hold };
            let (hold, id) = inherited_hold(hold, users.base, proposal, head, applied);
            let hold = if has_lost_nothing { Hold { phase: Phase::Writing, ..hold } } else { hold };
            (Some(hold), id)
        }
        None => (None, None),
    };

    // Rebuild the writer's transaction from what it has written to the files.
    if let Some(hold) = &hold {
        let has_own_index =
            hold.application().is_some_and(|owner| users.locks.has_own_index(owner));
        if has_own_index {
            // The application has a private wal-index, so the daemon keeps the shared one up to date for it. The
            // previous daemon may have ended before it entered the last commit there.
            database.store.history().publish_if_needed()?;
        }
        let tracker = WriteTracker::resume(&database.storage, hold)
            .map_err(|error| unreadable(error.to_string()))?;
        let mut transaction = OpenTransaction::new(database.store.head(), tracker);
        transaction.has_own_index = has_own_index;
        // A program with the exclusive lock may have made earlier transactions under it.
        transaction.reuses_lock = has_exclusive_lock;
        transaction.leaves_wal = users.leaves_wal;
        if undecided_id.is_some() {
            transaction.stage = CommitStage::Inherited;
        }
        state.transaction = Some(transaction);
    }

    // Restore the handles and locks. A fenced handle belongs to an earlier run of its application, and must not write.
    let is_fenced = hold.is_some_and(|hold| users.fenced.contains(&hold.handle));
    database.is_writer_fenced.store(is_fenced, Ordering::SeqCst);
    state.handles =
        Handles::inherit(users.open.into_owned(), users.fenced.into_owned(), users.backing_id);
    state.lock_caches = LockCaches::inherit(&database.store)?;
    let (tail_frame, mode) = (tail.map(|tail| tail.tip.frame), database.storage.gate_mode());
    state.gate.resume(users.locks.into_owned(), hold, tail_frame, users.cluster, mode);

    // Repeat the steps that the previous daemon may not have finished.
    if tail.is_some_and(|tail| tail.is_group()) {
        // A flag in the wal-index tells the writer that the tail is a group commit.
        let has_group = true;
        database.store.wal().announce_group(has_group);
    }
    if state.lock_caches.of_writer(&state.gate).is_some() {
        // The writer may be keeping the write lock between transactions, and the timer that takes it back is gone.
        database.recall_write_lock_soon(&mut state);
    }
    if hold.is_some_and(|hold| hold.has_journal() && matches!(hold.phase, Phase::Committed { .. }))
    {
        // The commit may have switched the header to WAL, while its writer still reads the file without a WAL.
        state.update_wal_suspension(&database.storage)?;
    }
    state.record_for_restart(&database.storage);
    database.note_use(&mut state);
    drop(state);
    // A program such as `cp` may be in the middle of reading the database file, and must get all transactions.
    database.file_upkeep().complete_main_file()?;
    if let (Some(id), Some(hold)) = (undecided_id, hold) {
        ask_for_verdict(database, id, hold.pid);
    }
    Ok(())
}

/// Asks the log for the verdict on a proposal of the previous daemon. The process `pid` waits for it.
///
/// The transaction must not be proposed twice. So `Proposer::settle` proposes to abandon it instead, and gets the
/// verdict of whichever of the two entries is first in the log.
fn ask_for_verdict(database: &Arc<Database>, id: TransactionId, pid: u32) {
    let this = Arc::clone(database);
    let name = database.name.clone();
    let limit = database.wait_limit(pid, database.shared.settings.current().commit_timeout);
    let on_event = Box::new(move |id, event| match event {
        propose::Event::Verdict { mut verdict, in_snapshot, .. } => {
            tracing::info!(
                database = %this.name, %id, ?verdict,
                "a COMMIT from before the restart has its verdict"
            );
            if in_snapshot {
                // This node has got a snapshot in place of the entry, so the COMMIT cannot be finished in the files
                // that its writer has open. It fails like one with an outdated base, even if the log has accepted it.
                verdict = Verdict::Refused(Refusal::Base);
            }
            deliver_verdict(&this, verdict);
        }
        propose::Event::TimedOut | propose::Event::NotProposed => fail_without_verdict(&this),
    });
    database.shared.proposer.ask_for_old_verdict(id, Some(name), limit, on_event);
}

/// Passes the verdict to the waiting COMMIT, on another thread. For an accepted transaction, it first waits until the
/// log entry has been handed to the gate, because finishing the COMMIT needs that entry.
fn deliver_verdict(database: &Arc<Database>, verdict: Verdict) {
    let this = Arc::clone(database);
    let mut applied = database.shared.applied.subscribe();
    database.shared.runtime.spawn(async move {
        if let Verdict::Accepted { index, .. } = verdict {
            // It fails when the node stops.
            let _ = applied.wait_for(|entry| entry.index >= index).await;
        }
        let work = move || {
            this.with_state(|state, deferred| this.on_inherited_verdict(state, verdict, deferred));
        };
        let _ = tokio::task::spawn_blocking(work).await;
    });
}

/// Fails the inherited COMMIT without a verdict, because its writer is being killed or the operator's timeout has
/// passed.
fn fail_without_verdict(database: &Arc<Database>) {
    database.with_state(|state, deferred| {
        let Some(stage) = state.stage().filter(|stage| stage.is_inherited()) else { return };
        // In the stage `Resent`, the kernel has sent the COMMIT's last file operation again, and waits for the answer.
        if let CommitStage::Resent(withheld) = std::mem::replace(stage, CommitStage::Inherited) {
            tracing::warn!(
                database = %database.name,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            deferred.fail(withheld, Errno(libc::EIO));
        }
        // If the kernel has not sent that operation yet, it will fail as soon as it arrives.
        database.step_locked(state, Event::OutcomeOpen, deferred);
    });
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
