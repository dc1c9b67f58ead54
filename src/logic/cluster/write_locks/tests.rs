//! Tests of each rule of the lock table, with a schedule that needs that rule.

use super::*;

const OPEN: Duration = Duration::from_secs(1);

fn db(number: usize) -> DatabaseName {
    DatabaseName::new(format!("{number}.db")).unwrap()
}

fn ms(ms: u64) -> Duration {
    OPEN + Duration::from_millis(ms)
}

fn ticket(number: u64) -> Ticket {
    Ticket { boot: Boot(1), number }
}

fn grant(node: u64, number: u64) -> Action {
    Action::Grant { database: db(0), node: NodeId(node), ticket: ticket(number) }
}

fn recall(node: u64, number: u64) -> Action {
    Action::Recall { database: db(0), node: NodeId(node), ticket: ticket(number) }
}

/// An empty table that is ready to grant.
fn open() -> WriteLocks {
    let mut locks = WriteLocks::new(2, BTreeSet::new(), OPEN);
    assert_eq!(locks.note_first_entry_applied(ms(0)), []);
    assert!(locks.may_grant());
    locks
}

fn ask(locks: &mut WriteLocks, now: u64, node: u64, number: u64) -> Vec<Action> {
    locks.request(ms(now), &db(0), NodeId(node), ticket(number))
}

fn release(locks: &mut WriteLocks, now: u64, node: u64, number: u64) -> Vec<Action> {
    locks.release(ms(now), &db(0), NodeId(node), ticket(number))
}

#[test]
fn a_free_lock_is_granted_and_recalled_for_the_next_in_order() {
    let mut locks = open();
    assert_eq!(ask(&mut locks, 0, 1, 1), [grant(1, 1)]);
    assert_eq!(ask(&mut locks, 1, 2, 1), [recall(1, 1)], "it did not wait: no reservation");
    assert_eq!(ask(&mut locks, 2, 3, 1), [], "recalled once");
    assert_eq!(locks.holder(&db(0)), Some(NodeId(1)));
    assert_eq!(release(&mut locks, 3, 1, 1), [grant(2, 1)]);
    assert_eq!(ask(&mut locks, 4, 1, 2), []);
    assert_eq!(release(&mut locks, 5, 2, 1), [grant(3, 1)], "not the one that asked last");
    let status = locks.status();
    assert_eq!(status.databases[0].holder, Some(NodeId(3)));
    assert_eq!(status.databases[0].waiting, [NodeId(1)]);
}

/// The lock must not move on while SQLite sleeps between two retries.
#[test]
fn a_node_that_waited_keeps_its_lock_for_the_reservation() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    ask(&mut locks, 0, 2, 1);
    ask(&mut locks, 0, 3, 1);
    assert_eq!(release(&mut locks, 10, 1, 1), [grant(2, 1)]);
    assert_eq!(locks.next_tick(), Some(ms(260)));
    assert_eq!(locks.tick(ms(259)), []);
    assert_eq!(locks.tick(ms(260)), [recall(2, 1)]);
    assert_eq!((locks.tick(ms(300)), locks.next_tick()), (vec![], None), "once");
    assert_eq!(release(&mut locks, 301, 2, 1), [grant(3, 1)]);
    assert_eq!(release(&mut locks, 302, 3, 1), [], "it may release before");
    assert_eq!(locks.status().databases, [], "nothing is kept of an unused lock");
}

/// A new leader must not grant a lock that another node still holds.
#[test]
fn nothing_is_granted_before_all_were_heard_and_the_first_entry_was_applied() {
    let nodes = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]);
    let mut locks = WriteLocks::new(2, nodes, ms(500));
    assert_eq!(locks.next_tick(), Some(ms(500)));
    assert_eq!(ask(&mut locks, 0, 1, 5), []);
    assert_eq!(locks.handle_report(ms(1), NodeId(1), &[]), LockReportAnswer::default());
    let held = [(db(0), ticket(4))];
    assert_eq!(locks.handle_report(ms(2), NodeId(2), &held), LockReportAnswer::default());
    assert_eq!(locks.note_first_entry_applied(ms(3)), []);
    assert_eq!(
        locks.handle_unreachable_node(ms(4), NodeId(3)),
        [recall(2, 4)],
        "the last that was not heard"
    );
    assert_eq!(release(&mut locks, 5, 2, 4), [grant(1, 5)]);
}

