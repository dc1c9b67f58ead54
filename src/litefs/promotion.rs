//! Which nodes may be primary, and how a node makes itself the primary (`litefs.promote`, `litefs run -promote`).
//!
//! A promotion is a [switchover](super::switchover), because LiteFS's own handoff loses writes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::node::Litefs;
use litefs_py_base::Backoff;
use litefs_py_logic::cluster::Part;

/// How long one switchover may take.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The first and the longest delay before a switchover is tried again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The interval between checks whether LiteFS uses the lease that its node has.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Litefs {
    /// Whether this node may become the primary, now or once it has got the vote that it is to have.
    pub(crate) fn is_candidate(&self) -> bool {
        let part = self.raft.state().registry().part(self.me);
        self.settings.candidate && part.map_or_else(|| self.votes(), |part| part == Part::Voter)
    }

    /// Rule 185: whether this node may take the lease now.
    pub(crate) fn is_eligible(&self) -> bool {
        self.settings.candidate && self.votes()
    }

    fn votes(&self) -> bool {
        self.raft.membership().borrow().voters.contains(&self.me)
    }

    /// Returns when applications can write on this node. It keeps trying until then.
    pub(crate) async fn promote(self: &Arc<Self>, asker: &str) {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        let mut logged = None;
        while !(self.holds_lease() && self.seen().primary) {
            if self.holds_lease() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let asked = format!("{asker} of {}", self.settings.name);
            if let Err(error) = self.switch_over(Some(self.me), asked, SWITCHOVER_TIMEOUT).await {
                let why = error.to_string();
                if logged.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::info!(why, "this node cannot become the primary yet");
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
        while litefs.holds_lease() && !litefs.votes() {
            let asked = format!("the demotion of {}", litefs.settings.name);
            if let Err(error) = litefs.hand_over(None, Some(asked), SWITCHOVER_TIMEOUT).await {
                tracing::warn!(%error, "this learner is still the primary");
                sleep(RETRY_DELAY.1).await;
            }
        }
    }
}
