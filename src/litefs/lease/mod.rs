//! The lease: which node's LiteFS is primary. It is stored in the replicated log.
//!
//! The holder renews it ([`holding`]). The leader of the Raft group ends it when it is not renewed,
//! and chooses the next primary ([`leader`], [`election`]).

mod changes;
mod cluster_id;
pub mod election;
pub mod holding;
pub mod leader;
