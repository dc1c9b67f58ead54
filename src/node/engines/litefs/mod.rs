//! LiteFS as the engine: each node supervises a LiteFS process, and Raft decides which of them has the primary's lease.
//!
//! [`run`](mod@run) is the life of the engine from start to stop, and [`engine`] answers the HTTP API.

mod engine;
mod run;

pub use run::{build, run};
