//! The type parameters with which this crate runs openraft, and short names for the generic types that result.
//!
//! A log entry carries a [`Proposal`], and a node is described by a [`Member`]. The other crates see none of openraft's
//! types. They identify an entry by an `EntryId`, which [`entry_id`] and [`log_id`] convert.

use std::collections::BTreeMap;
use std::fmt;

use openraft::RaftTypeConfig;
use serde::{Deserialize, Serialize};

use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::{Change, ChangeRefusal, Command};

openraft::declare_raft_types!(
    /// openraft's configuration.
    ///
    /// `leader_id_std` allows one leader per term, as the Raft paper does (§5.2), so that a term
    /// and an index together identify an entry.
    pub Types:
        D = Proposal,
        R = ProposalResponse,
        NodeId = u64,
        Node = Member,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

/// An entry of the Raft log, with its id and its [`Payload`].
pub type Entry = <Types as RaftTypeConfig>::Entry;
/// The term and index of an entry.
pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
/// The part of a [`LogId`] that identifies the leader, which is just its term.
pub type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<Types>;
/// A term, the node that was voted for in it, and whether that node has won.
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
/// The voters and learners of the group, including the witness.
pub type Membership = openraft::Membership<u64, Member>;
/// A [`Membership`] together with the id of the entry that has set it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
/// The last entry and the membership that a snapshot contains.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
/// The content of an entry: blank, a [`Proposal`] or a [`Membership`].
pub type Payload = openraft::EntryPayload<Proposal, Membership>;

/// A member of the Raft group, as every node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The name in its certificate.
    pub name: String,
    /// The `host:port` at which the other nodes connect to it.
    pub address: String,
}

impl Member {
    /// The name of the witness, the voter without data in a two-node cluster. The check of node names refuses this one.
    const WITNESS: &str = "(witness)";

    /// The member that stands for the witness's vote. No message is sent to it, so it has no address.
    pub(crate) fn witness() -> Self {
        Self { name: Self::WITNESS.to_owned(), address: String::new() }
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.name == Self::WITNESS
    }
}

/// The id of the witness, if it is a member.
pub fn witness_of(membership: &Membership) -> Option<NodeId> {
    membership.nodes().find(|(_, member)| member.is_witness()).map(|(id, _)| NodeId(*id))
}

/// The members without the witness.
pub fn nodes_of(membership: &Membership) -> Members {
    let nodes = membership.nodes().filter(|(_, member)| !member.is_witness());
    nodes.map(|(id, member)| (NodeId(*id), member.clone())).collect()
}

/// The members of a group by their ids.
pub type Members = BTreeMap<NodeId, Member>;

/// What a log entry carries, apart from openraft's own entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proposal {
    /// An operation on the replicated data, such as a transaction.
    Command(Command),
    /// A change of the cluster's own metadata, such as the registry of its nodes and tokens.
    Change(Change),
}

/// A short description without the data, because openraft logs its entries. A command is shown as a word for its kind,
/// followed by the id of its transaction.
impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, command) = match self {
            Proposal::Command(
                command @ (Command::Commit(_) | Command::RecordsAndCommit { .. }),
            ) => ("commit", command),
            Proposal::Command(command @ Command::Bundle { .. }) => ("bundle", command),
            Proposal::Command(command @ Command::Records { .. }) => ("records", command),
            Proposal::Command(command @ Command::Folded { .. }) => ("folded", command),
            Proposal::Command(command @ (Command::Delete { .. } | Command::DeleteAt { .. })) => {
                ("delete", command)
            }
            Proposal::Command(command @ Command::Abandon { .. }) => ("abandon", command),
            Proposal::Change(_) => return f.write_str("a change of the registry"),
        };
        write!(f, "{what} {}", command.id())
    }
}

/// What the proposer of an entry gets back: the reason why a [`Change`] was refused, if it was. The outcome of a
/// [`Command`] is not in here. Every node reports that to its `Replica`, which manages the node's databases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalResponse(pub Option<ChangeRefusal>);

pub fn entry_id(id: &LogId) -> EntryId {
    EntryId { term: id.leader_id.term, index: id.index }
}

pub fn log_id(id: EntryId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term), id.index)
}
