//! Raft's messages between the nodes.
//!
//! [`client`] sends what openraft wants to tell another node, [`server`] answers what the others
//! send. Log entries go over a stream of their own, with several requests in flight
//! ([`append_sender`], [`append_receiver`]). Both sides see the network through the traits of
//! [`links`], so that tests and the simulation can replace the mesh. [`handlers`] connects the
//! answering side to it.

pub mod append_receiver;
mod append_sender;
pub mod client;
mod convert;
pub mod handlers;
mod pace;
pub mod pacer;
mod peer_votes;
pub mod replication_health;
pub mod server;
mod shortcut;
