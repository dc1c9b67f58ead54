//! The messages that notify a person of incidents.
//!
//! The [`MessageScheduler`] decides which [`Topic`]s are due for a receiver, [`Message`] puts them into words, and
//! [`deliver`] sends them: as an HTTP request in one of the `formats`, or as a mail to a `command`.

mod command;
mod delivery;
mod first_report;
mod formats;
mod heartbeat;
mod message;
mod schedule;
mod series;
#[cfg(test)]
mod tests;
mod topic;

pub use delivery::{DeliveryError, call_heartbeat, deliver, read_url};
pub use message::Message;
pub use schedule::{MessageReceiver, MessageScheduler};
pub use topic::Topic;
