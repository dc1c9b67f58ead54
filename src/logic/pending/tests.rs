use super::record_sending::RECORD_RETRY_DELAY;
use super::*;
use crate::sqlite::Salts;

const PAGE_BYTES: u64 = 4096;
const BYTES_MAX: u64 = 8 * PAGE_BYTES;
const START: Duration = Duration::ZERO;

fn name(text: &str) -> DatabaseName {
    DatabaseName::new(text).unwrap()
}

fn frames(page: u32, frame: u32) -> Frames {
    let salts = Salts::default();
    let tip =
        WalTip { page_size: 4096, frame, checksum: (0, 0), salts, big_endian: false, pages: 9 };
    Frames { latest: [(page, frame)].into(), tip }
}

#[test]
fn a_bundle_has_the_newest_frame_of_each_page_of_each_database() {
    let mut pending = Pending::default();
    pending.add_commit(&name("a"), frames(2, 1), START);
    pending.add_commit(&name("b"), frames(2, 1), START);
    pending.add_commit(&name("a"), frames(3, 2), START);
    pending.add_commit(&name("a"), frames(2, 3), START);
    let bundle = pending.mark_sent(START).unwrap();
    assert_eq!(bundle.databases[&name("a")].latest, [(2, 3), (3, 2)].into());
    assert_eq!(bundle.databases[&name("a")].tip.frame, 3);
    assert_eq!(bundle.bytes, 3 * PAGE_BYTES);
}

#[test]
fn pending_commits_are_bounded_in_age_and_size() {
    let mut pending = Pending::default();
    assert!(!pending.admits(BYTES_MAX + 1, BYTES_MAX, START));
    pending.add_commit(&name("a"), frames(2, 1), START);
    assert!(!pending.admits(BYTES_MAX, BYTES_MAX, START));
    pending.mark_sent(START);
    assert!(pending.admits(BYTES_MAX, BYTES_MAX, AGE_MAX / 2));
    assert!(!pending.admits(PAGE_BYTES, BYTES_MAX, AGE_MAX));
    pending.note_accepted(START);
    assert!(pending.admits(PAGE_BYTES, BYTES_MAX, AGE_MAX));
}

#[test]
fn a_bundle_is_sent_at_once_only_if_somebody_waits_for_it() {
    let mut pending = Pending::default();
    pending.note_file_change();
    pending.add_commit(&name("a"), frames(2, 1), START);
    assert_eq!(pending.note_waiter(1, Waiter::Response), None);
    assert_eq!(pending.bundle_due_at(BYTES_MAX), Some(SEND_DELAY));
    assert_eq!(pending.note_waiter(2, Waiter::Response), Some(2));
    assert_eq!(pending.bundle_due_at(BYTES_MAX), Some(Duration::ZERO));
    pending.mark_sent(START);
    pending.add_commit(&name("a"), frames(2, 2), START);
    assert_eq!(
        (pending.note_waiter(2, Waiter::Response), pending.bundle_due_at(BYTES_MAX)),
        (Some(2), None)
    );
    pending.note_accepted(START);
    assert_eq!(pending.progress().changes_settled_up_to, 2);
    assert_eq!(pending.bundle_due_at(BYTES_MAX), Some(SEND_DELAY));
}

