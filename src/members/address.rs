//! Checks and changes the addresses at which the members of the cluster reach each other.
//!
//! The leader calls [`check`] before it adds a node, and before it changes a member's address. A change comes from
//! `litefs-py member address`, or from a node whose configuration has a new address. It is written into the *registry*,
//! the list of intended members in the replicated state, which Raft's membership then follows.

use super::membership::MembershipManager;
use super::roster::MemberList;
use litefs_py_base::NodeId;
use litefs_py_base::member_address::{Reach, check_member};
use litefs_py_base::members::{MemberRefusal, Told};
use litefs_py_logic::cluster::{Change, IntendedRole, Node};
use litefs_py_mesh::Peer;

/// Checks whether the other members could reach this address, without connecting to it. `node` is the member that moves
/// there, or `None` for a new one.
pub fn check(known: &MemberList, node: Option<NodeId>, address: &str) -> Result<(), MemberRefusal> {
    // Who could connect to such an address: nobody (`0.0.0.0`), this machine alone (loopback), or other machines.
    let reach = Reach::for_address(address);
    if reach == Reach::Nobody {
        return refused(format!(
            "{address} is no address that others can reach: give the one that they connect to"
        ));
    }
    let others = known.members.iter().filter(|(id, _)| Some(**id) != node);
    for (_, other) in others {
        if other.address.eq_ignore_ascii_case(address) {
            return refused(format!(
                "{address} is the address of {}; give this node's own",
                other.name
            ));
        }
        let other_reach = Reach::for_address(&other.address);
        if reach == Reach::ThisMachine && other_reach != Reach::ThisMachine {
            return refused(format!(
                "{address} is reached from this machine alone, and {} is at {}; give the address that the \
                 others connect to",
                other.name, other.address
            ));
        }
        // The present members may still move, one after the other, to addresses that all can reach.
        if node.is_none() && reach == Reach::Others && other_reach == Reach::ThisMachine {
            return refused(format!(
                "{} is at {}, which is reached from its own machine alone; correct that first: litefs-py \
                 member address {} HOST:PORT",
                other.name, other.address, other.name
            ));
        }
    }
    Ok(())
}

fn refused(why: String) -> Result<(), MemberRefusal> {
    Err(MemberRefusal::Refused(why))
}

impl MembershipManager {
    /// On the leader: changes a member's address. The caller holds `change_lock`, which allows one change at a time.
    pub(super) async fn set_address(
        &self,
        name: &str,
        address: String,
    ) -> Result<Told, MemberRefusal> {
        check_member(name, &address)?;
        let known = self.current_members().await;
        let id = known.by_name(name);
        let id =
            id.ok_or_else(|| MemberRefusal::Unknown(format!("there is no member named {name:?}")))?;
        let name = known.name_of(id);
        if self.raft.state().registry().intended_role(id) == Some(IntendedRole::Leaving) {
            return Err(MemberRefusal::Conflict(format!(
                "{name} is being removed; cancel that first: litefs-py member promote {name}"
            )));
        }
        check(&known, Some(id), &address)?;
        let there = Peer { id, name: name.clone(), address: address.clone() };
        // An unreachable member may be moving to that address. A connected member has to answer at the new address, so
        // that a typing error cannot disconnect it.
        let answers = if id == self.own_id {
            // In some networks a node cannot connect to itself, so its own configuration is trusted instead.
            let own = self
                .config
                .members
                .iter()
                .any(|own| NodeId(own.id) == id && own.address == address);
            own || self.mesh.is_self_at(&address).await == Some(true)
        } else {
            !self.mesh.is_up(id) || self.mesh.answers_at(&there).await
        };
        if !answers {
            return Err(MemberRefusal::Refused(format!(
                "{name} does not answer at {address}, but it does at its old address: start it there first. It \
                 announces the new address by itself once its own configuration has it"
            )));
        }
        // The member keeps its role. One that the registry does not list yet gets the role that it has in Raft.
        let registered_role = self.raft.state().registry().intended_role(id);
        let raft_role =
            if known.voters.contains(&id) { IntendedRole::Voter } else { IntendedRole::Learner };
        let record =
            Node { name: name.clone(), address, role: registered_role.unwrap_or(raft_role) };
        self.change_registry(Change::Register { node: id, record }).await?;
        self.reconcile_and_wait().await?;
        Ok(Told::Done { name, id })
    }
}

#[cfg(test)]
mod tests {
    use super::super::roster::RosterEntry;
    use super::*;

    fn known(addresses: &[&str]) -> MemberList {
        let named = |(id, address): (u64, &&str)| {
            (NodeId(id), RosterEntry { name: format!("n{id}"), address: (*address).to_owned() })
        };
        MemberList { members: (1..).zip(addresses).map(named).collect(), ..MemberList::default() }
    }

    #[test]
    fn an_address_must_be_reachable_and_unused() {
        let here = known(&["127.0.0.1:1", "localhost:2"]);
        let there = known(&["10.0.0.1:4321", "[fd00::2]:4321"]);
        assert_eq!(check(&here, None, "[::1]:3"), Ok(()));
        assert_eq!(check(&there, None, "n3.example:4321"), Ok(()));
        assert_eq!(check(&there, Some(NodeId(1)), "10.0.0.1:4321"), Ok(()), "its own");
        for (known, address, why) in [
            (&there, "10.0.0.1:4321", "the address of n1"),
            (&there, "127.0.0.1:4321", "this machine alone"),
            (&there, "0.0.0.0:4321", "no address that others can reach"),
            (&there, "[::]:4321", "no address that others can reach"),
            (&here, "10.0.0.1:4321", "member address n1"),
        ] {
            let refused = check(known, None, address).unwrap_err();
            assert!(refused.to_string().contains(why), "{refused}");
        }
        let alone = known(&["127.0.0.1:1"]);
        assert_eq!(check(&alone, Some(NodeId(1)), "10.0.0.1:4321"), Ok(()), "it is corrected");
    }
}
