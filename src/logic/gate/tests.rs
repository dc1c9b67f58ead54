//! Tests of single steps of the gate. `tests/model` searches all their orders.

use std::time::Duration;

use super::cluster_lock::RESERVATION;
use super::effect::{Answer, Effect};
use super::event::Event;
use super::hold::Phase;
use super::request::{CHECKPOINT_SLOT, Handle, LockRequest, Owner, RequestId};
use super::state::{Gate, LifeStage, Queued, Tail};
use super::step::{Conditions, Mode};
use crate::cluster::{Payload, Ticket};
use crate::sqlite::locks;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::{Boot, EntryId, Incarnation, Position};

const ID: RequestId = RequestId(1);
const TICKET: Ticket = Ticket { boot: Boot(1), number: 1 };
const LIFE: Incarnation = Incarnation(1);
const PAGE_SIZE: u32 = 4096;

fn at(mode: Mode) -> Conditions {
    Conditions {
        now: Duration::ZERO,
        mode,
        term: 1,
        reaches_quorum: true,
        is_closed_to_writers: false,
        log_applied_index: 1,
        has_uncommitted_changes: false,
        next_ticket: TICKET,
        lock_wait: Duration::from_millis(50),
        turn_length: Duration::ZERO,
    }
}

fn request(owner: u64, file: LockFile, byte: u64, kind: LockKind) -> LockRequest {
    let range = ByteRange { start: byte, end: byte };
    LockRequest {
        handle: Handle(owner),
        owner: Owner(owner),
        pid: 7,
        file,
        range,
        kind,
        wait: false,
    }
}

fn write_lock(owner: u64, mode: Mode, kind: LockKind) -> LockRequest {
    match mode {
        Mode::Wal => request(owner, LockFile::Shm, locks::WRITE, kind),
        _ => request(owner, LockFile::Database, locks::RESERVED, kind),
    }
}

/// A database that the application 1 writes.
fn written(mode: Mode) -> Gate {
    let mut gate = Gate::new(Some(LIFE), 1);
    gate.serve(mode);
    let request = write_lock(1, mode, LockKind::Exclusive);
    let asked = gate.step(&at(mode), Event::Lock { id: ID, request });
    assert!(asked.contains(&Effect::RequestClusterLock { ticket: TICKET }), "{asked:?}");
    let granted =
        gate.step(&at(mode), Event::ClusterLockGranted { ticket: TICKET, term: 1, index: 1 });
    assert_eq!(granted, [Effect::BeginWrite { id: ID }]);
    gate
}

fn queued(index: u64) -> Event {
    let payload = Payload::Inline(bytes::Bytes::from_static(b"ltx"));
    let entry = EntryId { term: 1, index };
    let new = Position::EMPTY;
    Event::RemoteTransaction(Queued {
        entry,
        incarnation: LIFE,
        position_after: new,
        page_size: PAGE_SIZE,
        payload,
        since: Duration::ZERO,
    })
}

fn answers(effects: &[Effect]) -> Vec<Answer> {
    let answer = |effect: &Effect| match effect {
        Effect::Answer { answer, .. } => Some(*answer),
        _ => None,
    };
    effects.iter().filter_map(answer).collect()
}

/// Another process can resume from the serialised state.
#[test]
fn the_gate_survives_serialisation() {
    let mut gate = written(Mode::Wal);
    let other = write_lock(2, Mode::Wal, LockKind::Exclusive);
    gate.step(&at(Mode::Wal), Event::Lock { id: RequestId(2), request: other });
    gate.step(&at(Mode::Wal), queued(2));
    let written = postcard::to_vec(&gate).unwrap();
    assert_eq!(postcard::from_bytes::<Gate>(&written).unwrap(), gate);
}

