//! The requests and answers of a node's HTTP API, as plain data. The command line reads the same types back.
//!
//! `status` describes a node and its cluster, and `safety` and `problem` say what endangers it. [`applications`] and
//! [`releases`] cover the applications that fail over. Each other module belongs to one endpoint. The doc comments of
//! types with `JsonSchema` are the text of the API's reference, so notes for developers on them are plain comments.

pub(crate) mod actions;
pub mod applications;
pub(crate) mod backup;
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
