//! The leader's record of when the lease was last renewed. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// How many checks in a row must find a session overdue before it ends. If the whole machine was
/// paused, the first check finds the holder overdue, but it has renewed before the next one.
const OVERDUE_CHECKS: u32 = 2;

/// When the holder's session was last renewed. The record starts empty in every term, which cannot
/// end a session too early: the previous leader confirmed no renewal after this one was elected.
#[derive(Debug, Default)]
pub struct Renewals {
    term: u64,
    renewed: Option<(String, Instant)>,
    /// How many checks in a row have found the session overdue.
    overdue: u32,
    /// The session that is being ended. Its renewals are not confirmed any more.
    ending: Option<String>,
}

impl Renewals {
    fn enter(&mut self, term: u64) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
    }

    /// Records a renewal, after a quorum has confirmed this leader. Returns false if the session is
    /// being ended.
    pub fn renew(&mut self, term: u64, session: &str, now: Instant) -> bool {
        self.enter(term);
        if self.ending.as_deref() == Some(session) {
            return false;
        }
        self.renewed = Some((session.to_owned(), now));
        self.overdue = 0;
        true
    }

    /// Checks whether the session has not been renewed for longer than `after`. If it returns true,
    /// the session can no longer be renewed, and the caller ends it in the log.
    pub fn end_if_overdue(
        &mut self,
        term: u64,
        session: &str,
        after: Duration,
        now: Instant,
    ) -> bool {
        self.enter(term);
        match &self.renewed {
            Some((known, at)) if known == session => {
                if now.duration_since(*at) <= after {
                    self.overdue = 0;
                    return false;
                }
            }
            // The session was granted just now, or this leader is new. Its time starts here.
            _ => {
                self.renewed = Some((session.to_owned(), now));
                self.overdue = 0;
                return false;
            }
        }
        self.overdue += 1;
        if self.overdue < OVERDUE_CHECKS {
            return false;
        }
        self.ending = Some(session.to_owned());
        true
    }

    /// Starts to count again, because this node may have been paused while time went on for others.
    pub fn restart(&mut self) {
        self.renewed = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3);
    const BIT: Duration = Duration::from_millis(1);

    /// one-primary: a renewed session is not ended, and one that is being ended is not renewed.
    #[test]
    fn a_session_is_renewed_or_ended_but_never_both() {
        let mut renewals = Renewals::default();
        let begun = Instant::now();
        assert!(!renewals.end_if_overdue(1, "s", LONG, begun), "found just now");
        let renewed = begun + LONG / 2;
        assert!(renewals.renew(1, "s", renewed));
        assert!(!renewals.end_if_overdue(1, "s", LONG, renewed + LONG));
        let late = renewed + LONG + BIT;
        assert!(!renewals.end_if_overdue(1, "s", LONG, late), "the machine may have been paused");
        assert!(renewals.end_if_overdue(1, "s", LONG, late));
        assert!(!renewals.renew(1, "s", renewed + LONG + BIT));
        assert!(renewals.renew(1, "t", renewed + LONG + BIT), "another session can be renewed");
    }

    /// one-primary: a new leader counts from when it began, and so does one that was paused.
    #[test]
    fn a_new_term_restarts_the_timeout() {
        let mut renewals = Renewals::default();
        let begun = Instant::now();
        assert!(renewals.renew(1, "s", begun));
        assert!(!renewals.end_if_overdue(2, "s", LONG, begun + LONG * 2));
        renewals.restart();
        assert!(!renewals.end_if_overdue(2, "s", LONG, begun + LONG * 4));
        let late = begun + LONG * 6;
        let checks: Vec<bool> =
            (0..OVERDUE_CHECKS).map(|_| renewals.end_if_overdue(2, "s", LONG, late)).collect();
        assert_eq!(checks, [false, true]);
    }
}