/// A large transaction is gathered without the mutex. Its application may be killed meanwhile.
#[test]
fn the_lock_of_a_killed_application_is_free_when_its_transaction_is_refused() {
    for mode in [Mode::Wal, Mode::Rollback] {
        for event in [Event::NothingChanged, Event::CommitRefused] {
            let mut gate = written(mode);
            gate.step(&at(mode), Event::CommitPoint);
            gate.step(&at(mode), Event::Unlock(write_lock(1, mode, LockKind::Unlock)));
            assert!(gate.hold.is_some(), "the log may still have it");
            gate.step(&at(mode), event);
            assert_eq!(gate.hold, None);
            let request = write_lock(2, mode, LockKind::Exclusive);
            let next = gate.step(&at(mode), Event::Lock { id: ID, request });
            assert_eq!(next, [Effect::BeginWrite { id: ID }]);
        }
    }
}

/// With a rollback journal, the files are cleaned before anybody writes again.
#[test]
fn what_a_killed_writer_left_is_removed_first() {
    let mode = Mode::Rollback;
    let mut gate = written(mode);
    let left = Conditions { has_uncommitted_changes: true, ..at(mode) };
    let effects = gate.step(&left, Event::Unlock(write_lock(1, mode, LockKind::Unlock)));
    assert!(effects.contains(&Effect::RemoveChanges), "{effects:?}");
    let request = write_lock(2, mode, LockKind::Exclusive);
    let refused = gate.step(&left, Event::Lock { id: ID, request });
    assert_eq!(answers(&refused), [Answer::Taken]);
    gate.step(&at(mode), Event::ChangesRemoved);
    assert_eq!(gate.hold, None);
}

/// A writer with a stale cache must not overwrite another node's commit.
#[test]
fn a_writer_is_doomed_by_another_nodes_commit_and_nothing_is_applied_beneath_it() {
    let mut gate = written(Mode::Wal);
    let effects = gate.step(&at(Mode::Wal), queued(2));
    assert!(effects.contains(&Effect::Doomed { pid: 7 }), "{effects:?}");
    assert!(
        effects.contains(&Effect::ReleaseClusterLock { ticket: TICKET, term: 1 }),
        "{effects:?}"
    );
    assert_eq!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE), None);
    let unlock = write_lock(1, Mode::Wal, LockKind::Unlock);
    let effects = gate.step(&at(Mode::Wal), Event::Unlock(unlock));
    assert!(effects.contains(&Effect::Apply), "{effects:?}");
    assert!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE).is_some() && !gate.is_visible_up_to(2));
    gate.step(&at(Mode::Wal), Event::TransactionApplied { incarnation: LIFE, index: 2 });
    assert!(gate.is_visible_up_to(2) && gate.visible_index == 2);
}

/// Two busy nodes must not take the lock from each other before either has written.
#[test]
fn a_recalled_lock_goes_back_after_its_reservation() {
    let mut gate = written(Mode::Wal);
    gate.step(&at(Mode::Wal), Event::ClusterLockRecalled { ticket: TICKET, term: 1 });
    let unlock = write_lock(1, Mode::Wal, LockKind::Unlock);
    let released = gate.step(&at(Mode::Wal), Event::Unlock(unlock));
    let later = Effect::After { time: RESERVATION, event: Event::ReservationOver };
    assert!(released.contains(&later), "{released:?}");
    let now = Conditions { now: RESERVATION, ..at(Mode::Wal) };
    let over = gate.step(&now, Event::ReservationOver);
    assert_eq!(over, [Effect::ReleaseClusterLock { ticket: TICKET, term: 1 }]);
}

#[test]
fn only_a_writer_without_a_pause_keeps_a_recalled_lock_and_only_for_its_turn() {
    let keeps = |asks_us, commits_us| {
        let us = Duration::from_micros;
        let length = Duration::from_millis(16);
        let mut turn = super::turn::Turn::default();
        turn.begin(us(0), length);
        turn.note_commit(us(1000), length);
        turn.note_request(us(asks_us));
        turn.note_request(us(commits_us));
        turn.note_commit(us(commits_us), length) > us(commits_us)
    };
    assert_eq!([keeps(1500, 3000), keeps(5000, 6000), keeps(1500, 17_000)], [true, false, false]);
}

