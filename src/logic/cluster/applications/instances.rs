//! The instances of an application that runs on every machine, and the entries of the log that change them.
//!
//! Each machine has a grant of its own, with an epoch and a lease. No grant keeps another node from writing, but a node
//! whose grant has expired is fenced until its guard reports that the instance is gone.
//!
//! One instance is the *active* one. It has the floating address, and the services that run once. It stays so until its
//! grant ends, so the lease that keeps one instance from outliving its grant also keeps two from being active.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::{Application, Applications, Goal, Grant};
use litefs_py_base::applications::{ApplicationState, InstanceStatus};
use litefs_py_base::releases::{Release, ReleaseKind, ReleaseOutcome};
use litefs_py_base::{NodeId, TransactionId};

/// What the cluster wants of one instance, besides the goal of its application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InstanceGoal {
    Run,
    /// It has to answer its open requests, and release its grant.
    Stop,
    /// Its release was taken back during its trial, so it has to release its grant without getting a client.
    Reject,
}

/// The application on one machine, for as long as that has a grant.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Instance {
    pub grant: Grant,
    /// The id of its definition. A guard of `litefs-py run` has none.
    pub definition: Option<String>,
    pub goal: InstanceGoal,
}

/// The instances of one application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Instances {
    pub by_node: BTreeMap<NodeId, Instance>,
    pub active: Option<NodeId>,
    /// The node whose turn it is to replace its instance by one of the present definition.
    pub turn: Option<NodeId>,
    /// The number of the last release of which an instance has been ready.
    pub(super) proven_release: u64,
}

/// A change that concerns the instance of one node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InstanceStep {
    /// Lets the node start an instance, which writes from this transaction on.
    Grant {
        first: TransactionId,
        definition: Option<String>,
        is_active: bool,
    },
    /// The guard has stopped its instance, and starts one of this definition under the same grant.
    Redefine(Option<String>),
    /// The instance serves clients. It proves this release, which is 0 for an outdated instance.
    Ready {
        release: u64,
    },
    Unready,
    Activate,
    Stop,
    /// The instance's processes and the floating address are gone.
    Release {
        failure: Option<String>,
    },
    /// The guard has not renewed its grant. Its instance may still exist.
    Expire,
    BeginTurn,
    EndTurn,
}

impl Instances {
    /// The nodes whose instances serve clients, and are not told to stop.
    pub fn ready(&self) -> impl Iterator<Item = NodeId> {
        let is_ready = |one: &Instance| one.grant.is_ready && one.goal == InstanceGoal::Run;
        self.by_node.iter().filter(move |(_, one)| is_ready(one)).map(|(node, _)| *node)
    }

    fn change(&mut self, node: NodeId, change: impl FnOnce(&mut Instance)) {
        self.by_node.get_mut(&node).map(change);
    }

    fn remove(&mut self, node: NodeId) {
        self.by_node.remove(&node);
        self.active.take_if(|active| *active == node);
    }
}

impl Application {
    /// Applies the entry `index`. It does nothing unless the application runs on every machine.
    pub(super) fn take_instance_step(&mut self, node: NodeId, step: &InstanceStep, index: u64) {
        let Some(mut instances) = self.instances.take() else { return };
        let mut activates = false;
        match step {
            InstanceStep::Grant { first, definition, is_active } => {
                let grant = Grant { node, epoch: index, is_ready: false, is_pinned: false };
                let definition = definition.clone();
                instances
                    .by_node
                    .insert(node, Instance { grant, definition, goal: InstanceGoal::Run });
                self.admit(*first);
                activates = *is_active;
            }
            InstanceStep::Redefine(definition) => {
                instances.change(node, |one| {
                    one.definition.clone_from(definition);
                    one.grant.is_ready = false;
                });
                self.note_version_of(node);
            }
            InstanceStep::Ready { release } => {
                instances.change(node, |one| one.grant.is_ready = true);
                instances.proven_release = instances.proven_release.max(*release);
            }
            InstanceStep::Unready => instances.change(node, |one| one.grant.is_ready = false),
            InstanceStep::Activate => activates = true,
            InstanceStep::Stop => instances.change(node, |one| one.goal = InstanceGoal::Stop),
            InstanceStep::Release { failure } => {
                instances.remove(node);
                if let Some(why) = failure {
                    self.note_failure(node, why);
                }
            }
            InstanceStep::Expire => {
                instances.remove(node);
                self.fence(node);
            }
            InstanceStep::BeginTurn => instances.turn = Some(node),
            InstanceStep::EndTurn => instances.turn = None,
        }
        if activates {
            let is_pinned = self.end_move_on(node);
            instances.change(node, |one| one.grant.is_pinned = is_pinned);
            instances.active = Some(node);
        }
        self.instances = Some(instances);
    }

