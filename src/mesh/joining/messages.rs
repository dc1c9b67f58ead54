//! The request of a new node to join, and the answers to it.

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use litefs_py_base::EngineKind;
use litefs_py_base::NodeId;

/// A difference of the clocks above this is reported, in milliseconds.
pub const CLOCK_OFF: u64 = 10_000;
const VERSION: u8 = 1;

/// Decides whether a new node may join.
pub trait JoinHandler: Send + Sync + 'static {
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinAnswer>;
}

/// The handler of a node that does not accept joins.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoJoins;

impl JoinHandler for NoJoins {
    fn join(&self, _request: JoinRequest) -> BoxFuture<'_, JoinAnswer> {
        Box::pin(std::future::ready(JoinAnswer::Retry(
            "this node does not let new nodes join".into(),
        )))
    }
}

/// The request of a new node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token_id: String,
    pub secret: [u8; 16],
    pub name: String,
    /// The address at which the other nodes will reach its mesh.
    pub address: String,
    /// A certificate request, PEM (RFC 2986). Only its key is used.
    pub request_pem: String,
    /// Its clock: milliseconds since 1970.
    pub unix_ms: u64,
    /// The engine that it will run, once the cluster has named it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineKind>,
}

/// The answer to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// Postcard numbers the variants by their places, and members of the release before read the others.
    Unused(NoValue),
    /// The token, the name or the address is not accepted.
    Refused(String),
    /// The cluster has no leader or no quorum, so the new node should retry.
    #[serde(rename = "Later")]
    Retry(String),
    Admitted(Box<Admission>),
    /// The cluster has this engine. The node is admitted when it asks again with that one.
    Engine(EngineKind),
}

/// The content of a variant that only keeps its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoValue {}

/// Everything that a new node needs to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub cluster: String,
    pub node: NodeId,
    /// The new node's certificate, PEM.
    pub chain_pem: String,
    /// The CA certificates that it must trust, PEM.
    pub ca_pem: String,
    /// The members, including the new one.
    pub members: Vec<Member>,
    /// The clock of the node that decided: milliseconds since 1970.
    pub unix_ms: u64,
}

/// A member, as a new node is told of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    pub address: String,
}

pub fn encode<T: Serialize>(message: &T) -> Bytes {
    // This cannot fail, because it writes to memory. The receiver would refuse an incomplete
    // message.
    postcard::serialize_with_flavor(message, vec![VERSION]).unwrap_or_default().into()
}

/// Postcard has no optional fields, so a missing `engine` is added as the byte of `None`.
pub fn decode_request(bytes: &[u8]) -> Option<JoinRequest> {
    decode(bytes).or_else(|| decode(&[bytes, &[0]].concat()))
}

pub fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    let (message, rest) = postcard::take_from_bytes(body).ok()?;
    (*version == VERSION && rest.is_empty()).then_some(message)
}