#[test]
fn nodes_that_do_not_report_lose_their_locks_at_the_deadline() {
    let mut locks = WriteLocks::new(2, BTreeSet::from([NodeId(2)]), ms(500));
    locks.note_first_entry_applied(ms(0));
    ask(&mut locks, 0, 1, 1);
    assert_eq!(locks.tick(ms(499)), []);
    assert_eq!(locks.tick(ms(500)), [grant(1, 1)]);
    let late = locks.handle_report(ms(501), NodeId(2), &[(db(0), ticket(9)), (db(1), ticket(8))]);
    assert_eq!(late, LockReportAnswer { lost: vec![db(0), db(1)], actions: vec![] });
    assert_eq!(locks.holder(&db(1)), None);
}

#[test]
fn the_first_of_two_claims_gets_the_lock() {
    let mut locks = WriteLocks::new(2, BTreeSet::from([NodeId(1), NodeId(2)]), ms(500));
    let held = [(db(0), ticket(1))];
    assert_eq!(locks.handle_report(ms(0), NodeId(1), &held).lost, []);
    assert_eq!(
        locks.handle_report(ms(0), NodeId(1), &held).lost,
        [],
        "saying it again is harmless"
    );
    assert_eq!(locks.handle_report(ms(0), NodeId(2), &held).lost, [db(0)]);
    assert_eq!(locks.holder(&db(0)), Some(NodeId(1)));
}

/// A claim is valid despite a late copy of an older request, but not after a newer request of the same node.
#[test]
fn a_claim_is_compared_with_what_its_node_asked_for() {
    let mut locks = WriteLocks::new(2, BTreeSet::from([NodeId(1), NodeId(2)]), ms(500));
    locks.note_first_entry_applied(ms(0));
    let held = [(db(0), ticket(5))];
    assert_eq!(ask(&mut locks, 0, 1, 4), []);
    assert_eq!(locks.handle_report(ms(0), NodeId(1), &held).lost, []);
    assert_eq!(ask(&mut locks, 0, 1, 5), [], "not said again before the hearing is over");
    assert_eq!(locks.holder(&db(0)), Some(NodeId(1)));
    assert_eq!(ask(&mut locks, 0, 1, 6), []);
    assert_eq!(locks.holder(&db(0)), None);
    assert_eq!(
        locks.handle_report(ms(0), NodeId(1), &held).lost,
        [db(0)],
        "a late copy of its claim"
    );
    assert_eq!(locks.handle_unreachable_node(ms(1), NodeId(2)), [grant(1, 6)]);
}

/// A node starts while the leader asks it in vain for its locks, and then requests and gets a lock.
#[test]
fn a_node_that_was_not_heard_keeps_what_it_was_given_since() {
    let mut locks = WriteLocks::new(2, BTreeSet::from([NodeId(1)]), OPEN);
    assert_eq!(locks.note_first_entry_applied(ms(0)), []);
    assert_eq!(locks.tick(ms(0)), [], "the hearing is over by time");
    assert_eq!(ask(&mut locks, 0, 1, 1), [grant(1, 1)]);
    assert_eq!(ask(&mut locks, 1, 2, 1), [recall(1, 1)]);
    assert_eq!(locks.stop_awaiting_report(ms(2), NodeId(1)), []);
    assert_eq!(locks.holder(&db(0)), Some(NodeId(1)));
}

/// That holds even if the holder dies after it has proposed.
#[test]
fn nothing_is_granted_while_a_proposal_is_in_flight() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    locks.proposal_started(&db(0));
    locks.proposal_started(&db(0));
    assert_eq!(ask(&mut locks, 1, 2, 1), [recall(1, 1)]);
    assert_eq!(locks.handle_unreachable_node(ms(2), NodeId(1)), []);
    assert_eq!(locks.proposal_finished(ms(3), &db(0)), []);
    assert_eq!(locks.proposal_finished(ms(4), &db(0)), [grant(2, 1)]);
}

