//! The two *engines*, of which a node runs one to replicate its databases.
//!
//! The [`embedded`] engine serves its own FUSE mount, and sends transactions through the Raft log. The engine [`litefs`]
//! supervises a LiteFS process instead. Each has a function `run`, which serves until the node has to stop and returns an
//! [`EngineExit`], and a type that answers the HTTP API.

pub mod embedded;
mod ended;
pub mod litefs;

pub use ended::Ended;
