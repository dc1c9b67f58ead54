//! Says whether the cluster is safe, and whether a member may stop. Both rest on the *condition* that each member
//! reports of itself. Rule 76: a member whose condition is unknown counts as having nothing.

mod assessment;
mod condition;
mod stop_check;
mod survey;
#[cfg(test)]
mod tests;
mod witness;

pub use survey::{ConditionCall, Survey};