/// bounded-answer.
#[test]
fn a_request_is_answered_when_its_time_is_up() {
    let mut gate = Gate::new(Some(LIFE), 1);
    gate.serve(Mode::Wal);
    let request = write_lock(1, Mode::Wal, LockKind::Exclusive);
    gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
    let early = gate.step(&at(Mode::Wal), Event::RequestTimerFired { id: ID });
    assert_eq!(early, [], "a timer of an earlier wait");
    let late = Conditions { now: at(Mode::Wal).lock_wait, ..at(Mode::Wal) };
    assert_eq!(
        answers(&gate.step(&late, Event::RequestTimerFired { id: ID })),
        [Answer::NotInTime]
    );
}

/// bounded-answer: a program retries while another node has the lock. The lock arrives between two of its requests.
#[test]
fn a_program_that_waits_for_another_node_keeps_its_turn() {
    let mut gate = Gate::new(Some(LIFE), 1);
    gate.serve(Mode::Wal);
    let at_ms = |ms| Conditions { now: Duration::from_millis(ms), ..at(Mode::Wal) };
    let lock =
        |owner| Event::Lock { id: ID, request: write_lock(owner, Mode::Wal, LockKind::Exclusive) };
    for ms in (0..=600).step_by(100) {
        gate.step(&at_ms(ms), lock(1));
        let refused = gate.step(&at_ms(ms + 50), Event::RequestTimerFired { id: ID });
        assert_eq!(answers(&refused), [Answer::NotInTime]);
    }
    gate.step(&at_ms(660), Event::ClusterLockGranted { ticket: TICKET, term: 1, index: 1 });
    assert_eq!(answers(&gate.step(&at_ms(670), lock(2))), [Answer::Taken]);
    assert_eq!(gate.step(&at_ms(700), lock(1)), [Effect::BeginWrite { id: ID }]);
}

#[test]
fn a_deleted_database_refuses_writers() {
    let mut gate = written(Mode::Wal);
    gate.step(&at(Mode::Wal), Event::Deleted);
    assert_eq!(gate.stage, LifeStage::Deleted);
    let request = write_lock(2, Mode::Wal, LockKind::Exclusive);
    let refused = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
    assert_eq!(answers(&refused), [Answer::Deleted]);
    assert!(gate.hold.is_some_and(|hold| hold.phase == Phase::Writing));
}

/// SQLite's request for exclusive use: all of SHARED.
fn whole(owner: u64, kind: LockKind) -> LockRequest {
    let end = locks::SHARED_FIRST + locks::SHARED_SIZE - 1;
    let range = ByteRange { start: locks::SHARED_FIRST, end };
    LockRequest { range, ..request(owner, LockFile::Database, 0, kind) }
}

/// In WAL mode; the application 1 holds SHARED, and these bytes of the wal-index.
fn opened(bytes: &[u64]) -> Gate {
    let mut gate = Gate::new(Some(LIFE), 1);
    gate.serve(Mode::Wal);
    let index = bytes.iter().map(|byte| request(1, LockFile::Shm, *byte, LockKind::Shared));
    for request in index.chain([whole(1, LockKind::Shared)]) {
        let effects = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
        assert_eq!(answers(&effects), [Answer::Granted]);
    }
    gate
}

