//! On the leader: makes the witness a Raft voter, and takes its vote away again.
//!
//! The witness is a third machine without data. It keeps a *record* that says which of two nodes has borrowed its vote,
//! and may commit alone. An operator only adds or removes the witness's *registration*, its address and token in the
//! replicated state. The leader then calls [`RaftNode::adjust_witness`] repeatedly, and each call takes one step:
//!
//! | The witness in Raft | Registered | Step |
//! |---|---|---|
//! | Absent | Yes | Write a new record. If exactly two nodes vote, add the witness to the voters |
//! | A learner, left over from a vote | Either | Remove it |
//! | A voter | No | Take its vote away |
//! | A voter, but its record is unusable | Yes | Take its vote away, so that it gets a new record and a new vote |
//!
//! Every change of the voting nodes takes the witness's vote away too. With each vote, the witness gets a new random
//! *voter id*, so that an earlier holder of the vote, or a restored disk, cannot use what it remembers.
//!
//! # Rules
//! - **The witness votes only beside exactly two voting nodes.** A node that has borrowed the vote gives it back when
//!   its *partner*, the other voting node, has caught up. With any other number of nodes there would be no such partner.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::ChangeMembers;

use super::link::NoAnswer;
use crate::group::members::{FormerVoters, change_membership};
use crate::group::view::CoreState;
use crate::{Member, Membership, RaftError, RaftNode};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::WitnessRegistration;
use litefs_py_witness::{Answer, Owner, Recognition, WitnessRecord};

/// How long the leader waits for a quorum to confirm its read index.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

fn failed(why: &impl ToString) -> RaftError {
    RaftError::Witness(why.to_string())
}

impl RaftNode {
    /// On the leader: takes the next step that the registration of the witness calls for. Returns whether there was
    /// one. The caller makes no other change of the members meanwhile. `cluster` is the cluster's name, for the record.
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
        if membership.joint {
            // A change of the voters is under way.
            return Ok(false);
        }
        let registration = state.witness();
        let Some(voter_id) = membership.witness else {
            return match registration {
                Some(registration) => self.set_up_witness(&membership, registration, cluster).await,
                None => Ok(false),
            };
        };
        if !membership.witness_votes() {
            self.remove_learner(voter_id).await?;
            return Ok(true);
        }
        let is_registered = registration.is_some();
        if is_registered && !self.should_replace_record(voter_id).await {
            return Ok(false);
        }

