//! The lease, which decides on which node LiteFS is the primary and takes writes. It is stored in the Raft log.
//!
//! The holder renews it ([`holding`]). The Raft leader ends it when it is not renewed, and chooses the next primary
//! ([`leader`], [`election`]). `changes` forwards the requests of any node to the leader. `cluster_id` repairs the one
//! case in which no LiteFS would ever ask for the lease.

mod changes;
mod cluster_id;
pub mod election;
pub mod holding;
pub mod leader;