/// `locking_mode=EXCLUSIVE` writes as byte 120 does, and SQLite gives its read lock back at once.
#[test]
fn exclusive_use_keeps_the_clusters_lock_until_it_ends() {
    for bytes in [&[][..], &[locks::DMS, locks::READ0 + 1]] {
        let mut gate = opened(bytes);
        let request = whole(1, LockKind::Exclusive);
        let asked = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
        assert!(asked.contains(&Effect::RequestClusterLock { ticket: TICKET }), "{asked:?}");
        let granted = gate
            .step(&at(Mode::Wal), Event::ClusterLockGranted { ticket: TICKET, term: 1, index: 1 });
        assert_eq!(granted, [Effect::BeginWrite { id: ID }]);
        let all_of_index = ByteRange { start: 0, end: u64::MAX };
        let unlock = self::request(1, LockFile::Shm, 0, LockKind::Unlock);
        gate.step(&at(Mode::Wal), Event::Unlock(LockRequest { range: all_of_index, ..unlock }));
        assert!(gate.hold.is_some_and(|hold| hold.file == LockFile::Shm));
        let other = Event::Lock { id: ID, request: whole(2, LockKind::Shared) };
        assert_eq!(answers(&gate.step(&at(Mode::Wal), other.clone())), [Answer::Taken]);
        let request = whole(1, LockKind::Shared);
        let shared = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
        assert!(shared.contains(&Effect::EndWrite { pid: 7, committed: false }), "{shared:?}");
        assert_eq!(answers(&gate.step(&at(Mode::Wal), other)), [Answer::Granted]);
    }
}

/// Between the end of the WAL and the last lock, nothing is appended to it.
#[test]
fn nothing_is_applied_while_an_application_ends_the_wal() {
    let mut gate = opened(&[locks::DMS]);
    let request = whole(1, LockKind::Exclusive);
    let granted = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
    assert_eq!(answers(&granted), [Answer::Granted], "without the cluster");
    gate.step(&at(Mode::Wal), queued(2));
    assert_eq!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE), None);
    let closed = gate.step(&at(Mode::Wal), Event::Unlock(whole(1, LockKind::Unlock)));
    assert!(closed.contains(&Effect::Apply), "{closed:?}");
    assert!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE).is_some());
}

/// No busy timeout covers `PRAGMA journal_mode=delete`.
#[test]
fn ending_the_wal_waits_for_the_daemons_checkpoint() {
    let mut gate = opened(&[locks::DMS]);
    let request = whole(1, LockKind::Exclusive);
    // The checkpoint takes this lock first, and releases it last.
    let slot = CHECKPOINT_SLOT;
    let file = request.file;
    let range = request.range;
    assert!(gate.lock_for_daemon(slot, file, range, LockKind::Shared));
    assert_eq!(answers(&gate.step(&at(Mode::Wal), Event::Lock { id: ID, request })), []);
    let later = Conditions { now: Duration::from_secs(2), ..at(Mode::Wal) };
    assert_eq!(answers(&gate.step(&later, Event::RequestTimerFired { id: ID })), []);
    let done = gate.step(&later, Event::DaemonUnlock { slot, file, range });
    assert_eq!(answers(&done), [Answer::Granted]);
}

/// Each last close asks to end the WAL, and must not wait for a backup.
#[test]
fn ending_the_wal_does_not_wait_for_a_reader_of_the_daemon() {
    let mut gate = opened(&[locks::DMS]);
    let request = whole(1, LockKind::Exclusive);
    for slot in [CHECKPOINT_SLOT, 9] {
        assert!(gate.lock_for_daemon(slot, request.file, request.range, LockKind::Shared));
    }
    let refused = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
    assert_eq!(answers(&refused), [Answer::Busy]);
}

/// An application that does not unlock between its transactions has a stale cache too.
#[test]
fn exclusive_use_is_doomed_by_another_nodes_commit_between_two_transactions() {
    let mut gate = written_alone();
    gate.step(&at(Mode::Wal), Event::CommitPoint);
    gate.step(&at(Mode::Wal), Event::CommitRefused);
    assert!(gate.hold.is_some_and(|hold| hold.phase == Phase::Writing), "it writes over it");
    gate.step(&at(Mode::Wal), Event::CommitPoint);
    gate.step(&at(Mode::Wal), Event::Committed { incarnation: LIFE, index: 2 });
    assert!(gate.is_visible_up_to(2), "nobody else reads here");
    gate.next_transaction(LockFile::Shm);
    assert!(gate.hold.is_some_and(|hold| hold.phase == Phase::Writing));
    gate.step(&at(Mode::Wal), Event::CommitPoint);
    gate.step(&at(Mode::Wal), Event::Committed { incarnation: LIFE, index: 3 });
    gate.step(&at(Mode::Wal), queued(4));
    gate.next_transaction(LockFile::Shm);
    assert!(gate.hold.is_some_and(|hold| hold.phase == Phase::Doomed));
}

