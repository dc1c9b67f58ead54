//! Carries out operators' requests about members, join tokens and the cluster's CA, such as `litefs-py member remove`.
//!
//! The members are listed twice. The *registry*, a part of the replicated state, has the join tokens and the
//! [`IntendedRole`] that each member should have. Raft's membership says who really votes, and follows the registry as
//! soon as that is safe. Until then, a member has a *waiting change*. Each node has a [`MembershipManager`], and a
//! request takes these steps:
//!
//! 1. The API of any node passes a [`MemberRequest`] to [`MembershipManager::administer`], which sends it to the leader.
//! 2. The leader picks its handler in `execute`. The handler refuses a change that would cost the cluster its quorum.
//! 3. `change_registry` writes the change into the registry.
//! 4. `reconcile_and_wait` adjusts Raft's membership to the registry, as far as that is safe at the moment. The rest
//!    continues in the background.
//!
//! For example, removing a voter first registers it as `Leaving`, which `member promote` can still cancel. Step 4 makes
//! it `Removed` for good, once the other voters can do without it.
//!
//! [`Told`] is the answer for the operator: `Done` if the change is complete, `Accepted` if it is still going on, or
//! the data that were asked for. The handlers for tokens and roles are in this file. Those for addresses, the CA and
//! the witness (a service without data that breaks the tie between two nodes) are in other files.
//!
//! Of the manager's fields, `roster` is this node's copy of Raft's membership, which `current_members` returns once it
//! has caught up. `mesh` has the connections to the members. `removed` is set when this node learns of its own removal.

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

