//! The messages that tell a person of incidents. The [`Situation`] decides which are due, [`Message`] words them, and
//! [`deliver`] sends them.

mod delivery;
mod message;
mod schedule;

pub use delivery::{DeliveryError, call_heartbeat, deliver, read_url};
pub use message::Message;
pub use schedule::{Situation, with_told};
