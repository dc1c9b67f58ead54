//! The replicated state of an application that runs on every machine, and the log entries that change it.
//!
//! An *instance* is the application's processes on one machine. The *guard*, which supervises them there, may run them
//! only while it has a [`Grant`] from the leader, and has to keep renewing that. Here each machine has a grant of its
//! own, and all of them may write. But the writes of a node whose grant has expired are blocked until its guard reports
//! that the instance is gone.
//!
//! One instance is the *active* one. It has the floating IP address, and runs the services that must exist only once in
//! the cluster. It stays active until its grant ends, so two instances are never active together.
//!
//! A *definition* describes what the machines run, and a *release* is one change of it. A new release reaches the
//! machines one by one:
//!
//! 1. `BeginTurn` picks a node whose instance is *outdated*, which means that it has another definition.
//! 2. That node's guard restarts its instance with the new definition (`Redefine`). The first instance of a release
//!    runs its *release command* beforehand, such as a migration.
//! 3. The instance passes its health check (`Ready`). From the first such instance on, the release is *proven*.
//! 4. `EndTurn` makes way for the next node.
//!
//! The leader proposes each [`InstanceStep`], and every node applies it with [`Application::apply_instance_step`].
//! An [`Application`] is the replicated state of one application: its [`Instances`], its `guards`, its failures on each
//! node, and its `goal`, which says whether it is meant to run. [`Applications`] is the table of all of them, with the
//! history of each one's releases. Its methods here compare the instances with the *approved* release, the one that the
//! machines are meant to run.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Application, Applications, Goal, Grant};
use litefs_py_base::applications::{ApplicationState, InstanceStatus};
use litefs_py_base::releases::{Release, ReleaseKind, ReleaseOutcome};
use litefs_py_base::{NodeId, TransactionId};

/// What the cluster wants of one instance, besides the goal of its application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InstanceGoal {
    Run,
    /// The instance has to answer its open requests and stop. Its guard then gives up the grant.
    Stop,
    /// Like `Stop`, but the instance must not get another client. Its definition has been replaced for all machines at
    /// once, as an update without turns does, or the undoing of one.
    Reject,
}

/// The application on one machine, for as long as that has a grant.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Instance {
    pub grant: Grant,
    /// The id of its definition. It is `None` if the user has started the guard by hand, with `litefs-py run`.
    pub definition: Option<String>,
    pub goal: InstanceGoal,
}

/// The state that only an application on every machine has: its instances, and which of them have special roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Instances {
    pub by_node: BTreeMap<NodeId, Instance>,
    /// The node of the active instance.
    pub active: Option<NodeId>,
    /// The node whose turn it is to replace its outdated instance. One node does so at a time.
    pub turn: Option<NodeId>,
    /// The number of the last release of which an instance has been ready.
    pub(super) proven_release: u64,
}

/// A change that concerns the instance of one node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InstanceStep {
    /// Lets the node start an instance. Its writes are accepted from `first_transaction` on, because earlier ones may
    /// stem from an earlier grant.
    Grant {
        #[serde(rename = "first")]
        first_transaction: TransactionId,
        definition: Option<String>,
        is_active: bool,
    },
    /// The guard has stopped its instance, and starts one of this definition under the same grant.
    Redefine(Option<String>),
    /// The instance passes its health check, and serves clients.
    Ready {
        /// The number of the release that this proves. It is [`InstanceStep::NO_RELEASE`] if the instance is outdated, or
        /// its release is proven already.
        #[serde(rename = "release")]
        proven_release: u64,
    },
    /// The instance no longer passes its check.
    Unready,
    /// The instance becomes the active one.
    Activate,
    /// The instance has to stop.
    Stop,
    /// The guard gives up its grant, because the instance's processes and the floating address are gone.
    #[serde(rename = "Release")]
    GiveUpGrant { failure: Option<String> },
    /// The guard has not renewed its grant. Its instance may still exist.
    Expire,
    /// The node may replace its outdated instance.
    BeginTurn,
    /// The node has finished or given up that replacement.
    EndTurn,
}

impl InstanceStep {
    /// Stands for no release in [`Self::Ready`]. Releases are numbered from 1.
    pub(super) const NO_RELEASE: u64 = 0;
}

impl Instances {
    /// Returns the nodes whose instances serve clients, and have not been told to stop.
    pub fn ready(&self) -> impl Iterator<Item = NodeId> {
        let is_ready =
            |instance: &Instance| instance.grant.is_ready && instance.goal == InstanceGoal::Run;
        self.by_node.iter().filter(move |(_, instance)| is_ready(instance)).map(|(node, _)| *node)
    }

    /// Changes the instance of this node, if it has one.
    fn update(&mut self, node: NodeId, change: impl FnOnce(&mut Instance)) {
        if let Some(instance) = self.by_node.get_mut(&node) {
            change(instance);
        }
    }

    /// Removes the instance of this node. If that was the active one, none is active afterwards.
    fn remove(&mut self, node: NodeId) {
        self.by_node.remove(&node);
        self.active.take_if(|active| *active == node);
    }
}