/// In WAL mode; the application 1 has the database to itself, to write.
fn written_alone() -> Gate {
    let mut gate = opened(&[]);
    gate.step(&at(Mode::Wal), Event::Lock { id: ID, request: whole(1, LockKind::Exclusive) });
    gate.step(&at(Mode::Wal), Event::ClusterLockGranted { ticket: TICKET, term: 1, index: 1 });
    gate
}

/// SQLite runs a checkpoint under that lock to leave WAL mode. It gets an I/O error while the daemon reads.
#[test]
fn a_checkpoint_of_the_daemon_does_not_read_beside_exclusive_use() {
    let mut gate = written_alone();
    let LockRequest { file, range, .. } = whole(1, LockKind::Shared);
    assert!(!gate.lock_for_daemon(CHECKPOINT_SLOT, file, range, LockKind::Shared));
    assert!(!gate.locks().daemon_reads_during_exclusive_use());
    assert!(gate.lock_for_daemon(9, file, range, LockKind::Shared), "an export does");
    assert!(gate.locks().daemon_reads_during_exclusive_use());
}

/// The log would not know the base of the next transaction. The holder empties or ends its WAL meanwhile.
#[test]
fn no_transaction_follows_one_whose_outcome_is_open() {
    let mut gate = written_alone();
    gate.step(&at(Mode::Wal), Event::CommitPoint);
    gate.step(&at(Mode::Wal), Event::FailedBeforeVerdict);
    gate.next_transaction(LockFile::Shm);
    assert!(gate.hold.is_some_and(|hold| hold.phase == Phase::OutcomeOpen));
}

/// Newer versions of SQLite ask whether others have the wal-index open, before they ask for exclusive use.
#[test]
fn the_daemons_lock_of_the_wal_index_is_hidden_from_programs_that_have_it_open() {
    let gate = opened(&[locks::DMS]);
    let alone = |owner| request(owner, LockFile::Shm, locks::DMS, LockKind::Exclusive);
    assert_eq!(gate.locks().conflict(alone(1)), None);
    assert!(gate.locks().conflict(alone(2)).is_some(), "a first opener would wipe it");
}

/// converges: with a rollback journal, a reader between each two transactions would keep the node behind for ever.
#[test]
fn readers_wait_until_all_is_applied_with_a_rollback_journal() {
    let mode = Mode::Rollback;
    let mut gate = Gate::new(Some(LIFE), 1);
    gate.serve(mode);
    gate.step(&at(mode), queued(2));
    gate.step(&at(mode), queued(3));
    assert!(gate.begin_to_apply(mode, PAGE_SIZE).is_some());
    let reader = Event::Lock { id: ID, request: whole(1, LockKind::Shared) };
    assert_eq!(answers(&gate.step(&at(mode), reader)), []);
    let applied = gate.step(&at(mode), Event::TransactionApplied { incarnation: LIFE, index: 2 });
    assert_eq!(answers(&applied), []);
    assert!(gate.begin_to_apply(mode, PAGE_SIZE).is_some());
    let applied = gate.step(&at(mode), Event::TransactionApplied { incarnation: LIFE, index: 3 });
    assert_eq!(answers(&applied), [Answer::Granted]);
}

