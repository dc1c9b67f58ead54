//! The Raft log entries about applications, and how every node applies them.
//!
//! On each machine, a *guard* process supervises an application, and may start an *instance* (the application's
//! processes) only while its node has the [`Grant`]. That node is the *holder*. The leader's
//! [scheduler](super::Scheduler) proposes each [`ApplicationChange`], and every node applies it without a clock.
//!
//! The usual [`Step`]s of an application are:
//!
//! 1. `Configure` creates it, and `Join` lists each machine's guard as able to run it.
//! 2. `Grant` lets one node start it, and `Ready` lets clients in.
//! 3. `Move` or `Stop` asks the holder to stop its instance. The holder then sends `GiveUpGrant`.
//! 4. If the holder falls silent instead, `Expire` ends its grant. Its instance may still be running, so the node's
//!    writes to the directory are blocked until its guard confirms that the instance is gone (`UnblockWrites`).
//!
//! [`Applications`] is the replicated state that these entries change. [`Applications::change`] checks an entry against
//! it, and [`Application::apply_step`] then changes these fields of one [`Application`]:
//!
//! | Field | Meaning |
//! |---|---|
//! | `goal` | Whether the application is meant to run. |
//! | `guards` | The nodes whose guard is able to run it. |
//! | `grant` | The holder, if any. Its `epoch` is the index of the log entry that has made the grant. |
//! | `planned_move` | The node that is to get the next grant. The holder has to give its own up. |
//! | `failures` | How often it has failed on each node since it last ran well. |
//! | `first_transactions` | For each node, the first transaction that may write the directory. `None` blocks all. |
//! | `version` | The application's version that was last allowed to start. |
//! | `instances` | The grants of an application that runs on every machine, in place of `grant`. |
//! | `index` | The log entry that has last changed it. The next step must name this as its `base`. |
//!
//! Beside each application, `histories` keeps its *history*: its releases, and the *operation* (an update, rollback or
//! restore) that is under way. [`super::steps`] applies the entries of an operation.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    Application, Applications, Goal, Grant, GuardInfo, InstanceStep, Instances, Move, OperationStep,
};
use crate::cluster::ChangeRefusal;
use litefs_py_base::applications::ApplicationOptions;
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{OperationAction, Release};
use litefs_py_base::{ClusterVersion, NodeId, TransactionId};

/// A change of one application.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Step {
    /// Creates the application, or replaces its options.
    Configure(ApplicationOptions),
    /// Lists the guard of this node, or updates what is known about it.
    Join(NodeId, GuardInfo),
    /// Removes the guard of this node from the list.
    Leave(NodeId),
    /// Grants the directory to the node that this id names. The id is that of the node's next transaction, and the
    /// node may write from that transaction on.
    Grant(TransactionId),
    /// The instance of an expired grant is gone, so its node may write again. The id is as in `Grant`.
    #[serde(rename = "Unfence")]
    UnblockWrites(TransactionId),
    /// The holder's instance has become ready for clients, or has stopped being so.
    Ready(bool),
    /// The holder gives the grant up. Its processes and the floating IP address are gone.
    #[serde(rename = "Release")]
    GiveUpGrant { failure: Option<String> },
    /// The holder has not renewed its grant. Its instance may still exist, so its node's writes are blocked.
    Expire,
    /// Plans a move, so that the holder has to give up its grant.
    Move(Move),
    /// The application has run well for a while, so its failures no longer count.
    ClearFailures,
    /// An operator stops the application.
    Stop,
    /// Lets the application run again. With `reset_version`, it may run in an older version than the last one that ran.
    Start { reset_version: bool },
    /// The leader stops retrying a failing application. Only the log of litefs-py 0.2 has this.
    GiveUp,
    /// Removes the application from the state.
    Forget,
    /// Says whether the application runs on every machine from now on. No node has a grant at that time.
    EveryMachine(bool),
    /// Changes one instance of an application that runs on every machine.
    Instance(NodeId, InstanceStep),
}

/// A log entry about applications.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ApplicationChange {
    /// Changes an application. It is refused unless the application was last changed by the entry `base`, which is 0
    /// for a new one.
    Step { name: String, base: u64, step: Step },
    /// Drains a node, as an operator does before maintenance, or ends that. A drained node gets a grant only as the
    /// last resort.
    Drain { node: NodeId, is_drained: bool },
    /// Advances an operation. It is refused unless the application's history was last changed by the entry `base`.
    Operation { name: String, base: u64, time_ms: i64, step: OperationStep },
}

