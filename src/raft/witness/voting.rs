//! On the leader: makes the witness a Raft voter, and takes its vote away again.
//!
//! The witness is a third machine without data. It keeps a *record* that says which of two nodes has borrowed its vote,
//! and may commit alone. An operator only adds or removes the witness's *registration*, its address and token in the
//! replicated state. The leader then calls [`RaftNode::adjust_witness`] repeatedly, and each call takes one step:
//!
//! - To give the vote, it writes a new record with a new random voter id, and adds that id to Raft's voters.
//! - To take the vote away, it removes that id from Raft's membership.
//!
//! Every change of the voting nodes also takes the witness's vote away, and the first step then gives it a new one. The
//! voter id is new each time, so that an earlier holder of the vote, or a restored disk, cannot use what it remembers.
//!
//! # Rules
//! - **The witness votes only beside exactly two voting nodes.** A node that has borrowed the vote returns it when its
//!   *partner*, the other voting node, has caught up. With any other number of nodes there would be no such partner.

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
        // Compare the witness's id in Raft's membership with its registration. The order of the arms matters.
        match (membership.witness, state.witness()) {
            // A change of the voters is under way.
            _ if membership.joint => Ok(false),
            (None, None) => Ok(false),
            // The witness is registered, and not in Raft's membership.
            (None, Some(registration)) => {
                self.renew_record(&membership, registration, cluster).await
            }
            // The witness has lost its vote, and is left over as a learner. (`pair` has the nodes that vote beside it.)
            (Some(id), _) if membership.pair.is_empty() => {
                self.remove_learner(id).await.map(|()| true)
            }
            // The witness votes. It loses the vote if it is no longer registered, or if its record is unusable. In the
            // second case, the next call gives it a new record and a new vote.
            (Some(id), registration) => {
                if registration.is_some() && !self.is_record_unusable(id).await {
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
                // `membership.voters` has only the nodes, so this removes the witness.
                self.set_voters(membership.voters, FormerVoters::Removed).await.map(|()| true)
            }
        }
    }

    /// On the leader: whether this node does not work alone, and each other voting node is connected and has caught up.
    pub fn has_partner(&self) -> bool {
        let status = self.status();
        let mut others = status.voters.iter().filter(|id| **id != status.id);
        !self.works_alone()
            && others.all(|id| self.inner.links.reaches(id.0) && status.has_caught_up(*id))
    }

    /// Whether the witness's record has to be replaced. That has two possible causes:
    /// - The record is for another voter id than `voter`.
    /// - Its *floor*, the committed entry that a borrower's log must reach, is beyond this leader's log, so that
    ///   neither node could borrow. Such a floor was reported by a clone of a node, or both nodes were restored from
    ///   older copies.
    async fn is_record_unusable(&self, voter: NodeId) -> bool {
        let link = &self.inner.services.witness;
        // `recognition` says whether the witness takes this process for the real node, or for an old copy or a clone.
        let is_unusable = |Answer { record, recognition, .. }: Answer| {
            let is_floor_too_high = recognition.is_some() && record.floor > self.inner.log.last();
            // If the process that has reported the floor is still running, these two nodes may be the clones. The
            // witness then does not take this process for the real node, and the record must be left to the other
            // process.
            let may_replace = recognition.is_none_or(Recognition::is_rightful);
            (record.voter != Some(voter) || is_floor_too_high) && may_replace
        };
        // The cached answer may be outdated, so a fresh one has to confirm it.
        link.last_answer().is_ok_and(is_unusable) && link.read_record().await.is_ok_and(is_unusable)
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

        // Confirm with a quorum that this node still leads, which also yields the last committed entry. This has to come
        // after reading the record. Then, if a later leader has given the witness a vote, either the confirmation fails
        // or the compare-and-swap below does.
        let committed =
            self.inner.services.read_index.read(&self.inner.raft, &self.inner.services.proxy);
        let committed = tokio::time::timeout(READ_TIMEOUT, committed).await;
        let committed = committed.map_err(|_| RaftError::Timeout(READ_TIMEOUT))??;

        // The voters must still be those of `membership`, and the entry that has set them must be committed.
        let core = CoreState::read(&self.inner.raft).await?;
        let borrowed_vote = None;
        let are_voters_stable = core.witness.is_none()
            && core.quorum(borrowed_vote).voters() == membership.voters
            && membership.index.is_none_or(|index| committed.index >= index);
        if !are_voters_stable {
            return Err(failed(&"the voters are changing"));
        }

        // Write the new record, and only then make the witness a voter.
        // Nodes are numbered from 1, so an id with the top bit set collides with none of theirs.
        let voter = gets_vote.then(|| NodeId(rand::random::<u64>() | 1 << 63));
        let owner = Some(Owner { id: registration.id, cluster: cluster.to_owned() });
        let record =
            WitnessRecord { owner, voter, floor: Some(committed), ..answer.record.emptied() };
        if !link.swap_record(record).await.map_err(|error| failed(&error))?.is_swapped {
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
