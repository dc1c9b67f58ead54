//! How an engine ended, once it has stopped to serve.

use crate::error::NodeError;

/// Why an engine has stopped serving.
pub enum Ended {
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
