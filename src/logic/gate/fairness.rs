//! Keeps the programs of one node from starving each other when they compete for a database's write lock.
//!
//! SQLite does not queue for a lock. When it is refused, it sleeps and retries, eventually every 100 ms
//! (`sqliteDefaultBusyCallback`). Beside programs that write without a pause, a waiter may thus find the lock taken each
//! time until its busy timeout expires. So from time to time, [`Fairness`] keeps the free lock for the program that has
//! waited longest, from shortly before its next retry is expected.
//!
//! For example, A has been refused every 100 ms for half a second, while B commits again and again. A is now *due*. B
//! may go on until a few milliseconds before A's next retry. From then on B is refused too, and A finds the lock free.
//!
//! The [gate](super::Gate), which answers all lock requests, asks `may_take_lock`, and then calls `grant` or `refuse`.
//!
//! The gate also limits how often refused programs retry. Such a program releases its read lock before it sleeps
//! (`note_unlock`), and the gate may delay its answer to that (`postpone`). That delay must not be mistaken for a pause
//! of the program.
//!
//! A program is identified by its [`Owner`], the kernel's lock owner. All times count from the node's start.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::request::Owner;

/// A program that has been refused for this long is *due*: the lock may be kept free for it.
const DUE_AFTER: Duration = Duration::from_millis(500);
/// A program that does not ask again within this time has given up. It is longer than [`PAUSE_MAX`].
pub(super) const GIVEN_UP_AFTER: Duration = Duration::from_millis(150);
/// The longest that SQLite's default busy handler sleeps between two retries.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How much shorter a program's pause may be than its previous one.
const JITTER: Duration = Duration::from_millis(3);
/// The interval between the retries of a *slow* program, whose SQLite was built without usleep(3) (`unixSleep`,
/// `os_unix.c`).
const SLOW_INTERVAL: Duration = Duration::from_secs(1);
/// After a due program has got the lock, it is kept free for nobody during this time, so that it is mostly in use.
const COOLDOWN: Duration = Duration::from_millis(500);

/// The history of retries of one program that was refused the lock.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Waiter {
    /// When the program's present wait began.
    #[serde(rename = "first")]
    waiting_since: Duration,
    /// When the program was last refused. This lies in the future while the gate delays the program.
    #[serde(rename = "last")]
    refused_at: Duration,
    /// The expected time from `refused_at` to the next retry.
    #[serde(rename = "pause")]
    expected_pause: Duration,
    /// Whether the program retries only every [`SLOW_INTERVAL`].
    #[serde(rename = "slow")]
    is_slow: bool,
    /// Whether the program has released a lock since `refused_at`.
    #[serde(rename = "has_let_go")]
    has_unlocked: bool,
}

impl Waiter {
    fn new(now: Duration) -> Self {
        Self {
            waiting_since: now,
            refused_at: now,
            expected_pause: Duration::ZERO,
            is_slow: false,
            has_unlocked: false,
        }
    }

    /// Whether the program is still waiting and may retry soon. A slow one counts only around its next retry.
    fn is_about_to_retry(&self, now: Duration) -> bool {
        let silence = now.saturating_sub(self.refused_at);
        if self.is_slow { is_slow_interval(silence) } else { silence <= GIVEN_UP_AFTER }
    }

    /// Whether the program has been silent for so long that even a slow one would have retried.
    fn is_gone(&self, now: Duration) -> bool {
        now.saturating_sub(self.refused_at) > SLOW_INTERVAL + GIVEN_UP_AFTER
    }

    /// Records another refusal, and learns from the time since the last one how the program retries.
    fn refuse(&mut self, now: Duration) {
        let pause = now.saturating_sub(self.refused_at);
        // A program is slow only if all its pauses are. One such pause after short ones is the program's own doing.
        let is_first_retry = self.waiting_since == self.refused_at;
        let was_slow = self.is_slow;
        let is_slow = is_slow_interval(pause) && (was_slow || is_first_retry);
        if !is_slow {
            if pause > GIVEN_UP_AFTER {
                // The pause was no sleep of SQLite. The program had given up, and this is a new wait.
                self.waiting_since = now;
            } else if was_slow {
                // The program only seemed slow. It had given up, and its new wait began with the previous refusal.
                self.waiting_since = self.refused_at;
            }
        }
        self.is_slow = is_slow;
        self.refused_at = now;
        self.expected_pause = pause.min(PAUSE_MAX);
        self.has_unlocked = false;
    }

