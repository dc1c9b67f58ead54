//! Fairness among the programs of this node: the one that has been refused the write lock longest goes next.
//!
//! SQLite does not queue for a lock. It retries, eventually every 100 ms (`sqliteDefaultBusyCallback`). Beside programs
//! that write without a pause, it may find the lock taken each time until its busy timeout expires. So from time to
//! time the gate keeps the free lock for the program that has waited longest.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::request::Owner;

/// A program that has been refused for so long is due.
const DUE_AFTER: Duration = Duration::from_millis(500);
/// A program that does not ask again within this has given up. Longer than the longest pause of SQLite's.
const GIVEN_UP_AFTER: Duration = Duration::from_millis(150);
/// How often a SQLite asks that was built without usleep(3) (`unixSleep`, `os_unix.c`).
const SLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The lock is kept free for one program at most once in this time, so that it is mostly in use.
const KEPT_FREE_INTERVAL: Duration = Duration::from_millis(500);

/// A program that was told that the lock is taken. Times are since the node's start.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Refused {
    owner: Owner,
    first: Duration,
    last: Duration,
    /// It was seen to come back after [`SLOW_INTERVAL`].
    slow: bool,
}

impl Refused {
    /// Whether it may ask again any moment.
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
    refused: Vec<Refused>,
    /// When a program got the lock that was kept free for it.
    served: Option<Duration>,
}

impl Fairness {
    /// The program was told that the lock is taken.
    pub fn refuse(&mut self, owner: Owner, now: Duration) {
        self.refused.retain(|one| !one.is_gone(now));
        match self.refused.iter_mut().find(|one| one.owner == owner) {
            Some(one) => one.refuse(now),
            None => self.refused.push(Refused { owner, first: now, last: now, slow: false }),
        }
    }

    /// How long the program will be away, if that is longer than usual.
    pub fn pause(&self, owner: Owner) -> Option<Duration> {
        self.refused.iter().any(|one| one.owner == owner && one.slow).then_some(SLOW_INTERVAL)
    }

    /// Whether the free lock is not kept for another program.
    pub fn may_go(&self, owner: Owner, now: Duration) -> bool {
        if self.served.is_some_and(|at| now.saturating_sub(at) < KEPT_FREE_INTERVAL) {
            return true;
        }
        let due = self.refused.iter().filter(|one| one.waits(now) && one.is_due(now));
        due.min_by_key(|one| one.first).is_none_or(|one| one.owner == owner)
    }

    /// The program got the lock.
    pub fn grant(&mut self, owner: Owner, now: Duration) {
        if let Some(at) = self.refused.iter().position(|one| one.owner == owner)
            && self.refused.swap_remove(at).is_due(now)
        {
            self.served = Some(now);
        }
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
}
