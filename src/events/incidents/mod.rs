//! The cluster's history of *incidents*: problems with their start and end, stops of members, failovers and releases.
//! Nothing here does I/O or reads a clock.
//!
//! A node without a quorum has to record incidents too, so they are not in the Raft log. Each node has an
//! [`IncidentList`], and lists that are merged in any order end up equal. The [`ProblemObserver`] turns the problems in
//! the node's status into incidents, and the [`InstanceTracker`] does the same for the changes of applications.
//! [`planned`] says which problems follow from planned or ordinary work. Those become no incidents.

mod apply_context;
mod instances;
mod list;
mod observer;
mod outages;
pub mod planned;
mod planned_budget;
mod planned_stops;
mod prelude;
#[cfg(test)]
pub mod testing;

pub use apply_context::ApplyContext;
pub use instances::InstanceTracker;
pub use list::{DeliveryState, IncidentEntry, IncidentList, one_line};
pub use observer::{ProblemObserver, ReportingScope};
pub use outages::end_outages;
pub(crate) use prelude::is_prelude;

/// The names in a problem's subject. That of a problem between members lists them as "n1 and n2".
fn members_in(subject: &str) -> impl Iterator<Item = &str> {
    subject.split(" and ")
}

/// The time between two moments, in either order. The clocks of two nodes may differ, and a clock may be set back, so a
/// moment in the future must not make anything wait until then.
pub fn distance_ms(one_ms: i64, other_ms: i64) -> i64 {
    one_ms.saturating_sub(other_ms).saturating_abs()
}
