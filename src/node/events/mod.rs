//! Events: from the log into the backlog ([`recorder`]), from there to a client ([`subscription`]) and to the
//! [`webhooks`]. With LiteFS as the engine the log has no transactions, and the node looks for changes ([`polling`]).

mod polling;
mod recorder;
mod shared_cursors;
mod source;
mod subscription;
mod webhooks;

pub use recorder::Recorder;
pub use source::EventSource;
pub use subscription::subscribe;
pub use webhooks::Webhooks;