        // Take the vote away.
        if !self.is_partner_in_sync() {
            return Err(failed(&"the witness keeps its vote until both nodes have caught up"));
        }
        if is_registered {
            tracing::warn!(
                "the witness's record does not fit this cluster's log, and is renewed; if the nodes were restored \
                 from copies, what they acknowledged later is lost"
            );
        }
        // `membership.voters` has only the nodes, so this removes the witness.
        self.set_voters(membership.voters, FormerVoters::Removed).await?;
        Ok(true)
    }

    /// On the leader: whether each other voting node is connected and has caught up, and this node does not commit alone
    /// with the witness's borrowed vote.
    pub fn is_partner_in_sync(&self) -> bool {
        let status = self.status();
        let mut others = status.voters.iter().filter(|id| **id != status.id);
        !self.works_alone()
            && others.all(|id| self.inner.links.reaches(id.0) && status.has_caught_up(*id))
    }

    /// Whether the witness's record is unusable, and this process may replace it.
    async fn should_replace_record(&self, voter_id: NodeId) -> bool {
        let link = &self.inner.services.witness;
        let says_so = |answer: Answer| self.calls_for_new_record(&answer, voter_id);
        // The cached answer may be outdated, so a fresh one has to confirm it.
        link.last_answer().is_ok_and(says_so) && link.read_record().await.is_ok_and(says_so)
    }

    fn calls_for_new_record(&self, answer: &Answer, voter_id: NodeId) -> bool {
        let is_for_other_vote = answer.record.voter != Some(voter_id);
        // Only a witness of an old release does not judge its callers.
        let Some(recognition): Option<Recognition> = answer.recognition else {
            return is_for_other_vote;
        };
        // The *floor* is the committed entry that a borrower's log must reach. If it is beyond this leader's log, neither
        // node could borrow. Then both were restored from older copies, or a copy of a node has reported that floor.
        let is_floor_too_high = answer.record.floor > self.inner.log.last();
        // If the witness would not lend to this process, this may be the copy, and the record is left to the original.
        (is_for_other_vote || is_floor_too_high) && recognition.may_borrow()
    }

    /// Writes a new record for a witness that is not in Raft's membership, and makes it a voter if exactly two nodes
    /// vote. Returns whether anything had to be done.
    async fn set_up_witness(
        &self,
        membership: &Membership,
        registration: &WitnessRegistration,
        cluster: &str,
    ) -> Result<bool, RaftError> {
        let link = &self.inner.services.witness;
        let gets_vote = membership.voters.len() == 2;

        // Decide by the cached answer, if possible.
        match link.last_answer() {
            // Waiting for a witness that is down would hold up other changes of the members.
            Err(NoAnswer::Failed(error)) => return Err(failed(&error)),
            // The record already says that a cluster owns the witness, and that it has no vote.
            Ok(answer)
                if !gets_vote && answer.record.owner.is_some() && answer.record.voter.is_none() =>
            {
                return Ok(false);
            }
            _ => {}
        }
        let answer = link.read_record().await.map_err(|error| failed(&error))?;
        // This fails if the witness belongs to another cluster, or if its disk has failed.
        answer.check_usable(registration.id).map_err(|error| failed(&error))?;

        // This has to come after reading the record. Then, if a later leader has given the witness a vote, either the
        // confirmation fails or the compare-and-swap below does.
        let committed = self.confirm_stable_voters(membership).await?;

        // Nodes are numbered from 1, so an id with the top bit set collides with none of theirs.
        let voter_id = gets_vote.then(|| NodeId(rand::random::<u64>() | 1 << 63));
        let record = WitnessRecord {
            owner: Some(Owner { id: registration.id, cluster: cluster.to_owned() }),
            voter: voter_id,
            floor: Some(committed),
            // This adds the next generation, which the compare-and-swap needs, and no holder.
            ..answer.record.emptied()
        };
        if !link.swap_record(record).await.map_err(|error| failed(&error))?.is_swapped {
            return Err(failed(&"the witness has not stored its record"));
        }
        // The witness becomes a voter only when its record is stored.
        if let Some(voter_id) = voter_id {
            let change =
                ChangeMembers::AddVoters(BTreeMap::from([(voter_id.0, Member::witness())]));
            change_membership(&self.inner.raft, change, FormerVoters::Learners).await?;
            tracing::info!(address = registration.address, "the witness votes");
        }
        Ok(true)
    }

    /// Confirms with a quorum that this node still leads, that the voters are still those of `membership`, and that the
    /// entry which has set them is committed. Returns the last committed entry.
    async fn confirm_stable_voters(&self, membership: &Membership) -> Result<EntryId, RaftError> {
        let services = &self.inner.services;
        let read_index = services.read_index.read(&self.inner.raft, &services.witness_proxy);
        let committed = tokio::time::timeout(READ_TIMEOUT, read_index).await;
        let committed = committed.map_err(|_| RaftError::Timeout(READ_TIMEOUT))??;

        // `membership` comes from openraft's metrics, which may lag behind its core.
        let core = CoreState::read(&self.inner.raft).await?;
        let is_unchanged = core.witness.is_none() && core.voting_nodes() == membership.voters;
        let is_committed = membership.index.is_none_or(|index| committed.index >= index);
        if is_unchanged && is_committed {
            Ok(committed)
        } else {
            Err(failed(&"the voters are changing"))
        }
    }
}
