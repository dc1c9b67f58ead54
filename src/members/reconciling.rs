//! On the leader: brings Raft's membership into line with the *registry*, the list of intended members in the
//! replicated state.
//!
//! [`MembershipManager::reconcile`] runs after each operator's request, and once a second. [`steps`] computes what
//! could be done next, and this file checks what is safe and does it. A change of the voters waits until the new voters
//! have caught up, a quorum of them is reachable, and that quorum has all *blocks* of the large files, which are
//! replicated outside the log. The leader notes for each member why its change waits, and the other nodes fetch those
//! reasons for `litefs-py status`.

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
fn note(reasons: &mut Reasons, present: &Voters, next: &Voters, why: &str) {
    for id in present.symmetric_difference(next) {
        reasons.entry(*id).or_insert_with(|| why.to_owned());
    }
}

impl MembershipManager {
    /// Applies a change of the registry to Raft's membership, and waits until `GET /members` on this node shows it.
    pub(super) async fn settle(&self) -> Result<(), MemberRefusal> {
        self.reconcile().await?;
        let _shown = self.current_members().await;
        Ok(())
    }

    /// Brings Raft's membership to what the registry says, as far as that is possible at the moment. The caller holds
    /// `busy`, the lock that allows one change at a time.
    pub(super) async fn reconcile(&self) -> Result<(), MemberRefusal> {
        while self.leads() {
            let present = self.raft.membership().borrow().clone();
            let mut reasons = Reasons::new();
            let step = steps::next(self.raft.state().registry().nodes(), &present);
            // Steps that never wait come first, then the voters, and last the vote of a two-node cluster's witness.
            let changed = match step {
                Some(step) => self.take(step).await.map(|()| true),
                None => match self.change_voters(&present, &mut reasons).await {
                    Ok(false) => Ok(self.adjust_witness().await),
                    changed => changed,
                },
            };
            match &changed {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    reasons.extend(present.members.keys().map(|id| (*id, error.to_string())));
                }
            }
            *self.wait_reasons.lock() = reasons;
            return changed.map(drop);
        }
        Ok(())
    }

    /// Carries out one step in Raft.
    async fn take(&self, step: Step) -> Result<(), MemberRefusal> {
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
            let voters = match self.first_with_blocks(&choices).await {
                Ok(index) => choices.remove(index),
                Err(shortage) => {
                    for voters in &choices {
                        note(reasons, &present.voters, voters, &self.explain(&shortage, voters));
                    }
                    break;
                }
            };
            let why = if !voters.contains(&self.own_id) {
                match self.hand_over(&(&voters & &present.voters)).await {
                    Ok(_) => return Ok(false),
                    Err(error) => format!("another node has to lead first: {error}"),
                }
            } else if let Err(shortage) = self.prepare_voters(&voters).await {
                self.explain(&shortage, &voters)
            } else {
                // The former voters stay as learners, unless all of them are being removed.
                let mut keep = voters.is_superset(&present.voters);
                for id in &present.voters - &voters {
                    self.make_removal_final(id).await?;
                    keep |= self.raft.state().registry().intended_role(id)
                        != Some(IntendedRole::Removed);
                }
                return self.take(Step::Voters { voters, keep }).await.map(|()| true);
            };
            note(reasons, &present.voters, &voters, &why);
        }
        self.settle_voters(&present.voters).await;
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
        let mut choices = steps::choices(&present.voters, &changing);
        choices.retain(|voters| self.mesh.reaches_majority(voters));
        let possible: BTreeSet<_> =
            choices.iter().flat_map(|next| next ^ &present.voters).collect();
        for id in changing.into_iter().filter(|id| !possible.contains(id)) {
            reasons.insert(id, "the cluster would be left without a reachable quorum".into());
        }
        choices
    }

    /// Marks a leaving node as removed in the registry. The members refuse it from then on, and it sets its data aside
    /// when it hears of that.
    async fn make_removal_final(&self, node: NodeId) -> Result<(), MemberRefusal> {
        let record = self.raft.state().registry().nodes().get(&node).cloned();
        let Some(record) = record.filter(|record| record.part == IntendedRole::Leaving) else {
            return Ok(());
        };
        self.change(Change::Register {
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
        let ask = async {
            self.roster.now().members.keys().find_map(|id| self.waiting_change(*id))?;
            let leader = self.leader().ok()?;
            WaitingCall::call(&self.mesh, leader, &(), ANSWER_TIMEOUT).await.ok()
        };
        let reasons: Option<Reasons> = ask.await;
        *self.wait_reasons.lock() = reasons.unwrap_or_default();
    }
}