impl ApplicationChange {
    /// Returns the name of the application that the change is about.
    pub fn name(&self) -> Option<&String> {
        match self {
            Self::Step { name, .. } | Self::Operation { name, .. } => Some(name),
            Self::Drain { .. } => None,
        }
    }

    /// Returns the version of the formats that the cluster must have, so that every member can read this change.
    pub(in crate::cluster) fn needed_version(&self) -> ClusterVersion {
        match self {
            Self::Step { step: Step::EveryMachine(_) | Step::Instance(..), .. }
            | Self::Operation {
                step:
                    OperationStep::Request {
                        action: OperationAction::SaveState { .. } | OperationAction::Roll { .. },
                        ..
                    },
                ..
            } => ClusterVersion::V6,
            Self::Operation { .. } => ClusterVersion::V5,
            Self::Step { .. } | Self::Drain { .. } => ClusterVersion::V4,
        }
    }

    /// Stamps the step of an operation with the proposer's time. Other changes have no time.
    #[must_use]
    pub fn with_time(mut self, unix_ms: i64) -> Self {
        if let Self::Operation { time_ms, .. } = &mut self {
            *time_ms = unix_ms;
        }
        self
    }
}

impl Applications {
    /// Applies the log entry `index`. `approval` names the *definition* (what the guards run) that is approved for the
    /// application, and an operation may replace it. A refused change changes nothing.
    pub(in crate::cluster) fn change(
        &mut self,
        index: u64,
        change: &ApplicationChange,
        approval: &mut Option<Approval>,
    ) -> Result<(), ChangeRefusal> {
        match change {
            ApplicationChange::Step { name, base, step } => {
                self.apply_step(index, name, *base, step, approval.as_ref())
            }
            ApplicationChange::Drain { node, is_drained } => {
                if *is_drained {
                    self.drained.insert(*node);
                } else {
                    self.drained.remove(node);
                }
                Ok(())
            }
            ApplicationChange::Operation { name, base, time_ms, step } => {
                if self.history(name).map_or(0, |history| history.index) != *base {
                    return Err(ChangeRefusal::ApplicationChanged);
                }
                let applied = self.apply_operation_step(index, *time_ms, name, step, approval);
                applied.map_err(|_| ChangeRefusal::ApplicationChanged)
            }
        }
    }

    /// Applies an [`ApplicationChange::Step`].
    fn apply_step(
        &mut self,
        index: u64,
        name: &str,
        base: u64,
        step: &Step,
        approval: Option<&Approval>,
    ) -> Result<(), ChangeRefusal> {
        if self.get(name).map_or(0, |application| application.index) != base {
            return Err(ChangeRefusal::ApplicationChanged);
        }
        match step {
            Step::Forget => {
                self.by_name.remove(name);
                self.forget_history(name);
            }
            Step::Configure(options) => {
                // Another application may have been created since the leader checked this.
                self.check_options(name, options).map_err(|_| ChangeRefusal::ApplicationChanged)?;
                // A new application without an approved definition, as `litefs-py run` creates it, must not inherit
                // the history of an earlier one with the same name.
                let is_new = base == 0;
                if is_new && approval.is_none_or(|approval| approval.definition.is_none()) {
                    self.forget_history(name);
                }
                let create = || Application::new(options.clone());
                self.by_name.entry(name.to_owned()).or_insert_with(create).apply_step(step, index);
            }
            _ => {
                let application =
                    self.by_name.get_mut(name).ok_or(ChangeRefusal::ApplicationChanged)?;
                application.apply_step(step, index);
            }
        }
        Ok(())
    }

    /// Drops the history of an application that is forgotten or created anew. It stays in two cases: an operation is
    /// under way, or none of its releases has ever taken effect.
    fn forget_history(&mut self, name: &str) {
        let Some(history) = self.histories.get_mut(name) else { return };
        if history.operation.is_some() {
            return;
        }
        if history.releases.iter().any(Release::has_taken_effect) {
            self.histories.remove(name);
        } else {
            // The history records only a failed attempt to add the application. The machine that made the attempt has
            // stopped the application's earlier installation, and may still need the history to restart it.
            // A guard may not run a definition that is older than `revision`. So 0 admits all guards again.
            history.revision = 0;
        }
    }
}

