//! Lets one node of a two-node cluster work alone, with the help of a *witness*: a third machine that stores no data
//! (docs/internals/decisions/a-witness-lends-its-vote.md).
//!
//! openraft has three voters, but no Raft message goes to the witness. A local [`Proxy`] answers for it. Normally the
//! proxy is stopped, so each commit needs both nodes. A node that loses [`contact`] with the other one, its *partner*,
//! borrows the vote: it names itself as the holder in the record that the witness keeps, and starts its proxy. It
//! returns the vote when the partner has caught up ([`loan`]). [`WitnessLink`] carries the requests to the witness, and
//! the leader gives the witness its vote and takes it away ([`voting`]). The rules in those modules keep the two nodes
//! from both working alone, and a restored image or a clone of a node from leading.
//!
//! This file reports the state of the witness to the other crates.

mod contact;
mod link;
mod loan;
mod proxy;
mod voting;

pub use link::WitnessLink;
pub use proxy::Proxy;

use crate::RaftNode;
use litefs_py_base::NodeId;
use litefs_py_witness::{Answer, LoanRefusal, Recognition};

/// The state of the witness as this node saw it last, for status reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessReport {
    pub address: String,
    /// Whether the witness is a voter in Raft's membership.
    pub votes: bool,
    pub is_reachable: bool,
    /// The node that has borrowed the vote, as far as this node can tell.
    pub holder: Option<NodeId>,
    /// Why this node could not borrow the vote, even if nobody held it.
    pub problem: Option<String>,
    /// A danger that does not keep this node from borrowing the vote.
    pub warning: Option<String>,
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

    /// The present time on the witness's clock, extrapolated from its last answer. It is `None` unless the witness votes
    /// and has answered.
    pub fn witness_unix_ms(&self) -> Option<i64> {
        let votes = !self.membership().borrow().pair.is_empty();
        if votes { self.inner.services.witness.unix_ms() } else { None }
    }

    /// Makes the witness write to its disk now, so that [`Self::witness`] says whether it can.
    pub async fn refresh_witness(&self) {
        // The link keeps the outcome.
        let _ = self.inner.services.witness.test_disk().await;
    }

    /// Describes the witness by its last answer, or returns `None` if the cluster has no witness.
    pub fn witness(&self) -> Option<WitnessReport> {
        let own_id = self.inner.id;
        let services = &self.inner.services;
        let registration = services.witness.registration().ok()?;
        let membership = self.membership().borrow().clone();
        let voter = if membership.pair.is_empty() { None } else { membership.witness };
        let answer = services.witness.last();
        let record = answer.as_ref().ok().map(|answer| &answer.record);
        let holder = record.filter(|record| record.voter == voter).and_then(|record| record.holder);
        let problem = match &answer {
            Err(why) => Some(why.to_string()),
            Ok(answer) => {
                let own_voter = if membership.pair.contains(&own_id) { voter } else { None };
                self.problem(answer, registration.id, own_voter)
            }
        };
        let warning = match &answer {
            Ok(answer) if voter.is_some() => warning(answer),
            _ => None,
        };
        Some(WitnessReport {
            address: registration.address,
            votes: voter.is_some(),
            is_reachable: answer.is_ok(),
            holder: if services.proxy.voter().is_some() { Some(own_id) } else { holder },
            problem,
            warning: warning.map(str::to_owned),
        })
    }

    /// Why this node could not use the witness that has given this answer. `voter` is the witness's id in Raft, if it
    /// votes beside this node.
    fn problem(
        &self,
        answer: &Answer,
        registration_id: u64,
        voter: Option<NodeId>,
    ) -> Option<String> {
        if let Err(why) = answer.check_usable(registration_id) {
            return Some(why.to_string());
        }
        self.refusal(answer, voter?).map(|why| why.to_string())
    }

    /// Why the witness would refuse this node, even if nobody held the vote.
    fn refusal(&self, answer: &Answer, voter: NodeId) -> Option<LoanRefusal> {
        // The log may have caught up since the answer, so it is compared anew.
        let of_process = answer.recognition.and_then(|recognition| recognition.check().err());
        let of_log = answer.record.may_lend(voter, self.inner.id, self.inner.log.last()).err();
        of_process
            .filter(|why| *why != LoanRefusal::Behind)
            .or(of_log.filter(|why| !matches!(why, LoanRefusal::Held(_))))
    }
}

fn warning(answer: &Answer) -> Option<&'static str> {
    let has_clone = answer.recognition == Some(Recognition::Original);
    has_clone.then_some("the witness hears from a clone of a node; switch the clone off")
}