    fn is_due(&self, now: Duration) -> bool {
        now.saturating_sub(self.waiting_since) >= DUE_AFTER
    }
}

/// Whether `pause` is about as long as [`SLOW_INTERVAL`].
fn is_slow_interval(pause: Duration) -> bool {
    pause + GIVEN_UP_AFTER >= SLOW_INTERVAL && pause <= SLOW_INTERVAL + GIVEN_UP_AFTER
}

/// Tracks the programs that were recently refused the write lock, and decides when to keep it free for one of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fairness {
    refused: BTreeMap<Owner, Waiter>,
    /// When the write lock was last granted.
    #[serde(rename = "granted")]
    granted_at: Duration,
    /// When a program that was due last got the lock.
    #[serde(rename = "served")]
    due_served_at: Option<Duration>,
}

impl Fairness {
    /// Records that the program was refused the lock.
    pub fn refuse(&mut self, owner: Owner, now: Duration) {
        if let Some(waiter) = self.refused.get_mut(&owner).filter(|waiter| !waiter.is_gone(now)) {
            return waiter.refuse(now);
        }
        self.refused.retain(|_, waiter| !waiter.is_gone(now));
        self.refused.insert(owner, Waiter::new(now));
    }

    /// Call this after [`Self::refuse`] if the reason was that another node may write the database at present. The retry
    /// then counts as imminent, so that once the program is due, no other overtakes it when this node may write.
    pub fn expect_at_once(&mut self, owner: Owner) {
        self.refused.entry(owner).and_modify(|waiter| waiter.expected_pause = Duration::ZERO);
    }

    /// Records that the program releases a lock. Returns whether that is its first release since it was refused.
    pub fn note_unlock(&mut self, owner: Owner) -> bool {
        let Some(waiter) = self.refused.get_mut(&owner) else { return false };
        let is_first_release = !waiter.has_unlocked;
        waiter.has_unlocked = true;
        is_first_release
    }

    /// Records that the program's pause begins later by `delay`, for which the gate holds back an answer.
    pub fn postpone(&mut self, owner: Owner, delay: Duration) {
        self.refused.entry(owner).and_modify(|waiter| waiter.refused_at += delay);
    }

    /// Returns [`SLOW_INTERVAL`] if the program is a slow one, and otherwise `None`.
    pub fn slow_retry_interval(&self, owner: Owner) -> Option<Duration> {
        self.refused.get(&owner).is_some_and(|waiter| waiter.is_slow).then_some(SLOW_INTERVAL)
    }

    /// Whether `owner` may take the free lock, which it may unless the lock is being kept for another program.
    pub fn may_take_lock(&self, owner: Owner, now: Duration) -> bool {
        if self.due_served_at.is_some_and(|served_at| now.saturating_sub(served_at) < COOLDOWN) {
            return true;
        }
        let due = self
            .refused
            .iter()
            .filter(|(_, waiter)| waiter.is_about_to_retry(now) && waiter.is_due(now));
        let Some((&longest_waiting, waiter)) = due.min_by_key(|(_, waiter)| waiter.waiting_since)
        else {
            return true;
        };
        // Another writer may go first only if it will be done before the due program retries, even if it takes twice
        // as long as the last writer. The time since the last grant stands for that writer's time.
        let last_write_time = now.saturating_sub(self.granted_at);
        let expected_retry = waiter.refused_at + waiter.expected_pause;
        longest_waiting == owner || now + JITTER + 2 * last_write_time < expected_retry
    }

    /// Records that the program got the lock.
    pub fn grant(&mut self, owner: Owner, now: Duration) {
        if self.refused.remove(&owner).is_some_and(|waiter| waiter.is_due(now)) {
            self.due_served_at = Some(now);
        }
        self.refused.retain(|_, waiter| !waiter.is_gone(now));
        self.granted_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Owner = Owner(1);
    const B: Owner = Owner(2);
    const C: Owner = Owner(3);
    const MS: Duration = Duration::from_millis(1);

    /// Refuses `owner` every 100 ms until it is due, and returns that time.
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
        assert!(fairness.may_take_lock(B, begin + 100 * MS), "not for long yet");
        let now = waits(&mut fairness, A, begin);
        assert!(
            !fairness.may_take_lock(B, now + 90 * MS) && fairness.may_take_lock(A, now + 90 * MS)
        );
        fairness.grant(A, now + 90 * MS);
        assert!(fairness.may_take_lock(B, now + 91 * MS));
    }

