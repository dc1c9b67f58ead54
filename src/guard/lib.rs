//! The guard, `litefs-py run`: it runs an application on this machine for as long as the cluster grants that.
//!
//! [`heartbeat`] reports to the node, and so gets and renews the grant. [`supervisor`] starts and stops the instance,
//! checks its [`health`] and holds the floating [`address`]. The instance runs below a [`watchdog`], a second process
//! that kills it if the guard dies or freezes. [`forwarder`] forwards the connections of clients to wherever the
//! instance runs.
//!
//! The [`payload`] is a command, some [`systemd`] units or a [`compose`] project, with the [`places`] where it keeps its
//! data. The [`inspector`] reports what a failover would lose. A [`definition`] describes an application for all machines.
//!
//! The guard decides nothing about data. The log refuses the writes of an instance that has lost its grant, whatever
//! the guard does (one-instance).
//!
//! It reaches its node through the trait [`Node`], which `cli` implements.

mod address;
mod binds;
mod cgroup;
mod clock;
mod compose;
pub mod definition;
mod error;
mod forwarder;
mod gaps;
mod health;
mod heartbeat;
mod inspector;
mod instance;
mod node;
mod payload;
mod places;
mod processes;
mod restarts;
mod run;
mod settings;
mod signals;
mod supervisor;
mod systemd;
pub mod tool;
mod watchdog;

pub use address::AddressSpec;
pub use compose::Model;
pub use error::GuardError;
pub use health::{Health, HealthUrl, Probe};
pub use instance::{clean_up, is_mounted};
pub use node::Node;
pub use payload::{Kind, Payload};
pub use places::{Choices, Place, belongs_to_the_machine, normalize};
pub use run::{check_address, run};
pub use settings::{Settings, Workload};
pub use systemd::{Unit, Units, is_permitted, systemctl};
pub use watchdog::run as run_watchdog;
