//! The messages that tell a person of incidents. The [`Situation`] decides which are due, [`Message`] words them, and
//! [`deliver`] sends them.

mod answer;
mod command;
mod delivery;
mod formats;
mod message;
mod schedule;
#[cfg(test)]
mod tests;
mod topic;

pub use delivery::{DeliveryError, call_heartbeat, deliver, read_url};
pub use message::Message;
pub use schedule::{Addressee, Situation};
pub use topic::Topic;
