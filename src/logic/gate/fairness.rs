//! Fairness among the programs of this node: the one that has been refused the write lock longest goes next.
//!
//! SQLite does not queue for a lock. It retries, eventually every 100 ms (`sqliteDefaultBusyCallback`). Beside programs
//! that write without a pause, it may find the lock taken each time until its busy timeout expires. So from time to
//! time the gate keeps the free lock for the program that has waited longest, from shortly before it will ask again.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::request::Owner;

/// A program that has been refused for so long is due.
const DUE_AFTER: Duration = Duration::from_millis(500);
/// A program that does not ask again within this has given up. Longer than the longest pause of SQLite's.
pub(super) const GIVEN_UP_AFTER: Duration = Duration::from_millis(150);
/// The longest pause of SQLite's.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A program may come back so much earlier than the last time.
const JITTER: Duration = Duration::from_millis(3);
/// How often a SQLite asks that was built without usleep(3) (`unixSleep`, `os_unix.c`).
const SLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The lock is kept free for one program at most once in this time, so that it is mostly in use.
const KEPT_FREE_INTERVAL: Duration = Duration::from_millis(500);

/// A program that was told that the lock is taken. Times are since the node's start.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Refused {
    first: Duration,
    /// It lies ahead while the program is in the [retry queue](super::retry_queue).
    last: Duration,
    /// It is not expected back until so long after `last`.
    pause: Duration,
    /// It was seen to come back after [`SLOW_INTERVAL`].
    slow: bool,
    /// It has released a lock since `last`.
    has_let_go: bool,
}

impl Refused {
    fn new(now: Duration) -> Self {
        Self { first: now, last: now, pause: Duration::ZERO, slow: false, has_let_go: false }
    }

    /// Whether it waits, as far as its retries tell.
    fn waits(&self, now: Duration) -> bool {
        let since = now.saturating_sub(self.last);
        if self.slow { is_slow(since) } else { since <= GIVEN_UP_AFTER }
    }

    /// Whether it has given up.
    fn is_gone(&self, now: Duration) -> bool {
        now.saturating_sub(self.last) > SLOW_INTERVAL + GIVEN_UP_AFTER
    }

    /// Records another refusal. A pause that does not fit SQLite's retries restarts the wait. So does a long pause next
    /// to short ones, because the program itself made that pause.
    fn refuse(&mut self, now: Duration) {
        let since = now.saturating_sub(self.last);
        let slow = is_slow(since) && (self.slow || self.first == self.last);
        if !slow && since > GIVEN_UP_AFTER {
            self.first = now;
        } else if !slow && self.slow {
            self.first = self.last;
        }
        self.slow = slow;
        self.last = now;
        self.pause = since.min(PAUSE_MAX);
        self.has_let_go = false;
    }

    fn is_due(&self, now: Duration) -> bool {
        now.saturating_sub(self.first) >= DUE_AFTER
    }
}

fn is_slow(pause: Duration) -> bool {
    pause + GIVEN_UP_AFTER >= SLOW_INTERVAL && pause <= SLOW_INTERVAL + GIVEN_UP_AFTER
}

/// The programs that were refused lately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fairness {
    refused: BTreeMap<Owner, Refused>,
    /// When the last hold began.
    granted: Duration,
    /// When a program got the lock that was kept free for it.
    served: Option<Duration>,
}

impl Fairness {
    /// The program was told that the lock is taken.
    pub fn refuse(&mut self, owner: Owner, now: Duration) {
        if let Some(one) = self.refused.get_mut(&owner).filter(|one| !one.is_gone(now)) {
            return one.refuse(now);
        }
        self.refused.retain(|_, one| !one.is_gone(now));
        self.refused.insert(owner, Refused::new(now));
    }

    /// The program has waited for another node, and the lock that arrives next is for it, however long its pause is.
    pub fn expect_at_once(&mut self, owner: Owner) {
        self.refused.entry(owner).and_modify(|one| one.pause = Duration::ZERO);
    }

    /// The program releases a lock. Returns whether that is the first since it was refused.
    pub fn lets_go(&mut self, owner: Owner) -> bool {
        let refused = self.refused.get_mut(&owner);
        refused.is_some_and(|one| !std::mem::replace(&mut one.has_let_go, true))
    }

    /// The program begins its pause so much later.
    pub fn postpone(&mut self, owner: Owner, delay: Duration) {
        self.refused.entry(owner).and_modify(|one| one.last += delay);
    }

    /// How long the program will be away, if that is longer than usual.
    pub fn pause(&self, owner: Owner) -> Option<Duration> {
        self.refused.get(&owner).is_some_and(|one| one.slow).then_some(SLOW_INTERVAL)
    }

    /// Whether the free lock is not kept for another program.
    pub fn may_go(&self, owner: Owner, now: Duration) -> bool {
        if self.served.is_some_and(|at| now.saturating_sub(at) < KEPT_FREE_INTERVAL) {
            return true;
        }
        // The next hold has to end before that program asks, even if it takes twice as long as the last one.
        let lead = JITTER + 2 * now.saturating_sub(self.granted);
        let due = self.refused.iter().filter(|(_, one)| one.waits(now) && one.is_due(now));
        let next = due.min_by_key(|(_, one)| one.first);
        next.is_none_or(|(next, one)| *next == owner || now + lead < one.last + one.pause)
    }

