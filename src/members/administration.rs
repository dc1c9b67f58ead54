//! Carries out operators' requests about members, join tokens and the cluster's CA, such as `litefs-py member remove`.
//!
//! The API of any node passes a [`MemberRequest`] to [`MembershipManager::ask`], which forwards it to the leader. The
//! leader refuses a change that would cost the cluster its quorum. Otherwise it writes the change into the *registry*,
//! which is the list of intended members and of tokens in the replicated state. `settle` then adjusts Raft's membership
//! as far as that is safe at the moment, and the rest continues in the background. A member's [`Part`] is its role in
//! the registry.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::address;
use super::endpoints::AdministerCall;
use super::membership::{MembershipManager, unavailable};
use super::roster::MemberList;
use litefs_py_base::NodeId;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::member_address::check_member;
use litefs_py_base::members::{MemberRefusal, MemberRequest, TokenStatus, TokenUse, Told};
use litefs_py_logic::cluster::{Change, IntendedRole, Node, TokenState};
use litefs_py_mesh::{Call, JoinToken, secret_sha256};

/// The delay before a retry while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a node may take to hear that it was removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest that a token may be valid: a month.
const TOKEN_SECONDS_MAX: u64 = 31 * 24 * 3600;

/// Whether a request changes the members, so that it is carried out with `busy` held, one at a time.
fn changes_a_member(request: &MemberRequest) -> bool {
    use MemberRequest::{Add, AddWitness, Demote, Promote, Remove, RemoveWitness, SetAddress};
    matches!(
        request,
        Add { .. } | Remove { .. } | Promote { .. } | Demote { .. } | SetAddress { .. }
    ) || matches!(request, AddWitness { .. } | RemoveWitness)
}

