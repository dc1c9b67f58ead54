//! What two nodes tell each other in the handshake besides their ids: how current their lists of
//! members are, and which processes they are. Earlier versions neither send nor read this.

use std::collections::BTreeMap;

use crate::identity::names;
use litefs_py_base::NodeId;

/// What the log of this node says about the members, besides the present list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogMembers {
    /// The committed entry with the present members; `None`: they are from the configuration.
    pub index: Option<u64>,
    /// The removed members, with the names that they had. Ids are never used again.
    pub removed: BTreeMap<NodeId, String>,
}

impl LogMembers {
    pub fn has_removed(&self, node: NodeId, name: &str) -> bool {
        self.removed.get(&node).is_some_and(|removed| removed.eq_ignore_ascii_case(name))
    }
}

/// An unknown node that connected with a certificate of this cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stranger {
    pub node: NodeId,
    pub name: String,
    /// The committed entry of its log that has both nodes as members.
    pub index: u64,
}

/// Encodes what follows the hello: the index of the entry with both nodes as members, plus one; 0: there is
/// none.
pub fn encode_listed(index: Option<u64>) -> [u8; 8] {
    index.map_or(0, |index| index.saturating_add(1)).to_be_bytes()
}

/// What follows the hello of the dialer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listed(pub Option<u64>);

/// `None`: the dialer runs an earlier version.
pub fn decode_listed(rest: &[u8]) -> Option<Listed> {
    let (listed, _) = rest.split_first_chunk()?;
    Some(Listed(u64::from_be_bytes(*listed).checked_sub(1)))
}

/// The number of the dialer's process, which follows that index. `None`: it runs version 0.3.0 or an earlier one.
pub fn decode_process(rest: &[u8]) -> Option<u64> {
    let (_listed, rest) = rest.split_first_chunk::<8>()?;
    Some(u64::from_be_bytes(*rest.first_chunk()?))
}

/// Encodes what follows the verdict: whether the dialer was removed, and the number of this process.
pub fn encode_answer(removed: bool, process: u64) -> [u8; 9] {
    let mut bytes = [0; 9];
    bytes[0] = u8::from(removed);
    bytes[1..].copy_from_slice(&process.to_be_bytes());
    bytes
}

/// What follows the verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    pub removed: bool,
    pub process: u64,
}

pub fn decode_answer(rest: &[u8]) -> Option<Answer> {
    let (removed, rest) = rest.split_first()?;
    let (process, _) = rest.split_first_chunk()?;
    Some(Answer { removed: *removed == 1, process: u64::from_be_bytes(*process) })
}

/// The name of the member that a certificate is for, or an empty one.
pub fn label(dns_name: &str, cluster: &str) -> String {
    names::node_of(dns_name, cluster).unwrap_or_default()
}
