//! The node's events. [`recorder`] copies them from the log into the backlog, which [`subscription`] and [`webhooks`]
//! read. With LiteFS as the engine the log has no transactions, so [`polling`] looks for changes.
//! [`incidents`] follows the history.

mod incidents;
mod polling;
mod recorder;
mod source;
mod subscription;
mod webhooks;

pub use recorder::{ApplicationsChange, Recorder};
pub use source::{EventSource, EventsCall};
pub use subscription::subscribe;
pub use webhooks::Webhooks;
