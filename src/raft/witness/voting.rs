//! On the leader: makes the witness a Raft voter, and removes it from the voters again.
//!
//! The witness is a third machine without databases, which breaks the tie in a cluster of two nodes. When one node is
//! lost, the other *borrows* the witness's vote, and commits alone. The witness keeps one [`WitnessRecord`]:
//!
//! - `owner`: the cluster that uses the witness.
//! - `voter`: the witness's id in Raft. It is new and random each time that the witness is made a voter, so that an
//!   earlier borrower, or a restored disk, cannot use what it remembers.
//! - `holder`: the node that has borrowed the vote.
//! - `floor`: a committed entry that a borrower's log must reach.
//! - `generation`: the version of the record, which is changed by compare-and-swap.
//!
//! An operator only adds or removes the witness's *registration*, its address and token in the replicated state. The
//! leader then calls [`RaftNode::adjust_witness`] repeatedly, and each call takes one step:
//!
//! | The witness in Raft | Registered | Step |
//! |---|---|---|
//! | Absent, and exactly two nodes vote | Yes | Write a new record, and make the witness a voter |
//! | Absent, with any other number | Yes | Write a record without a voter id, unless it has one like that |
//! | A learner, because it was a voter | Either | Remove it |
//! | A voter | No | Remove it |
//! | A voter, but its record is unusable | Yes | Remove it, so that the first row applies again |
//!
//! [`RaftNode::set_voters`] also removes the witness from the voters, whenever the voting nodes change.
//!
//! [`RaftNode`] is this node's Raft. Its [`Membership`] lists only the nodes in `voters`, and has the witness's id in
//! `witness`, whether that votes or not. `services.witness` is the link to the witness, and caches its last [`Answer`].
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
        let says_so =
            |answer: Answer| self.is_record_unusable(&answer, voter_id) && is_trusted(&answer);
        // The cached answer may be outdated, so a fresh one has to confirm it.
        link.last_answer().is_ok_and(says_so) && link.read_record().await.is_ok_and(says_so)
    }

    /// Whether neither node could borrow the vote of the witness `voter_id`, with the record in this answer.
    fn is_record_unusable(&self, answer: &Answer, voter_id: NodeId) -> bool {
        let has_other_voter_id = answer.record.voter != Some(voter_id);
        // The floor is beyond this leader's log if both nodes were restored from older copies, or if a copy of a node's
        // machine has reported it. The floor of a witness of an old release, which sends no `recognition`, is not
        // checked.
        let is_floor_beyond_log =
            answer.recognition.is_some() && answer.record.floor > self.inner.log.last();
        has_other_voter_id || is_floor_beyond_log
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
        let becomes_voter = membership.voters.len() == 2;

        // Decide by the cached answer, if possible.
        match link.last_answer() {
            // Waiting for a witness that is down would hold up other changes of the members.
            Err(NoAnswer::Failed(error)) => return Err(failed(&error)),
            Ok(answer) if !becomes_voter && is_owned_without_voter_id(&answer.record) => {
                return Ok(false);
            }
            _ => {}
        }
        let answer = link.read_record().await.map_err(|error| failed(&error))?;
        // This fails if the witness belongs to another cluster, or if its disk has failed.
        answer.check_usable(registration.id).map_err(|error| failed(&error))?;

        // This has to come after reading the record. Then, if a later leader has made the witness a voter, either the
        // confirmation fails or the compare-and-swap below does.
        let committed = self.confirm_stable_voters(membership).await?;

        // Nodes are numbered from 1, so an id with the top bit set collides with none of theirs.
        let voter_id = becomes_voter.then(|| NodeId(rand::random::<u64>() | 1 << 63));
        let record = WitnessRecord {
            generation: answer.record.next_generation(),
            owner: Some(Owner { id: registration.id, cluster: cluster.to_owned() }),
            voter: voter_id,
            holder: None,
            floor: Some(committed),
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

fn is_owned_without_voter_id(record: &WitnessRecord) -> bool {
    record.owner.is_some() && record.voter.is_none()
}

/// Whether the witness takes this process for the real node, and would lend to it. If not, this process may run on a copy
/// of the node's machine, and leaves the record to the real one. A witness of an old release does not say.
fn is_trusted(answer: &Answer) -> bool {
    answer.recognition.is_none_or(Recognition::may_borrow)
}
