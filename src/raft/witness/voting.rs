//! On the leader: makes the witness a Raft voter, and takes its vote away again.
//!
//! The witness is a third machine without data. It keeps a *record* that says which of two nodes has borrowed its vote,
//! and may commit alone. An operator only adds or removes the witness's `Registration` in the replicated state. The
//! leader then calls [`RaftNode::adjust_witness`] repeatedly, which brings the record and Raft's membership into line
//! with that.
//!
//! Every change of the voting nodes takes the witness's vote away in the same step. The witness then gets a new voter id
//! and a new record, so whatever an earlier holder or an old disk knows of the vote is useless.
//!
//! # Rules
//! - **The witness votes only beside exactly two voting nodes.** Without it, a holder of the vote has no single *partner*
//!   that must catch up before the vote is returned.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::ChangeMembers;

use super::link::NoAnswer;
use crate::group::members::{FormerVoters, change_membership};
use crate::group::view::CoreState;
use crate::{Member, Membership, RaftError, RaftNode};
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::WitnessRegistration;
use litefs_py_witness::{Answer, Owner, Recognition, WitnessRecord};

/// How long the leader waits for a quorum to confirm its read index.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

fn failed(why: &impl ToString) -> RaftError {
    RaftError::Witness(why.to_string())
}

impl RaftNode {
    /// On the leader: takes the next step that the registration of the witness calls for. Returns whether there was
    /// one. The caller makes no other change of the members meanwhile.
    ///
    /// # Errors
    /// The step is not possible now.
    pub fn adjust_witness<'a>(
        &'a self,
        cluster: &'a str,
    ) -> BoxFuture<'a, Result<bool, RaftError>> {
        Box::pin(self.take_witness_step(cluster))
    }

    async fn take_witness_step(&self, cluster: &str) -> Result<bool, RaftError> {
        let membership = self.membership().borrow().clone();
        let state = self.state();
        match (membership.witness, state.witness()) {
            // A change of the voters is under way.
            _ if membership.joint => Ok(false),
            (None, None) => Ok(false),
            // The witness is registered, and not in Raft's membership.
            (None, Some(registration)) => {
                self.renew_record(&membership, registration, cluster).await
            }
            // The witness has lost its vote, and is left over as a learner.
            (Some(id), _) if membership.pair.is_empty() => {
                self.remove_learner(id).await.map(|()| true)
            }
            // The witness votes. It loses the vote if it is unregistered, or if its record has to be renewed.
            (Some(id), registration) => {
                if registration.is_some() && !self.has_lost_record(id).await {
                    return Ok(false);
                }
                if !self.has_partner() {
                    return Err(failed(
                        &"the witness keeps its vote until both nodes have caught up",
                    ));
                }
                if registration.is_some() {
                    tracing::warn!(
                        "the witness's record does not fit this cluster's log, and is renewed; if the nodes were restored \
                         from copies, what they acknowledged later is lost"
                    );
                }
                self.set_voters(membership.voters, FormerVoters::Removed).await.map(|()| true)
            }
        }
    }

    /// On the leader: whether each voting node is connected and has caught up.
    pub fn has_partner(&self) -> bool {
        let status = self.status();
        let mut others = status.voters.iter().filter(|id| **id != status.id);
        !self.works_alone()
            && others.all(|id| self.inner.links.reaches(id.0) && status.has_caught_up(*id))
    }

    /// Whether the witness's record is of no use to this cluster: it is for another voter id, or its *floor*, the
    /// committed entry that a borrower's log must reach, is beyond the leader's log. Such a floor was reported by a
    /// clone of a node, or both nodes were restored.
    async fn has_lost_record(&self, voter: NodeId) -> bool {
        let link = &self.inner.services.witness;
        let is_lost = |Answer { record, recognition, .. }: Answer| {
            // While a running process has that floor, these two nodes may be the clones. The witness then does not
            // recognise this node, which must not take the record from that process.
            let is_foreign = recognition.is_some() && record.floor > self.inner.log.last();
            (record.voter != Some(voter) || is_foreign)
                && recognition.is_none_or(Recognition::is_rightful)
        };
        // The last answer may be older than the record.
        link.last().is_ok_and(is_lost) && link.ask(None).await.is_ok_and(is_lost)
    }

    /// Replaces the record of a witness that has no vote, and makes it a voter if exactly two nodes vote. Returns whether
    /// anything had to be done.
    async fn renew_record(
        &self,
        membership: &Membership,
        registration: &WitnessRegistration,
        cluster: &str,
    ) -> Result<bool, RaftError> {
        let link = &self.inner.services.witness;
        let gets_vote = membership.voters.len() == 2;
        match link.last() {
            // Waiting for a witness that is down would hold up other changes.
            Err(NoAnswer::Failed(error)) => return Err(failed(&error)),
            // The record is already that of a witness without a vote.
            Ok(answer)
                if !gets_vote && answer.record.owner.is_some() && answer.record.voter.is_none() =>
            {
                return Ok(false);
            }
            _ => {}
        }
        let answer = link.ask(None).await.map_err(|error| failed(&error))?;
        answer.check_usable(registration.id).map_err(|error| failed(&error))?;
        // The record was read before this confirms the leadership. So if a later leader has given the witness a vote,
        // either the confirmation fails, or the compare-and-swap of the record below does.
        let committed =
            self.inner.services.read_index.read(&self.inner.raft, &self.inner.services.proxy);
        let committed = tokio::time::timeout(READ_TIMEOUT, committed).await;
        let committed = committed.map_err(|_| RaftError::Timeout(READ_TIMEOUT))??;
        let view = CoreState::read(&self.inner.raft).await?;
        let is_settled = view.witness.is_none()
            && view.quorum(None).voters() == membership.voters
            && membership.index.is_none_or(|index| committed.index >= index);
        if !is_settled {
            return Err(failed(&"the voters are changing"));
        }
        // Nodes are numbered from 1, so an id with the top bit set collides with none of theirs.
        let voter = gets_vote.then(|| NodeId(rand::random::<u64>() | 1 << 63));
        let owner = Some(Owner { id: registration.id, cluster: cluster.to_owned() });
        let record =
            WitnessRecord { owner, voter, floor: Some(committed), ..answer.record.emptied() };
        if !link.ask(Some(record)).await.map_err(|error| failed(&error))?.is_swapped {
            return Err(failed(&"the witness has not stored its record"));
        }
        if let Some(voter) = voter {
            let change = ChangeMembers::AddVoters(BTreeMap::from([(voter.0, Member::witness())]));
            change_membership(&self.inner.raft, change, FormerVoters::Learners).await?;
            tracing::info!(address = registration.address, "the witness votes");
        }
        Ok(true)
    }
}
