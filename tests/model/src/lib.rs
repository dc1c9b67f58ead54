//! The commit, lock and leader-change protocol as a model that stateright searches exhaustively.
//!
//! What decides is the program's own code, the crate `logic`: `cluster::State` judges the
//! entries of the log, `cluster::WriteLocks` is the leader's table of locks, and `gate::Gate` is the write
//! gate of the database on each node. Around them stands a model of Raft, as far as the write path sees it, of the
//! calls between nodes, and of what the gate's owner does by its effects. There is one database. Each
//! application runs `UPDATE t SET n = n + 1`, so that two that were made on the same base have the same bytes.
//!
//! - [`world`]: the nodes, the network, and what applications were told.
//! - [`raft`]: terms, logs, elections; what was flushed and what a crash leaves.
//! - [`arbiter`]: the leader's side of the locks. [`database`]: a node's gate, and the files around it.
//!   [`propose`]: its proposals.
//! - [`application`]: what SQLite locks in WAL mode, with a rollback journal, and with exclusive use.
//! - [`actions`]: what can happen next. [`properties`]: what must never be seen.
//! - [`search`]: the search.
//! - [`breaks`]: the protocol broken in one place, so that each property is seen to fail.

// The model is a test, and stops at what it did not expect.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::needless_pass_by_value)]

pub mod actions;
pub mod application;
pub mod arbiter;
pub mod breaks;
pub mod database;
pub mod properties;
pub mod propose;
pub mod raft;
pub mod search;
pub mod world;
