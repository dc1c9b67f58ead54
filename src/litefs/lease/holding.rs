//! The primary's side of the lease: renews it, and tells LiteFS to stop writing when no quorum confirms it.
//!
//! The *daemon*, the litefs-py process on each node, runs LiteFS as a child, and [`Litefs`] is its supervisor. LiteFS
//! elects its primary through Consul's API, which the daemon imitates: LiteFS opens a *session*, and is the primary
//! while that session holds the *lease*. The daemons keep the lease's [`Holder`], a node and a session, in their Raft
//! log. Two loops renew the session, and share a [`Confirmation`] (`local_lease.confirmation`):
//!
//! - LiteFS renews it at this daemon, every half of [`timing::LITEFS_TTL`]. [`Litefs::renewal_reply`] normally answers
//!   from the [`Confirmation`], without asking another node.
//! - [`keep_lease`] renews it with the Raft leader (`Litefs::renew`), and notes each success in the [`Confirmation`].
//!
//! LiteFS may keep writing as long as the last renewal that a quorum confirmed was requested less than
//! [`timing::confirmed`] ago, which is a third of the setting `litefs.ttl`. After that it is told that its session has
//! ended, and stops writing within milliseconds, so there are never two primaries. By its own timeouts alone it would
//! write for seconds longer, and all of that would be lost. Electing a new Raft leader takes less time than
//! [`timing::confirmed`], so that does not interrupt the primary.
//!
//! A session ends in two steps. [`Litefs::mark_session_ended`] only notes the end on this node, so that LiteFS's
//! renewals are refused. Once LiteFS has stopped writing, `end_session` releases the lease in the Raft log.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::consul::protocol::Reply;
use crate::error::LeaseError;
use crate::node::Litefs;
use crate::timing;
use litefs_py_logic::cluster::{Holder, SessionEnd};

/// How long LiteFS may take to tell whether it is still primary.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long releasing the lease may take.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long LiteFS may take to become primary after it was granted the lease.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before releasing the lease is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Litefs {
    /// Answers LiteFS's request to renew a session. `within` limits the wait for the Raft leader.
    pub(crate) async fn renewal_reply(&self, session: &str, within: Duration) -> Reply {
        // The cluster may turn out to replicate with the daemon's built-in engine instead. LiteFS must not write then.
        if !self.cluster_admits_litefs() {
            return self.mark_session_ended(session);
        }
        let max_age = timing::confirmed(self.settings.ttl);
        let state = self.raft.state();
        if state.lease().holder().is_none_or(|holder| holder.node != self.node_id) {
            // The log does not name this node as the holder, so only the leader can answer. That is normal in a
            // switchover: the old primary passes its session on, and the new primary's LiteFS renews that session before
            // it acquires the lease.
            return match self.renew(session, within).await {
                Ok(true) => Reply::Renewed,
                Ok(false) => Reply::SessionEnded,
                // No leader answers, and LiteFS was primary at the last poll although the log does not name this node.
                // It has lost the lease, and must stop writing at once, not only when its own timeout is over.
                Err(_) if self.cached_status().primary => Reply::SessionEnded,
                Err(error) => Reply::Unavailable(error.to_string()),
            };
        }
        if self.local_lease.confirmation.lock().has_ended(session) {
            return Reply::SessionEnded;
        }
        if self.local_lease.confirmation.lock().is_fresh(session, max_age, Instant::now()) {
            return Reply::Renewed;
        }
        // `keep_lease` has had no confirmation for too long. Try once more, and otherwise end the session.
        match self.renew_and_record(session, within).await {
            Ok(true) => return Reply::Renewed,
            Ok(false) => tracing::warn!("the lease has ended: LiteFS must stop being primary"),
            Err(error) => tracing::warn!(
                why = error.to_string(),
                "no quorum has confirmed the lease for {max_age:?}: LiteFS must stop being primary"
            ),
        }
        self.mark_session_ended(session)
    }

    /// Marks the session as ended, so that no later renewal revives it, and returns the reply that says so.
    pub(crate) fn mark_session_ended(&self, session: &str) -> Reply {
        self.local_lease.confirmation.lock().end(session);
        Reply::SessionEnded
    }

    /// Renews the session with the leader, and records a success. Returns false if the session has ended.
    async fn renew_and_record(&self, session: &str, within: Duration) -> Result<bool, LeaseError> {
        let requested_at = Instant::now();
        let renewed = self.renew(session, within).await?;
        if renewed {
            self.local_lease.confirmation.lock().confirm(session, requested_at);
        }
        Ok(renewed)
    }
}