    /// The instance of this node, if the application runs on every machine.
    pub fn instance_on(&self, node: NodeId) -> Option<&Instance> {
        self.instances.as_ref()?.by_node.get(&node)
    }
}

impl Applications {
    /// Whether this is the definition that all instances are meant to have.
    pub(super) fn is_present_definition(&self, name: &str, definition: Option<&String>) -> bool {
        let release = self.history(name).and_then(|history| history.in_effect());
        release.and_then(|it| it.definition.as_ref()).is_none_or(|it| Some(it) == definition)
    }

    /// The release in effect, if no instance of it has been ready yet. Only one may start then, and runs its release command.
    pub(super) fn unproven_release(&self, name: &str) -> Option<&Release> {
        let proven = self.get(name)?.instances.as_ref()?.proven_release;
        let release = self.history(name)?.in_effect()?;
        (release.outcome != ReleaseOutcome::Passed && release.number > proven).then_some(release)
    }

    /// Whether the next instance has to run the release command first. A rollback runs none, because the command of an
    /// earlier release may refuse the schema of a later one.
    pub(super) fn awaits_release_command(&self, name: &str) -> bool {
        self.unproven_release(name).is_some_and(|release| release.kind != ReleaseKind::Rollback)
    }

    /// What each machine does for an application. Returns `None` unless that runs on every machine.
    pub fn instance_statuses(&self, name: &str) -> Option<BTreeMap<NodeId, InstanceStatus>> {
        let application = self.get(name)?;
        let instances = application.instances.as_ref()?;
        let status = |node: &NodeId| {
            let instance = instances.by_node.get(node);
            let state = match instance {
                Some(_) if application.is_ending_on(*node) => ApplicationState::Stopping,
                Some(one) if one.grant.is_ready => ApplicationState::Running,
                _ if application.goal != Goal::Run => ApplicationState::Stopped,
                _ if application.failures_on(*node) > 0 => ApplicationState::Failed,
                Some(_) => ApplicationState::Starting,
                None if self.drained().contains(node) => ApplicationState::Stopped,
                None => ApplicationState::Waiting,
            };
            let is_outdated = instance
                .is_some_and(|one| !self.is_present_definition(name, one.definition.as_ref()));
            (
                *node,
                InstanceStatus { state, epoch: instance.map(|one| one.grant.epoch), is_outdated },
            )
        };
        let nodes =
            application.guards.keys().chain(instances.by_node.keys()).chain(&instances.turn);
        Some(nodes.map(status).collect())
    }

    /// The instances of all applications that run on every machine.
    pub(in crate::cluster) fn all_instances(&self) -> BTreeMap<&String, &Instances> {
        self.all().filter_map(|(name, one)| Some((name, one.instances.as_ref()?))).collect()
    }

    pub(in crate::cluster) fn set_instances(&mut self, mut all: BTreeMap<String, Instances>) {
        for (name, application) in &mut self.by_name {
            application.instances = all.remove(name);
        }
    }
}
