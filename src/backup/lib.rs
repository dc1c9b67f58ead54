//! Backs up all databases continuously to a directory or to S3, in Litestream's layout, and reads them back.
//!
//! A [`Target`] is one such directory or bucket. The Raft leader runs an [`Uploader`] for each, which writes the
//! changed pages of each database as LTX files ([`upload`]). The cluster's ordinary files are in one more database, the
//! *tree*, except for the content of large files, which is in separate *blocks*. The target has these parts
//! ([`layout`]):
//!
//! - A *line* is a directory with one full copy of a database, and the changes that followed it. Litestream can restore
//!   it too.
//! - The [`Catalog`] lists the valid lines. A leader *claims* it before it writes, and then no earlier leader can
//!   change it.
//! - A [`Moment`] is a restore point: the positions of all databases at one entry of the Raft log.
//! - A [`KeptState`] is a daily, weekly, monthly or named moment, which is copied out of the lines before those expire.
//!
//! A [`Plan`] lists the files that give one state of a database, a [`JointPlan`] does so for several, and [`download`]
//! applies them. A [`drill()`] is a test restore. Everything here blocks. The node provides threads, and implements
//! [`Cluster`].
#![forbid(unsafe_code)]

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

pub use cluster::{
    BlockList, ChangeTracker, Cluster, CommittedVersions, DatabaseVersion, PauseGuard,
    ReadTransaction, agreed_offset_ms,
};
pub use drill::{DrillFindings, DrillOptions, drill};
pub use error::{BackupError, Shortfall};
pub use layout::{Catalog, KeptState, Moment, read_block};
pub use litefs_py_logic::cluster::{BackupClaim, BackupClaims};
pub use restore::{JointPlan, Plan, TOLERANCE_MS, Wanted, download};
pub use scratch::check_room;
pub use storage::{Proxy, SharedDirectory, Target};
pub use upload::{HANDOVER_TIMEOUT, UploadProgress, Uploader, check_target};
