//! The protocol broken in one place, and the property that notices: each property can fail. The
//! schedules are those that shaped the rules.
//!
//! The breaks violate no-lost-ack, one-history, invisible-until-committed and one-primary, and the properties of write
//! locks, verdicts, overlays and exclusive use.

use model::application::Habit::{
    self, Journal, JournalAlone, LeavesWal, OwnIndex, SharedIndex, Wal,
};
use model::breaks::Break;
use model::properties::{
    EXCLUSIVE_USE_GOES_ON, FENCED, GRANTED_AFTER_FIRST_ENTRY, GRANTED_IN_TURN, GRANTED_ONCE,
    GRANTED_WITH_NOTHING_IN_FLIGHT, INVISIBLE, NO_LOST_ACK, NO_LOST_UPDATE, ONE_ANSWER,
    ONE_HISTORY, ONE_TRANSACTION_A_HOLD, OVERLAY_IS_PRIVATE, RECALL_BEATS_WAITERS,
    REFUSAL_IS_FINAL, UNCHANGED_BENEATH_A_HOLD,
};
use model::search::search;
use model::world::{Bounds, Left, NOTHING};

/// Wants this property to fail within these bounds, and shows the shortest way there.
fn noticed(broken: Break, property: &'static str, left: Left) {
    noticed_among(3, broken, property, left);
}

fn noticed_among(nodes: usize, broken: Break, property: &'static str, left: Left) {
    noticed_within(bounds(nodes, Wal, left), broken, property);
}

/// `habit` is that of the follower's application.
fn bounds(nodes: usize, habit: Habit, left: Left) -> Bounds {
    Bounds { nodes, writers: 2, habits: [Wal, habit, Wal], tickets: 2, applies_at_once: true, left }
}

fn noticed_within(bounds: Bounds, broken: Break, property: &'static str) {
    let found = search(bounds, Some(broken), Some(property));
    let way = found.failed.get(property);
    assert!(way.is_some(), "{broken:?}: {property} was not seen to fail: {found}");
    println!(
        "MODEL {broken:?} breaks \"{property}\" in {} steps; {} states, {:.1} s\n  {}",
        way.map_or(0, Vec::len),
        found.states,
        found.seconds,
        way.map_or(String::new(), |way| way.join("\n  "))
    );
}

/// "Applying beneath a holder": a silent lost update.
#[test]
fn applying_beneath_a_holder_loses_an_update() {
    let left = Left { transactions: 2, lost: 1, ..NOTHING };
    noticed(Break::AppliesBeneathAHold, NO_LOST_UPDATE, left);
    noticed(Break::AppliesBeneathAHold, UNCHANGED_BENEATH_A_HOLD, left);
}

#[test]
fn a_hold_that_is_not_doomed_is_noticed() {
    noticed(
        Break::DoesNotDoom,
        UNCHANGED_BENEATH_A_HOLD,
        Left { transactions: 2, lost: 1, ..NOTHING },
    );
}

#[test]
fn a_commit_frame_before_its_verdict_is_seen() {
    let left = Left { transactions: 1, ..NOTHING };
    noticed(Break::VisibleBeforeCommitted, INVISIBLE, left);
}

/// "Position taken for identity": two answers, one increment.
#[test]
fn a_position_taken_for_identity_gives_two_answers() {
    let left = Left { transactions: 2, lost: 1, ..NOTHING };
    noticed(Break::TakesPositionForIdentity, ONE_ANSWER, left);
    noticed(Break::TakesPositionForIdentity, NO_LOST_ACK, left);
}

#[test]
fn a_transaction_on_another_base_loses_an_update() {
    let left = Left { transactions: 2, lost: 1, ..NOTHING };
    noticed(Break::JudgesByAnyBase, NO_LOST_UPDATE, left);
    noticed(Break::JudgesByAnyBase, ONE_HISTORY, left);
}

/// "Answered too early": the leader that paused appends it all the same.
#[test]
fn an_answer_that_is_not_from_the_log_is_wrong_later() {
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    noticed(Break::AnswersTooEarly, REFUSAL_IS_FINAL, left);
}

#[test]
fn what_only_a_leader_heard_is_lost() {
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    noticed(Break::AnswersWhenHeard, NO_LOST_ACK, left);
}

