//! Measures this node's health, and follows that of the other members.
//!
//! The placement of applications, the choice of a leader, the backup's clock, `status`, `can-stop` and the web page all
//! rest on the one [`HealthView`]. The module `safety` derives the cluster's safety from it.
//!
//! - [`OwnHealth`] measures this node, and answers the others. It draws on [`disk`], [`capacity`], the backup's
//!   [`targets`], and the problems that [`inspection`] and [`container`] find.
//! - [`HealthExchange`] long-polls each other member with the [`messages`], and compares its data with this node's.
//! - [`Handover`] moves the leadership off a faulty disk, and [`StateReader`] lets the API answer while that disk
//!   hangs.
//! - [`reports`] fetches the details for `GET /nodes`.
//!
//! # Rules
//!
//! - **Work leaves a faulty machine only for a sound one.** Applications and the leadership leave a machine whose disk
//!   or mount has a lasting fault, but only for a machine that is known to have none. Without it, an application stays
//!   on a hung disk while two sound machines stand by, or circles through machines that are all slow.

mod capacity;
mod comparison;
mod container;
mod disk;
mod exchange;
mod handover;
mod inspection;
mod messages;
mod own;
mod reader;
mod reports;
mod sample;
mod targets;
mod traffic;
mod view;

pub use comparison::PositionsCall;
pub use container::{ContainerProblems, application_problem, is_application_problem};
pub use exchange::{HealthExchange, connection_change};
pub use handover::Handover;
pub use messages::{HealthCall, NodeInfoCall};
pub use own::OwnHealth;
pub use reader::StateReader;
pub use reports::{ReportCall, collect_reports, own_report};
pub use view::HealthView;
