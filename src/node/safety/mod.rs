//! Decides whether the cluster is safe, and whether a member may stop. These are pure functions of this node's status
//! and of the *condition* that each member reports of itself.
//!
//! [`condition`] has the types of those reports. [`assessment`] lists the cluster's problems for the status, and
//! [`stop_check`] answers `litefs-py member can-stop`. [`witness`] adds to both for a cluster of two nodes and a
//! witness.
//!
//! # Rules
//!
//! - **A member has only what it has reported.** It counts as having only those blocks of large files that it has seen
//!   on its disk, and has reported over its present connection. A lost block that no file uses is not counted as
//!   missing. Before a machine may go, all members catch up with the log and report again. Without it, a node that was
//!   just wiped looks complete, and the operator wipes the next copy.

mod applications;
mod assessment;
mod condition;
mod stop_check;
#[cfg(test)]
mod tests;
mod witness;

pub use assessment::{adapt_for_litefs, add_member_reports};
pub use condition::{Clock, ClusterHealth, Condition, MemberHealth, UnknownBecause};
pub use stop_check::check_stop;