impl MembershipManager {
    /// Does what an operator asked for, here or by way of the leader. Waits up to `time` for a leader.
    ///
    /// # Errors
    /// Nothing was changed.
    pub async fn ask(&self, request: MemberRequest, time: Duration) -> Result<Told, MemberRefusal> {
        let deadline = Instant::now() + time;
        let name = self.roster.now().name_of(self.own_id);
        let leaves =
            matches!(&request, MemberRequest::Remove { name: removed } if *removed == name);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.ask_once(&request, left).await {
                Err(MemberRefusal::NoLeader(_)) if left > RETRY_DELAY => sleep(RETRY_DELAY).await,
                // The leader closes its connection to a node that it removed, possibly before it has answered.
                Err(MemberRefusal::Unavailable(_)) if leaves && self.hears_of_removal().await => {
                    return Ok(Told::Done { name, id: self.own_id });
                }
                outcome => return outcome,
            }
        }
    }

    /// Waits a few seconds for a member to tell this node that it was removed, and returns whether one did.
    async fn hears_of_removal(&self) -> bool {
        let mut removed = self.removed.subscribe();
        timeout(REMOVAL_TIMEOUT, removed.wait_for(Option::is_some)).await.is_ok()
    }

    /// Makes one attempt with the present leader. `NoLeader` means that the request was not carried out, and may be
    /// repeated.
    async fn ask_once(
        &self,
        request: &MemberRequest,
        time: Duration,
    ) -> Result<Told, MemberRefusal> {
        let leader = self.leader()?;
        if leader == self.own_id {
            return self.decide_within(request.clone(), time).await;
        }
        let message = (request.clone(), time.as_millis() as u64);
        match AdministerCall::call(&self.mesh, leader, &message, time).await {
            Ok(outcome) => outcome,
            Err(why) if why.never_arrived() => Err(MemberRefusal::NoLeader(why.to_string())),
            Err(why) => Err(unavailable(why)),
        }
    }

    /// On the leader: carries out what an operator asked for. A change that has begun but is not done after `time` is
    /// reported as accepted.
    pub(super) async fn decide_within(
        &self,
        request: MemberRequest,
        time: Duration,
    ) -> Result<Told, MemberRefusal> {
        self.until_leading().await;
        if !self.leads() {
            return Err(MemberRefusal::NoLeader("the leader has just changed; try again".into()));
        }
        let deadline = Instant::now() + time;
        // A request that never got its turn must not be reported as accepted.
        let turn =
            async { if changes_a_member(&request) { Some(self.busy.lock().await) } else { None } };
        let late =
            |_| unavailable("the leader is busy with another change of the members; try again");
        let _one_change = timeout_at(deadline, turn).await.map_err(late)?;
        let decided = timeout_at(deadline, self.decide(request)).await;
        decided.unwrap_or_else(|_| {
            Ok(Told::Accepted {
                what: "the change was not done in time; it continues in the background".into(),
            })
        })
    }

    async fn decide(&self, request: MemberRequest) -> Result<Told, MemberRefusal> {
        match request {
            MemberRequest::ListTokens => Ok(Told::Tokens { tokens: self.tokens() }),
            MemberRequest::CreateToken { learner, ttl_seconds } => {
                self.create_token(learner, ttl_seconds).await
            }
            MemberRequest::RevokeToken { id } => {
                self.change(Change::RevokeToken { id: id.clone() }).await?;
                Ok(Told::Revoked { id })
            }
            MemberRequest::Add { name, address, learner } => self.add(name, address, learner).await,
            MemberRequest::Remove { name } => self.set_role(&name, IntendedRole::Removed).await,
            MemberRequest::Promote { name } => self.set_role(&name, IntendedRole::Voter).await,
            MemberRequest::Demote { name } => self.set_role(&name, IntendedRole::Learner).await,
            MemberRequest::SetAddress { name, address } => self.set_address(&name, address).await,
            MemberRequest::AddWitness { address, token } => self.add_witness(address, &token).await,
            MemberRequest::RemoveWitness => self.remove_witness().await,
            MemberRequest::RotateCa => self.start_rotation().await,
            MemberRequest::CaStatus => self.ca_status().await,
            MemberRequest::UpgradeFiles => self.upgrade_files().await,
        }
    }

    /// Lists the join tokens, without their secrets.
    fn tokens(&self) -> Vec<TokenStatus> {
        let state = self.raft.state();
        let registry = state.registry();
        let now = unix_seconds();
        let tokens = registry.tokens().iter().map(|(id, token)| {
            let (state, node) = match token.state {
                TokenState::Used { node, .. } => {
                    (TokenUse::Used, registry.nodes().get(&node).map(|node| node.name.clone()))
                }
                TokenState::Revoked => (TokenUse::Revoked, None),
                TokenState::Unused if token.expires <= now => (TokenUse::Expired, None),
                TokenState::Unused => (TokenUse::Unused, None),
            };
            let role =
                if token.part == IntendedRole::Learner { "learner" } else { "voter" }.to_owned();
            TokenStatus { id: id.clone(), expires_seconds: token.expires, role, state, node }
        });
        tokens.collect()
    }

    /// Creates a token with which one new node can join, as a voter or as a `learner`. The log gets only its secret's
    /// hash.
    async fn create_token(&self, learner: bool, ttl_seconds: u64) -> Result<Told, MemberRefusal> {
        if ttl_seconds == 0 || ttl_seconds > TOKEN_SECONDS_MAX {
            let hours = TOKEN_SECONDS_MAX / 3600;
            return Err(MemberRefusal::Refused(format!("a token is valid for 1s to {hours}h")));
        }
        let authority = self.authority().await?;
        let token = JoinToken::create(&authority.signs.certificate_pem).map_err(unavailable)?;
        let now = unix_seconds();
        let expires = now + ttl_seconds;
        let part = if learner { IntendedRole::Learner } else { IntendedRole::Voter };
        let id = token.id.clone();
        let secret_sha256 = secret_sha256(&token.secret());
        let change = Change::CreateToken { id: id.clone(), secret_sha256, expires, part, now };
        self.change(change).await?;
        Ok(Told::Token { token: token.to_string(), id, expires_seconds: expires })
    }

    /// Adds a member without a token, for a node that already has a certificate.
    async fn add(
        &self,
        name: String,
        address: String,
        learner: bool,
    ) -> Result<Told, MemberRefusal> {
        check_member(&name, &address)?;
        let known = self.current_members().await;
        if known.by_name(&name).is_some() {
            return Err(MemberRefusal::Conflict(format!(
                "there is a member named {name:?} already"
            )));
        }
        address::check(&known, None, &address)?;
        let id = self.next_number(&known);
        let part = if learner { IntendedRole::Learner } else { IntendedRole::Voter };
        let record = Node { name: name.clone(), address, part };
        self.change(Change::Register { node: id, record }).await?;
        self.settle().await?;
        Ok(Told::Done { name, id })
    }

    /// Makes a member a voter or a learner, or removes it. Asking for its present role cancels a change that waits.
    async fn set_role(&self, name: &str, part: IntendedRole) -> Result<Told, MemberRefusal> {
        let known = self.current_members().await;
        let id = known.by_name(name);
        let id =
            id.ok_or_else(|| MemberRefusal::Unknown(format!("there is no member named {name:?}")))?;
        let votes = known.voters.contains(&id);
        let waits = self.waiting_change(id).is_some();
        let is_removed =
            self.raft.state().registry().intended_role(id) == Some(IntendedRole::Removed);
        match part {
            IntendedRole::Voter | IntendedRole::Learner if is_removed => {
                return Err(MemberRefusal::Conflict(format!(
                    "the removal of {name} is final already; it can join again afterwards"
                )));
            }
            IntendedRole::Voter if votes && !waits => {
                return Err(MemberRefusal::Conflict(format!("{name} votes already")));
            }
            IntendedRole::Learner if !votes && !waits => {
                return Err(MemberRefusal::Conflict(format!("{name} is a learner already")));
            }
            IntendedRole::Voter if !votes => self.check_quorum_with(&known, id, name)?,
            IntendedRole::Learner | IntendedRole::Removed if votes => {
                self.check_quorum_without(&known, id, name)?;
            }
            _ => {}
        }
        if id == self.own_id && part != IntendedRole::Voter {
            // Another node has to lead first. The caller then asks that one.
            let to = self.hand_over(&known.voters).await.map_err(unavailable)?;
            tracing::info!(to = known.name_of(to), "handed over before leaving");
            return Err(MemberRefusal::NoLeader(
                "the leadership was handed over to another node; try again".into(),
            ));
        }
        let member = known.members.get(&id);
        let address = member.map_or_default(|member| member.address.clone());
        // A voter is first marked as leaving. It stays a full member until its removal is safe.
        let record = if part == IntendedRole::Removed && votes && !is_removed {
            Node::leaving(known.name_of(id))
        } else {
            Node { name: known.name_of(id), address, part }
        };
        self.change(Change::Register { node: id, record }).await?;
        self.settle().await?;
        let what = match (part, self.raft.membership().borrow().voters.contains(&id)) {
            (IntendedRole::Voter, false) => Some(format!("{name} votes once it has caught up")),
            (IntendedRole::Learner | IntendedRole::Removed, true) => Some(format!(
                "{name} stops voting once a quorum of the other voters has all large files"
            )),
            _ => None,
        };
        if let Some(what) = what {
            return Ok(Told::Accepted {
                what: format!("{what}; litefs-py status shows what it waits for"),
            });
        }
        Ok(Told::Done { name: name.to_owned(), id })
    }

    /// Refuses to make a member a voter if no majority of the resulting voters is reachable.
    fn check_quorum_with(
        &self,
        known: &MemberList,
        id: NodeId,
        name: &str,
    ) -> Result<(), MemberRefusal> {
        let mut voters = known.voters.clone();
        voters.insert(id);
        if self.mesh.reaches_majority(&voters) {
            return Ok(());
        }
        Err(MemberRefusal::Refused(format!(
            "with {name} as a voter, only a minority of {} would answer now: the cluster would lose \
             its quorum",
            voters.len()
        )))
    }

    /// Refuses to take a member's vote away if no majority of the remaining voters is reachable.
    fn check_quorum_without(
        &self,
        known: &MemberList,
        id: NodeId,
        name: &str,
    ) -> Result<(), MemberRefusal> {
        let rest: BTreeSet<NodeId> = known.voters.iter().copied().filter(|v| *v != id).collect();
        if rest.is_empty() {
            return Err(MemberRefusal::Refused(format!(
                "{name} is the last voter: without it there is no cluster"
            )));
        }
        if !self.mesh.reaches_majority(&rest) {
            return Err(MemberRefusal::Refused(format!(
                "without {name}, only a minority of the {} voters left would answer now: the cluster \
                 would lose its quorum; start the voters that are down, or remove those first",
                rest.len()
            )));
        }
        Ok(())
    }
}
