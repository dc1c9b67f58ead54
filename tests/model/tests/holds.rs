//! The protocol as it is: nothing that is forbidden is reachable, within these bounds.
//!
//! Searched exhaustively: no-lost-ack, one-history, invisible-until-committed, one-primary, and
//! the properties of write locks, verdicts, overlays and exclusive use.
//! Each search leaves other faults room; all of
//! them at once would be too many worlds. Those marked `ignore` take minutes: `make torture`.

use model::application::Habit::{
    self, Journal, JournalAlone, LeavesWal, OwnIndex, SharedIndex, Wal,
};
use model::properties::{
    A_WRITE_SUCCEEDS, CHANGED_IN_FLIGHT, COMMITTED_BY_THE_NEXT, DOOMED, LOST_WITH_ITS_LEADER,
    TWO_IN_ONE_HOLD,
};
use model::search::search;
use model::world::{Bounds, Left, NOTHING};

const ELECTED: [&str; 3] = [CHANGED_IN_FLIGHT, COMMITTED_BY_THE_NEXT, LOST_WITH_ITS_LEADER];

/// Three nodes, two of them with an application.
fn three(left: Left) -> Bounds {
    Bounds { nodes: 3, writers: 2, habits: [Wal; 3], tickets: 2, applies_at_once: false, left }
}

/// Searches all states, and prints their number. The given properties must be reachable, or else the search is vacuous.
fn holds(name: &str, bounds: Bounds, reachable: &[&str]) {
    let found = search(bounds, None, None);
    println!("MODEL {name}: {found}");
    assert!(found.failed.is_empty(), "{name}: {found}");
    for property in reachable {
        assert!(found.seen.contains(property), "{name}: never seen: {property}");
    }
}

#[test]
fn two_writers_and_one_leader() {
    let left = Left { transactions: 2, ..NOTHING };
    holds("at rest", three(left), &[A_WRITE_SUCCEEDS]);
    holds("nodes lost", three(Left { lost: 1, ..left }), &[A_WRITE_SUCCEEDS, DOOMED]);
    holds("retreats", three(Left { retreats: 1, ..left }), &[A_WRITE_SUCCEEDS]);
    holds("applications killed", three(Left { deaths: 1, ..left }), &[A_WRITE_SUCCEEDS]);
    holds("repeats", three(Left { repeats: 1, ..left }), &[A_WRITE_SUCCEEDS]);
}

#[test]
fn two_nodes_and_a_leader_change() {
    let two = |left| Bounds { nodes: 2, ..three(left) };
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    let more = Left { transactions: 2, ..left };
    holds("two transactions", two(more), &[A_WRITE_SUCCEEDS]);
    holds("a node lost", two(Left { lost: 1, ..left }), &[DOOMED]);
    holds("repeats", two(Left { repeats: 1, ..left }), &ELECTED);
    holds("a crash", two(Left { crashes: 1, ..left }), &ELECTED);
    let left = Left { retreats: 1, deaths: 1, ..left };
    holds("retreats and deaths", two(left), &ELECTED);
}

#[test]
fn three_nodes_and_a_leader_change() {
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    let quick = |left| Bounds { applies_at_once: true, ..three(left) };
    holds("one transaction", quick(left), &ELECTED);
    let one = |left| Bounds { writers: 1, ..quick(left) };
    holds("a time-out", one(Left { timeouts: 1, ..left }), &[A_WRITE_SUCCEEDS, DOOMED]);
    holds("a crash", one(Left { crashes: 1, ..left }), &[A_WRITE_SUCCEEDS]);
}

/// Two nodes. The follower's application has this habit, and the leader's uses WAL mode.
fn beside_wal(habit: Habit, left: Left) -> Bounds {
    Bounds { nodes: 2, habits: [Wal, habit, Wal], ..three(left) }
}

const HABITS: [Habit; 5] = [OwnIndex, SharedIndex, Journal, JournalAlone, LeavesWal];

#[test]
fn exclusive_use_and_rollback_journals() {
    let left = Left { transactions: 2, ..NOTHING };
    for habit in HABITS {
        let holds = |name, left, reachable: &[&str]| {
            holds(&format!("{habit:?}, {name}"), beside_wal(habit, left), reachable);
        };
        let own = if habit.is_exclusive() { TWO_IN_ONE_HOLD } else { A_WRITE_SUCCEEDS };
        holds("a node lost", Left { lost: 1, ..left }, &[own, DOOMED]);
        let left = Left { transactions: 1, ..left };
        holds("a time-out and a death", Left { timeouts: 1, deaths: 1, ..left }, &[DOOMED]);
        holds("a leader change", Left { elections: 1, ..left }, &ELECTED);
    }
}

#[test]
#[ignore = "minutes"]
fn exclusive_use_and_rollback_journals_long() {
    let left = Left { transactions: 2, ..NOTHING };
    for habit in HABITS {
        for (name, left) in [
            ("three transactions, a node lost", Left { transactions: 3, lost: 1, ..left }),
            ("retreats and deaths", Left { retreats: 1, deaths: 1, ..left }),
            ("a time-out", Left { timeouts: 1, ..left }),
        ] {
            holds(&format!("{habit:?}, {name}"), beside_wal(habit, left), &[A_WRITE_SUCCEEDS]);
        }
        let left = Left { elections: 1, ..left };
        let bounds = Bounds { habits: [Journal, habit, Wal], ..beside_wal(habit, left) };
        holds(&format!("{habit:?} beside a journal"), bounds, &ELECTED);
    }
}

#[test]
#[ignore = "minutes"]
fn two_writers_and_one_leader_long() {
    let left = Left { transactions: 2, ..NOTHING };
    holds("three transactions, a node lost", three(Left { transactions: 3, lost: 1, ..left }), &[]);
    holds("a time-out", three(Left { timeouts: 1, ..left }), &[A_WRITE_SUCCEEDS, DOOMED]);
    let left = Left { lost: 1, retreats: 1, deaths: 1, ..left };
    holds("a node lost, retreats and deaths", three(left), &[A_WRITE_SUCCEEDS, DOOMED]);
}

#[test]
#[ignore = "minutes"]
fn two_leader_changes_long() {
    let two = |left| Bounds { nodes: 2, applies_at_once: true, ..three(left) };
    let left = Left { transactions: 2, elections: 2, ..NOTHING };
    holds("two nodes, two transactions", two(left), &[A_WRITE_SUCCEEDS]);
    let left = Left { transactions: 1, crashes: 1, ..left };
    holds("two nodes, a crash", two(left), &ELECTED);
}

#[test]
#[ignore = "minutes"]
fn three_nodes_and_a_leader_change_long() {
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    holds("one transaction", three(left), &ELECTED);
    let quick = |left| Bounds { applies_at_once: true, ..three(left) };
    holds("repeats", quick(Left { repeats: 1, ..left }), &ELECTED);
    holds("a node lost", quick(Left { lost: 1, ..left }), &ELECTED);
    holds("an application killed", quick(Left { deaths: 1, ..left }), &ELECTED);
}