/// Renews this node's lease as long as it has one. Runs until LiteFS has stopped.
pub async fn keep_lease(litefs: Arc<Litefs>) {
    let mut applied = litefs.raft.applied();
    loop {
        applied.mark_unchanged();
        let holder = litefs.raft.state().lease().holder().cloned();
        let pause = match holder.filter(|holder| holder.node == litefs.node_id) {
            Some(holder) => litefs.renew_once(&holder).await,
            // Wait for the next log entry.
            None => Duration::MAX,
        };
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

impl Litefs {
    /// Does one round of [`keep_lease`] for the lease that this node holds: renews it if LiteFS uses it, or releases it
    /// if its session has ended. Returns the pause until the next round.
    async fn renew_once(self: &Arc<Self>, holder: &Holder) -> Duration {
        let session = &holder.session;
        if self.local_lease.confirmation.lock().has_ended(session) {
            // Release the lease once LiteFS confirms that it has stopped writing. If its process has exited, it cannot
            // confirm that, and the task that restarts LiteFS releases the lease instead.
            let stopped =
                self.client.status(STATUS_TIMEOUT).await.is_ok_and(|status| !status.primary);
            if stopped {
                self.end_session(SessionEnd::Released, RELEASE_TIMEOUT).await;
            }
            return RETRY_DELAY;
        }
        // The lease is renewed only while LiteFS is primary, or was granted the lease a moment ago and is about to be.
        // After LiteFS has handed the lease over, the renewals therefore stop, and the lease expires if nobody takes it.
        let granted_at = self.local_lease.confirmation.lock().granted_at;
        let may_become_primary = Instant::now().duration_since(granted_at) < ACQUIRE_TIMEOUT;
        let status = self.cached_status();
        if status.running && (status.primary || may_become_primary) {
            match self.renew_and_record(session, timing::answer(self.settings.ttl)).await {
                Ok(true) => {}
                Ok(false) => self.local_lease.confirmation.lock().end(session),
                Err(error) => {
                    tracing::debug!(why = error.to_string(), "cannot renew the lease yet");
                }
            }
        }
        timing::renewal_interval(self.settings.ttl)
    }
}

/// The primary's note of how recently a quorum has confirmed the session that holds the lease.
#[derive(Debug)]
pub struct Confirmation {
    session: String,
    /// When the last confirmed renewal, or the lease itself, was requested.
    confirmed_at: Option<Instant>,
    /// When LiteFS requested the lease that [`Self::grant`] has recorded. Without such a call, it is when this note
    /// was last reset. For [`ACQUIRE_TIMEOUT`] after it, the lease is renewed although LiteFS is not primary yet.
    pub granted_at: Instant,
    /// LiteFS was told that the session has ended, and must not be told otherwise.
    ended: bool,
}

impl Default for Confirmation {
    fn default() -> Self {
        let session = String::new();
        let granted_at = Instant::now();
        Self { session, confirmed_at: None, granted_at, ended: false }
    }
}

impl Confirmation {
    /// Records that a quorum has confirmed a renewal that was requested at `requested_at`.
    pub fn confirm(&mut self, session: &str, requested_at: Instant) {
        if self.session != session {
            *self = Self { session: session.to_owned(), ..Self::default() };
        }
        // Answers can arrive out of order, so the time never goes back.
        self.confirmed_at = self.confirmed_at.max(Some(requested_at));
    }

    /// Records that the log has granted the lease, which was requested at `requested_at`.
    pub fn grant(&mut self, session: &str, requested_at: Instant) {
        let session = session.to_owned();
        *self = Self {
            session,
            confirmed_at: Some(requested_at),
            granted_at: requested_at,
            ended: false,
        };
    }

    /// Whether the session was confirmed less than `within` ago, so that LiteFS may go on writing.
    pub fn is_fresh(&self, session: &str, within: Duration, now: Instant) -> bool {
        self.session == session
            && !self.ended
            && self.confirmed_at.is_some_and(|at| now.duration_since(at) < within)
    }

    /// Whether LiteFS was told that this session has ended.
    pub fn has_ended(&self, session: &str) -> bool {
        self.session == session && self.ended
    }

    /// Marks the session as ended. Only [`Self::grant`] makes it usable again.
    pub fn end(&mut self, session: &str) {
        *self = Self { session: session.to_owned(), ended: true, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALIDITY: Duration = Duration::from_millis(1500);
    const TICK: Duration = Duration::from_millis(1);

    /// The time counts from the request, not from the answer, so that a late answer cannot lead to two primaries. An ended
    /// session stays ended.
    #[test]
    fn time_counts_from_the_request() {
        let mut confirmation = Confirmation::default();
        let requested_at = Instant::now();
        assert!(!confirmation.is_fresh("", VALIDITY, requested_at), "nothing was confirmed");
        confirmation.confirm("s", requested_at);
        assert!(confirmation.is_fresh("s", VALIDITY, requested_at + VALIDITY - TICK));
        assert!(!confirmation.is_fresh("s", VALIDITY, requested_at + VALIDITY));
        assert!(!confirmation.is_fresh("t", VALIDITY, requested_at));
        confirmation.confirm("s", requested_at + VALIDITY);
        confirmation.confirm("s", requested_at);
        assert!(
            confirmation.is_fresh("s", VALIDITY, requested_at + VALIDITY + TICK),
            "an older answer came later"
        );
        confirmation.end("s");
        confirmation.confirm("s", requested_at + VALIDITY);
        assert!(
            confirmation.has_ended("s")
                && !confirmation.is_fresh("s", VALIDITY, requested_at + VALIDITY)
        );
        confirmation.grant("s", requested_at + VALIDITY);
        assert!(
            confirmation.is_fresh("s", VALIDITY, requested_at + VALIDITY),
            "it was handed over, and came back"
        );
        confirmation.confirm("t", requested_at + VALIDITY);
        assert!(
            confirmation.is_fresh("t", VALIDITY, requested_at + VALIDITY)
                && !confirmation.has_ended("s")
        );
    }
}