/// A WAL has pages of one size, and its readers look at it only when they begin to read.
#[test]
fn another_page_size_waits_for_readers_of_the_wal() {
    let mut gate = opened(&[locks::DMS, locks::READ0 + 1]);
    gate.step(&at(Mode::Wal), queued(2));
    assert_eq!(gate.begin_to_apply(Mode::Wal, 1024), None);
    // Not even beside the one that reads.
    let mark = |owner, kind| request(owner, LockFile::Shm, locks::READ0 + 1, kind);
    let reader = Event::Lock { id: ID, request: mark(2, LockKind::Shared) };
    assert_eq!(answers(&gate.step(&at(Mode::Wal), reader)), []);
    let ended = gate.step(&at(Mode::Wal), Event::Unlock(mark(1, LockKind::Unlock)));
    assert!(ended.contains(&Effect::Apply) && answers(&ended).is_empty(), "{ended:?}");
    assert!(gate.begin_to_apply(Mode::Wal, 1024).is_some());
    let applied =
        gate.step(&at(Mode::Wal), Event::TransactionApplied { incarnation: LIFE, index: 2 });
    assert_eq!(answers(&applied), [Answer::Granted]);
}

/// `walTryBeginRead` takes this lock to wait for a recovery that may be running.
#[test]
fn a_shared_recovery_lock_is_not_exclusive_use() {
    let mut gate = opened(&[locks::DMS, locks::RECOVER]);
    assert_eq!(gate.locks().exclusive_user(), None);
    let unlock = request(1, LockFile::Shm, locks::RECOVER, LockKind::Unlock);
    gate.step(&at(Mode::Wal), Event::Unlock(unlock));
    let other = request(2, LockFile::Shm, locks::RECOVER, LockKind::Exclusive);
    assert_eq!(gate.locks().conflict(other), None);
}

/// A program that reads asks for the write lock in vain, and lets go. Returns how long it waits for the two answers.
fn attempt(gate: &mut Gate, owner: u64, now: &Conditions) -> [Duration; 2] {
    let reads = |kind| match now.mode {
        Mode::Wal => request(owner, LockFile::Shm, locks::READ0 + 1, kind),
        _ => whole(owner, kind),
    };
    gate.step(now, Event::Lock { id: ID, request: reads(LockKind::Shared) });
    let request = write_lock(owner, now.mode, LockKind::Exclusive);
    assert_eq!(answers(&gate.step(now, Event::Lock { id: ID, request })), [Answer::Taken]);
    let refusal = gate.delay_of_answer(request, now.now);
    gate.step(now, Event::Unlock(reads(LockKind::Unlock)));
    [refusal, gate.delay_of_answer(reads(LockKind::Unlock), now.now)]
}

#[test]
fn a_crowd_of_writers_retries_in_order_and_holds_nothing_meanwhile() {
    for mode in [Mode::Wal, Mode::Rollback] {
        let mut gate = written(mode);
        for place in 1..=1200_u64 {
            let delay = Duration::from_millis(place.saturating_sub(50).min(1000));
            assert_eq!(attempt(&mut gate, 1 + place, &at(mode)), [Duration::ZERO, delay]);
        }
        assert_eq!(gate.locks().applications().len(), 1, "only the holder");
        let again = write_lock(2, mode, LockKind::Unlock);
        for unlock in [write_lock(1, mode, LockKind::Unlock), again] {
            gate.step(&at(mode), Event::Unlock(unlock));
            assert_eq!(gate.delay_of_answer(unlock, Duration::ZERO), Duration::ZERO);
        }
        // Those in the queue may all be dead.
        let request = write_lock(9999, mode, LockKind::Exclusive);
        let next = gate.step(&at(mode), Event::Lock { id: ID, request });
        assert_eq!(next, [Effect::BeginWrite { id: ID }]);
    }
}

#[test]
fn a_few_waiters_are_never_delayed() {
    let mut gate = written(Mode::Wal);
    for ms in (0..3000).step_by(100) {
        let now = Conditions { now: Duration::from_millis(ms), ..at(Mode::Wal) };
        for owner in 2..50 {
            assert_eq!(attempt(&mut gate, owner, &now), [Duration::ZERO; 2]);
        }
    }
}

#[test]
fn readers_that_a_rollback_journal_keeps_out_join_the_queue() {
    let mut gate = written(Mode::Rollback);
    let mut delay = |owner| gate.delay_of_answer(whole(owner, LockKind::Shared), Duration::ZERO);
    assert_eq!((2..=61).map(&mut delay).max(), Some(Duration::from_millis(10)));
    assert_eq!(delay(1), Duration::ZERO, "the holder");
}