/// Whether a request changes the members. The leader carries such requests out one at a time, under `change_lock`.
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
    /// The request was refused. After `Unavailable`, it may still take effect, because only the answer may be lost.
    pub async fn administer(
        &self,
        request: MemberRequest,
        time: Duration,
    ) -> Result<Told, MemberRefusal> {
        let deadline = Instant::now() + time;
        let name = self.roster.current().name_of(self.own_id);
        let removes_this_node =
            matches!(&request, MemberRequest::Remove { name: removed } if *removed == name);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.send_to_leader(&request, left).await {
                Err(MemberRefusal::NoLeader(_)) if left > RETRY_DELAY => sleep(RETRY_DELAY).await,
                // The leader closes its connection to a node that it has removed, possibly before it has answered. So
                // the lost answer counts as a success if this node is told of its removal soon afterwards.
                Err(MemberRefusal::Unavailable(_))
                    if removes_this_node && self.wait_for_removal_notice().await =>
                {
                    return Ok(Told::Done { name, id: self.own_id });
                }
                outcome => return outcome,
            }
        }
    }

    /// Waits a few seconds for a member to tell this node that it was removed, and returns whether one did.
    async fn wait_for_removal_notice(&self) -> bool {
        let mut removed = self.removed.subscribe();
        timeout(REMOVAL_TIMEOUT, removed.wait_for(Option::is_some)).await.is_ok()
    }

    /// Makes one attempt with the present leader. `NoLeader` means that the request was not carried out, and may be
    /// repeated.
    async fn send_to_leader(
        &self,
        request: &MemberRequest,
        time: Duration,
    ) -> Result<Told, MemberRefusal> {
        let leader = self.leader()?;
        if leader == self.own_id {
            return self.execute_within(request.clone(), time).await;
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
    pub(super) async fn execute_within(
        &self,
        request: MemberRequest,
        time: Duration,
    ) -> Result<Told, MemberRefusal> {
        // A node that was just elected may decide only after it has applied the first entry of its term.
        self.until_leading().await;
        if !self.leads() {
            return Err(MemberRefusal::NoLeader("the leader has just changed; try again".into()));
        }
        let deadline = Instant::now() + time;
        // Waiting for the mutex has its own timeout error: a request that has not even begun is not "accepted".
        let take_turn = async {
            if changes_a_member(&request) { Some(self.change_lock.lock().await) } else { None }
        };
        let too_busy =
            |_| unavailable("the leader is busy with another change of the members; try again");
        let _one_change = timeout_at(deadline, take_turn).await.map_err(too_busy)?;
        let decided = timeout_at(deadline, self.execute(request)).await;
        decided.unwrap_or_else(|_| {
            Ok(Told::Accepted {
                what: "the change was not done in time; it continues in the background".into(),
            })
        })
    }

    /// On the leader: passes each kind of request to its handler.
    async fn execute(&self, request: MemberRequest) -> Result<Told, MemberRefusal> {
        match request {
            MemberRequest::ListTokens => Ok(Told::Tokens { tokens: self.tokens() }),
            MemberRequest::CreateToken { learner, ttl_seconds } => {
                self.create_token(learner, ttl_seconds).await
            }
            MemberRequest::RevokeToken { id } => {
                self.change_registry(Change::RevokeToken { id: id.clone() }).await?;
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

    /// Reports how many of the mount's ordinary files are still stored in an older format. Once none is, it rebuilds
    /// the internal database that stores them. A cluster that replicates with LiteFS has no such files.
    async fn upgrade_files(&self) -> Result<Told, MemberRefusal> {
        let Some(files) = self.files.get() else {
            return Err(if self.config.has_files() {
                unavailable("the leader is starting")
            } else {
                MemberRefusal::Refused("LiteFS holds no files".into())
            });
        };
        Ok(Told::Files { upgrade: files.packer.upgrade().await.map_err(unavailable)? })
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
                if token.role == IntendedRole::Learner { "learner" } else { "voter" }.to_owned();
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
        let authority = self.ensure_authority().await?;
        // The token includes the hash of the signing CA's certificate, by which the new node recognises the cluster.
        let token = JoinToken::create(&authority.signs.certificate_pem).map_err(unavailable)?;
        let now = unix_seconds();
        let expires = now + ttl_seconds;
        let role = if learner { IntendedRole::Learner } else { IntendedRole::Voter };
        let id = token.id.clone();
        let secret_sha256 = secret_sha256(&token.secret());
        let change = Change::CreateToken { id: id.clone(), secret_sha256, expires, role, now };
        self.change_registry(change).await?;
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
        let members = self.current_members().await;
        if members.by_name(&name).is_some() {
            return Err(MemberRefusal::Conflict(format!(
                "there is a member named {name:?} already"
            )));
        }
        // `None` says that the address is for a new member, and not for one that moves.
        address::check(&members, None, &address)?;
        let id = self.next_node_id(&members);
        let role = if learner { IntendedRole::Learner } else { IntendedRole::Voter };
        let record = Node { name: name.clone(), address, role };
        self.change_registry(Change::Register { node: id, record }).await?;
        self.reconcile_and_wait().await?;
        Ok(Told::Done { name, id })
    }

    /// Refuses to give a member the new `role` if its removal is final, if it has that role already, or if that would
    /// cost the quorum. Asking for the present role is allowed while a change waits, because it cancels that change.
    fn check_role_change(
        &self,
        members: &MemberList,
        id: NodeId,
        name: &str,
        role: IntendedRole,
    ) -> Result<(), MemberRefusal> {
        let votes = members.voters.contains(&id);
        let has_waiting_change = self.waiting_change(id).is_some();
        match role {
            IntendedRole::Voter | IntendedRole::Learner if self.is_removal_final(id) => {
                Err(MemberRefusal::Conflict(format!(
                    "the removal of {name} is final already; it can join again afterwards"
                )))
            }
            IntendedRole::Voter if votes && !has_waiting_change => {
                Err(MemberRefusal::Conflict(format!("{name} votes already")))
            }
            IntendedRole::Learner if !votes && !has_waiting_change => {
                Err(MemberRefusal::Conflict(format!("{name} is a learner already")))
            }
            IntendedRole::Voter if !votes => self.check_quorum_with(members, id, name),
            IntendedRole::Learner | IntendedRole::Removed if votes => {
                self.check_quorum_without(members, id, name)
            }
            _ => Ok(()),
        }
    }

    /// A voter is removed in two stages. It is `Leaving` until its removal is safe, and only then `Removed` for good.
    fn is_removal_final(&self, id: NodeId) -> bool {
        self.raft.state().registry().intended_role(id) == Some(IntendedRole::Removed)
    }

    /// Makes a member a voter or a learner, or removes it. If an earlier change of this member is accepted but still
    /// waits, asking for the role that the member has now cancels that change.
    async fn set_role(&self, name: &str, role: IntendedRole) -> Result<Told, MemberRefusal> {
        let members = self.current_members().await;
        let id = members.by_name(name);
        let id =
            id.ok_or_else(|| MemberRefusal::Unknown(format!("there is no member named {name:?}")))?;
        self.check_role_change(&members, id, name, role)?;

        if id == self.own_id && role != IntendedRole::Voter {
            // A leader cannot take its own vote away, so another node has to lead first. `NoLeader` makes the caller retry
            // with the new leader.
            let to = self.hand_over(&members.voters).await.map_err(unavailable)?;
            tracing::info!(to = members.name_of(to), "handed over before leaving");
            return Err(MemberRefusal::NoLeader(
                "the leadership was handed over to another node; try again".into(),
            ));
        }

        // Write the intended role into the registry, and let Raft follow as far as it can now.
        let member = members.members.get(&id);
        let address = member.map_or_default(|member| member.address.clone());
        let votes = members.voters.contains(&id);
        let record = if role == IntendedRole::Removed && votes && !self.is_removal_final(id) {
            Node::leaving(members.name_of(id))
        } else {
            Node { name: members.name_of(id), address, role }
        };
        self.change_registry(Change::Register { node: id, record }).await?;
        self.reconcile_and_wait().await?;
        // Tell the operator if Raft has not followed yet. Large files are replicated outside the log, so a voter can go
        // only when enough of the others have copies.
        let votes_now = self.raft.membership().borrow().voters.contains(&id);
        let what = match (role, votes_now) {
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
        members: &MemberList,
        id: NodeId,
        name: &str,
    ) -> Result<(), MemberRefusal> {
        let mut voters = members.voters.clone();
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
        members: &MemberList,
        id: NodeId,
        name: &str,
    ) -> Result<(), MemberRefusal> {
        let rest: BTreeSet<NodeId> = members.voters.iter().copied().filter(|v| *v != id).collect();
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
