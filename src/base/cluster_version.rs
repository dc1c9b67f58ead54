//! The cluster's version, which says what its members may write and ask of each other.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The version of a cluster. The leader raises it when all members run a release that knows the next one.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of a Raft log in which no entry has raised it. Such a cluster keeps some of its state in files
    /// beside the log.
    pub const V4: Self = Self(4);
    /// The version of release 0.5.0.
    pub const V5: Self = Self(5);
    /// The version of release 0.6.0, in which an update or a rollback of an application names the state that it has
    /// saved.
    pub const V6: Self = Self(6);

    /// The newest version that this program knows.
    pub const NEWEST: Self = Self::V6;
    /// This program shares a cluster only with releases that know at least this version.
    pub const OLDEST: Self = Self::V5;

    /// Checks that a cluster of this version has a feature, such as "litefs-py app rollback".
    pub fn require(self, needed: Self, feature: &str) -> Result<(), UpgradeUnfinished> {
        if self >= needed { Ok(()) } else { Err(UpgradeUnfinished { feature: feature.to_owned() }) }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V4
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A feature was refused, because the cluster's version has not been raised yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "{feature} needs all machines upgraded: finish the upgrade; litefs-py status shows what it waits for"
)]
pub struct UpgradeUnfinished {
    pub feature: String,
}