    #[test]
    fn the_lock_is_not_kept_for_a_program_that_gave_up() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        let now = waits(&mut fairness, A, begin);
        assert!(!fairness.may_take_lock(B, now + GIVEN_UP_AFTER));
        assert!(fairness.may_take_lock(B, now + GIVEN_UP_AFTER + MS));
        // It waits anew, as if it had come just now.
        fairness.refuse(A, now + 2 * GIVEN_UP_AFTER);
        assert!(fairness.may_take_lock(B, now + 2 * GIVEN_UP_AFTER));
    }

    /// The program asks once a second. The lock is not kept for it in between.
    #[test]
    fn the_lock_is_kept_for_a_slow_program_when_it_is_about_to_ask() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        fairness.refuse(A, begin);
        assert_eq!(fairness.slow_retry_interval(A), None);
        fairness.refuse(A, begin + SLOW_INTERVAL);
        assert_eq!(fairness.slow_retry_interval(A), Some(SLOW_INTERVAL));
        let now = begin + SLOW_INTERVAL;
        assert!(fairness.may_take_lock(B, now + 500 * MS));
        assert!(
            !fairness.may_take_lock(B, now + SLOW_INTERVAL)
                && fairness.may_take_lock(A, now + SLOW_INTERVAL)
        );
        assert!(
            fairness.may_take_lock(B, now + SLOW_INTERVAL + GIVEN_UP_AFTER + MS),
            "it has given up"
        );
        fairness.grant(A, now + SLOW_INTERVAL);
        assert!(fairness.may_take_lock(B, now + SLOW_INTERVAL));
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
        assert!(fairness.may_take_lock(B, now) && !fairness.may_take_lock(A, now));
        fairness.refuse(A, now + SLOW_INTERVAL);
        assert_eq!(fairness.slow_retry_interval(A), None);
    }

    /// The lock is not kept free all the time, even if several programs are due.
    #[test]
    fn the_lock_is_mostly_in_use() {
        let mut fairness = Fairness::default();
        let begin = Duration::ZERO;
        let now = waits(&mut fairness, A, begin);
        waits(&mut fairness, B, begin + MS);
        let now = now + 2 * MS;
        assert!(
            !fairness.may_take_lock(C, now) && !fairness.may_take_lock(B, now),
            "A has waited longest"
        );
        fairness.grant(A, now);
        assert!(fairness.may_take_lock(C, now + COOLDOWN.saturating_sub(MS)));
        for times in 1..=5 {
            fairness.refuse(B, now + times * 100 * MS);
        }
        assert!(
            !fairness.may_take_lock(C, now + COOLDOWN) && fairness.may_take_lock(B, now + COOLDOWN)
        );
    }

    #[test]
    fn the_lock_is_kept_free_only_if_the_next_hold_would_be_in_the_way() {
        let may_take_lock = |held_ms: u32, ms: u32| {
            let mut fairness = Fairness::default();
            let now = waits(&mut fairness, A, Duration::ZERO) + ms * MS;
            fairness.grant(B, now.saturating_sub(held_ms * MS));
            fairness.may_take_lock(B, now)
        };
        assert_eq!(
            [may_take_lock(1, 10), may_take_lock(1, 90), may_take_lock(1, 98)],
            [true, true, false]
        );
        assert!(!may_take_lock(200, 10));
    }

    #[test]
    fn the_time_in_the_retry_queue_is_no_pause() {
        let mut fairness = Fairness::default();
        fairness.refuse(A, Duration::ZERO);
        fairness.postpone(A, SLOW_INTERVAL);
        let now = SLOW_INTERVAL + MS;
        fairness.refuse(A, now);
        assert_eq!(fairness.slow_retry_interval(A), None);
        assert!(!fairness.may_take_lock(B, now + MS), "it has waited from the beginning");
    }
}
