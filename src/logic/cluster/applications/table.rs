//! The applications in the replicated state, and the Raft log entries that change them.
//!
//! Each application owns a directory of the mount. On each machine, a *guard* process supervises it, and may start an
//! *instance* (the application's processes) only while its node has the [`Grant`]. That node is the *holder*. The
//! leader's [scheduler](super::Scheduler) proposes each [`ApplicationChange`], and every node applies it to its
//! [`Applications`], without a clock. The state machine then asks [`Applications::admits`] whether a transaction may
//! change a database.
//!
//! The usual [`Step`]s of an application are:
//!
//! 1. `Configure` creates it, and `Join` lists each machine's guard as able to run it.
//! 2. `Grant` lets one node start it, and `Ready` lets clients in.
//! 3. `Move` or `Stop` asks the holder to stop its instance. The holder then gives up the grant with `Release`.
//! 4. If the holder falls silent instead, `Expire` ends its grant. Its instance may still be running, so the node is
//!    *fenced*: its writes to the directory are refused until its guard confirms that the instance is gone (`Unfence`).
//!
//! An application can also run on every machine at once. Each node then has a grant of its own in [`Instances`], all of
//! them may write, and "the holder" is the one that has the floating IP address.
//!
//! An [`Operation`] is an update, rollback or restore that is under way. It adds a [`Release`] to the application's
//! [`History`], and may approve a new *definition* of what the guards run. Each approval has the next *revision*.
//!
//! # Rules
//!
//! - **Only the present grant writes.** A transaction in an application's directory is accepted only from the node that
//!   has the grant, and only if it was made under that grant. Without this, a machine that was paused wakes up, and
//!   commits what its instance has computed from old data.
//! - **No older version after a newer one.** A machine whose version of the application is older than the last one that
//!   ran gets no grant. Without this, a failover runs old code on a migrated schema.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::history::History;
use super::instances::{InstanceGoal, InstanceStep, Instances};
use super::operation::{Operation, OperationStep};
use crate::cluster::Refused;
use litefs_py_base::app_version::is_older;
use litefs_py_base::applications::{
    APPLICATIONS_MAX, ApplicationOptions, ApplicationState, is_within,
};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{OperationPhase, Release, ReleaseKind, SavedState};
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
pub struct Guard {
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
    pub guards: BTreeMap<NodeId, Guard>,
    /// The grant that lets one node alone write the directory. An application that runs on every machine never has one.
    pub grant: Option<Grant>,
    /// The holder of the grant has to release it while a move is planned. The move ends with the next grant.
    pub planned_move: Option<Move>,
    /// How often the application has failed on each node since it last ran well.
    pub failures: BTreeMap<NodeId, u32>,
    /// The node and the reason of the last failure.
    pub last_failure: Option<(NodeId, String)>,
    /// The highest version that has had a grant.
    pub version: Option<String>,
    /// For each node that has had a grant, the first of its transactions that may write to the directory. A node
    /// numbers its transactions in increasing order, so earlier ones may stem from an earlier grant. The value is
    /// `None` while the node is fenced.
    first_transactions: BTreeMap<NodeId, Option<TransactionId>>,
    /// The number of grants so far.
    pub grants: u64,
    /// The index of the last log entry that changed the application.
    pub index: u64,
    /// The grants of an application that runs on every machine, and `None` for any other. The encoding of the
    /// cluster's state stores this field separately, at its end.
    #[serde(skip)]
    pub instances: Option<Instances>,
}

