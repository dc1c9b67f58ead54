//! Joining: one request and one answer, over a TLS connection in which only the listener shows a
//! certificate.
//!
//! The new node knows the hash of the CA from its token, and checks the listener by it before it
//! sends anything. The listener admits any node that has the secret of a valid token (authenticated-access). The
//! new node sends a certificate request, so that its private key never leaves it.

pub mod exchange;
pub mod messages;
