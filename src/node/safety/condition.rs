//! What the members report of themselves, as the input for judging the cluster's safety.
//!
//! Each node measures its own [`Condition`] and sends it to the others. [`MemberHealth`] adds what the receiver has
//! observed, and [`ClusterHealth`] has that for all members. A member is *ready* if the cluster can rely on its vote and
//! its databases, and *fit* if its disk has no fault either. The methods `describe_*` return sentences for the
//! operator.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use litefs_py_base::applications::GuardFindings;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{
    BlockStatus, DataDifference, DiskCondition, SafetyProblem, UpgradeStage, WitnessStatus,
};
use litefs_py_base::report::size;
use litefs_py_mesh::CallError;

/// The state of one member, as it has measured that itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Condition {
    /// Why the cluster cannot rely on its vote or its databases.
    pub not_ready: Option<String>,
    /// How much content of large files it has and lacks. That is counted after `not_ready` is determined, so the count
    /// of a ready member is current.
    pub blocks: BlockStatus,
    /// The number of files whose newest content it has failed to commit to a quorum.
    pub unpublished_files: usize,
    /// What the guards, which supervise the applications on its machine, have found out, by application.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub guards: BTreeMap<String, GuardFindings>,
    /// The problems that its parts report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<SafetyProblem>,
    /// Set while its machine has its turn in a rolling upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStage>,
    /// Its view of the witness, the third voter of a cluster of two nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<WitnessStatus>,
    /// The members to which it has no connection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
    /// The differences that it has found between its data and that of other members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_differences: Vec<DataDifference>,
    /// Why it could not continue the backup as the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_obstacle: Option<String>,
}

impl Condition {
    pub fn describe_missing(&self, name: &str) -> String {
        let BlockStatus { missing_bytes, bytes, .. } = self.blocks;
        format!("{name} lacks {} of {} in large files", size(missing_bytes), size(bytes))
    }

    pub fn describe_backup_obstacle(&self, name: &str) -> Option<String> {
        Some(format!("{name} could not continue the backup: {}", self.backup_obstacle.as_ref()?))
    }

    pub fn describe_unpublished(&self, name: &str) -> Option<String> {
        (self.unpublished_files > 0).then(|| {
            format!("only {name} has the newest content of some files; its status names them")
        })
    }
}

/// Why a member's condition is unknown. The text follows the member's name.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
pub enum UnknownBecause {
    #[error("it cannot be reached")]
    Unreachable,
    #[error("it has not reported its condition")]
    NoAnswer,
    #[error("it cannot report its condition: {0}")]
    Failed(String),
}

impl UnknownBecause {
    pub fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(format!("{error}"))
    }
}

impl From<CallError> for UnknownBecause {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Malformed { why, .. } => Self::Failed(why),
            _ => Self::NoAnswer,
        }
    }
}

/// The clock of another machine. Setting this machine's clock does not affect it.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    unix_ms: i64,
    read: Instant,
}

impl Clock {
    /// A clock that shows this time now.
    pub fn at(unix_ms: i64) -> Self {
        Self { unix_ms, read: Instant::now() }
    }

    /// How far it is ahead of this machine's clock.
    pub fn ahead_ms(self) -> i64 {
        let now_ms = self.unix_ms.saturating_add(self.read.elapsed().as_millis() as i64);
        now_ms.saturating_sub(signed_unix_ms())
    }
}

/// What this node knows of a member. Its disk and its clock may be known although its condition is not.
#[derive(Debug, Clone)]
pub struct MemberHealth {
    pub condition: Result<Condition, UnknownBecause>,
    pub disk: Option<DiskCondition>,
    pub round_trip: Option<Duration>,
    pub clock: Option<Clock>,
    /// The clock of a witness that votes, as the member knows it.
    pub witness_clock: Option<Clock>,
}

impl MemberHealth {
    pub fn unknown(why: UnknownBecause) -> Self {
        Self { condition: Err(why), disk: None, round_trip: None, clock: None, witness_clock: None }
    }
}

/// The health of all members, by their names.
#[derive(Debug, Clone, Default)]
pub struct ClusterHealth(pub BTreeMap<String, MemberHealth>);

impl ClusterHealth {
    /// Returns a member's condition, or why that is unknown.
    pub fn get(&self, name: &str) -> Result<&Condition, &UnknownBecause> {
        self.0.get(name).map_or(Err(&UnknownBecause::NoAnswer), |health| health.condition.as_ref())
    }

    /// The conditions that are known.
    pub fn all(&self) -> impl Iterator<Item = &Condition> {
        self.0.values().filter_map(|health| health.condition.as_ref().ok())
    }

    pub fn disk(&self, name: &str) -> Option<&DiskCondition> {
        self.0.get(name)?.disk.as_ref()
    }

    pub fn describe_unfit(&self, name: &str) -> Option<String> {
        Some(format!("{name} is unfit: {}", self.disk(name)?.fault.as_ref()?))
    }

    /// Returns a sentence if one of the two members has no connection to the other.
    pub fn describe_missing_link(&self, one: &str, other: &str) -> Option<String> {
        let misses = |from: &str, to: &str| {
            let is_missing = self.get(from).ok()?.unreachable.iter().any(|name| name == to);
            is_missing.then(|| format!("{from} cannot reach {to}"))
        };
        misses(one, other).or_else(|| misses(other, one))
    }

    /// The condition of a member on which the cluster can rely, or else a sentence that says why it cannot.
    pub fn ready(&self, name: &str) -> Result<&Condition, String> {
        match self.get(name) {
            Ok(Condition { not_ready: Some(why), .. }) => {
                Err(format!("{name} is not ready: {why}"))
            }
            Ok(condition) => Ok(condition),
            Err(why) => Err(format!("{name}: {why}")),
        }
    }

    /// Like [`Self::ready`], for a member that has to take over the work of another. Its disk must have no fault
    /// either, or the other's stop would end all writes.
    pub fn fit(&self, name: &str) -> Result<&Condition, String> {
        self.describe_unfit(name).map_or_else(|| self.ready(name), Err)
    }

    /// The members that are being upgraded, and how far each is.
    pub fn upgrades(&self) -> BTreeMap<String, UpgradeStage> {
        let stages = self.0.keys().map(|name| Some((name.clone(), self.get(name).ok()?.upgrade?)));
        stages.flatten().collect()
    }

    /// The largest value that any member reports for one figure of its large files.
    pub fn max_block_figure(&self, figure: impl Fn(&BlockStatus) -> u64) -> u64 {
        self.all().map(|condition| figure(&condition.blocks)).max().unwrap_or(0)
    }
}