#[test]
fn stale_messages_change_nothing() {
    let mut locks = open();
    assert_eq!(ask(&mut locks, 0, 1, 5), [grant(1, 5)]);
    assert_eq!(ask(&mut locks, 0, 1, 4), [], "an older request");
    assert_eq!(release(&mut locks, 0, 1, 4), [], "an older release");
    assert_eq!(release(&mut locks, 0, 2, 5), [], "another node's");
    assert_eq!(locks.holder(&db(0)), Some(NodeId(1)));
    assert_eq!(ask(&mut locks, 0, 1, 5), [grant(1, 5)], "the answer was lost");

    assert_eq!(ask(&mut locks, 0, 2, 2), [recall(1, 5)]);
    assert_eq!(ask(&mut locks, 0, 2, 1), []);
    assert_eq!(ask(&mut locks, 1, 1, 6), [grant(2, 2)], "who asks anew gave up the old one");
    assert_eq!(locks.next_tick(), Some(ms(251)));
}

/// A new request gives up the node's older ticket, even if a grant for it is on its way. The lock goes to the
/// next node.
#[test]
fn a_newer_request_cancels_the_grant_for_an_older_ticket() {
    let mut locks = open();
    assert_eq!(ask(&mut locks, 0, 3, 1), [grant(3, 1)]);
    assert_eq!(ask(&mut locks, 0, 1, 1), [recall(3, 1)]);
    assert_eq!(release(&mut locks, 1, 3, 1), [grant(1, 1)]);
    assert_eq!(ask(&mut locks, 2, 3, 2), []);
    // The database was deleted and recreated on that node before the grant arrived.
    assert_eq!(ask(&mut locks, 3, 1, 2), [grant(3, 2)]);
    assert_eq!(locks.holder(&db(0)), Some(NodeId(3)));
    assert_eq!(release(&mut locks, 4, 1, 1), []);
    assert_eq!(locks.holder(&db(0)), Some(NodeId(3)));
}

/// A node that starts again counts from 1, with a higher boot.
#[test]
fn a_ticket_of_a_later_boot_is_always_newer() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1000);
    let anew = Ticket { boot: Boot(2), number: 1 };
    let actions = locks.request(ms(1), &db(0), NodeId(1), anew);
    assert_eq!(actions, [Action::Grant { database: db(0), node: NodeId(1), ticket: anew }]);
}

#[test]
fn giving_up_leaves_the_queue() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    ask(&mut locks, 0, 2, 1);
    ask(&mut locks, 0, 3, 1);
    assert_eq!(release(&mut locks, 1, 2, 1), []);
    assert_eq!(release(&mut locks, 2, 1, 1), [grant(3, 1)]);
}

fn held(number: u64) -> [(DatabaseName, Ticket); 1] {
    [(db(0), ticket(number))]
}

#[test]
fn a_lock_survives_a_restart_of_its_node() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    assert_eq!(locks.handle_daemon_exit(ms(1), NodeId(1), Duration::from_secs(1)), []);
    assert_eq!(ask(&mut locks, 2, 2, 1), [], "nobody is there to be asked for it");
    assert!(locks.awaits_restart_of(NodeId(1)));
    let returned = locks.handle_report_after_restart(ms(300), NodeId(1), &held(1));
    assert_eq!((returned.lost, returned.actions), (vec![], vec![recall(1, 1)]));
    assert!(!locks.awaits_restart_of(NodeId(1)));
    assert_eq!(release(&mut locks, 301, 1, 1), [grant(2, 1)]);
}

#[test]
fn locks_that_the_next_daemon_does_not_claim_are_freed() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    locks.handle_daemon_exit(ms(1), NodeId(1), Duration::from_secs(1));
    ask(&mut locks, 2, 2, 1);
    assert_eq!(locks.handle_report_after_restart(ms(3), NodeId(1), &[]).actions, [grant(2, 1)]);
}

