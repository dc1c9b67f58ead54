//! Tells clients what happens in the cluster: commits, changes of the leader and the members, and moves of
//! applications.
//!
//! - [`Recorder`] turns each applied entry of the Raft log into events, and keeps the newest ones in the *backlog*. An
//!   event's id is the index of its entry, so it is the same on all nodes.
//! - [`EventSource`] reads the backlog, and asks other nodes for what this one lacks.
//! - [`subscribe`] makes a stream for one client of `GET /events`, and [`Webhooks`] posts such streams to URLs.
//! - [`polling`] finds the events that are not in the log: this node's health, and all changes with LiteFS as the
//!   engine.

mod polling;
mod recorder;
mod source;
mod subscription;
mod webhooks;

pub use recorder::{ApplicationsChange, Recorder};
pub use source::{EventSource, EventsCall};
pub use subscription::subscribe;
pub use webhooks::Webhooks;
