//! Decides whether this node may be LiteFS's primary, and asks for a switchover to gain or give up that role.
//!
//! # Rules
//!
//! - **Only voting candidates are primary.** Only a Raft voter with `litefs.candidate: true` takes the lease, and a
//!   primary that loses its vote hands it over. Without it, a learner that was meant to only read would take all
//!   writes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::node::Litefs;
use litefs_py_base::Backoff;
use litefs_py_logic::cluster::IntendedRole;

/// How long one switchover may take.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The first and the longest delay before a switchover is tried again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The interval between checks whether LiteFS uses the lease that its node has.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Litefs {
    /// Whether this node may become the primary, now or later. Unlike [`Self::is_voting_candidate`], it is also true for a node
    /// that has just joined as a learner, and that the cluster is going to make a voter.
    pub(crate) fn is_candidate(&self) -> bool {
        let intended_role = self.raft.state().registry().intended_role(self.node_id);
        self.settings.candidate
            && match intended_role {
                Some(role) => role == IntendedRole::Voter,
                None => self.is_voter(),
            }
    }

    /// Whether this node may take the lease now: it is a candidate, and a Raft voter.
    pub(crate) fn is_voting_candidate(&self) -> bool {
        self.settings.candidate && self.is_voter()
    }

    fn is_voter(&self) -> bool {
        self.raft.membership().borrow().voters.contains(&self.node_id)
    }

    /// Makes this node the primary, and keeps trying until applications can write here. `asker` names the setting or
    /// command that wants this.
    pub(crate) async fn promote(self: &Arc<Self>, asker: &str) {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        let mut last_logged = None;
        while !(self.holds_lease() && self.cached_status().primary) {
            if self.holds_lease() {
                // The lease is here already, but LiteFS has not reported its new role yet.
                sleep(PROMOTION_POLL_INTERVAL).await;
                continue;
            }
            let asked = format!("{asker} of {}", self.settings.name);
            if let Err(error) =
                self.switch_over(Some(self.node_id), asked, SWITCHOVER_TIMEOUT).await
            {
                let why = error.to_string();
                if last_logged.as_ref() != Some(&why) {
                    tracing::info!(why, "this node cannot become the primary yet");
                    last_logged = Some(why);
                }
                sleep(backoff.next_delay()).await;
            } else {
                // This node may not have applied the new holder yet.
                self.raft.catch_up().await;
            }
        }
    }
}

/// Hands the lease over when this node has it and loses its vote. Runs until LiteFS has stopped.
pub async fn resign_when_demoted(litefs: Arc<Litefs>) {
    let mut applied = litefs.raft.applied();
    while applied.changed().await.is_ok() {
        while litefs.holds_lease() && !litefs.is_voter() {
            let asked = format!("the demotion of {}", litefs.settings.name);
            if let Err(error) =
                litefs.switch_over_as_primary(None, Some(asked), SWITCHOVER_TIMEOUT).await
            {
                tracing::warn!(%error, "this learner is still the primary");
                sleep(RETRY_DELAY.1).await;
            }
        }
    }
}
