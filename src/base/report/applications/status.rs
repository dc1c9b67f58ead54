//! What the API reports about an application that the cluster fails over.
//!
//! Each machine has a *guard*, a process that supervises the application. The Raft leader gives one guard the *grant*, the
//! right to run an *instance* of it. That machine is the *active* one, and those that could take over are *standbys*.
//! Each grant has a higher number, its *epoch*, than all earlier ones. An application can also run on every machine at
//! once. Each then has a grant, and the active one has the *floating address* for clients in addition.
//!
//! The machines run the application's *definition*: its options, files and images. An update, a rollback or a restore
//! makes a new [`Release`].
//!
//! The doc comments of these types are the text of the API's reference, so notes for developers are plain comments.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ApplicationOptions, GuardFindings};
use crate::report::releases::{OperationStatus, Release};

/// What an application is doing.
// The backlog of events stores this type, so new variants go to the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ApplicationState {
    /// The application should run, but it has no active machine.
    Waiting,
    /// The application has an active machine, but is not ready for clients yet.
    Starting,
    Running,
    /// Its instance is being stopped, for a move or because an operator asked for that.
    Stopping,
    /// An operator has stopped it.
    Stopped,
    /// It keeps failing on every machine. The cluster goes on trying.
    Failed,
}

impl ApplicationState {
    /// Its name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
        }
    }
}

/// An application, according to the Raft log of the node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationStatus {
    pub name: String,
    pub state: ApplicationState,
    /// The node of the active machine. Unless the application runs on every machine, only that node may write its directory.
    pub node: Option<String>,
    /// A number that grows each time a machine becomes the active one.
    pub epoch: Option<u64>,
    /// How often a machine has become the active one.
    pub grants: u64,
    /// The nodes on whose machines a guard runs, except standbys that clients cannot reach.
    pub guards: Vec<String>,
    /// The nodes whose machines could become the active one.
    pub standbys: Vec<String>,
    /// The highest version that has been started, if the guards state one.
    pub version: Option<String>,
    /// The reason for the last failure. It is cleared when the application has run for a minute.
    pub failure: Option<String>,
    pub options: ApplicationOptions,
    /// The TCP port for clients, at the floating address or on the active machine. Only a node whose own machine
    /// has a guard knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The index of the last log entry that changed the application.
    pub index: u64,
    /// The reachable nodes on whose machines its present definition has run steadily. Only `/cluster` has this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proven_on: Vec<String>,
    /// What the guards say, by the names of their nodes. Only `/cluster` has this.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub machines: BTreeMap<String, GuardFindings>,
    /// The newest release, without its software.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// The addition, update, rollback or restore that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationStatus>,
    // An update that replaced the program in place has failed. The data were restored, but the earlier release stays down.
    /// A release has failed, and the one before it has its data back. That is not started, because the failed program may
    /// still be at its path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_halted: bool,
    /// The instance of each machine, by the name of its node. Only an application that runs on every machine has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instances: Option<BTreeMap<String, InstanceStatus>>,
}

/// What one machine does for an application that runs on every machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InstanceStatus {
    pub state: ApplicationState,
    /// The epoch of the machine's grant, if it has one.
    pub epoch: Option<u64>,
    /// The instance still runs an earlier release than the present one.
    pub is_outdated: bool,
}

impl InstanceStatus {
    /// Whether the cluster is about to start, stop or replace the instance.
    pub fn is_changing(&self) -> bool {
        use ApplicationState::{Starting, Stopping, Waiting};
        self.is_outdated || matches!(self.state, Waiting | Starting | Stopping)
    }
}

impl ApplicationStatus {
    /// The instance of each machine. An application that runs on one machine at a time has at most one.
    pub fn all_instances(&self) -> BTreeMap<String, InstanceStatus> {
        let instance = InstanceStatus { state: self.state, epoch: self.epoch, is_outdated: false };
        let on_active_machine = || self.node.iter().map(|node| (node.clone(), instance)).collect();
        self.instances.clone().unwrap_or_else(on_active_machine)
    }

    /// The nodes on whose machines it serves clients.
    pub fn serving_nodes(&self) -> Vec<String> {
        let mut all = self.all_instances();
        all.retain(|_, instance| instance.state == ApplicationState::Running);
        all.into_keys().collect()
    }

    /// Whether no machine has a grant.
    pub fn has_stopped(&self) -> bool {
        self.all_instances().values().all(|instance| instance.epoch.is_none())
    }

    /// Whether the cluster is about to start, stop or replace an instance of an application that runs on every machine.
    pub fn has_changing_instance(&self) -> bool {
        self.instances.iter().flatten().any(|(_, instance)| instance.is_changing())
    }

    /// Tells the operator what to do about an application that [is halted](Self::is_halted): an update that replaced its
    /// program in place has failed, so the data were restored, but the earlier release could not be started again.
    pub fn advice_on_halt(&self) -> String {
        format!(
            "its data are back, but the failed code may still be at the same path; put the earlier code back and run litefs-py app start {0}, or correct it and run litefs-py app update {0}",
            self.name
        )
    }

    /// The findings of the active machine's guard.
    pub fn active_findings(&self) -> Option<&GuardFindings> {
        self.machines.get(self.node.as_ref()?)
    }

    /// The applications that have to run on the same machine as this one, according to any of its guards.
    pub fn colocated_applications(&self) -> BTreeSet<&String> {
        // `with` has the names that a guard was given with `--with`.
        self.machines.values().flat_map(|findings| &findings.with).collect()
    }
}