#[test]
fn on_slow_disks_an_answer_waits_for_the_commits_of_the_other_clients() {
    let at = Duration::from_millis;
    let mut pending = Pending::default();
    let commit = |pending: &mut Pending, millis| {
        pending.add_commit(&name("a"), frames(2, 1), at(millis));
        pending.note_waiter(u64::MAX, Waiter::Response);
        pending.bundle_due_at(BYTES_MAX)
    };
    assert_eq!(commit(&mut pending, 0), Some(at(0)));
    for millis in [0, 0, 0] {
        commit(&mut pending, millis);
    }
    pending.mark_sent(at(0));
    commit(&mut pending, 1);
    pending.note_accepted(at(8));
    assert_eq!(
        pending.bundle_due_at(BYTES_MAX),
        Some(at(10)),
        "a pause of a quarter of the round trip"
    );
    assert_eq!(commit(&mut pending, 9), Some(at(11)));
    assert_eq!(commit(&mut pending, 15), Some(at(16)), "one round trip at most");

    let mut syncing = pending.clone();
    syncing.note_waiter(u64::MAX, Waiter::SystemCall);
    assert_eq!(syncing.bundle_due_at(BYTES_MAX), Some(at(8)));
    commit(&mut pending, 15);
    assert_eq!(commit(&mut pending, 15), Some(at(8)), "all five are here");

    pending.mark_sent(at(15));
    pending.note_accepted(at(23));
    assert_eq!(commit(&mut pending, 24), Some(at(24)), "five at this pace take too long");
}

#[test]
fn an_abandoned_bundle_is_sent_again_with_the_later_commits() {
    let mut pending = Pending::resume(7, 5);
    pending.add_sent_commit(&name("a"), frames(2, 1), START);
    pending.add_commit(&name("a"), frames(3, 2), START);
    assert!(pending.mark_sent(START).is_none());
    pending.note_abandoned();
    assert_eq!(
        pending.mark_sent(START).unwrap().databases[&name("a")].latest,
        [(2, 1), (3, 2)].into()
    );
    pending.note_accepted(START);
    assert_eq!(
        pending.progress(),
        Progress { commits_settled_up_to: 9, changes_settled_up_to: 9, ..Progress::default() }
    );
}

#[test]
fn the_bundle_of_the_previous_daemon_settles_no_record() {
    let mut pending = Pending::resume(7, 5);
    pending.add_sent_commit(&name("a"), frames(2, 1), START);
    pending.note_accepted(START);
    assert_eq!(pending.progress().changes_settled_up_to, 5);
}

fn records(last_number: i64, age: Option<Duration>) -> UncommittedRecords {
    UncommittedRecords { epoch: 1, last_number, bytes: 10, age }
}

#[test]
fn records_are_sent_after_a_delay_unless_an_operation_waits_for_them() {
    let at = Duration::from_millis;
    let mut pending = Pending::default();
    assert_eq!(pending.records_due_at(records(7, Some(at(5))), at(100)), Some(at(115)));
    assert_eq!(pending.records_due_at(records(7, None), at(100)), None);
    pending.note_record_waiter(7);
    assert_eq!(pending.records_due_at(records(7, None), at(100)), Some(at(100)));
    pending.note_records_sent();
    assert!(!pending.may_send_records());
    pending.note_attempt_succeeded(7);
    assert!(pending.may_send_records());
    assert_eq!(pending.records_due_at(records(7, Some(at(50))), at(100)), None);
}

#[test]
fn records_behind_a_pending_commit_hurry_its_bundle_and_never_travel_alone() {
    let mut pending = Pending::default();
    pending.add_commit(&name("a"), frames(2, 1), START);
    pending.note_record_waiter(7);
    assert!(!pending.may_send_records());
    assert_eq!(pending.bundle_due_at(BYTES_MAX), Some(START));
    pending.mark_sent(START);
    assert!(!pending.may_send_records());
    pending.note_accepted(START);
    pending.note_records_decided(7);
    pending.add_commit(&name("a"), frames(2, 2), START);
    assert_eq!(pending.bundle_due_at(BYTES_MAX), Some(SEND_DELAY));
}

#[test]
fn after_a_failure_only_a_new_operation_ends_the_pause() {
    let mut pending = Pending::default();
    let old = records(7, Some(RECORD_DELAY));
    pending.note_record_waiter(7);
    pending.note_records_sent();
    pending.note_attempt_failed(START);
    assert_eq!(pending.progress().record_failures, 1);
    assert_eq!(pending.records_due_at(old, START), Some(RECORD_RETRY_DELAY));
    pending.note_record_waiter(7);
    assert_eq!(pending.records_due_at(old, START), Some(START));
}
