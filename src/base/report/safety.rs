//! The API's verdicts on whether the cluster is safe, and on whether it can do without a member.
//!
//! - [`Safety`] sums up the cluster's problems, for `litefs-py status` and for monitoring.
//! - [`DataDifference`] is the finding that replicas do not have the same bytes, which is one of these problems.
//! - [`StopCheck`] answers whether a machine may be stopped, for example to be upgraded and rebooted.
//!
//! The doc comments of types with `JsonSchema` are the text of the API's reference.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::problem::{ProblemKind, SafetyLevel, SafetyProblem};
use crate::DatabaseName;

/// Whether the data and the applications would survive the loss of any one machine, and are backed up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Safety {
    /// The worst level among the problems, or `safe` if there are none.
    pub level: SafetyLevel,
    /// The worst problems come first.
    pub problems: Vec<SafetyProblem>,
}

impl Safety {
    /// Sorts the problems, the worst first and unplanned before planned ones, and takes the level from the first.
    pub fn new(mut problems: Vec<SafetyProblem>) -> Self {
        problems.sort_by_key(|problem| (Reverse(problem.level), problem.is_planned));
        Self { level: problems.first().map_or(SafetyLevel::Safe, |worst| worst.level), problems }
    }
}

/// Two nodes have different data, or the files of one node differ from its own log. That does not heal by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataDifference {
    /// The names of the two nodes, sorted, or the name of the one node.
    pub nodes: Vec<String>,
    /// The first 100 databases that differ. The list is empty if they are not known.
    pub databases: Vec<DatabaseName>,
    /// The one of the two that has halted, to keep its data.
    // A node halts if its Raft log contradicts the leader's, so that its committed transactions are not overwritten.
    pub halted: Option<String>,
}

impl DataDifference {
    /// Makes a difference that names at most 100 of these databases.
    pub fn new(mut nodes: Vec<String>, mut databases: Vec<DatabaseName>) -> Self {
        const DATABASES_MAX: usize = 100;
        nodes.sort();
        databases.truncate(DATABASES_MAX);
        Self { nodes, databases, halted: None }
    }

    /// Describes the difference for the operator, with advice that depends on how many nodes it concerns.
    pub fn problem(&self) -> SafetyProblem {
        let nodes = self.nodes.join(" and ");
        let summary = if self.nodes.len() == 1 {
            format!("{nodes} has other data than its log says")
        } else {
            format!("{nodes} have different data")
        };
        let new_problem = |text| SafetyProblem::new(ProblemKind::DataDiffers, &nodes, text);
        if let Some(node) = &self.halted {
            let text =
                format!("{summary}, and {node} has halted to keep its committed transactions");
            return new_problem(text).with_next_step("its log says how to continue");
        }
        // The tree is the internal database that stores the mount's ordinary files.
        let names = self.databases.iter();
        let names: Vec<_> = names
            .map(|name| if name.is_tree() { "the ordinary files" } else { name.as_str() })
            .collect();
        let problem = new_problem(if names.is_empty() {
            summary
        } else {
            format!("{summary} in {}", names.join(", "))
        });
        // The default advice of `DataDiffers` is the one for two nodes.
        if self.nodes.len() > 1 {
            return problem;
        }
        problem.with_next_step(
            "save its copy (litefs-py export --stale), and if other nodes have the rest, stop it, empty its data \
             directory and start it again",
        )
    }
}

impl std::fmt::Display for DataDifference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.problem().fmt(f)
    }
}

/// Whether a member's machine may go now.
// "Go" means to be stopped or rebooted, without endangering the quorum or an application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StopCheck {
    pub can_stop: bool,
    /// Why it may not.
    pub reasons: Vec<String>,
    /// The cluster has too few members to do without this one, so waiting does not help.
    pub needs_more_members: bool,
    /// The members whose machines `litefs-py upgrade` is working on.
    #[serde(default)]
    pub upgrades: BTreeMap<String, UpgradeStage>,
    /// The members that have not reported their condition.
    #[serde(default)]
    pub unknown: Vec<String>,
    /// All problems of the cluster, also those that are no reason against the stop.
    #[serde(default)]
    pub problems: Vec<SafetyProblem>,
}

/// How far the upgrade of a machine is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UpgradeStage {
    /// The machine has asked for its turn, and has changed nothing yet.
    Asking,
    Running,
    Rebooting,
    Failed,
}

impl UpgradeStage {
    /// Says why another machine has to wait while `member` is at this stage.
    pub fn describe(self, member: &str) -> String {
        match self {
            Self::Asking | Self::Running | Self::Rebooting => format!("{member} is being upgraded"),
            Self::Failed => format!(
                "the upgrade of {member} has failed; repeat litefs-py upgrade there, or end it with --finish"
            ),
        }
    }
}
