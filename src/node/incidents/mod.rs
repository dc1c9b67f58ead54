//! Keeps the history of *incidents*, such as problems, failovers and restores, and notifies people of them.
//!
//! The history has to work without a quorum, so it is not in the Raft log. Each node has a copy, and the nodes merge
//! them. [`IncidentService`] records what this node sees and sends the history to the others, and [`Notifier`] sends
//! the notifications and the heartbeat. What counts as an incident, and when a message is due, is decided in the crate
//! `events`.

mod activity;
mod gossip;
mod notifier;
mod service;

pub use gossip::IncidentsCall;
pub use notifier::{Notifier, NotifyTestCall};
pub use service::IncidentService;