/// A change of one application.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Step {
    /// Creates the application, or replaces its options.
    Configure(ApplicationOptions),
    /// Lists the guard of this node, or updates what is known about it.
    Join(NodeId, Guard),
    /// Removes the guard of this node from the list.
    Leave(NodeId),
    /// Grants the directory to the node that this id names. The id is that of the node's next transaction, and the
    /// node may write from that transaction on.
    Grant(TransactionId),
    /// The expired instance of a fenced node is gone, so the node may write again. The id is as in `Grant`.
    Unfence(TransactionId),
    /// The holder's instance has become ready for clients, or has stopped being so.
    Ready(bool),
    /// The holder gives the grant up. Its processes and the floating IP address are gone.
    Release { failure: Option<String> },
    /// The holder has not renewed its grant. Its instance may still exist, so its node is fenced.
    Expire,
    /// Plans a move, so that the holder has to give up its grant.
    Move(Move),
    /// The application has run well for a while, so its failures no longer count.
    ClearFailures,
    /// An operator stops the application.
    Stop,
    /// Lets the application run again. `reset_version` also allows versions older than the last one that ran.
    Start { reset_version: bool },
    /// See [`Goal::GiveUp`].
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

    /// Stamps the step of an operation with the proposer's time. Other changes have no time.
    #[must_use]
    pub fn with_time(mut self, unix_ms: i64) -> Self {
        if let Self::Operation { time_ms, .. } = &mut self {
            *time_ms = unix_ms;
        }
        self
    }
}

/// Why a guard or an operator is refused. The caller adds what was requested.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error(
        "its directory overlaps {directory}, which belongs to {other}; choose another, or run litefs-py app forget {other}"
    )]
    Directory { other: String, directory: String },
    #[error("its address belongs to {0}; choose another, or run litefs-py app forget {0}")]
    Address(String),
    #[error("a cluster has at most {APPLICATIONS_MAX} applications; forget one")]
    TooMany,
    #[error(
        "its other guards run with a different {0}; use the same on all machines, or stop all guards to change it"
    )]
    Options(&'static str),
    #[error("it is stopped; start it first")]
    Stopped,
    #[error("no guard is ready there; start litefs-py run on that machine, or read its log")]
    NoGuard,
    #[error("no other machine can take it; start its guard on one, or undrain one")]
    NoStandby,
    #[error("that node is drained; run litefs-py app undrain first")]
    Drained,
    #[error("that machine has an older version than {0}, which has already run; upgrade it")]
    Version(String),
    #[error(
        "it runs together with {0}, which that machine cannot run; litefs-py app list says why"
    )]
    Partner(String),
    #[error(
        "{name} keeps data in {path}, which would stay behind; give it --replicate or --local for that, as with litefs-py app update {name} on its machine"
    )]
    LeftBehind { name: String, path: String },
    #[error("its guards are still running; stop them first")]
    InUse,
    #[error("this guard has run under another history of the cluster; start it again")]
    History,
    #[error("its {} is under way; wait for the end, which litefs-py app history shows", .0.as_str())]
    Operation(ReleaseKind),
}

/// All applications of the cluster with their histories, and the drained nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Applications {
    pub(super) by_name: BTreeMap<String, Application>,
    drained: BTreeSet<NodeId>,
    /// Only [`with_histories`] stores them, because the earlier formats of the state have none.
    #[serde(skip)]
    pub(super) histories: BTreeMap<String, History>,
}

/// Serialises [`Applications`] together with their histories, as the present format of the state does.
pub(in crate::cluster) mod with_histories {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Applications;

    pub fn serialize<S: Serializer>(apps: &Applications, serializer: S) -> Result<S::Ok, S::Error> {
        (apps, &apps.histories).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<Applications>, D::Error> {
        let (apps, histories) = <(Applications, _)>::deserialize(deserializer)?;
        Ok(Arc::new(Applications { histories, ..apps }))
    }
}

impl Application {
    fn new(options: ApplicationOptions) -> Self {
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
            grants: 0,
            index: 0,
            instances: None,
        }
    }