#[test]
fn a_proposal_of_another_term_is_noticed() {
    let left = Left { transactions: 1, elections: 2, ..NOTHING };
    noticed_among(2, Break::NotFenced, FENCED, left);
}

#[test]
fn a_lock_granted_before_all_is_applied_is_noticed() {
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    noticed(Break::GrantsBeforeFirstEntry, GRANTED_AFTER_FIRST_ENTRY, left);
}

#[test]
fn a_lock_granted_with_a_proposal_in_flight_is_noticed() {
    let left = Left { transactions: 1, lost: 1, ..NOTHING };
    noticed(Break::ForgetsProposals, GRANTED_WITH_NOTHING_IN_FLIGHT, left);
    let left = Left { transactions: 1, elections: 1, ..NOTHING };
    noticed(Break::ForgetsEarlyProposals, GRANTED_WITH_NOTHING_IN_FLIGHT, left);
}

#[test]
fn a_leader_that_asks_nobody_makes_two_holders() {
    let left = Left { transactions: 1, ..NOTHING };
    noticed(Break::LeaderAsksNobody, GRANTED_ONCE, left);
}

#[test]
fn a_leader_that_goes_first_is_noticed() {
    let left = Left { transactions: 2, elections: 1, ..NOTHING };
    noticed(Break::LeaderGoesFirst, GRANTED_IN_TURN, left);
}

#[test]
fn waiters_that_beat_a_recall_are_noticed() {
    let left = Left { transactions: 2, ..NOTHING };
    noticed(Break::WaitersBeatARecall, RECALL_BEATS_WAITERS, left);
}

#[test]
fn a_second_transaction_in_one_hold_is_noticed() {
    let left = Left { transactions: 2, ..NOTHING };
    noticed(Break::TwoTransactionsAHold, ONE_TRANSACTION_A_HOLD, left);
}

/// The node has lost what it had not flushed, although others may have committed it.
#[test]
fn a_leader_that_leads_on_after_a_crash_makes_two_histories() {
    let left = Left { transactions: 2, crashes: 1, ..NOTHING };
    noticed(Break::LeadsOnAfterACrash, ONE_HISTORY, left);
}

#[test]
fn an_acknowledgement_before_the_flush_loses_a_transaction() {
    let left = Left { transactions: 1, elections: 1, crashes: 1, ..NOTHING };
    noticed(Break::AcknowledgesUnflushed, NO_LOST_ACK, left);
}

#[test]
fn exclusive_use_that_goes_on_after_another_nodes_commit_is_noticed() {
    let left = Left { transactions: 3, lost: 1, ..NOTHING };
    for habit in [OwnIndex, SharedIndex, JournalAlone] {
        noticed_within(
            bounds(2, habit, left),
            Break::NextTransactionIsNotDoomed,
            UNCHANGED_BENEATH_A_HOLD,
        );
    }
}

#[test]
fn exclusive_use_that_ends_with_one_failure_is_noticed() {
    let left = Left { transactions: 1, timeouts: 1, ..NOTHING };
    for habit in [OwnIndex, SharedIndex, JournalAlone] {
        noticed_within(bounds(2, habit, left), Break::OneFailureDooms, EXCLUSIVE_USE_GOES_ON);
    }
}

#[test]
fn an_overlay_that_stays_is_read() {
    let left = Left { transactions: 1, deaths: 1, timeouts: 1, ..NOTHING };
    for habit in [Journal, JournalAlone] {
        noticed_within(bounds(2, habit, left), Break::KeepsLeftovers, OVERLAY_IS_PRIVATE);
        noticed_within(bounds(2, habit, left), Break::ShowsAnOpenOutcome, OVERLAY_IS_PRIVATE);
    }
}

/// "Frames lost at the switch".
#[test]
fn what_is_appended_to_a_wal_that_ends_is_lost() {
    let left = Left { transactions: 1, ..NOTHING };
    noticed_within(bounds(2, LeavesWal, left), Break::EndsTheWalUnlocked, ONE_HISTORY);
}

/// "Two modes, one cluster".
#[test]
fn a_change_counter_that_stays_loses_an_update() {
    let left = Left { transactions: 2, ..NOTHING };
    noticed_within(bounds(2, Journal, left), Break::CounterOfTheFile, NO_LOST_UPDATE);
}
