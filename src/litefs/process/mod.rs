//! The child processes of a node that replicates with LiteFS.
//!
//! The [`supervisor`] finds the LiteFS `program`, starts it under the [`watchdog`], copies its `output` to the log, and
//! starts it again when it exits or its `health` fails.
//! [`application`] runs the user's application once LiteFS is ready.

pub mod application;
mod health;
mod output;
mod program;
mod recovery;
pub mod supervisor;
pub mod watchdog;
