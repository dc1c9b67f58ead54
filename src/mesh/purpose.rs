//! What a connection is used for. The ALPN name in the TLS handshake tells it.

use std::time::Duration;

use litefs_py_base::ClusterVersion;

/// The ALPN protocol of nodes that want to join (RFC 7301).
pub const JOIN_ALPN: &[u8] = b"litefs-py/1 join";

/// The prefix of a second ALPN name that a joining node offers, followed by the newest cluster version that it knows.
const VERSION_ALPN: &[u8] = b"litefs-py/1 version ";

/// Returns the ALPN name with which this program announces its newest cluster version.
pub fn version_alpn() -> Vec<u8> {
    [VERSION_ALPN, &ClusterVersion::NEWEST.0.to_be_bytes()].concat()
}

/// Finds the version among the ALPN names of a joining node. A node that announces none is of version 4.
pub fn offered_version<'a>(mut protocols: impl Iterator<Item = &'a [u8]>) -> ClusterVersion {
    let number = protocols.find_map(|one| one.strip_prefix(VERSION_ALPN)?.try_into().ok());
    number.map_or(ClusterVersion::V4, |number| ClusterVersion(u32::from_be_bytes(number)))
}

/// What a connection between two nodes carries. It decides on the handler, the size of frames and the timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Purpose {
    /// Calls with an answer. [`crate::Mesh::call`] keeps these connections open itself.
    Rpc,
    /// Streams of Raft's append requests.
    Raft,
    /// Snapshots, databases and staged files, in chunks.
    Bulk,
    /// The HTTP connections of LiteFS, the other engine.
    Litefs,
    /// The connection of a client to an application that runs on another machine.
    Application,
    /// The blocks of large files.
    Blocks,
}

impl Purpose {
    pub const ALL: [Purpose; 6] = [
        Purpose::Rpc,
        Purpose::Raft,
        Purpose::Bulk,
        Purpose::Litefs,
        Purpose::Application,
        Purpose::Blocks,
    ];

    /// The longest frame, in bytes. A longer one is refused as soon as its header arrives.
    pub const fn max_frame(self) -> usize {
        match self {
            Purpose::Rpc | Purpose::Raft => 16 << 20,
            Purpose::Bulk | Purpose::Litefs | Purpose::Application | Purpose::Blocks => 1 << 20,
        }
    }

    /// The smallest send window in bytes, or `None` if the connection is not for bulk data and has no window. That of
    /// blocks is smaller, because they use up to eight connections to a node.
    pub(crate) const fn window_bytes_min(self) -> Option<usize> {
        match self {
            Purpose::Bulk => Some(128 << 10),
            Purpose::Blocks => Some(32 << 10),
            Purpose::Rpc | Purpose::Raft | Purpose::Litefs | Purpose::Application => None,
        }
    }

    /// The ALPN protocol (RFC 7301). The number is the version of the protocol.
    pub(crate) const fn alpn(self) -> &'static [u8] {
        match self {
            Purpose::Rpc => b"litefs-py/1 rpc",
            Purpose::Raft => b"litefs-py/1 raft",
            Purpose::Bulk => b"litefs-py/1 bulk",
            Purpose::Litefs => b"litefs-py/1 litefs",
            Purpose::Application => b"litefs-py/1 application",
            Purpose::Blocks => b"litefs-py/1 blocks",
        }
    }

    pub(crate) fn from_alpn(protocol: &[u8]) -> Option<Purpose> {
        Self::ALL.into_iter().find(|purpose| purpose.alpn() == protocol)
    }

    /// How long sent bytes may stay unacknowledged before the connection breaks (`TCP_USER_TIMEOUT`). Without this,
    /// TCP's own back-off would keep a connection asleep for minutes after a network partition has healed. `Bulk` and
    /// `Blocks` have more time, because their receiver may be waiting for a disk.
    pub(crate) const fn user_timeout(self) -> Duration {
        match self {
            Purpose::Rpc | Purpose::Raft | Purpose::Litefs => Duration::from_secs(3),
            Purpose::Bulk | Purpose::Blocks => Duration::from_secs(15),
            // A client may stop reading for as long as it likes. Zero is the system's default (tcp(7)).
            Purpose::Application => Duration::ZERO,
        }
    }
}