impl Application {
    /// Applies the step of the log entry `index`.
    fn apply_step(&mut self, step: &Step, index: u64) {
        match step {
            Step::Configure(options) => self.options = options.clone(),
            Step::Join(node, guard) => _ = self.guards.insert(*node, guard.clone()),
            Step::Leave(node) => _ = self.guards.remove(node),
            Step::Grant(first_transaction) => {
                let is_pinned = self.would_be_pinned_on(first_transaction.node);
                self.planned_move = None;
                self.grant = Some(Grant {
                    node: first_transaction.node,
                    epoch: index,
                    is_ready: false,
                    is_pinned,
                });
                self.record_grant(*first_transaction);
            }
            Step::UnblockWrites(first_transaction) => {
                self.first_transactions.insert(first_transaction.node, Some(*first_transaction));
            }
            Step::Ready(is_ready) => {
                self.grant = self.grant.map(|grant| Grant { is_ready: *is_ready, ..grant });
            }
            Step::GiveUpGrant { failure } => {
                let released = self.grant.take();
                if let (Some(grant), Some(failure)) = (released, failure) {
                    self.note_failure(grant.node, failure);
                }
            }
            Step::Expire => {
                if let Some(grant) = self.grant.take() {
                    self.block_writes(grant.node);
                }
            }
            Step::Move(planned) => {
                // The target gets a fresh chance, even if the application has failed there.
                self.failures.remove(&planned.to);
                self.planned_move = Some(*planned);
            }
            Step::ClearFailures => {
                self.failures.clear();
                self.last_failure = None;
            }
            Step::Stop => self.stop_with_goal(Goal::Stop),
            Step::Start { reset_version } => {
                self.start();
                if *reset_version {
                    self.version = None;
                }
            }
            Step::GiveUp => self.goal = Goal::GiveUp,
            // `Applications::apply_step` removes the application, and does not call this.
            Step::Forget => {}
            Step::EveryMachine(is_on) => self.instances = is_on.then(Instances::default),
            Step::Instance(node, step) => self.apply_instance_step(*node, step, index),
        }
        self.index = index;
    }

    /// Whether a grant for this node would be *pinned*: the application stays here, instead of returning to a preferred
    /// node. That is so if an operator has requested the move here, or the application has failed somewhere.
    pub(super) fn would_be_pinned_on(&self, node: NodeId) -> bool {
        let is_requested =
            self.planned_move.is_some_and(|planned| planned.is_requested && planned.to == node);
        is_requested || !self.failures.is_empty()
    }

    /// Counts a new grant for the node of `first_transaction`, whose writes are accepted from that transaction on.
    pub(super) fn record_grant(&mut self, first_transaction: TransactionId) {
        self.first_transactions.insert(first_transaction.node, Some(first_transaction));
        self.grant_count = self.grant_count.saturating_add(1);
        self.note_version_of(first_transaction.node);
    }

    /// Records the version that this node is about to start, because the instance may migrate the data at once. The
    /// scheduler has checked the version before it proposed a grant.
    pub(super) fn note_version_of(&mut self, node: NodeId) {
        if let Some(version) = self.guards.get(&node).and_then(|guard| guard.version.clone()) {
            self.version = Some(version);
        }
    }

    pub(super) fn note_failure(&mut self, node: NodeId, why: &str) {
        self.failures.insert(node, self.failures_on(node).saturating_add(1));
        self.last_failure = Some((node, why.to_owned()));
    }

    /// Keeps a node whose grant has expired from writing, and takes its guard off the list.
    pub(super) fn block_writes(&mut self, node: NodeId) {
        self.first_transactions.insert(node, None);
        self.guards.remove(&node);
    }

    /// Gives the application a goal that stops it, and arranges that it later starts where it ran.
    pub(super) fn stop_with_goal(&mut self, goal: Goal) {
        // Plan a move to the present holder, unless a move is planned already, so that the next grant goes there. A
        // pinned grant becomes a requested move, which pins the next grant too.
        let return_to = |grant: Grant| Move { to: grant.node, is_requested: grant.is_pinned };
        self.planned_move = self.planned_move.or(self.grant.map(return_to));
        self.goal = goal;
    }

    /// Lets the application run, and forgets its failures.
    pub(super) fn start(&mut self) {
        self.goal = Goal::Run;
        self.failures = BTreeMap::new();
        self.last_failure = None;
    }
}
