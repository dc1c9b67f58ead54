//! What a node reports: the answers of the HTTP API as plain data. The command line reads the same
//! types back.

pub(crate) mod actions;
pub mod applications;
pub(crate) mod backup;
pub(crate) mod check;
mod command_error;
pub(crate) mod database;
pub mod doctor;
pub(crate) mod events;
pub mod history;
pub(crate) mod incident;
pub mod members;
pub(crate) mod metrics;
pub mod nodes;
pub mod position_text;
pub(crate) mod problem;
pub mod releases;
pub mod restore;
pub(crate) mod safety;
mod size;
pub(crate) mod status;
pub mod transfer;

pub use command_error::CommandError;
pub use size::size;