/// A database whose writer has got its answer for a commit that ends with the frame 3.
fn with_tail() -> Gate {
    let mut gate = written(Mode::Wal);
    assert!(gate.may_become_pending());
    gate.step(&at(Mode::Wal), Event::CommitPending { last_frame: 3 });
    gate
}

fn unlock_writer(gate: &mut Gate) -> Vec<Effect> {
    gate.step(&at(Mode::Wal), Event::Unlock(write_lock(1, Mode::Wal, LockKind::Unlock)))
}

fn lock_to_checkpoint(gate: &mut Gate) -> bool {
    let range = ByteRange { start: locks::CKPT, end: locks::CKPT };
    gate.lock_for_daemon(CHECKPOINT_SLOT, LockFile::Shm, range, LockKind::Exclusive)
}

#[test]
fn a_checkpoint_and_a_tail_exclude_each_other() {
    let mut gate = with_tail();
    unlock_writer(&mut gate);
    gate.step(&at(Mode::Wal), Event::TailCommitted { last_frame: 2, index: 2 });
    assert!(!lock_to_checkpoint(&mut gate) && !gate.is_idle());
    gate.step(&at(Mode::Wal), Event::TailCommitted { last_frame: 3, index: 3 });
    assert!(lock_to_checkpoint(&mut gate) && gate.is_visible_up_to(3));
    let request = write_lock(1, Mode::Wal, LockKind::Exclusive);
    let effects = gate.step(&at(Mode::Wal), Event::Lock { id: ID, request });
    assert_eq!((effects, gate.may_become_pending()), (vec![Effect::BeginWrite { id: ID }], false));
}

#[test]
fn a_refused_tail_is_undone_before_anything_else_is_applied() {
    cov_mark::check!(tail_is_refused);
    let mut gate = with_tail();
    gate.step(&at(Mode::Wal), queued(2));
    assert!(!gate.step(&at(Mode::Wal), Event::TailRefused).contains(&Effect::UndoTail));
    assert!(unlock_writer(&mut gate).contains(&Effect::UndoTail));
    assert!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE).is_none() && !gate.is_visible_up_to(1));
    assert!(gate.step(&at(Mode::Wal), Event::TailUndone).contains(&Effect::Apply));
    assert!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE).is_some());
}

#[test]
fn nothing_is_applied_on_top_of_a_pending_commit() {
    let mut gate = with_tail();
    unlock_writer(&mut gate);
    gate.step(&at(Mode::Wal), queued(2));
    assert!(gate.begin_to_apply(Mode::Wal, PAGE_SIZE).is_none());
}

#[test]
fn the_commit_of_a_writer_that_dies_in_its_sync_stays_invisible_until_the_verdict() {
    let accepted = Event::TailCommitted { last_frame: 3, index: 2 };
    for (verdict, committed) in [(accepted, true), (Event::TailRefused, false)] {
        let mut gate = with_tail();
        gate.step(&at(Mode::Wal), Event::WriterSyncs);
        let end = Effect::EndWrite { pid: 7, committed };
        assert!(!unlock_writer(&mut gate).iter().any(|it| matches!(it, Effect::EndWrite { .. })));
        assert!(gate.step(&at(Mode::Wal), verdict).contains(&end));
        assert_eq!(gate.tail, if committed { Tail::Empty } else { Tail::Undoing });
    }
}

#[test]
fn the_next_transaction_under_a_kept_lock_ends_the_last_one() {
    cov_mark::check!(kept_lock_begins_a_new_hold);
    let mut gate = written(Mode::Wal);
    gate.step(&at(Mode::Wal), Event::Committed { incarnation: LIFE, index: 2 });
    assert!(!gate.is_visible_up_to(2));
    let effects = gate.step(&at(Mode::Wal), Event::WritesAgain);
    assert!(
        effects.contains(&Effect::EndWrite { pid: 7, committed: true }) && gate.is_visible_up_to(2)
    );
    assert_eq!(gate.hold.unwrap().phase, Phase::Writing);
}

