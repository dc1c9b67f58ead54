//! On the leader: brings Raft's membership into line with the *registry*, the list of intended members in the
//! replicated state.
//!
//! An operator's request, such as to remove n3, only changes n3's [`IntendedRole`] in the registry. Each node has a
//! [`MembershipManager`], and the leader's runs [`MembershipManager::reconcile`] after each request, and once a second.
//! That makes one change in Raft after the other, of the first kind that is possible:
//!
//! 1. A change that never has to wait, such as adding a learner or changing an address
//!    ([`steps::next_immediate_step`]).
//! 2. A change of the voters, see below.
//! 3. Giving or taking the vote of the *witness*, the third voter without data in a cluster of two nodes.
//!
//! If several members are to gain or lose their vote, several sets of voters could come next. Each is a *choice*.
//! [`MembershipManager::change_voters`] narrows them down:
//!
//! 1. `members_ready_to_change` leaves out the future voters that are unreachable or have not caught up.
//! 2. `choices_with_quorum` forms the choices, and keeps those of which the leader reaches a majority over the `mesh`,
//!    the connections between the nodes.
//! 3. `first_choice_with_blocks` picks one whose quorum has all *blocks*, the content of the large files. Blocks are
//!    replicated outside the log, so otherwise all voters that have a block could leave the cluster.
//! 4. `try_choice` makes the change, or first hands the leadership over if this node would lose its vote.
//!
//! For each member whose change has to wait, the leader notes the reason in `wait_reasons`. The other nodes copy those
//! for `litefs-py status` ([`MembershipManager::fetch_wait_reasons`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;

use super::endpoints::WaitReasonsCall;
use super::membership::{ANSWER_TIMEOUT, MembershipManager, unavailable};
use super::steps::{self, Step, Voters};
use litefs_py_base::NodeId;
use litefs_py_base::members::{MemberRefusal, WaitingChange};
use litefs_py_logic::cluster::{Change, IntendedRole, Node};
use litefs_py_mesh::Call;
use litefs_py_raft::{self as raft, FormerVoters, RaftError};

/// How long one change of Raft's membership may take.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// For each member whose change has to wait, the reason.
type Reasons = BTreeMap<NodeId, String>;

/// The result of trying one choice of voters.
enum Attempt {
    Changed,
    /// The choice takes this node's vote away, so this node has handed the leadership over. The next leader goes on.
    HandedOver,
    /// The choice has to wait, for this reason.
    Waits(String),
}

/// Whether a round of reconciling has changed the membership. After a change, the next one may be possible.
#[derive(PartialEq, Eq)]
enum Round {
    Changed,
    Unchanged,
}

/// Runs a change of Raft's membership, and fails after [`STEP_TIMEOUT`].
async fn with_step_timeout(
    step: impl Future<Output = Result<(), RaftError>>,
) -> Result<(), MemberRefusal> {
    let done = timeout(STEP_TIMEOUT, step).await;
    done.unwrap_or(Err(RaftError::Timeout(STEP_TIMEOUT))).map_err(unavailable)
}

/// Notes `why` for each member that differs between the two sets of voters, unless it has a reason already.
fn note_reason(reasons: &mut Reasons, present: &Voters, next: &Voters, why: &str) {
    for id in present.symmetric_difference(next) {
        reasons.entry(*id).or_insert_with(|| why.to_owned());
    }
}

impl MembershipManager {
    /// Reconciles after a change of the registry. Then it waits until this node's own list of members has followed, so
    /// that `GET /members` shows the result.
    pub(super) async fn reconcile_and_wait(&self) -> Result<(), MemberRefusal> {
        self.reconcile().await?;
        self.wait_for_member_list().await;
        Ok(())
    }

    async fn wait_for_member_list(&self) {
        // The call is made only for its wait, so the list that it returns is dropped.
        drop(self.current_members().await);
    }

