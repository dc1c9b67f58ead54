//! A stand-in for Consul, from which this node's LiteFS gets the lease that makes it the primary.
//!
//! [`protocol`] parses LiteFS's HTTP requests and formats the replies. [`server`] decides on them from the Raft log.

pub mod protocol;
pub mod server;
