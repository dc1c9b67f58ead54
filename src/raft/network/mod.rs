//! Carries Raft's messages between the nodes.
//!
//! [`client`] sends what openraft wants to tell another node, and [`server`] answers what the others send. Both see the
//! network through the traits of [`crate::links`], so that tests and the simulation can replace the real connections.
//!
//! Log entries go over a stream of their own ([`append_link`]), with several requests in flight ([`append_sender`],
//! [`append_receiver`]).
//! On that stream, [`shortcut`] speeds up a new leader's search for the end of a follower's log, and [`pace`] batches
//! the requests during a burst. [`replication_health`] lets a follower notice that it gets no entries.

mod append_link;
pub mod append_receiver;
mod append_sender;
mod bulk_server;
pub mod client;
pub mod pace;
pub mod replication_health;
pub mod server;
mod shortcut;
mod vote_corrector;
