//! Keeps the history of incidents, and tells people of them.
//!
//! [`service`] notes what this node sees, [`exchange`] gives the history to the other nodes, and [`notifier`] sends the
//! messages and the heartbeat. The decisions are those of the crate `events`.

mod activity;
mod exchange;
mod notifier;
mod service;

pub use exchange::IncidentsCall;
pub use notifier::{Notifier, NotifyTestCall};
pub use service::IncidentService;
