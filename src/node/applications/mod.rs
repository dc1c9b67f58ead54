//! The node's part in running applications, and in failing them over to another machine.
//!
//! Each machine has a *guard* for each application, which is a separate process that supervises it. A guard may run an
//! *instance* of the application only while its node has a *grant* from the Raft leader. The *epoch* is the number of a
//! grant, and is higher for each later one.
//!
//! - [`ApplicationService`] is the entry point for the HTTP API and for other nodes.
//! - [`guards`] takes the reports of this machine's guards, and prepares an application's directory for a new epoch.
//! - [`coordinator`] passes reports and operators' requests to the leader, and decides them if this node leads.
//! - [`tunnels`] carries the connections of clients to the machine that runs the application.
//! - [`write_behind`] lets an application's writes return early, while its replies to clients wait for a quorum.
//! - [`leadership`] moves the Raft leader to the machine whose application writes most.
//! - [`logs`], [`exec`] and [`restart`] serve the subcommands of `litefs-py app` with those names.
//! - [`reverting`] undoes an update or a restore whose command has died.

mod commit_wait_meter;
mod coordinator;
mod describe;
mod exec;
mod guards;
mod leadership;
mod log_file;
mod logs;
mod messages;
mod restart;
mod reverting;
mod service;
mod spare_connections;
mod tunnels;
mod write_behind;

pub use log_file::{DEV_APPLICATIONS_VARIABLE, LogFile};
pub use logs::LogCall;
pub use messages::{APPLICATIONS_METHOD, OperateCall};
pub use restart::RestartCall;
pub use service::ApplicationService;
