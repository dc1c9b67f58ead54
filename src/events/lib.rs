//! Tells the outside world what happens in the cluster: events for programs, and incidents and messages for people.
//!
//! Every entry of the Raft log that changes a database, an application, the leader or the members is an *event*, and the
//! entry's index is its id. All nodes apply the same entries, so a client can go on at any node after the last id that it
//! got. Each node keeps the newest events in its [`Backlog`], in memory and in a file. For a [`Webhook`], the cluster is
//! that client: a cursor in the Raft log says how far the webhook has acknowledged.
//!
//! The [`incidents`] are the cluster's history for people, and [`messages`] notify them of it.
#![forbid(unsafe_code)]

mod backlog;
pub mod incidents;
pub mod messages;
mod webhook;

pub use backlog::{
    Backlog, EventPayload, EventRange, EventRecord, Placement, read_backlog, write_backlog,
};
pub use webhook::{Webhook, WebhookError};