    /// Brings Raft's membership to what the registry says, as far as that is possible at the moment. The caller holds
    /// `change_lock`, which allows one change at a time.
    pub(super) async fn reconcile(&self) -> Result<(), MemberRefusal> {
        while self.leads() {
            let present = self.raft.membership().borrow().clone();
            let mut reasons = Reasons::new();
            let result = match self.make_next_change(&present, &mut reasons).await {
                Ok(Round::Changed) => continue,
                Ok(Round::Unchanged) => Ok(()),
                Err(error) => {
                    // The error is the reason for every member that has a waiting change.
                    reasons.extend(present.members.keys().map(|id| (*id, error.to_string())));
                    Err(error)
                }
            };
            *self.wait_reasons.lock() = reasons;
            return result;
        }
        Ok(())
    }

    /// Makes one change, of the first of the three kinds that is possible.
    async fn make_next_change(
        &self,
        present: &raft::Membership,
        reasons: &mut Reasons,
    ) -> Result<Round, MemberRefusal> {
        let step = steps::next_immediate_step(self.raft.state().registry().nodes(), present);
        if let Some(step) = step {
            self.take_step(step).await?;
            return Ok(Round::Changed);
        }
        if self.change_voters(present, reasons).await? == Round::Changed {
            return Ok(Round::Changed);
        }
        Ok(if self.adjust_witness().await { Round::Changed } else { Round::Unchanged })
    }

    /// Carries out one change of Raft's membership. The witness's vote is changed elsewhere, by `adjust_witness`.
    async fn take_step(&self, step: Step) -> Result<(), MemberRefusal> {
        tracing::info!(?step, "changing the members");
        match step {
            Step::AddLearner(id, member) => {
                with_step_timeout(self.raft.add_learner(id, member)).await
            }
            Step::SetAddress(id, member) => {
                with_step_timeout(self.raft.set_member(id, member)).await
            }
            Step::Voters { voters, keep } => {
                let former = if keep { FormerVoters::Learners } else { FormerVoters::Removed };
                with_step_timeout(self.raft.set_voters(voters, former)).await
            }
            Step::RemoveLearner(id) => {
                self.make_removal_final(id).await?;
                with_step_timeout(self.raft.remove_learner(id)).await
            }
        }
    }

    /// Tries the choices of voters, the best first, until one need not wait. Members that have to wait get a reason.
    async fn change_voters(
        &self,
        present: &raft::Membership,
        reasons: &mut Reasons,
    ) -> Result<Round, MemberRefusal> {
        let ready_members = self.members_ready_to_change(present, reasons).await;
        let mut choices = self.choices_with_quorum(&present.voters, ready_members, reasons);
        while !choices.is_empty() {
            let voters = match self.first_choice_with_blocks(&choices).await {
                Ok(index) => choices.remove(index),
                Err(obstacle) => {
                    for voters in &choices {
                        let why = self.explain_obstacle(&obstacle, voters);
                        note_reason(reasons, &present.voters, voters, &why);
                    }
                    break;
                }
            };
            match self.try_choice(&present.voters, &voters).await? {
                Attempt::Changed => return Ok(Round::Changed),
                Attempt::HandedOver => return Ok(Round::Unchanged),
                Attempt::Waits(why) => note_reason(reasons, &present.voters, &voters, &why),
            }
        }
        // `try_choice` may have told writers to send their blocks to a future set of voters too. No change is made now,
        // so they can stop.
        self.withdraw_announced_voters(&present.voters).await;
        Ok(Round::Unchanged)
    }

    /// Tries to replace the `present` voters by the `next` ones.
    async fn try_choice(&self, present: &Voters, next: &Voters) -> Result<Attempt, MemberRefusal> {
        if !next.contains(&self.own_id) {
            let staying_voters = next & present;
            return Ok(match self.hand_over(&staying_voters).await {
                Ok(_) => Attempt::HandedOver,
                Err(error) => Attempt::Waits(format!("another node has to lead first: {error}")),
            });
        }
        // This tells writers to send new blocks to the next voters too, and checks the earlier blocks again.
        if let Err(obstacle) = self.announce_voters(next).await {
            return Ok(Attempt::Waits(self.explain_obstacle(&obstacle, next)));
        }

        let former_voters = present - next;
        for id in &former_voters {
            self.make_removal_final(*id).await?;
        }
        // `keep` makes all former voters learners, and otherwise Raft removes all of them. So they are kept unless each
        // one is to be removed. A removed member that stays a learner for now goes in a later step (`RemoveLearner`).
        let is_removed = |id: &NodeId| {
            self.raft.state().registry().intended_role(*id) == Some(IntendedRole::Removed)
        };
        let keep = former_voters.is_empty() || !former_voters.iter().all(is_removed);
        self.take_step(Step::Voters { voters: next.clone(), keep }).await?;
        Ok(Attempt::Changed)
    }

