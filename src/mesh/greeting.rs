//! The two messages that nodes exchange after the TLS handshake of each connection, and what a node checks them against.
//!
//! The connecting node sends a [`Hello`], and the other one an [`Answer`]. They say who the nodes are, which processes
//! and *releases* (versions of the program) they run, and how current their lists of members are. A later release may
//! append fields, which this one ignores.
//!
//! The *cluster's version* is stored in the Raft log, and says which features the log may use. Each release knows a
//! range of such versions, and announces the newest.
//!
//! # Rules
//!
//! - **Outdated releases are refused.** A node refuses a release that does not know the cluster's version, or that is
//!   more than one release behind its own. It also closes any connection that it already has to such a release.
//!   Otherwise a machine that was started from an old image would vote, although it cannot read the log.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};

use crate::identity::names;
use crate::{Outdated, Rejection};
use litefs_py_base::{ClusterVersion, NodeId};

/// The first byte of the hello and of its answer.
const FORMAT: u8 = 1;

/// What this node's Raft log says about the membership, besides the list of present members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogMembers {
    /// The index of the committed entry that lists the present members. `None` if they are from the configuration.
    pub index: Option<u64>,
    /// The removed members, with the names that they had. Ids are never used again.
    pub removed: BTreeMap<NodeId, String>,
    /// The cluster's version.
    pub version: ClusterVersion,
}

impl LogMembers {
    /// Whether the member with this id and name was removed from the cluster.
    pub fn has_removed(&self, node: NodeId, name: &str) -> bool {
        self.removed.get(&node).is_some_and(|removed| removed.eq_ignore_ascii_case(name))
    }

    /// Checks that a release whose newest known cluster version is `newest` may be a member.
    pub fn check_release(&self, newest: ClusterVersion) -> Result<(), Outdated> {
        if newest < ClusterVersion::OLDEST {
            Err(Outdated::TooOld)
        } else if newest < self.version {
            cov_mark::hit!(outdated_release_is_refused);
            Err(Outdated::VersionRaised)
        } else {
            Ok(())
        }
    }
}

/// A node that this one does not know as a member, but that has a certificate of the cluster and says that both are
/// members. It may have joined while this node was away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stranger {
    pub node: NodeId,
    pub name: String,
    /// The index of the committed entry in its log that lists both nodes as members.
    pub index: u64,
}

/// The process at one end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// A random number that identifies the process. It is all that tells a machine from a clone of it, which has the
    /// same id and certificate.
    pub number: u64,
    /// The newest cluster version that its release knows.
    pub newest_cluster_version: ClusterVersion,
}

impl Process {
    /// Describes this process, which has the random `number`.
    pub fn own(number: u64) -> Self {
        Self { number, newest_cluster_version: ClusterVersion::NEWEST }
    }

    /// Appends the process to the `bytes` of a message.
    fn encode(self, mut bytes: Vec<u8>) -> Bytes {
        bytes.put_u64(self.number);
        bytes.put_u32(self.newest_cluster_version.0);
        bytes.into()
    }

    /// Returns `None` for a release before 0.5.0, which sends no version.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let number = bytes.try_get_u64().ok()?;
        Some(Self { number, newest_cluster_version: ClusterVersion(bytes.try_get_u32().ok()?) })
    }
}

/// The first frame of a connection, which the connecting node sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    pub from: NodeId,
    pub to: NodeId,
    /// The index of the log entry that has the sender's list of members ([`LogMembers::index`]). On the wire it is one
    /// higher, and 0 stands for `None`.
    pub members_index: Option<u64>,
    pub process: Process,
}

impl Hello {
    pub fn encode(self) -> Bytes {
        let mut bytes = vec![FORMAT];
        bytes.put_u64(self.from.0);
        bytes.put_u64(self.to.0);
        bytes.put_u64(self.members_index.map_or(0, |index| index.saturating_add(1)));
        self.process.encode(bytes)
    }

    /// Returns `None` for the shorter hello of a release that is too old.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        bytes.try_get_u8().ok().filter(|format| *format == FORMAT)?;
        Some(Self {
            from: NodeId(bytes.try_get_u64().ok()?),
            to: NodeId(bytes.try_get_u64().ok()?),
            members_index: bytes.try_get_u64().ok()?.checked_sub(1),
            process: Process::decode(bytes)?,
        })
    }
}

/// The answer to a [`Hello`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    /// Whether the connection is accepted, or why not.
    pub verdict: Result<(), Rejection>,
    pub process: Process,
}

/// Each verdict, with the two bytes that encode it.
const VERDICTS: [(Result<(), Rejection>, [u8; 2]); 6] = [
    (Ok(()), [0, 0]),
    (Err(Rejection::UnknownMember), [1, 0]),
    (Err(Rejection::Removed), [1, 1]),
    (Err(Rejection::WrongNode), [2, 0]),
    (Err(Rejection::ReleaseTooOld), [3, 0]),
    (Err(Rejection::ClonedMachine), [4, 0]),
];

impl Answer {
    pub fn encode(self) -> Bytes {
        let mut bytes = vec![FORMAT];
        for (verdict, code) in VERDICTS {
            if verdict == self.verdict {
                bytes.extend(code);
            }
        }
        self.process.encode(bytes)
    }

    /// Returns `None` if the answer is too short, as that of an old release is, or has an unknown format or verdict.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (code, rest) = bytes.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let (verdict, _) = VERDICTS.into_iter().find(|(_, known)| known == code)?;
        Some(Self { verdict, process: Process::decode(rest)? })
    }
}

/// Extracts the member's name from the DNS name in a certificate. Returns an empty string if that is not of this cluster.
pub fn member_name(dns_name: &str, cluster: &str) -> String {
    names::node_of(dns_name, cluster).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_unchanged_and_needs_a_version() {
        let process = Process { number: 7, newest_cluster_version: ClusterVersion::V5 };
        let hello = Hello { from: NodeId(1), to: NodeId(2), members_index: Some(8), process };
        let bytes =
            [&[1][..], &[1_u64, 2, 9, 7].map(u64::to_be_bytes).concat(), &[0, 0, 0, 5]].concat();
        assert_eq!(hello.encode(), bytes);
        assert_eq!(Hello::decode(&bytes), Some(hello));
        assert_eq!(Hello::decode(&bytes[..33]), None);

        let answer = Answer { verdict: Err(Rejection::Removed), process };
        let bytes = [1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 5];
        assert_eq!(answer.encode(), bytes[..]);
        assert_eq!(Answer::decode(&bytes), Some(answer));
        assert_eq!(Answer::decode(&bytes[..11]), None);
    }
}
