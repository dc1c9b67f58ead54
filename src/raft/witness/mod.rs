//! Lets one node of a two-node cluster work alone, with the help of a *witness*: a third machine that stores no
//! databases, but only one small *record* (docs/internals/decisions/a-witness-lends-its-vote.md).
//!
//! The leader makes the witness the third voter in Raft's membership ([`voting`]), but no Raft message goes to it. A
//! local [`WitnessProxy`] answers for it. Normally the proxy is stopped, so each commit needs both nodes.
//!
//! A node that loses [`contact`] with the other one, its *partner*, *borrows* the witness's vote: it names itself as the
//! holder in the record, and starts its proxy. It gives the vote back when the partner has caught up ([`loan`]).
//! [`WitnessLink`] carries the requests to the witness. The rules in those modules keep the two nodes from both working
//! alone, and a restored image or a *clone* (a running copy of a node's machine) from leading.
//!
//! This file adds the methods by which other crates ask [`RaftNode`], this node's handle of the Raft group, about the
//! witness. They read `services.witness`, the link, which keeps the witness's last [`Answer`], and
//! `services.witness_proxy`, which has a `borrowed_voter_id` only while this node casts the witness's vote.
//!
//! An answer has the record, and a [`Recognition`], the witness's judgement of whether the asking process is the real
//! node or a clone. The record has the `holder`, the witness's `voter` id, and a committed entry that the log of a
//! borrower must reach. A node whose log is shorter is refused as `Behind`.
//!
//! The witness has two kinds of ids. Its *registration id* is fixed when the operator adds it, and tells whose witness
//! it is. Its *voter id* (`membership.witness`) is its id in Raft, and is new each time that it is made a voter.

mod contact;
mod identity;
mod link;
mod loan;
mod loan_task;
mod proxy;
mod revocation;
mod voting;

pub use link::WitnessLink;
pub use proxy::WitnessProxy;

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
        let Some(borrowed_voter) = self.inner.services.witness_proxy.borrowed_voter_id() else {
            return false;
        };
        let membership = self.membership();
        let membership = membership.borrow();
        // The borrowed vote makes a quorum only while it is the witness's present one, and the voters are not changing.
        membership.witness == Some(borrowed_voter)
            && membership.witness_votes()
            && !membership.joint
    }

    /// The present time on the witness's clock, extrapolated from its last answer. It is `None` unless the witness votes
    /// and has answered.
    pub fn witness_unix_ms(&self) -> Option<i64> {
        let votes = self.membership().borrow().witness_votes();
        if votes { self.inner.services.witness.witness_time_ms() } else { None }
    }

    /// Makes the witness write to its disk now, so that [`Self::witness_report`] says whether it can.
    pub async fn refresh_witness(&self) {
        // The link caches the outcome for the next report.
        let _ = self.inner.services.witness.test_disk().await;
    }

    /// Describes the witness by its last answer, or returns `None` if the cluster has no witness.
    pub fn witness_report(&self) -> Option<WitnessReport> {
        let own_id = self.inner.id;
        let services = &self.inner.services;
        let registration = services.witness.registration().ok()?;
        let membership = self.membership().borrow().clone();
        // The witness's id as a Raft voter, or `None` if it has no vote.
        let voter_id = if membership.witness_votes() { membership.witness } else { None };
        let answer = services.witness.last_answer();

        // A record for another voter id is left over from an earlier vote of the witness, and its holder does not count.
        let recorded_holder = match &answer {
            Ok(answer) if answer.record.voter == voter_id => answer.record.holder,
            _ => None,
        };
        let problem = match &answer {
            Err(why) => Some(why.to_string()),
            Ok(answer) => {
                // `pair` is the two nodes beside which the witness votes.
                let borrowable_vote =
                    if membership.pair.contains(&own_id) { voter_id } else { None };
                self.witness_problem(answer, registration.id, borrowable_vote)
            }
        };
        let warning = match &answer {
            Ok(answer) if voter_id.is_some() => clone_warning(answer),
            _ => None,
        };
        Some(WitnessReport {
            address: registration.address,
            votes: voter_id.is_some(),
            is_reachable: answer.is_ok(),
            holder: if services.witness_proxy.borrowed_voter_id().is_some() {
                Some(own_id)
            } else {
                recorded_holder
            },
            problem,
            warning: warning.map(str::to_owned),
        })
    }

    /// Why this node could not use the witness that has given this answer. `borrowable_vote` is the witness's id as a
    /// voter, if this is one of the two nodes that may borrow its vote.
    fn witness_problem(
        &self,
        answer: &Answer,
        registration_id: u64,
        borrowable_vote: Option<NodeId>,
    ) -> Option<String> {
        // The witness may belong to another cluster, or its disk may have failed.
        if let Err(why) = answer.check_usable(registration_id) {
            return Some(why.to_string());
        }
        self.loan_refusal(answer, borrowable_vote?).map(|why| why.to_string())
    }

    /// Why the witness would refuse this node, even if nobody held the vote.
    fn loan_refusal(&self, answer: &Answer, voter_id: NodeId) -> Option<LoanRefusal> {
        // The witness may not take this process for the real node. A `Behind` is ignored here, because the log may have
        // grown since the answer.
        if let Some(Err(refusal)) = answer.recognition.map(Recognition::check_may_borrow)
            && refusal != LoanRefusal::Behind
        {
            return Some(refusal);
        }
        // The record is checked against the present end of the log, which gives an up-to-date `Behind`.
        match answer.record.may_lend(voter_id, self.inner.id, self.inner.log.last()) {
            // A loan to the partner is normal, and is reported as the holder.
            Ok(()) | Err(LoanRefusal::Held(_)) => None,
            Err(refusal) => Some(refusal),
        }
    }
}

/// The warning for a witness that takes this process for the original of a node, and also hears from a copy of it.
fn clone_warning(answer: &Answer) -> Option<&'static str> {
    let has_clone = answer.recognition == Some(Recognition::OriginalWithClone);
    has_clone.then_some("the witness hears from a clone of a node; switch the clone off")
}
