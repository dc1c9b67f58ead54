//! On the leader: brings Raft's membership into line with the *registry*, the list of intended members in the
//! replicated state.
//!
//! [`MembershipManager::reconcile`] runs after each operator's request, and once a second. It makes one change after
//! the other, of the first kind that is possible:
//!
//! 1. A step that is always safe, such as adding a learner or changing an address. [`steps::next`] computes it.
//! 2. A change of the voters (`change_voters`). That waits until the new voters have caught up, a quorum of them is
//!    reachable, and that quorum has all *blocks* of the large files, which are replicated outside the log.
//! 3. Giving or taking the vote of the *witness*, the third voter without data in a cluster of two nodes.
//!
//! The leader notes for each member why its change has to wait, and the other nodes fetch those reasons for
//! `litefs-py status`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;

use super::endpoints::WaitingCall;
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
        let _updated_list = self.current_members().await;
        Ok(())
    }

    /// Brings Raft's membership to what the registry says, as far as that is possible at the moment. The caller holds
    /// `busy`, the lock that allows one change at a time.
    pub(super) async fn reconcile(&self) -> Result<(), MemberRefusal> {
        while self.leads() {
            let present = self.raft.membership().borrow().clone();
            let mut reasons = Reasons::new();
            let step = steps::next(self.raft.state().registry().nodes(), &present);
            // `changed` says whether something was changed, after which the next change may be possible.
            let changed = match step {
                Some(step) => self.take_step(step).await.map(|()| true),
                None => match self.change_voters(&present, &mut reasons).await {
                    Ok(false) => Ok(self.adjust_witness().await),
                    changed => changed,
                },
            };
            match &changed {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    // The error is the reason for every member that has a waiting change.
                    reasons.extend(present.members.keys().map(|id| (*id, error.to_string())));
                }
            }
            *self.wait_reasons.lock() = reasons;
            return changed.map(drop);
        }
        Ok(())
    }

    /// Carries out one step in Raft.
    async fn take_step(&self, step: Step) -> Result<(), MemberRefusal> {
        tracing::info!(?step, "changing the members");
        match step {
            Step::AddLearner(id, member) => {
                with_step_timeout(self.raft.add_learner(id, member)).await
            }
            Step::Move(id, member) => with_step_timeout(self.raft.set_member(id, member)).await,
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

    /// Makes the first change of the voters that is safe at the moment, and returns whether there was one. If that
    /// change takes this node's vote away, it hands the leadership over instead, and the next leader makes the change.
    async fn change_voters(
        &self,
        present: &raft::Membership,
        reasons: &mut Reasons,
    ) -> Result<bool, MemberRefusal> {
        let mut choices = self.choices_with_quorum(present, reasons).await;
        while !choices.is_empty() {
            // Take the best remaining choice in which a quorum has all blocks. If there is none, all changes wait.
            let voters = match self.first_with_blocks(&choices).await {
                Ok(index) => choices.remove(index),
                Err(shortage) => {
                    for voters in &choices {
                        let why = self.explain_shortage(&shortage, voters);
                        note_reason(reasons, &present.voters, voters, &why);
                    }
                    break;
                }
            };
            // Carry that choice out and return, or find the reason why it has to wait, and try the next one.
            let why = if !voters.contains(&self.own_id) {
                let staying_voters = &voters & &present.voters;
                match self.hand_over(&staying_voters).await {
                    Ok(_) => return Ok(false),
                    Err(error) => format!("another node has to lead first: {error}"),
                }
            } else if let Err(shortage) = self.prepare_voters(&voters).await {
                // `prepare_voters` tells writers to send new blocks to these voters too, and checks the blocks again.
                self.explain_shortage(&shortage, &voters)
            } else {
                // Raft keeps either all former voters as learners, or none. They are kept unless all of them are being
                // removed. If a removed one is kept, a later step removes it as a learner.
                let mut keep = voters.is_superset(&present.voters);
                for id in &present.voters - &voters {
                    self.make_removal_final(id).await?;
                    keep |= self.raft.state().registry().intended_role(id)
                        != Some(IntendedRole::Removed);
                }
                return self.take_step(Step::Voters { voters, keep }).await.map(|()| true);
            };
            note_reason(reasons, &present.voters, &voters, &why);
        }
        // No change is made now, so writers need not send blocks to any other set of voters.
        self.withdraw_announced_voters(&present.voters).await;
        Ok(false)
    }

    /// Returns the sets of voters that could come next, the best first. In each, a majority is reachable, and the new
    /// voters have caught up and run the cluster's replication engine. The members whose change is in none of them get
    /// a reason.
    async fn choices_with_quorum(
        &self,
        present: &raft::Membership,
        reasons: &mut Reasons,
    ) -> Vec<Voters> {
        let progress = self.raft.status();
        // These members are to gain or lose their vote. Those that are to gain it have to be ready.
        let mut changing = steps::changing(self.raft.state().registry().nodes(), present);
        for id in changing.iter().filter(|id| !present.voters.contains(id)) {
            if !self.mesh.is_up(*id) {
                reasons.insert(*id, "the leader cannot reach it".into());
            } else if !progress.has_caught_up(*id) {
                reasons.insert(*id, "it has not caught up with the log yet".into());
            } else if let Some(why) = self.engine_obstacle(*id).await {
                reasons.insert(*id, why);
            }
        }
        changing.retain(|id| !reasons.contains_key(id));

        // Each choice differs from the present voters by one, two or all of these members.
        let mut choices = steps::choices(&present.voters, &changing);
        choices.retain(|voters| self.mesh.reaches_majority(voters));
        // The symmetric difference gives the members that a choice changes.
        let changed_by_a_choice: BTreeSet<_> =
            choices.iter().flat_map(|next| next ^ &present.voters).collect();
        for id in changing.into_iter().filter(|id| !changed_by_a_choice.contains(id)) {
            reasons.insert(id, "the cluster would be left without a reachable quorum".into());
        }
        choices
    }

    /// Changes a node's role in the registry from `Leaving`, which can still be cancelled, to `Removed`. The members
    /// refuse the node from then on, and it moves its data out of use when it hears of that. Any other role stays.
    async fn make_removal_final(&self, node: NodeId) -> Result<(), MemberRefusal> {
        let record = self.raft.state().registry().nodes().get(&node).cloned();
        let Some(record) = record.filter(|record| record.part == IntendedRole::Leaving) else {
            return Ok(());
        };
        self.change_registry(Change::Register {
            node,
            record: Node { part: IntendedRole::Removed, ..record },
        })
        .await
    }

    /// The change of this member that was accepted and is not done yet.
    pub fn waiting_change(&self, id: NodeId) -> Option<WaitingChange> {
        let state = self.raft.state();
        let votes = self.roster.now().voters.contains(&id);
        let change = steps::change_of(state.registry().nodes().get(&id)?, votes)?;
        let why = self.wait_reasons.lock().get(&id).cloned();
        Some(WaitingChange { change, why: why.unwrap_or_else(|| "no leader has said why".into()) })
    }

    /// On a follower: asks the leader why changes wait, if any do.
    pub(super) async fn ask_wait_reasons(&self) {
        let ask_leader = async {
            // The `?` skips the call if no member has a waiting change.
            self.roster.now().members.keys().find_map(|id| self.waiting_change(*id))?;
            let leader = self.leader().ok()?;
            WaitingCall::call(&self.mesh, leader, &(), ANSWER_TIMEOUT).await.ok()
        };
        let reasons: Option<Reasons> = ask_leader.await;
        *self.wait_reasons.lock() = reasons.unwrap_or_default();
    }
}
