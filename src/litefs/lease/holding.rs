//! Renews the lease while this node's LiteFS is primary, and tells LiteFS to stop when no quorum
//! confirms it.
//!
//! LiteFS renews its session at the node's Consul server every half of [`timing::LITEFS_TTL`]. It may keep writing as
//! long as the last renewal that a quorum confirmed was requested less than [`timing::confirmed`] ago (one-primary).
//! After that it is told that its session has ended, and stops writing within milliseconds. By its own timeouts alone
//! it would write for seconds longer, and all of that would be lost.
//!
//! While the Raft group elects a new leader, nothing changes for LiteFS, because that takes less
//! time.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::consul::protocol::Reply;
use crate::error::LeaseError;
use crate::node::Litefs;
use crate::timing;
use litefs_py_logic::cluster::{End, Holder};

/// How long LiteFS may take to tell whether it is still primary.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long releasing the lease may take.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long LiteFS may take to become primary after it was granted the lease.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before releasing the lease is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Litefs {
    /// Answers a renewal of LiteFS.
    pub(crate) async fn renewal_reply(&self, session: &str, within: Duration) -> Reply {
        if !self.has_engine() {
            return self.end_holding(session);
        }
        let fresh = timing::confirmed(self.settings.ttl);
        let state = self.raft.state();
        if state.lease().holder().is_none_or(|holder| holder.node != self.me) {
            // After a switchover, LiteFS renews the session before it acquires the lease.
            return match self.renew(session, within).await {
                Ok(true) => Reply::Renewed,
                Ok(false) => Reply::SessionEnded,
                // It has lost the lease, and must stop writing now, not only when its own timeout
                // is over.
                Err(_) if self.seen().primary => Reply::SessionEnded,
                Err(error) => Reply::Unavailable(error.to_string()),
            };
        }
        if self.lease.confirmation.lock().has_ended(session) {
            return Reply::SessionEnded;
        }
        if self.lease.confirmation.lock().is_fresh(session, fresh, Instant::now()) {
            return Reply::Renewed;
        }
        match self.renew_and_note(session, within).await {
            Ok(true) => return Reply::Renewed,
            Ok(false) => tracing::warn!("the lease has ended: LiteFS must stop being primary"),
            Err(error) => tracing::warn!(
                why = error.to_string(),
                "no quorum has confirmed the lease for {fresh:?}: LiteFS must stop being primary"
            ),
        }
        self.end_holding(session)
    }

    /// Tells LiteFS that the session has ended. From now on it is told nothing else.
    pub(crate) fn end_holding(&self, session: &str) -> Reply {
        self.lease.confirmation.lock().end(session);
        Reply::SessionEnded
    }

    async fn renew_and_note(&self, session: &str, within: Duration) -> Result<bool, LeaseError> {
        let asked = Instant::now();
        let renewed = self.renew(session, within).await?;
        if renewed {
            self.lease.confirmation.lock().confirm(session, asked);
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
        let pause = match holder.filter(|holder| holder.node == litefs.me) {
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
    /// Renews the lease if LiteFS uses it. Returns the time until the next renewal.
    async fn renew_once(self: &Arc<Self>, holder: &Holder) -> Duration {
        let session = &holder.session;
        if self.lease.confirmation.lock().has_ended(session) {
            // If the process has ended, its supervisor ends the session.
            let stopped =
                self.client.status(STATUS_TIMEOUT).await.is_ok_and(|status| !status.primary);
            if stopped {
                self.end_session(End::Released, RELEASE_TIMEOUT).await;
            }
            return RETRY_DELAY;
        }
        // LiteFS becomes primary a moment after it was granted the lease. After a handover it is
        // not primary, and the lease expires if nobody takes it.
        let granted = self.lease.confirmation.lock().granted;
        let may_become_primary = Instant::now().duration_since(granted) < ACQUIRE_TIMEOUT;
        let status = self.seen();
        if status.running && (status.primary || may_become_primary) {
            match self.renew_and_note(session, timing::answer(self.settings.ttl)).await {
                Ok(true) => {}
                Ok(false) => self.lease.confirmation.lock().end(session),
                Err(error) => {
                    tracing::debug!(why = error.to_string(), "cannot renew the lease yet");
                }
            }
        }
        timing::renew_each(self.settings.ttl)
    }
}
