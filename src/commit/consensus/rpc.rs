//! The messages of the write path, which nodes send as calls over the mesh.
//!
//! A message is a version byte and a postcard body. Method numbers below 64 belong to `raft`.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{Command, Ticket};
use litefs_py_mesh::{Codec, Endpoint};
use litefs_py_store::CommitTime;

/// The one call of this crate. [`Group::call`](super::group::Group::call) carries its bytes.
pub type WriteCall = Endpoint<64, Versioned<Request>, Versioned<Answer>>;

const VERSION: u8 = 1;

/// What every version answers to a request that it does not know.
pub const UNREADABLE: &str = "a message that cannot be read";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// To the leader of `term`: put this into the log. The verdict is not in the answer: the
    /// proposer learns it from its own applied log (Rule 6).
    Propose { term: u64, command: Command },
    /// To the leader: grant me the cluster-wide write lock of a database. A repeated request with the same ticket keeps
    /// its place in the queue.
    Lock { term: u64, database: DatabaseName, ticket: Ticket },
    /// To the leader: release my lock, or cancel my request for it.
    Unlock { term: u64, database: DatabaseName, ticket: Ticket },
    /// From the leader: somebody waits for the lock that you hold.
    Recall { term: u64, database: DatabaseName, ticket: Ticket },
    /// From a new leader: which locks do you hold? It must not grant them to a second node (Rule 14).
    Held { term: u64 },
    /// To the leader: fetch this staged file from me; I am about to propose an entry that names it.
    Stage { sha256: [u8; 32], len: u64 },
    /// Which program writes this database? The leader knows the node, and that node knows the program. An earlier
    /// version answers with an error.
    Writer { database: DatabaseName },
    /// To a new leader: I was waiting for the lock when the previous leader, `leader`, died. A node that does not lead
    /// yet answers `Waiting`. An earlier version answers with an error.
    WaitedFor { term: u64, database: DatabaseName, leader: NodeId },
    /// Do you know that a page size can change? An earlier version answers with an error.
    KnowsResize,
    /// What do programs on your node do with this path? An earlier version answers with an error.
    Usage { database: DatabaseName },
    /// I am about to commit this transaction of the tree, which changes what these keys stand for (Rule 49). An earlier
    /// version answers with an error.
    Announce { txid: u64, keys: Vec<u64> },
    /// When was this database last committed to? An earlier version answers with an error.
    CommitTime { database: DatabaseName },
    /// Do you know format 2 of the tree, which has blocks? An earlier version answers with an error.
    KnowsBlocks,
    /// Do you know format 3 of the tree, and records in the log? An earlier version answers with an error.
    KnowsRecords,
    /// Like `Announce`, for my records in this directory up to this number.
    AnnounceRecords { directory: String, number: i64, keys: Vec<u64> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// A program has the path open as a database.
    pub is_open: bool,
    pub is_written_as_file: bool,
}

/// A program that holds a write lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// `None` if the process is not visible to its node.
    pub pid: Option<u32>,
    pub name: Option<String>,
    pub held_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The request was carried out, or is queued.
    Ok,
    /// The lock is granted. `index` is the last log entry that changed the database.
    Granted {
        index: u64,
    },
    /// The request is not finished. Send it again, with the same ticket if it has one.
    Waiting,
    /// The answering node does not lead that term.
    NotLeader,
    Held {
        databases: Vec<(DatabaseName, Ticket)>,
    },
    Writer {
        /// The node that has the write lock. Only the leader knows it.
        node: Option<NodeId>,
        /// The program that has the lock on the answering node.
        program: Option<Program>,
    },
    Usage(Usage),
    CommitTime(Option<CommitTime>),
}

/// Why a message cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    #[error("an empty message")]
    Empty,
    #[error("a message of version {0}; this node knows version {VERSION}: upgrade it")]
    Version(u8),
    #[error("{UNREADABLE}: {0}")]
    Body(String),
}

/// The codec of these messages.
pub struct Versioned<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Codec for Versioned<T> {
    type Value = T;
    type Error = RpcError;

    fn encode(message: &T) -> Result<Bytes, RpcError> {
        postcard::to_extend(message, vec![VERSION])
            .map(Bytes::from)
            .map_err(|error| RpcError::Body(error.to_string()))
    }

    fn decode(bytes: &[u8]) -> Result<T, RpcError> {
        match bytes.split_first() {
            None => Err(RpcError::Empty),
            Some((&VERSION, body)) => {
                postcard::from_bytes(body).map_err(|error| RpcError::Body(error.to_string()))
            }
            Some((&version, _)) => Err(RpcError::Version(version)),
        }
    }
}

impl Request {
    pub fn encode(&self) -> Result<Bytes, RpcError> {
        Versioned::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RpcError> {
        Versioned::decode(bytes)
    }
}

impl Answer {
    pub fn encode(&self) -> Result<Bytes, RpcError> {
        Versioned::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RpcError> {
        Versioned::decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_round_trip_and_bad_bytes_are_rejected() {
        let database = DatabaseName::new("app.db").unwrap();
        let ticket = Ticket { boot: litefs_py_base::Boot(2), number: 9 };
        for request in [
            Request::Lock { term: 3, database: database.clone(), ticket },
            Request::Held { term: u64::MAX },
            Request::Recall { term: 1, database, ticket },
        ] {
            assert_eq!(Request::decode(&request.encode().unwrap()), Ok(request));
        }
        assert_eq!(Request::decode(&[]), Err(RpcError::Empty));
        assert_eq!(Request::decode(&[9, 9]), Err(RpcError::Version(9)));
        assert!(matches!(Request::decode(&[1, 200]), Err(RpcError::Body(_))));
    }

    #[test]
    fn the_wire_format_is_that_of_earlier_versions() {
        WriteCall::assert_wire(64, &[1, 4, 7], &[1, 1, 9]);
    }
}