#[test]
fn a_lock_is_freed_if_no_next_daemon_comes() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    locks.handle_daemon_exit(ms(0), NodeId(1), Duration::from_secs(1));
    locks.handle_daemon_exit(ms(400), NodeId(1), Duration::from_secs(1));
    ask(&mut locks, 401, 2, 1);
    assert_eq!(locks.next_tick(), Some(ms(1000)), "from the first time on");
    assert_eq!(locks.tick(ms(999)), []);
    assert_eq!(locks.tick(ms(1000)), [grant(2, 1)]);
    assert_eq!(locks.handle_report_after_restart(ms(1001), NodeId(1), &held(1)).lost, [db(0)]);
}

/// A new leader's table, in which the previous leader (node 1) can still report its locks.
fn after_the_death_of_the_leader() -> WriteLocks {
    let mut locks = WriteLocks::new(2, BTreeSet::from([NodeId(1), NodeId(2)]), ms(150));
    locks.handle_daemon_exit(ms(0), NodeId(1), Duration::from_secs(1));
    locks.note_first_entry_applied(ms(0));
    locks.handle_report(ms(1), NodeId(2), &[]);
    assert!(locks.may_grant() && locks.awaits_restart_of(NodeId(1)));
    locks
}

/// The previous leader had granted the lock to itself, and its application is still writing.
#[test]
fn a_lock_of_the_previous_leader_survives_its_restart() {
    let mut locks = after_the_death_of_the_leader();
    locks.keep_for_previous_leader(ms(2), &db(0), NodeId(1));
    assert_eq!(ask(&mut locks, 3, 2, 1), []);
    let returned = locks.handle_report_after_restart(ms(300), NodeId(1), &held(7));
    assert_eq!((returned.lost, returned.actions), (vec![], vec![recall(1, 7)]));
    assert_eq!(release(&mut locks, 301, 1, 7), [grant(2, 1)]);
}

#[test]
fn a_lock_of_the_last_leader_does_not_stay_for_ever() {
    let mut locks = after_the_death_of_the_leader();
    locks.keep_for_previous_leader(ms(2), &db(0), NodeId(1));
    ask(&mut locks, 3, 2, 1);
    assert_eq!(locks.next_tick(), Some(ms(1000)));
    assert_eq!(locks.tick(ms(1000)), [grant(2, 1)]);
    assert_eq!(locks.handle_report_after_restart(ms(1001), NodeId(1), &held(7)).lost, [db(0)]);
}

/// Writes continue immediately after the leader's death, unless they were waiting for one of its applications.
#[test]
fn a_lock_that_nobody_waited_for_is_free_after_the_death_of_the_leader() {
    let mut locks = after_the_death_of_the_leader();
    assert_eq!(ask(&mut locks, 3, 2, 1), [grant(2, 1)]);
    let claims = [(db(0), ticket(7)), (db(1), ticket(8))];
    assert_eq!(locks.handle_report_after_restart(ms(300), NodeId(1), &claims).lost, [db(0)]);
    assert_eq!(locks.holder(&db(1)), Some(NodeId(1)), "nobody took it meanwhile");
}

#[test]
fn the_claim_of_a_running_node_wins_over_the_previous_leader() {
    let mut locks = WriteLocks::new(2, BTreeSet::from([NodeId(1), NodeId(2)]), ms(150));
    locks.handle_daemon_exit(ms(0), NodeId(1), Duration::from_secs(1));
    locks.keep_for_previous_leader(ms(1), &db(0), NodeId(1));
    assert_eq!(locks.handle_report(ms(2), NodeId(2), &held(4)), LockReportAnswer::default());
    assert_eq!(locks.holder(&db(0)), Some(NodeId(2)));
}

/// After a crash, writers on other nodes wait for less than half a second. They do not wait if no next daemon can
/// start.
#[test]
fn a_lock_waits_only_as_long_as_its_node_has_asked_for() {
    let mut locks = open();
    ask(&mut locks, 0, 1, 1);
    ask(&mut locks, 0, 2, 1);
    assert_eq!(locks.handle_daemon_exit(ms(1), NodeId(1), Duration::ZERO), [grant(2, 1)]);
    ask(&mut locks, 2, 3, 1);
    locks.handle_daemon_exit(ms(10), NodeId(2), crate::cluster::CRASH_RESTART_GRACE);
    assert_eq!(locks.tick(ms(460)), [grant(3, 1)]);
}