fn at_ms(ms: u64) -> Conditions {
    Conditions { now: Duration::from_millis(ms), ..at(Mode::Wal) }
}

fn read_mark(owner: u64) -> Event {
    let request = request(owner, LockFile::Shm, locks::READ0 + 1, LockKind::Shared);
    Event::Lock { id: RequestId(owner), request }
}

/// A database that the application 1 writes, and in which two others were refused the write lock. They close it unless
/// they retry.
fn after_two_refusals(retries: bool) -> Gate {
    let mut gate = written(Mode::Wal);
    for owner in [2, 3] {
        let request = write_lock(owner, Mode::Wal, LockKind::Exclusive);
        gate.step(&at_ms(1), Event::Lock { id: RequestId(owner), request });
        if retries {
            gate.step(&at_ms(2), Event::Unlock(write_lock(1, Mode::Wal, LockKind::Unlock)));
            gate.step(&at_ms(2), Event::Lock { id: RequestId(owner), request });
            gate.step(&at_ms(2), Event::Unlock(write_lock(owner, Mode::Wal, LockKind::Unlock)));
            let request = write_lock(1, Mode::Wal, LockKind::Exclusive);
            gate.step(&at_ms(2), Event::Lock { id: ID, request });
        }
        let all = ByteRange { start: 0, end: u64::MAX };
        let close = LockRequest::unlock(Handle(owner), Owner(owner), LockFile::Database, all);
        gate.step(&at_ms(3), Event::Unlock(close));
    }
    assert_eq!(gate.hold.and_then(|hold| hold.application()), Some(Owner(1)));
    gate
}

#[test]
fn readers_wait_for_a_commit_only_where_deferred_transactions_have_failed() {
    let mut gate = after_two_refusals(true);
    assert_eq!(answers(&gate.step(&at_ms(4), read_mark(4))), [Answer::Granted]);

    let mut gate = after_two_refusals(false);
    assert_eq!(answers(&gate.step(&at_ms(4), read_mark(4))), []);
    assert_eq!(answers(&gate.step(&at_ms(4), read_mark(1))), [Answer::Granted], "the writer's own");
    let unlock = Event::Unlock(write_lock(1, Mode::Wal, LockKind::Unlock));
    assert_eq!(answers(&gate.step(&at_ms(5), unlock)), [Answer::Granted]);
}

#[test]
fn a_reader_waits_only_briefly_and_only_a_few_times_in_a_row() {
    let mut gate = after_two_refusals(false);
    let answered = [4, 5, 6, 7].map(|ms| answers(&gate.step(&at_ms(ms), read_mark(4))).len());
    assert_eq!(answered, [0, 0, 0, 1]);
    let late = gate.step(&at_ms(100), Event::RequestTimerFired { id: RequestId(4) });
    assert_eq!(answers(&late), [Answer::Granted; 3]);
    assert_eq!(answers(&gate.step(&at_ms(101), read_mark(5))), [Answer::Granted]);
}

/// The next node would write on a base that lacks them, and the log would refuse one of the two.
#[test]
fn a_recalled_lock_stays_until_the_pending_commits_have_their_verdict() {
    let release = Effect::ReleaseClusterLock { ticket: TICKET, term: 1 };
    let mut gate = written(Mode::Wal);
    gate.step(&at_ms(1), Event::CommitPending { last_frame: 3 });
    gate.step(&at_ms(1), Event::Unlock(write_lock(1, Mode::Wal, LockKind::Unlock)));
    assert!(
        !gate
            .step(&at_ms(900), Event::ClusterLockRecalled { ticket: TICKET, term: 1 })
            .contains(&release)
    );
    let committed = Event::TailCommitted { last_frame: 3, index: 2 };
    assert!(gate.step(&at_ms(901), committed).contains(&release));
}
