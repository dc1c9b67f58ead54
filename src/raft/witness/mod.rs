//! Two nodes and a witness (docs/internals/decisions/a-witness-lends-its-vote.md). Rules 88 to 101 and 107 to 111 keep
//! the two from both working alone, and a stale copy or a clone from leading.
//!
//! openraft has three voters, but no message goes to the witness: a local [`Proxy`] answers for it. Normally the proxy is
//! stopped, so each commit needs both nodes. A node that loses [`contact`] with its partner borrows the vote, and returns it
//! when the partner has caught up ([`loan`]). The leader gives the witness its vote, and takes it away ([`voting`]).

mod contact;
mod introduction;
mod link;
mod loan;
mod proxy;
mod voting;

pub use link::WitnessLink;
pub use proxy::Proxy;

use crate::RaftNode;
use litefs_py_base::NodeId;
use litefs_py_witness::{Answer, NoLoan, Recognition};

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

    /// What the witness's clock says now, judged by its last answer. It is `None` unless the witness votes.
    pub fn witness_unix_ms(&self) -> Option<i64> {
        let votes = !self.membership().borrow().pair.is_empty();
        self.inner.services.witness.unix_ms().filter(|_| votes)
    }

    /// Makes the witness write to its disk now, so that [`Self::witness`] says whether it can.
    pub async fn refresh_witness(&self) {
        // The link keeps the outcome.
        let _ = self.inner.services.witness.test_disk().await;
    }

    pub fn witness(&self) -> Option<WitnessReport> {
        let me = self.inner.id;
        let services = &self.inner.services;
        let registration = services.witness.registration().ok()?;
        let membership = self.membership().borrow().clone();
        let voter = membership.witness.filter(|_| !membership.pair.is_empty());
        let answer = services.witness.last();
        let record = answer.as_ref().ok().map(|answer| &answer.record);
        let holder = record.filter(|record| record.voter == voter).and_then(|record| record.holder);
        let problem = match &answer {
            Err(why) => Some(why.to_string()),
            Ok(answer) => {
                let own_voter = voter.filter(|_| membership.pair.contains(&me));
                self.problem(answer, registration.id, own_voter)
            }
        };
        let warning = answer.as_ref().ok().filter(|_| voter.is_some()).and_then(warning);
        Some(WitnessReport {
            address: registration.address,
            votes: voter.is_some(),
            is_reachable: answer.is_ok(),
            holder: services.proxy.voter().map(|_| me).or(holder),
            problem,
            warning: warning.map(str::to_owned),
        })
    }

    /// Why this node could not use the witness that has answered. `voter` is its number, if it votes beside this node.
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
    fn refusal(&self, answer: &Answer, voter: NodeId) -> Option<NoLoan> {
        // The log may have caught up since the answer, so it is compared anew.
        let of_process = answer.recognition.and_then(|recognition| recognition.check().err());
        let of_log = answer.record.may_lend(voter, self.inner.id, self.inner.log.last()).err();
        of_process
            .filter(|why| *why != NoLoan::Behind)
            .or(of_log.filter(|why| !matches!(why, NoLoan::Held(_))))
    }
}

fn warning(answer: &Answer) -> Option<&'static str> {
    let has_clone = answer.recognition == Some(Recognition::Original);
    has_clone.then_some("the witness hears from a clone of a node; switch the clone off")
}
