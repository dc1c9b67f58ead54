//! The *mesh*: the connections between the nodes, with mutual TLS over one port.
//!
//! [`Call::call`] sends a request and waits for the answer. [`Mesh::connect`] opens a stream of
//! frames. [`Mesh::peer_events`] tells when the process of another node has died.
//!
//! What it promises:
//! - **authenticated-access**: nobody gets past the handshake without a certificate of this cluster's CA
//!   for a configured member. The node that connects also checks the name of the other one,
//!   whatever its address.
//! - **bounded-answer**: connecting, the handshake, a frame that has begun, a write that the other
//!   side does not read, and a call all end after a known time. Only the wait for the next frame
//!   has no limit of its own ([`FrameReceiver::recv`]).
//!
//! A node that is not a member yet joins with a token ([`JoinHandler`]).
//!
//! The crate also has the other network code that several crates share: the proxy for an application's clients
//! ([`relay`], [`open_requests`], [`output_gate`], [`client_source`]), TLS with machines that are not members
//! ([`SharedIdentity`], [`PinnedServer`]), and HTTP clients ([`http`], [`agent_for`]).
//!
//! # How a connection begins
//! 1. TCP, without Nagle's algorithm, and with a limit for the time that sent bytes stay
//!    unacknowledged.
//! 2. TLS 1.3. ALPN tells the [`Purpose`]. Both sides show a certificate whose only DNS name is
//!    `<node>.<cluster>.litefs.internal`.
//! 3. The node that connects sends a hello, with its own id and the id that it wants to reach. The other one answers
//!    with a verdict. Both name their process and their release (`greeting.rs`).
//! 4. Frames in both directions: a length (4 bytes, big-endian), then that many bytes.

mod call;
mod calls;
pub mod client_source;
mod connection;
mod error;
mod framing;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod greeting;
mod handler;
pub mod http;
mod identity;
mod joining;
mod link;
mod listen;
mod node;
pub mod open_requests;
mod outgoing;
pub mod output_gate;
mod pinned;
mod purpose;
pub mod relay;
mod shared;
mod shared_identity;
#[cfg(test)]
mod tests;
mod tls;

pub use call::{Call, Codec, CodecError, Json, Postcard, Raw, Tag, Transport, Versioned};
pub use calls::wire::unknown_method;
pub use connection::socket::{listening_address, open_port, open_port_with};
pub use error::{CallError, MeshError, Outdated, Rejection};
pub use framing::frame::{Connection, FrameError, FrameReceiver, FrameSender};
pub use framing::log_throttle::LogThrottle;
pub use greeting::{LogMembers, Stranger};
pub use handler::{HandlerError, Handlers, NoStreams, RpcHandler, StreamHandler};
pub use identity::ca::{
    Ca, CaError, Identity, certificate_dates, certificate_expires, new_key_and_request,
    write_private, write_public,
};
use identity::names::IdentityNameError;
pub use identity::token::{JoinToken, TokenError, ca_sha256, clean_pasted_token, secret_sha256};
pub use joining::{
    Admission, CLOCK_SKEW_WARNING_MS, JoinAnswer, JoinError, JoinHandler, JoinRequest, Member,
    NoJoins, ask_to_join,
};
pub use link::{PeerEvent, PeerEventKind};
pub use listen::Listening;
pub use node::{Mesh, MeshConfig};
pub use outgoing::{agent_for, certificate_advice};
pub use pinned::{PinnedServer, connect_pinned, self_signed, unverified_tls};
pub use purpose::Purpose;
pub use shared::Peer;
pub use shared_identity::{SharedIdentity, SharedTls};
pub use tls::is_signed_by;