    /// Returns the members that are to lose their vote, and those that are to gain it and are ready for that. Those
    /// that are not ready get a reason.
    async fn members_ready_to_change(
        &self,
        present: &raft::Membership,
        reasons: &mut Reasons,
    ) -> Vec<NodeId> {
        let progress = self.raft.status();
        let mut changing =
            steps::members_changing_vote(self.raft.state().registry().nodes(), present);
        for id in changing.iter().filter(|id| !present.voters.contains(id)) {
            if !self.mesh.is_up(*id) {
                reasons.insert(*id, "the leader cannot reach it".into());
            } else if !progress.has_caught_up(*id) {
                reasons.insert(*id, "it has not caught up with the log yet".into());
            } else if let Some(why) = self.engine_obstacle(*id).await {
                // The node does not replicate its databases in the way that the cluster has chosen.
                reasons.insert(*id, why);
            }
        }
        changing.retain(|id| !reasons.contains_key(id));
        changing
    }

    /// Returns the choices that change some of the `ready_members` and have a reachable majority, the best first. A
    /// member that none of them changes gets a reason.
    fn choices_with_quorum(
        &self,
        present: &Voters,
        ready_members: Vec<NodeId>,
        reasons: &mut Reasons,
    ) -> Vec<Voters> {
        let mut choices = steps::candidate_voter_sets(present, &ready_members);
        choices.retain(|voters| self.mesh.reaches_majority(voters));
        let changed_by_a_choice: BTreeSet<_> =
            choices.iter().flat_map(|next| next.symmetric_difference(present)).copied().collect();
        for id in ready_members.into_iter().filter(|id| !changed_by_a_choice.contains(id)) {
            reasons.insert(id, "the cluster would be left without a reachable quorum".into());
        }
        choices
    }

    /// Changes a node's role in the registry from `Leaving`, which can still be cancelled, to `Removed`. The members
    /// refuse the node from then on, and it moves its data out of use when it hears of that. Any other role stays.
    async fn make_removal_final(&self, node: NodeId) -> Result<(), MemberRefusal> {
        let record = self.raft.state().registry().nodes().get(&node).cloned();
        let Some(record) = record.filter(|record| record.role == IntendedRole::Leaving) else {
            return Ok(());
        };
        self.change_registry(Change::Register {
            node,
            record: Node { role: IntendedRole::Removed, ..record },
        })
        .await
    }

    /// The change of this member that was accepted and is not done yet.
    pub fn waiting_change(&self, id: NodeId) -> Option<WaitingChange> {
        let state = self.raft.state();
        // The `roster` is this node's view of Raft's present members.
        let votes = self.roster.current().voters.contains(&id);
        let change = steps::change_of(state.registry().nodes().get(&id)?, votes)?;
        let why = self.wait_reasons.lock().get(&id).cloned();
        Some(WaitingChange { change, why: why.unwrap_or_else(|| "no leader has said why".into()) })
    }

    /// On a follower: asks the leader why changes wait, if any do.
    pub(super) async fn fetch_wait_reasons(&self) {
        let has_waiting_change =
            self.roster.current().members.keys().any(|id| self.waiting_change(*id).is_some());
        let reasons: Option<Reasons> = if has_waiting_change && let Ok(leader) = self.leader() {
            WaitReasonsCall::call(&self.mesh, leader, &(), ANSWER_TIMEOUT).await.ok()
        } else {
            None
        };
        *self.wait_reasons.lock() = reasons.unwrap_or_default();
    }
}
