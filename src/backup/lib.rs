//! Continuous backup of all databases to a directory or to S3, in Litestream's layout, and restores from it.
//!
//! The leader reads the pages of a database that have changed, and writes them to the [`Target`] as an LTX file
//! ([`upload`]). The files of a database form *lines*. A line is a directory with one whole copy and what followed it,
//! and one process writes it. The *catalog* in the target says which lines count ([`layout`]). A leader *claims* the
//! catalog before it writes, and from then on no earlier leader can change it. [`restore`] reads a line, and so does
//! Litestream. Daily, weekly, monthly and named states are copied out of the lines before those expire. A [`drill`]
//! restores everything, to prove that it can be done.
//!
//! Everything here blocks. The node gives it threads, and a [`Cluster`].
#![forbid(unsafe_code)]

mod clock;
mod cluster;
mod drill;
mod error;
mod layout;
mod restore;
mod scratch;
mod storage;
#[cfg(test)]
mod tests;
mod upload;

pub use clock::agreed_offset_ms;
pub use cluster::{BlockList, Cluster, Committed, Image, Pause, Version, Watch};
pub use drill::{BlockCheck, Findings, drill};
pub use error::{BackupError, Shortfall};
pub use layout::{Catalog, KeptState, Moment, read_block};
pub use litefs_py_logic::cluster::{Claim, Claims};
pub use restore::{JointPlan, Plan, TOLERANCE_MS, Wanted, download};
pub use scratch::check_room;
pub use storage::{Proxy, SharedDirectory, Target};
pub use upload::{HANDOVER_TIMEOUT, Progress, Uploader, check_target};
