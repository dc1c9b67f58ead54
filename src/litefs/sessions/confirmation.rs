//! How recently a quorum has confirmed this node's lease. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// How recently a quorum has confirmed the session that holds the lease.
#[derive(Debug)]
pub struct Confirmation {
    session: String,
    /// When the last confirmed renewal, or the lease itself, was requested.
    confirmed: Option<Instant>,
    /// When the lease was requested.
    pub granted: Instant,
    /// LiteFS was told that the session has ended, and must not be told otherwise.
    ended: bool,
}

impl Default for Confirmation {
    fn default() -> Self {
        let session = String::new();
        let granted = Instant::now();
        Self { session, confirmed: None, granted, ended: false }
    }
}

impl Confirmation {
    /// Records that a quorum has confirmed a renewal that was requested at `asked`.
    pub fn confirm(&mut self, session: &str, asked: Instant) {
        if self.session != session {
            *self = Self { session: session.to_owned(), ..Self::default() };
        }
        self.confirmed = self.confirmed.max(Some(asked));
    }

    /// Records that the log has granted the lease, which was requested at `asked`.
    pub fn grant(&mut self, session: &str, asked: Instant) {
        let session = session.to_owned();
        *self = Self { session, confirmed: Some(asked), granted: asked, ended: false };
    }

    /// Whether the session was confirmed less than `within` ago, so that LiteFS may go on writing.
    pub fn is_fresh(&self, session: &str, within: Duration, now: Instant) -> bool {
        self.session == session
            && !self.ended
            && self.confirmed.is_some_and(|at| now.duration_since(at) < within)
    }

    pub fn has_ended(&self, session: &str) -> bool {
        self.session == session && self.ended
    }

    pub fn end(&mut self, session: &str) {
        *self = Self { session: session.to_owned(), ended: true, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_millis(1500);
    const BIT: Duration = Duration::from_millis(1);

    /// one-primary: the time counts from the request, not from the answer. An ended session stays
    /// ended.
    #[test]
    fn time_counts_from_the_request() {
        let mut confirmation = Confirmation::default();
        let asked = Instant::now();
        assert!(!confirmation.is_fresh("", LONG, asked), "nothing was confirmed");
        confirmation.confirm("s", asked);
        assert!(confirmation.is_fresh("s", LONG, asked + LONG - BIT));
        assert!(!confirmation.is_fresh("s", LONG, asked + LONG));
        assert!(!confirmation.is_fresh("t", LONG, asked));
        confirmation.confirm("s", asked + LONG);
        confirmation.confirm("s", asked);
        assert!(confirmation.is_fresh("s", LONG, asked + LONG + BIT), "an older answer came later");
        confirmation.end("s");
        confirmation.confirm("s", asked + LONG);
        assert!(confirmation.has_ended("s") && !confirmation.is_fresh("s", LONG, asked + LONG));
        confirmation.grant("s", asked + LONG);
        assert!(
            confirmation.is_fresh("s", LONG, asked + LONG),
            "it was handed over, and came back"
        );
        confirmation.confirm("t", asked + LONG);
        assert!(confirmation.is_fresh("t", LONG, asked + LONG) && !confirmation.has_ended("s"));
    }
}
