//! The replicated state of an application that runs on every machine, and the log entries that change it.
//!
//! An *instance* is the application's processes on one machine. The *guard*, which supervises them there, may run them
//! only while it has a [`Grant`] from the leader, and has to keep renewing that. Here each machine has a grant of its
//! own, and all of them may write. But a node whose grant has expired is *fenced*: its writes are refused until its
//! guard reports that the instance is gone.
//!
//! One instance is the *active* one. It has the floating IP address, and the services that run only once. It stays
//! active until its grant ends, so the lease that keeps an instance from outliving its grant also keeps two from being
//! active.
//!
//! A *definition* describes what the machines run, and a *release* is one change of it. A release may have a *release
//! command*, such as a migration, which only its first instance runs. The leader's scheduler proposes each
//! [`InstanceStep`], and every node applies it here.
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
    /// The instance has to answer its open requests, and release its grant.
    Stop,
    /// The instance's definition has been replaced for all machines at once, as when a release fails its first check.
    /// It has to release its grant without getting another client.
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
    /// The node of the active instance.
    pub active: Option<NodeId>,
    /// The node that is replacing its instance by one of the present definition. One node does so at a time.
    pub turn: Option<NodeId>,
    /// The number of the last release of which an instance has been ready.
    pub(super) proven_release: u64,
}

/// A change that concerns the instance of one node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InstanceStep {
    /// Lets the node start an instance, whose writes are accepted from the transaction `first` on.
    Grant { first: TransactionId, definition: Option<String>, is_active: bool },
    /// The guard has stopped its instance, and starts one of this definition under the same grant.
    Redefine(Option<String>),
    /// The instance serves clients. That shows that the release with this number works. It is 0 if the instance is
    /// outdated, or the release needs no such proof.
    Ready { release: u64 },
    /// The instance no longer passes its check.
    Unready,
    /// The instance becomes the active one.
    Activate,
    /// The instance has to stop.
    Stop,
    /// The instance's processes and the floating address are gone.
    Release { failure: Option<String> },
    /// The guard has not renewed its grant. Its instance may still exist.
    Expire,
    /// The node may replace its outdated instance.
    BeginTurn,
    /// The node has finished or given up that replacement.
    EndTurn,
}

impl Instances {
    /// Returns the nodes whose instances serve clients, and have not been told to stop.
    pub fn ready(&self) -> impl Iterator<Item = NodeId> {
        let is_ready =
            |instance: &Instance| instance.grant.is_ready && instance.goal == InstanceGoal::Run;
        self.by_node.iter().filter(move |(_, instance)| is_ready(instance)).map(|(node, _)| *node)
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
    /// Applies the log entry `index`. It does nothing unless the application runs on every machine.
    pub(super) fn apply_instance_step(&mut self, node: NodeId, step: &InstanceStep, index: u64) {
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
                instances.change(node, |instance| {
                    instance.definition.clone_from(definition);
                    instance.grant.is_ready = false;
                });
                self.note_version_of(node);
            }
            InstanceStep::Ready { release } => {
                instances.change(node, |instance| instance.grant.is_ready = true);
                instances.proven_release = instances.proven_release.max(*release);
            }
            InstanceStep::Unready => {
                instances.change(node, |instance| instance.grant.is_ready = false);
            }
            InstanceStep::Activate => activates = true,
            InstanceStep::Stop => {
                instances.change(node, |instance| instance.goal = InstanceGoal::Stop);
            }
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
            instances.change(node, |instance| instance.grant.is_pinned = is_pinned);
            instances.active = Some(node);
        }
        self.instances = Some(instances);
    }

    /// Returns the instance of this node, if the application runs on every machine.
    pub fn instance_on(&self, node: NodeId) -> Option<&Instance> {
        self.instances.as_ref()?.by_node.get(&node)
    }
}

impl Applications {
    /// Whether this is the definition that all instances are meant to have. Any is, unless a release has named one.
    pub(super) fn is_present_definition(&self, name: &str, definition: Option<&String>) -> bool {
        let release = self.history(name).and_then(|history| history.in_effect());
        let present = release.and_then(|release| release.definition.as_ref());
        present.is_none_or(|present| Some(present) == definition)
    }

    /// Returns the release in effect, if no instance of it has been ready yet. Only one instance may start then.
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

    /// Returns the status of each machine's instance, for display, or `None` unless the application runs on every
    /// machine.
    pub fn instance_statuses(&self, name: &str) -> Option<BTreeMap<NodeId, InstanceStatus>> {
        let application = self.get(name)?;
        let instances = application.instances.as_ref()?;
        let status = |node: &NodeId| {
            let instance = instances.by_node.get(node);
            let state = match instance {
                Some(_) if application.is_ending_on(*node) => ApplicationState::Stopping,
                Some(instance) if instance.grant.is_ready => ApplicationState::Running,
                _ if application.goal != Goal::Run => ApplicationState::Stopped,
                _ if application.failures_on(*node) > 0 => ApplicationState::Failed,
                Some(_) => ApplicationState::Starting,
                None if self.drained().contains(node) => ApplicationState::Stopped,
                None => ApplicationState::Waiting,
            };
            let is_outdated = instance.is_some_and(|instance| {
                !self.is_present_definition(name, instance.definition.as_ref())
            });
            (
                *node,
                InstanceStatus {
                    state,
                    epoch: instance.map(|instance| instance.grant.epoch),
                    is_outdated,
                },
            )
        };
        let nodes =
            application.guards.keys().chain(instances.by_node.keys()).chain(&instances.turn);
        Some(nodes.map(status).collect())
    }

    /// Returns the instances of all applications that run on every machine, for encoding the state.
    pub(in crate::cluster) fn all_instances(&self) -> BTreeMap<&String, &Instances> {
        self.all().filter_map(|(name, app)| Some((name, app.instances.as_ref()?))).collect()
    }

    /// Restores the result of [`Self::all_instances`] when the state is decoded.
    pub(in crate::cluster) fn set_instances(&mut self, mut all: BTreeMap<String, Instances>) {
        for (name, application) in &mut self.by_name {
            application.instances = all.remove(name);
        }
    }
}
