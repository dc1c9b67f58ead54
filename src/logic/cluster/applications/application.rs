//! The replicated state of one application: whether it should run, where it can, and who may write its directory.
//!
//! On each machine, a *guard* process supervises the application, and may start an *instance* (the application's
//! processes) only while its node has the [`Grant`]. That node is the *holder*, and no other may write the directory.
//! While nobody has the grant, every node may. But if the holder falls silent and its grant expires, its instance may
//! still be running, so its writes are *blocked* until its guard confirms that the instance is gone.
//!
//! An application can also run on every machine at once. Each node then has a grant of its own in [`Instances`], all of
//! them may write, and "the holder" is the one that has the floating IP address.
//!
//! [`super::change`] has the log entries that change this state.
//!
//! # Rules
//!
//! - **No older version after a newer one.** A machine whose version of the application is older than the last one that
//!   ran gets no grant. Without this, a failover runs old code on a migrated schema.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Conflict, InstanceGoal, Instances};
use litefs_py_base::app_version::is_older;
use litefs_py_base::applications::{ApplicationOptions, ApplicationState};
use litefs_py_base::{NodeId, TransactionId};

/// An application counts as failed after this many failures for each machine that has tried it, so that it does not
/// circle through the cluster unreported.
pub(super) const FAILURES_MAX: u32 = 2;

/// Whether the cluster wants an application to run, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Goal {
    Run,
    /// An operator has stopped the application.
    Stop,
    /// Only the log of litefs-py 0.2 sets this, whose leader stopped retrying a failing application. A leader of a
    /// later version starts the application again.
    GiveUp,
    /// An operation has stopped the application, and will start it again.
    Pause,
    /// A failed update was undone, but it may have overwritten the program in place, so that a start would run the
    /// failed code again. An operator has to start the application.
    Halt,
}

/// What the log knows about a guard that is ready to run the application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GuardInfo {
    /// The version of the application on its machine.
    pub version: Option<String>,
    /// Whether the application should run on this machine when it can.
    pub is_preferred: bool,
}

/// The right of one node to run an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    pub node: NodeId,
    /// The index of the log entry that made the grant, which is therefore higher for each later one.
    pub epoch: u64,
    /// Whether the instance passes its health check, and may get clients.
    pub is_ready: bool,
    /// Whether the application stays here instead of returning to its preferred node, because an operator chose this
    /// one or because it has failed elsewhere.
    pub is_pinned: bool,
}

/// A planned move of an application to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Move {
    pub to: NodeId,
    /// Whether an operator asked for the move.
    pub is_requested: bool,
}

/// The replicated state of one application.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Application {
    pub options: ApplicationOptions,
    pub goal: Goal,
    /// The guards that are listed as able to run the application.
    pub guards: BTreeMap<NodeId, GuardInfo>,
    /// The grant that lets one node alone write the directory. An application that runs on every machine never has one.
    pub grant: Option<Grant>,
    /// The holder of the grant has to release it while a move is planned. The move ends with the next grant.
    pub planned_move: Option<Move>,
    /// How often the application has failed on each node since it last ran well.
    pub failures: BTreeMap<NodeId, u32>,
    /// The node and the reason of the last failure.
    pub last_failure: Option<(NodeId, String)>,
    /// The version of the application that was last allowed to start.
    pub version: Option<String>,
    /// For each node that has had a grant, the first of its transactions that may write to the directory. A node
    /// numbers its transactions in increasing order, so earlier ones may stem from an earlier grant. The value is
    /// `None` while the node's writes are blocked.
    pub(super) first_transactions: BTreeMap<NodeId, Option<TransactionId>>,
    /// How many grants the application has had.
    #[serde(rename = "grants")]
    pub grant_count: u64,
    /// The index of the last log entry that changed the application.
    pub index: u64,
    /// The grants of an application that runs on every machine, and `None` for any other. The encoding of the
    /// cluster's state stores this field separately, at its end.
    #[serde(skip)]
    pub instances: Option<Instances>,
}

impl Application {
    pub(super) fn new(options: ApplicationOptions) -> Self {
        Self {
            options,
            goal: Goal::Run,
            guards: BTreeMap::new(),
            grant: None,
            planned_move: None,
            failures: BTreeMap::new(),
            last_failure: None,
            version: None,
            first_transactions: BTreeMap::new(),
            grant_count: 0,
            index: 0,
            instances: None,
        }
    }

    pub(super) fn runs_on_every_machine(&self) -> bool {
        self.instances.is_some()
    }

