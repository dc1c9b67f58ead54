//! What a member reports of itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use litefs_py_base::engine::{BlockStatus, UpgradeStage, WitnessStatus};
use litefs_py_base::report::size;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Condition {
    /// Why the cluster cannot rely on its vote or its databases.
    pub not_ready: Option<String>,
    /// They were counted after `not_ready` was determined, so a ready member has counted a current tree.
    pub blocks: BlockStatus,
    /// The number of files whose newest content it has failed to publish.
    pub unpublished_files: usize,
    /// What the guards on its machine warn of, as sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Its machine has claimed the turn to be upgraded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<WitnessStatus>,
}

impl Condition {
    pub fn describe_missing(&self, name: &str) -> String {
        let BlockStatus { missing_bytes, bytes, .. } = self.blocks;
        format!("{name} lacks {} of {} in large files", size(missing_bytes), size(bytes))
    }

    pub fn describe_unpublished(&self, name: &str) -> Option<String> {
        (self.unpublished_files > 0).then(|| {
            format!("only {name} has the newest content of some files; its status names them")
        })
    }
}

/// Why a member's condition is unknown. The text follows the member's name.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
pub enum NoCondition {
    #[error("it cannot be reached")]
    Unreachable,
    #[error("it runs an earlier version")]
    EarlierVersion,
    #[error("it has not reported its condition")]
    NoAnswer,
    #[error("it cannot report its condition: {0}")]
    Failed(String),
}

/// By the members' names.
#[derive(Debug, Clone, Default)]
pub struct Conditions(pub BTreeMap<String, Result<Condition, NoCondition>>);

impl Conditions {
    pub fn of(&self, name: &str) -> Result<&Condition, &NoCondition> {
        self.0.get(name).map_or(Err(&NoCondition::NoAnswer), Result::as_ref)
    }

    /// The condition of a member on which the cluster can rely, or else a sentence that says why it cannot.
    pub fn ready(&self, name: &str) -> Result<&Condition, String> {
        match self.of(name) {
            Ok(Condition { not_ready: Some(why), .. }) => {
                Err(format!("{name} is not ready: {why}"))
            }
            Ok(condition) => Ok(condition),
            Err(why) => Err(format!("{name}: {why}")),
        }
    }

    pub fn upgrades(&self) -> BTreeMap<String, UpgradeStage> {
        let stages =
            self.0.iter().map(|(name, one)| Some((name.clone(), one.as_ref().ok()?.upgrade?)));
        stages.flatten().collect()
    }

    /// The largest size that any member reports.
    pub fn most_bytes(&self, of: impl Fn(&BlockStatus) -> u64) -> u64 {
        self.0.values().flatten().map(|one| of(&one.blocks)).max().unwrap_or(0)
    }
}
