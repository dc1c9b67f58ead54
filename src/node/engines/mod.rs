//! The two *engines*, of which a node runs one to replicate its databases.
//!
//! The [`embedded`] engine serves its own FUSE mount, and sends transactions through the Raft log. The engine
//! [`litefs`] supervises a LiteFS process instead. Each has a function `run`, which serves until the node has to stop
//! and returns an [`EngineExit`], and a type that answers the HTTP API.

pub mod embedded;
pub mod litefs;

use crate::error::NodeError;

/// Why an engine has stopped serving.
pub enum EngineExit {
    /// The node was told to stop before its log was replayed: nothing was served yet.
    BeforeReplay,
    /// The daemon restarts, and the next daemon resumes the mount under the running applications.
    Restart,
    /// The node was told to stop, or it stopped by itself.
    Stopped(Result<(), NodeError>),
    /// The node was removed from its cluster. The text says how it found out.
    Removed(String),
    /// The node's log contradicts its leader's, so it must not go on. The text tells the operator how to continue.
    Halted(String),
}