    /// The program got the lock.
    pub fn grant(&mut self, owner: Owner, now: Duration) {
        if self.refused.remove(&owner).is_some_and(|one| one.is_due(now)) {
            self.served = Some(now);
        }
        self.refused.retain(|_, one| !one.is_gone(now));
        self.granted = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Owner = Owner(1);
    const B: Owner = Owner(2);
    const C: Owner = Owner(3);
    const MS: Duration = Duration::from_millis(1);

    /// Asks each 100 ms until it is due; answers when that is.
    fn waits(fairness: &mut Fairness, owner: Owner, from: Duration) -> Duration {
        for times in 0..=5 {
            fairness.refuse(owner, from + times * 100 * MS);
        }
        from + DUE_AFTER
    }

    #[test]
    fn the_program_refused_longest_goes_next_and_once() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        fairness.refuse(A, begin);
        assert!(fairness.may_go(B, begin + 100 * MS), "not for long yet");
        let now = waits(&mut fairness, A, begin);
        assert!(!fairness.may_go(B, now + 90 * MS) && fairness.may_go(A, now + 90 * MS));
        fairness.grant(A, now + 90 * MS);
        assert!(fairness.may_go(B, now + 91 * MS));
    }

    #[test]
    fn the_lock_is_not_kept_for_a_program_that_gave_up() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        let now = waits(&mut fairness, A, begin);
        assert!(!fairness.may_go(B, now + GIVEN_UP_AFTER));
        assert!(fairness.may_go(B, now + GIVEN_UP_AFTER + MS));
        // It waits anew, as if it had come just now.
        fairness.refuse(A, now + 2 * GIVEN_UP_AFTER);
        assert!(fairness.may_go(B, now + 2 * GIVEN_UP_AFTER));
    }

    /// It asks each second, and is waited for when it is about to ask, not in between.
    #[test]
    fn the_lock_is_kept_for_a_slow_program_when_it_is_about_to_ask() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        fairness.refuse(A, begin);
        assert_eq!(fairness.pause(A), None);
        fairness.refuse(A, begin + SLOW_INTERVAL);
        assert_eq!(fairness.pause(A), Some(SLOW_INTERVAL));
        let now = begin + SLOW_INTERVAL;
        assert!(fairness.may_go(B, now + 500 * MS));
        assert!(
            !fairness.may_go(B, now + SLOW_INTERVAL) && fairness.may_go(A, now + SLOW_INTERVAL)
        );
        assert!(fairness.may_go(B, now + SLOW_INTERVAL + GIVEN_UP_AFTER + MS), "it has given up");
        fairness.grant(A, now + SLOW_INTERVAL);
        assert!(fairness.may_go(B, now + SLOW_INTERVAL));
    }

    /// Neither before the pause nor after it does a program that pauses by itself keep its turn.
    #[test]
    fn a_program_that_pauses_by_itself_waits_anew() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        fairness.refuse(A, begin);
        fairness.refuse(A, begin + SLOW_INTERVAL);
        for times in 0..=4 {
            fairness.refuse(A, begin + SLOW_INTERVAL + MS + times * 100 * MS);
        }
        let now = waits(&mut fairness, B, begin + SLOW_INTERVAL.saturating_sub(100 * MS));
        assert!(fairness.may_go(B, now) && !fairness.may_go(A, now));
        fairness.refuse(A, now + SLOW_INTERVAL);
        assert_eq!(fairness.pause(A), None);
    }

    /// Many that wait long do not make the lock idle.
    #[test]
    fn the_lock_is_mostly_in_use() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        let now = waits(&mut fairness, A, begin);
        waits(&mut fairness, B, begin + MS);
        let now = now + 2 * MS;
        assert!(!fairness.may_go(C, now) && !fairness.may_go(B, now), "A has waited longest");
        fairness.grant(A, now);
        assert!(fairness.may_go(C, now + KEPT_FREE_INTERVAL.saturating_sub(MS)));
        for times in 1..=5 {
            fairness.refuse(B, now + times * 100 * MS);
        }
        assert!(
            !fairness.may_go(C, now + KEPT_FREE_INTERVAL)
                && fairness.may_go(B, now + KEPT_FREE_INTERVAL)
        );
    }

    #[test]
    fn the_lock_is_kept_free_only_if_the_next_hold_would_be_in_the_way() {
        let may_go = |held_ms: u32, ms: u32| {
            let mut fairness = Fairness::default();
            let now = waits(&mut fairness, A, Duration::ZERO) + ms * MS;
            fairness.grant(B, now.saturating_sub(held_ms * MS));
            fairness.may_go(B, now)
        };
        assert_eq!([may_go(1, 10), may_go(1, 90), may_go(1, 98)], [true, true, false]);
        assert!(!may_go(200, 10));
    }

    #[test]
    fn the_time_in_the_retry_queue_is_no_pause() {
        let mut fairness = Fairness::default();
        fairness.refuse(A, Duration::ZERO);
        fairness.postpone(A, SLOW_INTERVAL);
        let now = SLOW_INTERVAL + MS;
        fairness.refuse(A, now);
        assert_eq!(fairness.pause(A), None);
        assert!(!fairness.may_go(B, now + MS), "it has waited from the beginning");
    }
}
