//! LiteFS's process: the daemon starts it under a guard, watches it, and starts it again when it
//! ends.

pub mod application;
mod exit;
pub mod guard;
mod output;
mod program;
pub mod start;
pub mod supervisor;
