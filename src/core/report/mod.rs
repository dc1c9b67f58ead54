//! What a node reports: the answers of the HTTP API as plain data. The command line reads the same
//! types back.

pub mod actions;
pub mod applications;
pub mod backup;
pub mod check;
pub mod database;
pub mod doctor;
pub mod events;
pub mod history;
pub mod members;
pub mod metrics;
pub mod nodes;
pub mod position_text;
pub mod restore;
pub mod safety;
mod size;
pub mod status;
pub mod transfer;

pub use size::size;
