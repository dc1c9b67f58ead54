//! The members' health. The scheduler of the applications, the choice of a leader, the backup's time, `status`, `can-stop`
//! and the web page all rest on the one [`HealthView`].
//!
//! [`own`] measures this node and its backup [`targets`], collects its problems ([`inspection`]), and answers the others. [`exchange`] follows their health,
//! which they send when it changes, and [`comparison`] compares their data with this node's. [`handover`] moves the
//! leadership off a faulty [`disk`], and [`reader`] lets the API answer meanwhile, so that one hung disk does not stall
//! the cluster (Rule 78, route-around). `safety` derives the verdicts.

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
mod room;
mod targets;
mod traffic;
mod view;

pub use comparison::PositionsCall;
pub use container::{ContainerProblems, application_problem, is_application_problem};
pub use exchange::{HealthExchange, connection_change};
pub use handover::Handover;
pub use messages::HealthCall;
pub use own::OwnHealth;
pub use reader::StateReader;
pub use reports::{ReportCall, collect_reports, own_report};
pub use view::HealthView;