    /// Returns the state to display. With several instances, the one that is doing best counts.
    pub fn state(&self) -> ApplicationState {
        let best = self
            .all_grants()
            .max_by_key(|grant| (!self.must_give_up_grant_on(grant.node), grant.is_ready));
        // The first arm that matches wins.
        match (best, self.goal) {
            (Some(grant), _) if self.must_give_up_grant_on(grant.node) => {
                ApplicationState::Stopping
            }
            (Some(grant), _) if grant.is_ready => ApplicationState::Running,
            (_, Goal::Run) if self.keeps_failing() => ApplicationState::Failed,
            (Some(_), _) => ApplicationState::Starting,
            (None, Goal::Run | Goal::Pause) => ApplicationState::Waiting,
            (None, Goal::Stop) => ApplicationState::Stopped,
            (None, Goal::GiveUp | Goal::Halt) => ApplicationState::Failed,
        }
    }

    /// Whether the application has failed so often that it is reported as failed. That stays true during further
    /// attempts, unless they are on a machine where it has not failed.
    pub(super) fn keeps_failing(&self) -> bool {
        let next_node = self.holder().or(self.planned_move.map(|planned| planned.to));
        let failed_machines = self.failures.len().max(1) as u32;
        self.failure_count() >= FAILURES_MAX * failed_machines
            && next_node.is_none_or(|node| self.failures_on(node) > 0)
    }

    /// Returns the number of failures on all machines together.
    pub(super) fn failure_count(&self) -> u32 {
        self.failures.values().copied().fold(0, u32::saturating_add)
    }

    /// Returns the grant of each machine that has one.
    pub fn all_grants(&self) -> impl Iterator<Item = Grant> {
        let instances = self.instances.iter().flat_map(|all| all.by_node.values());
        self.grant.into_iter().chain(instances.map(|instance| instance.grant))
    }

    /// Whether any machine has a grant.
    pub fn is_granted(&self) -> bool {
        self.all_grants().next().is_some()
    }

    pub fn grant_on(&self, node: NodeId) -> Option<Grant> {
        self.all_grants().find(|grant| grant.node == node)
    }

    /// Returns the holder's grant: the only one, or the one with the floating IP address if the application runs on
    /// every machine.
    pub fn active_grant(&self) -> Option<Grant> {
        self.grant.or_else(|| self.grant_on(self.instances.as_ref()?.active?))
    }

    /// Returns the node of [`Self::active_grant`].
    pub fn holder(&self) -> Option<NodeId> {
        self.active_grant().map(|grant| grant.node)
    }

    /// Whether the holder has to stop its instance and give up its grant.
    pub fn must_give_up_grant(&self) -> bool {
        self.goal != Goal::Run || self.planned_move.is_some()
    }

    /// Whether this node has to stop its instance and give up its grant. This differs from [`Self::must_give_up_grant`] only
    /// if the application runs on every machine.
    pub fn must_give_up_grant_on(&self, node: NodeId) -> bool {
        match self.instance_on(node) {
            Some(instance) if instance.goal != InstanceGoal::Run => true,
            // A planned move concerns only the holder.
            Some(_) if self.holder() != Some(node) => self.goal != Goal::Run,
            _ => self.must_give_up_grant(),
        }
    }

    /// Whether this node's grant has expired, and its guard has not confirmed since that the instance is gone.
    pub fn has_blocked_writes(&self, node: NodeId) -> bool {
        self.first_transactions.get(&node).is_some_and(Option::is_none)
    }

    /// Whether this node may write to the application's directory. While nobody has the grant, every node may, unless
    /// its writes are blocked.
    pub fn may_write(&self, node: NodeId) -> bool {
        self.grant.is_none_or(|grant| grant.node == node) && !self.has_blocked_writes(node)
    }

    pub(super) fn prefers(&self, node: NodeId) -> bool {
        self.guards.get(&node).is_some_and(|guard| guard.is_preferred)
    }

    pub fn failures_on(&self, node: NodeId) -> u32 {
        self.failures.get(&node).copied().unwrap_or(0)
    }

    /// Checks that this node has a guard, and that its version of the application is not older than the last one that
    /// ran.
    pub(super) fn check_version(&self, node: NodeId) -> Result<(), Conflict> {
        let guard = self.guards.get(&node).ok_or(Conflict::NoGuard)?;
        match (&guard.version, &self.version) {
            (Some(installed), Some(last)) if is_older(installed, last) => {
                cov_mark::hit!(older_version_gets_no_grant);
                Err(Conflict::Version(last.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Checks that this node may become the holder. If the application runs on every machine, the node's instance has
    /// to be ready.
    pub(super) fn check_candidate(&self, node: NodeId) -> Result<(), Conflict> {
        match &self.instances {
            Some(instances) if instances.ready().any(|ready| ready == node) => Ok(()),
            // To the operator, a node whose instance is not ready is the same as one without a guard.
            Some(_) => Err(Conflict::NoGuard),
            None => self.check_version(node),
        }
    }

    /// Returns the nodes that may become the holder, apart from the present one.
    pub fn candidates(&self) -> impl Iterator<Item = NodeId> {
        let others = self.guards.keys().copied().filter(|node| Some(*node) != self.holder());
        others.filter(|node| self.check_candidate(*node).is_ok())
    }
}