    /// Returns the state to display. With several instances, the one that is doing best counts.
    pub fn state(&self) -> ApplicationState {
        let best =
            self.all_grants().max_by_key(|grant| (!self.is_ending_on(grant.node), grant.is_ready));
        // The first arm that matches wins.
        match (best, self.goal) {
            (Some(grant), _) if self.is_ending_on(grant.node) => ApplicationState::Stopping,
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
    pub fn is_ending(&self) -> bool {
        self.goal != Goal::Run || self.planned_move.is_some()
    }

    /// Whether this node has to stop its instance and give up its grant. This differs from [`Self::is_ending`] only if
    /// the application runs on every machine.
    pub fn is_ending_on(&self, node: NodeId) -> bool {
        match self.instance_on(node) {
            Some(instance) if instance.goal != InstanceGoal::Run => true,
            // A planned move concerns only the holder.
            Some(_) if self.holder() != Some(node) => self.goal != Goal::Run,
            _ => self.is_ending(),
        }
    }

    /// Whether this node's grant has expired, and its guard has not confirmed since that the instance is gone.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.first_transactions.get(&node).is_some_and(Option::is_none)
    }

    /// Whether this node may write to the application's directory. While nobody has the grant, all nodes that are not
    /// fenced may.
    pub fn may_write(&self, node: NodeId) -> bool {
        self.grant.is_none_or(|grant| grant.node == node) && !self.is_fenced(node)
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
    fn check_candidate(&self, node: NodeId) -> Result<(), Conflict> {
        match &self.instances {
            Some(instances) if instances.ready().any(|ready| ready == node) => Ok(()),
            Some(_) => Err(Conflict::NoGuard),
            None => self.check_version(node),
        }
    }

    /// Returns the nodes that may become the holder, apart from the present one.
    pub fn candidates(&self) -> impl Iterator<Item = NodeId> {
        let others = self.guards.keys().copied().filter(|node| Some(*node) != self.holder());
        others.filter(|node| self.check_candidate(*node).is_ok())
    }

    /// Ends the planned move, because this node becomes the holder. Returns the value for [`Grant::is_pinned`].
    pub(super) fn end_move_on(&mut self, node: NodeId) -> bool {
        let is_requested = self
            .planned_move
            .take()
            .is_some_and(|planned| planned.is_requested && planned.to == node);
        is_requested || !self.failures.is_empty()
    }

    /// Counts a new grant for the node of the transaction `first`, whose writes are accepted from that transaction on.
    pub(super) fn record_grant(&mut self, first: TransactionId) {
        self.first_transactions.insert(first.node, Some(first));
        self.grants = self.grants.saturating_add(1);
        self.note_version_of(first.node);
    }

    /// Records the version that this node is about to start. The instance may migrate the data as soon as it starts.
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
    pub(super) fn fence(&mut self, node: NodeId) {
        self.first_transactions.insert(node, None);
        self.guards.remove(&node);
    }

    /// Gives the application a goal that stops it. This also plans a move to the holder's own node, unless a move is
    /// planned already, so that the application later starts where it ran, and stays pinned if it was.
    pub(super) fn stop_with_goal(&mut self, goal: Goal) {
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

    /// Applies the step of the log entry `index`.
    fn apply_step(&mut self, step: &Step, index: u64) {
        match step {
            Step::Configure(options) => self.options = options.clone(),
            Step::Join(node, guard) => _ = self.guards.insert(*node, guard.clone()),
            Step::Leave(node) => _ = self.guards.remove(node),
            Step::Grant(first) => {
                let is_pinned = self.end_move_on(first.node);
                self.grant =
                    Some(Grant { node: first.node, epoch: index, is_ready: false, is_pinned });
                self.record_grant(*first);
            }
            Step::Unfence(first) => _ = self.first_transactions.insert(first.node, Some(*first)),
            Step::Ready(is_ready) => {
                self.grant = self.grant.map(|grant| Grant { is_ready: *is_ready, ..grant });
            }
            Step::Release { failure } => {
                let released = self.grant.take();
                if let (Some(grant), Some(failure)) = (released, failure) {
                    self.note_failure(grant.node, failure);
                }
            }
            Step::Expire => {
                if let Some(grant) = self.grant.take() {
                    self.fence(grant.node);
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
            // `Applications::change` removes the application, and does not call this.
            Step::Forget => {}
            Step::EveryMachine(is_on) => self.instances = is_on.then(Instances::default),
            Step::Instance(node, step) => self.apply_instance_step(*node, step, index),
        }
        self.index = index;
    }
}

impl Applications {
    pub fn get(&self, name: &str) -> Option<&Application> {
        self.by_name.get(name)
    }

    /// Returns the applications, sorted by name.
    pub fn all(&self) -> impl Iterator<Item = (&String, &Application)> {
        self.by_name.iter()
    }

    /// Whether there is no application, and none is being added.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.operations().next().is_none()
    }

    pub fn history(&self, name: &str) -> Option<&History> {
        self.histories.get(name)
    }

    /// Returns [`History::saved`] for each application that has entries there, for encoding the cluster's state.
    pub(in crate::cluster) fn saved_states(&self) -> BTreeMap<&String, &BTreeMap<u64, SavedState>> {
        let all = self.histories.iter().map(|(name, history)| (name, &history.saved));
        all.filter(|(_, saved)| !saved.is_empty()).collect()
    }

    /// Restores the result of [`Self::saved_states`] when the cluster's state is decoded.
    pub(in crate::cluster) fn set_saved_states(
        &mut self,
        mut all: BTreeMap<String, BTreeMap<u64, SavedState>>,
    ) {
        for (name, history) in &mut self.histories {
            history.saved = all.remove(name).unwrap_or_default();
        }
    }

    pub fn operation(&self, name: &str) -> Option<&Operation> {
        self.history(name)?.operation.as_ref()
    }

    /// Returns the operations that are under way, with the names of their applications.
    pub fn operations(&self) -> impl Iterator<Item = (&String, &Operation)> {
        self.histories
            .iter()
            .filter_map(|(name, history)| Some((name, history.operation.as_ref()?)))
    }

    /// Whether a guard with this revision has a definition that an operation has replaced since.
    pub(super) fn is_outdated(&self, name: &str, revision: Option<u64>) -> bool {
        self.history(name).is_some_and(|history| revision.unwrap_or(0) < history.revision)
    }

    /// Whether the guard on this node, whose definition has this revision, has to keep clients from its instance. That
    /// is so if its definition has been replaced, or an operation may still restore the saved data, which would discard
    /// what those clients write.
    pub fn withholds_clients(&self, name: &str, node: NodeId, revision: Option<u64>) -> bool {
        use OperationPhase::{Paused, Preparing, Rolling};
        let instance = self.get(name).and_then(|application| application.instance_on(node));
        let is_replaced = match instance {
            // On every machine, an outdated instance serves on until its turn, unless the leader has rejected it.
            Some(instance) => instance.goal == InstanceGoal::Reject,
            None => self.is_outdated(name, revision),
        };
        // An instance in the first two phases is the old one, whose data are saved only after it has stopped. A rolling
        // update never restores data.
        let may_restore_data =
            |operation: &Operation| !matches!(operation.phase, Preparing | Paused | Rolling);
        is_replaced || self.operation(name).is_some_and(may_restore_data)
    }

    /// Wraps the step of an operation in a change that the log accepts only if the history is still as it is now. The
    /// proposer adds the time with [`ApplicationChange::with_time`].
    pub fn operation_change(&self, name: &str, step: OperationStep) -> ApplicationChange {
        let base = self.history(name).map_or(0, |history| history.index);
        ApplicationChange::Operation { name: name.to_owned(), base, time_ms: 0, step }
    }

    /// Drops the history of an application that is forgotten or created anew, unless an operation is under way.
    ///
    /// A history in which no release has ever taken effect stays, and only loses its revision. It records a failed
    /// attempt to add the application, and that machine may still have to restart the installation that the attempt had
    /// stopped.
    fn forget_history(&mut self, name: &str) {
        let Some(history) = self.histories.get_mut(name) else { return };
        if history.operation.is_some() {
            return;
        }
        history.revision = 0;
        if history.releases.iter().any(Release::has_taken_effect) {
            self.histories.remove(name);
        }
    }

    pub fn drained(&self) -> &BTreeSet<NodeId> {
        &self.drained
    }

    /// Returns the node that has the application's grant of this epoch.
    pub fn holder_in(&self, name: &str, epoch: u64) -> Option<NodeId> {
        self.get(name)?.all_grants().find(|grant| grant.epoch == epoch).map(|grant| grant.node)
    }

    /// Returns the application whose [`Application::grant`] has this epoch. It never runs on every machine.
    pub fn in_epoch(&self, epoch: u64) -> Option<&Application> {
        self.by_name.values().find(|app| app.grant.is_some_and(|grant| grant.epoch == epoch))
    }

    /// Returns the application whose directory contains this path.
    pub fn owner_of(&self, path: &[u8]) -> Option<(&String, &Application)> {
        self.all().find(|(_, app)| is_within(path, app.options.directory.as_bytes()))
    }

    /// Whether this node may write to `path`, which it always may outside the applications' directories.
    pub fn may_write(&self, node: NodeId, path: &[u8]) -> bool {
        self.owner_of(path).is_none_or(|(_, application)| application.may_write(node))
    }

    /// Whether this transaction may change the database at `path`: its node may write there, and the transaction is not
    /// left over from an earlier grant of that node.
    pub fn admits(&self, id: TransactionId, path: &[u8]) -> bool {
        self.owner_of(path).is_none_or(|(_, application)| {
            let first = application.first_transactions.get(&id.node).copied().flatten();
            application.may_write(id.node) && first.is_none_or(|first| first <= id)
        })
    }

    /// Checks that an operator may move the application to this node.
    pub fn check_standby(&self, application: &Application, node: NodeId) -> Result<(), Conflict> {
        if application.guards.contains_key(&node) && self.drained.contains(&node) {
            return Err(Conflict::Drained);
        }
        application.check_candidate(node)
    }

    /// Returns the nodes that may become the holder, apart from the present one and the drained ones.
    pub fn standbys(&self, application: &Application) -> Vec<NodeId> {
        application.candidates().filter(|node| !self.drained.contains(node)).collect()
    }

    /// Checks that an application with these options does not clash with the others, or exceed their maximum number.
    pub fn check_options(&self, name: &str, options: &ApplicationOptions) -> Result<(), Conflict> {
        if self.by_name.len() >= APPLICATIONS_MAX && self.get(name).is_none() {
            return Err(Conflict::TooMany);
        }
        for (other, application) in self.all().filter(|(other, _)| *other != name) {
            let directory = &application.options.directory;
            let ours = options.directory.as_bytes();
            let theirs = directory.as_bytes();
            if is_within(ours, theirs) || is_within(theirs, ours) {
                return Err(Conflict::Directory {
                    other: other.clone(),
                    directory: directory.clone(),
                });
            }
            if options.address.is_some() && options.address == application.options.address {
                return Err(Conflict::Address(other.clone()));
            }
        }
        Ok(())
    }

    /// Applies the log entry `index`. `approval` is that of the named application, which an operation may replace. The
    /// result is the same on every node, and a refused change changes nothing.
    pub(in crate::cluster) fn change(
        &mut self,
        index: u64,
        change: &ApplicationChange,
        approval: &mut Option<Approval>,
    ) -> Result<(), Refused> {
        // A drain and an operation's step are applied at once. The rest of the function handles `Step`.
        let (name, base, step) = match change {
            ApplicationChange::Step { name, base, step } => (name, *base, step),
            ApplicationChange::Drain { node, is_drained } => {
                if *is_drained {
                    self.drained.insert(*node);
                } else {
                    self.drained.remove(node);
                }
                return Ok(());
            }
            ApplicationChange::Operation { name, base, time_ms, step } => {
                if self.history(name).map_or(0, |history| history.index) != *base {
                    return Err(Refused::ApplicationChanged);
                }
                let applied = self.apply_operation_step(index, *time_ms, name, step, approval);
                return applied.map_err(|_| Refused::ApplicationChanged);
            }
        };
        if self.get(name).map_or(0, |application| application.index) != base {
            return Err(Refused::ApplicationChanged);
        }
        match step {
            Step::Forget => {
                self.by_name.remove(name);
                self.forget_history(name);
            }
            Step::Configure(options) => {
                // Another application may have been created since the leader checked this.
                self.check_options(name, options).map_err(|_| Refused::ApplicationChanged)?;
                // A new application without an approved definition, as `litefs-py run` creates it, must not inherit
                // the history of an earlier one with the same name.
                let is_new = base == 0;
                if is_new && approval.as_ref().is_none_or(|approval| approval.definition.is_none())
                {
                    self.forget_history(name);
                }
                let create = || Application::new(options.clone());
                self.by_name.entry(name.clone()).or_insert_with(create).apply_step(step, index);
            }
            _ => {
                let application = self.by_name.get_mut(name).ok_or(Refused::ApplicationChanged)?;
                application.apply_step(step, index);
            }
        }
        Ok(())
    }
}
