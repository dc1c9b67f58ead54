//! The guard, `litefs-py run`: it runs an application on this machine for as long as the cluster grants that.
//!
//! [`heartbeat`] reports to the node, and so gets and renews the grant. [`supervisor`] starts and stops the instance,
//! checks its [`health`] and holds the floating [`address`]. The instance runs below a [`watchdog`], a second process
//! that kills it if the guard dies or freezes. [`forwarder`] forwards the connections of clients to wherever the
//! instance runs.
//!
//! The guard decides nothing about data. The log refuses the writes of an instance that has lost its grant, whatever
//! the guard does (one-instance).
//!
//! It reaches its node through the trait [`Node`], which `cli` implements.

mod address;
mod clock;
mod error;
mod forwarder;
mod health;
mod heartbeat;
mod instance;
mod node;
mod processes;
mod restarts;
mod run;
mod settings;
mod signals;
mod supervisor;
mod unit;
mod watchdog;

pub use address::AddressSpec;
pub use error::GuardError;
pub use health::{Health, HealthUrl, Probe};
pub use instance::is_mounted;
pub use node::Node;
pub use run::run;
pub use settings::{Payload, Settings};
pub use unit::{Unit, is_permitted};
pub use watchdog::run as run_watchdog;
