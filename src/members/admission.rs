//! Admits new nodes to the cluster, and renews the certificates of members.
//!
//! 1. `litefs-py join` connects to any member, with a single-use *token* that an operator has created and a certificate
//!    signing request. The member forwards that to the leader ([`MembershipManager::join`]).
//! 2. The leader checks the token, and signs the certificate with the cluster's CA (`try_admit`).
//! 3. It adds the node to the *registry*, which is the list of intended members and of tokens in the replicated state,
//!    and then to Raft's membership.
//! 4. The answer has the node's id, its certificate and the list of members.

use std::time::Duration;

use tokio::time::timeout;

use super::address;
use super::endpoints::JoinCall;
use super::membership::{MembershipManager, ca_of, unavailable};
use litefs_py_base::NodeId;
use litefs_py_base::clock::{unix_ms, unix_seconds};
use litefs_py_base::member_address::check_member;
use litefs_py_base::members::MemberRefusal;
use litefs_py_logic::cluster::{Change, ChangeRefusal, IntendedRole, State, TokenState};
use litefs_py_mesh::{
    Admission, CLOCK_SKEW_WARNING_MS, Call, JoinAnswer, JoinRequest, secret_sha256,
};

/// How long the leader may take to decide about a new node: less than the node waits for its answer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The addition to the refusal of a name that belongs to a member which is being removed.
const STILL_LEAVING: &str = "; its removal still waits, and litefs-py status says why. A node with another name and \
                             address can join now";

impl MembershipManager {
    /// Answers a node that wants to join and connected to this one.
    pub async fn join(&self, request: JoinRequest) -> JoinAnswer {
        let leader = match self.leader() {
            Ok(leader) => leader,
            Err(error) => return JoinAnswer::Retry(error.to_string()),
        };
        if leader == self.own_id {
            return self.admit(request).await;
        }
        let answer = JoinCall::call(&self.mesh, leader, &request, JOIN_TIMEOUT).await;
        answer.unwrap_or_else(|error| JoinAnswer::Retry(error.to_string()))
    }

    /// On the leader: decides about a node that wants to join.
    pub(super) async fn admit(&self, request: JoinRequest) -> JoinAnswer {
        if !self.leads() {
            return JoinAnswer::Retry("the leader has just changed; try again".into());
        }
        let admitted = timeout(JOIN_TIMEOUT, self.try_admit(&request)).await;
        match admitted.unwrap_or_else(|_| Err(unavailable("not decided in time; try again"))) {
            Ok(answer) => answer,
            Err(MemberRefusal::NoLeader(why) | MemberRefusal::Unavailable(why)) => {
                JoinAnswer::Retry(why)
            }
            Err(why) => {
                tracing::warn!(name = request.name, token = request.token_id, %why, "refused a node");
                JoinAnswer::Refused(why.to_string())
            }
        }
    }

    /// Checks the request, signs the certificate, and adds the node as a member.
    async fn try_admit(&self, request: &JoinRequest) -> Result<JoinAnswer, MemberRefusal> {
        // The leader makes one change of the members at a time.
        let _one_change = self.change_lock.lock().await;
        let refused = |why: &dyn std::fmt::Display| MemberRefusal::Refused(why.to_string());
        let state = self.raft.state();
        let token = state.registry().tokens().get(&request.token_id);
        let token = token.ok_or_else(|| refused(&ChangeRefusal::TokenUnknown))?;
        if token.secret_sha256 != secret_sha256(&request.secret) {
            return Err(MemberRefusal::Refused("the token's secret is wrong".into()));
        }
        check_member(&request.name, &request.address)?;
        // The new node must confirm that it will run the cluster's replication engine, the built-in one or LiteFS.
        // Until it does, the answer only names the engine, and the node asks again.
        let engine = self.engine_to_confirm()?;
        if request.engine != Some(engine) {
            return Ok(JoinAnswer::Engine(engine));
        }

        // Sign the certificate. It is sent only if all later steps succeed.
        let authority = self.ensure_authority().await?;
        let ca = ca_of(&authority)?;
        let validity = self.certificates.validity();
        let (chain_pem, key_sha256) =
            ca.sign(&request.name, &request.request_pem, validity).map_err(|e| refused(&e))?;

        // Add the node to the registry, unless an earlier attempt has done so.
        let roster = self.roster.current();
        let node = match token.state {
            // The same key has used this token under the same name, so the first answer was lost. The node keeps its
            // id.
            TokenState::Used { node, key_sha256: admitted_key }
                if admitted_key == key_sha256 && is_still_member(&state, node, &request.name) =>
            {
                node
            }
            _ => {
                if let Some(other) = roster.by_name(&request.name) {
                    let is_leaving = state
                        .registry()
                        .nodes()
                        .get(&other)
                        .is_some_and(|namesake| !namesake.stays());
                    let advice = if is_leaving { STILL_LEAVING } else { "" };
                    return Err(refused(&format!("{}{advice}", ChangeRefusal::NameTaken)));
                }
                // `None` says that the address is for a new member, and not for one that moves.
                address::check(&roster, None, &request.address)?;
                let node = self.next_node_id(&roster);
                let change = Change::Admit {
                    token: request.token_id.clone(),
                    key_sha256,
                    node,
                    name: request.name.clone(),
                    address: request.address.clone(),
                    now: unix_seconds(),
                };
                // The state machine refuses this change if the token is used, revoked or expired.
                self.change_registry(change).await?;
                node
            }
        };
        check_clock(&request.name, request.unix_ms);

        // Let Raft's membership follow the registry. That adds no member if this node has stopped leading meanwhile.
        self.reconcile_and_wait().await?;
        let members = self.raft.membership().borrow().members.clone();
        if !members.contains_key(&node) {
            return Err(unavailable("the leader has just changed; try again"));
        }
        let members = members.into_iter().map(|(id, member)| litefs_py_mesh::Member {
            id,
            name: member.name,
            address: member.address,
        });
        tracing::info!(name = request.name, %node, "admitted a new node");
        Ok(JoinAnswer::Admitted(Box::new(Admission {
            cluster: self.config.cluster.clone(),
            node,
            chain_pem,
            ca_pem: authority.trusted_pem(),
            members: members.collect(),
            unix_ms: unix_ms(),
        })))
    }

