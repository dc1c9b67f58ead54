//! Says whether the cluster is safe, and whether a member may stop. Both rest on the *condition* that each member
//! reports of itself. Rule 76: a member whose condition is unknown counts as having nothing, so that a wiped one never
//! looks complete.

mod assessment;
mod clocks;
mod condition;
mod stop_check;
#[cfg(test)]
mod tests;
mod witness;

pub use assessment::{complete, with_litefs};
pub use condition::{Clock, Condition, Conditions, MemberHealth, NoCondition};
pub use stop_check::check_stop;