impl Application {
    /// Applies the log entry `index`. It does nothing unless the application runs on every machine.
    pub(super) fn apply_instance_step(&mut self, node: NodeId, step: &InstanceStep, index: u64) {
        // The instances are taken out and put back at the end, so that `self` can be borrowed meanwhile.
        let Some(mut instances) = self.instances.take() else { return };
        let mut becomes_active = false;
        match step {
            InstanceStep::Grant { first_transaction, definition, is_active } => {
                let grant = Grant { node, epoch: index, is_ready: false, is_pinned: false };
                let definition = definition.clone();
                instances
                    .by_node
                    .insert(node, Instance { grant, definition, goal: InstanceGoal::Run });
                self.record_grant(*first_transaction);
                becomes_active = *is_active;
            }
            InstanceStep::Redefine(definition) => {
                instances.update(node, |instance| {
                    instance.definition.clone_from(definition);
                    instance.grant.is_ready = false;
                });
                // The machine's version of the application becomes the oldest one that may run from now on.
                self.note_version_of(node);
            }
            InstanceStep::Ready { proven_release } => {
                instances.update(node, |instance| instance.grant.is_ready = true);
                instances.proven_release = instances.proven_release.max(*proven_release);
            }
            InstanceStep::Unready => {
                instances.update(node, |instance| instance.grant.is_ready = false);
            }
            InstanceStep::Activate => becomes_active = true,
            InstanceStep::Stop => {
                instances.update(node, |instance| instance.goal = InstanceGoal::Stop);
            }
            InstanceStep::GiveUpGrant { failure } => {
                instances.remove(node);
                if let Some(why) = failure {
                    self.note_failure(node, why);
                }
            }
            InstanceStep::Expire => {
                instances.remove(node);
                self.block_writes(node);
            }
            InstanceStep::BeginTurn => instances.turn = Some(node),
            InstanceStep::EndTurn => instances.turn = None,
        }
        if becomes_active {
            // If a move of the active role was planned, it is complete. A *pinned* role stays here, and does not return to the
            // application's preferred node.
            let is_pinned = self.would_be_pinned_on(node);
            self.planned_move = None;
            instances.update(node, |instance| instance.grant.is_pinned = is_pinned);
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
    /// Whether this is the definition that all instances are meant to have. If no release names a definition, no
    /// instance counts as outdated.
    pub(super) fn is_current_definition(&self, name: &str, definition: Option<&String>) -> bool {
        let release = self.history(name).and_then(|history| history.approved_release());
        let current = release.and_then(|release| release.definition.as_ref());
        current.is_none_or(|current| Some(current) == definition)
    }

    /// Whether this instance has the definition that all are meant to have.
    pub(super) fn runs_current_definition(&self, name: &str, instance: &Instance) -> bool {
        self.is_current_definition(name, instance.definition.as_ref())
    }

    /// Returns the release that the machines are meant to run, if no instance of it has been ready yet. Only one
    /// instance of it may start then.
    pub(super) fn unproven_release(&self, name: &str) -> Option<&Release> {
        let proven = self.get(name)?.instances.as_ref()?.proven_release;
        // A release is proven if its number was reported with `Ready`. It is also proven if its update has ended with
        // `Passed`, because an instance of it has been ready then.
        let release = self.history(name)?.approved_release()?;
        (release.outcome != ReleaseOutcome::Passed && release.number > proven).then_some(release)
    }

    /// Whether the next instance has to run the release command first. A rollback runs none, because the command of an
    /// earlier release may refuse the schema of a later one.
    pub(super) fn is_release_command_due(&self, name: &str) -> bool {
        self.unproven_release(name).is_some_and(|release| release.kind != ReleaseKind::Rollback)
    }

    /// Returns the status of each machine's instance, for display, or `None` unless the application runs on every
    /// machine.
    pub fn instance_statuses(&self, name: &str) -> Option<BTreeMap<NodeId, InstanceStatus>> {
        let application = self.get(name)?;
        let instances = application.instances.as_ref()?;
        let status = |node: &NodeId| {
            let instance = instances.by_node.get(node);
            // The first arm that matches wins.
            let state = match instance {
                Some(_) if application.must_give_up_grant_on(*node) => ApplicationState::Stopping,
                Some(instance) if instance.grant.is_ready => ApplicationState::Running,
                _ if application.goal != Goal::Run => ApplicationState::Stopped,
                _ if application.failures_on(*node) > 0 => ApplicationState::Failed,
                Some(_) => ApplicationState::Starting,
                // An operator has drained the node for maintenance, so it is not expected to start an instance.
                None if self.drained().contains(node) => ApplicationState::Stopped,
                None => ApplicationState::Waiting,
            };
            let is_outdated =
                instance.is_some_and(|instance| !self.runs_current_definition(name, instance));
            let epoch = instance.map(|instance| instance.grant.epoch);
            (*node, InstanceStatus { state, epoch, is_outdated })
        };
        // The node whose turn it is may have neither a guard nor an instance while it installs the new definition.
        let nodes =
            application.guards.keys().chain(instances.by_node.keys()).chain(&instances.turn);
        Some(nodes.map(status).collect())
    }
}