    /// On the leader: signs a new certificate for a member whose own expires soon. Returns the certificate chain as PEM.
    pub(super) fn renew(&self, from: NodeId, request_pem: &str) -> Result<String, MemberRefusal> {
        let refused = |why: &str| MemberRefusal::Refused(why.to_owned());
        if !self.leads() {
            return Err(MemberRefusal::NoLeader("this node does not lead; ask the leader".into()));
        }
        let roster = self.roster.current();
        let member = roster.members.get(&from).ok_or_else(|| refused("you are not a member"))?;
        let state = self.raft.state();
        let authority = state.registry().authority();
        let authority =
            authority.ok_or_else(|| refused("the cluster does not hold its CA's key"))?;
        let signed =
            ca_of(authority)?.sign(&member.name, request_pem, self.certificates.validity());
        signed.map(|(chain, _)| chain).map_err(unavailable)
    }
}

/// Whether the node was let in under this name, and has not been removed since.
fn is_still_member(state: &State, node: NodeId, name: &str) -> bool {
    let record = state.registry().nodes().get(&node);
    record.is_some_and(|record| record.name == name && record.role != IntendedRole::Removed)
}

/// Logs a warning if another node's clock is far from this one's.
pub fn check_clock(name: &str, their_unix_ms: u64) {
    let off = unix_ms().abs_diff(their_unix_ms);
    if off > CLOCK_SKEW_WARNING_MS {
        tracing::warn!(
            node = name,
            off_seconds = off / 1000,
            "its clock differs from this node's; the cluster still works, but certificates and tokens \
             expire by the clock: set the clocks (NTP)"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::EntryId;
    use litefs_py_logic::cluster::Node;

    /// A used token repeats its answer to the same node, and gives nobody another node's name.
    #[test]
    fn an_answer_is_repeated_for_the_same_name_only() {
        let mut state = State::default();
        let id = |index| EntryId { term: 1, index };
        let token = "ab".to_owned();
        let name = "n4".to_owned();
        let address = "h:1".to_owned();
        let create = Change::CreateToken {
            id: token.clone(),
            secret_sha256: [1; 32],
            expires: 9,
            role: IntendedRole::Voter,
            now: 1,
        };
        state.apply_change(id(1), &create).unwrap();
        let node = NodeId(4);
        let key_sha256 = [2; 32];
        let now = 2;
        let admitted = name.clone();
        let at = address.clone();
        let admit = Change::Admit { token, key_sha256, node, name: admitted, address: at, now };
        state.apply_change(id(2), &admit).unwrap();
        assert!(is_still_member(&state, node, "n4"));
        assert!(!is_still_member(&state, node, "n1"));
        let record = Node { name, address, role: IntendedRole::Removed };
        state.apply_change(id(3), &Change::Register { node, record }).unwrap();
        assert!(!is_still_member(&state, node, "n4"), "it was removed");
    }
}
