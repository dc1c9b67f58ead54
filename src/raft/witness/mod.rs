//! Two nodes and a witness (docs/internals/decisions/a-witness-lends-its-vote.md, Rules 88 to 101).
//!
//! openraft has three voters, but no message goes to the witness: a local [`Proxy`] answers for it. Normally the proxy is
//! stopped, so each commit needs both nodes. A node that loses [`contact`] with its partner borrows the vote, and returns it
//! when the partner has caught up ([`loan`]). The leader gives the witness its vote, and takes it away ([`voting`]).

mod contact;
mod link;
mod loan;
mod proxy;
mod voting;

pub use link::{Dial, WitnessLink};
pub use proxy::Proxy;

use crate::RaftNode;
use litefs_py_base::NodeId;
use litefs_py_witness::NoLoan;

/// The witness, as this node saw it last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessReport {
    pub address: String,
    pub votes: bool,
    pub is_reachable: bool,
    /// The node that has borrowed the vote, as far as this node can tell.
    pub holder: Option<NodeId>,
    /// Why this node could not borrow the vote, even if nobody held it.
    pub problem: Option<String>,
}

impl RaftNode {
    /// Whether this node is a quorum by itself, because it casts the witness's vote.
    pub fn works_alone(&self) -> bool {
        self.inner.services.proxy.voter().is_some_and(|voter| {
            let membership = self.membership();
            let membership = membership.borrow();
            membership.witness == Some(voter) && !membership.pair.is_empty() && !membership.joint
        })
    }

    /// What the witness's clock says now, judged by its last answer. It is `None` unless the witness votes.
    pub fn witness_unix_ms(&self) -> Option<i64> {
        let votes = !self.membership().borrow().pair.is_empty();
        self.inner.services.witness.unix_ms().filter(|_| votes)
    }

    /// Asks the witness anew, so that [`Self::witness`] is fresh.
    pub async fn refresh_witness(&self) {
        // The link keeps the outcome.
        let _ = self.inner.services.witness.ask(None).await;
    }

    pub fn witness(&self) -> Option<WitnessReport> {
        let (me, services) = (self.inner.id, &self.inner.services);
        let registration = self.state().witness()?.clone();
        let membership = self.membership().borrow().clone();
        let voter = membership.witness.filter(|_| !membership.pair.is_empty());
        let answer = services.witness.last();
        let record = answer.as_ref().ok().map(|answer| &answer.record);
        let holder = record.filter(|record| record.voter == voter).and_then(|record| record.holder);
        let problem = match &answer {
            Err(why) => Some(why.to_string()),
            Ok(answer) => {
                answer.check_usable(registration.id).err().map(|why| why.to_string()).or_else(
                    || {
                        let voter = voter.filter(|_| membership.pair.contains(&me))?;
                        match answer.record.may_lend(voter, me, self.inner.log.last()) {
                            Ok(()) | Err(NoLoan::Held(_)) => None,
                            Err(why) => Some(why.to_string()),
                        }
                    },
                )
            }
        };
        Some(WitnessReport {
            address: registration.address,
            votes: voter.is_some(),
            is_reachable: answer.is_ok(),
            holder: services.proxy.voter().map(|_| me).or(holder),
            problem,
        })
    }
}
