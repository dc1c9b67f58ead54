//! What a node keeps and sends so that no event is lost.
//!
//! Every entry of the Raft log that changes a database, the leader or the members is an event, and the entry's index is
//! its id. All nodes apply the same entries, so a client can go on at any node after the last id that it got. Each node
//! keeps the newest events in its [`Backlog`], in memory and in a file. For a webhook the cluster is that client: the
//! cursors in its log say how far each [`Webhook`] has acknowledged.
//!
//! The [`incidents`] are the cluster's history for people, and [`messages`] tell them of it.
#![forbid(unsafe_code)]

mod backlog;
mod backlog_file;
pub mod incidents;
pub mod messages;
mod record;
mod webhook;

pub use backlog::{Backlog, Records};
pub use backlog_file::{read_backlog, write_backlog};
pub use record::{Fact, Placement, Record};
pub use webhook::{Webhook, WebhookError};
