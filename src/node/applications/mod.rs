//! The node's part in running applications.
//!
//! A guard reports to the node on its machine ([`guards`]), which passes the report to the leader ([`leader`]).
//! Operators' requests take the same way ([`service`]). [`tunnels`] carry the connections of clients to the machine
//! that runs the application, and [`leadership`] moves Raft's leader there. [`machines`] asks the members for
//! their logs. An [`exec`] and a [`restart`] go to the active machine. [`reverting`] ends the operations whose commands
//! have died.

mod commit_wait;
mod exec;
mod guards;
mod journal;
mod leader;
mod leadership;
mod log_file;
mod log_limits;
mod machines;
mod messages;
mod restart;
mod reverting;
mod service;
mod spare_connections;
mod status;
mod tunnels;
mod write_behind;

pub use log_file::{DEV_APPLICATIONS_VARIABLE, LogFile};
pub use machines::LogCall;
pub use messages::{APPLICATIONS_METHOD, OperateCall};
pub use restart::RestartCall;
pub use service::ApplicationService;
