//! All applications in the replicated state, and the questions that the leader and the state machine ask about them.
//!
//! Each [`Application`] owns a directory of the mount. On each machine, a *guard* process supervises it, and may run an
//! *instance* of it only while its node has a *grant*. A grant is known by its *epoch*, the index of the log entry that
//! made it, which is therefore unique among all applications. There are two kinds of applications:
//!
//! - A *single-machine* application has at most one grant, [`Application::grant`]. Only that node, the *holder*, may
//!   write the directory.
//! - An *every-machine* application has a grant for each instance, in [`Application::instances`]. All nodes may write.
//!
//! An [`Operation`] is an addition, update, rollback or restore that is under way. It belongs to the application's
//! [`History`], and may approve a new *definition* of what the guards run. Each approval has the next *revision*.
//!
//! # Rules
//!
//! - **Only the present grant writes** ([`Applications::admits`]). A transaction in an application's directory is
//!   accepted only from the node that has the grant, and only if it was made under that grant. Without this, a machine
//!   that was paused wakes up, and commits what its instance has computed from old data.
//!
//! The order of the fields in this file is part of the format of the state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    Application, ApplicationChange, Conflict, History, InstanceGoal, Operation, OperationStep,
};
use litefs_py_base::applications::{APPLICATIONS_MAX, ApplicationOptions, is_within};
use litefs_py_base::releases::OperationPhase;
use litefs_py_base::{NodeId, TransactionId};

/// All applications of the cluster with their histories, and the drained nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Applications {
    pub(super) by_name: BTreeMap<String, Application>,
    /// The nodes that an operator has drained for maintenance. They get a grant only as the last resort.
    pub(super) drained: BTreeSet<NodeId>,
    /// [`super::encoding`] stores them, because the earlier formats of the state have none.
    #[serde(skip)]
    pub(super) histories: BTreeMap<String, History>,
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

    pub fn operation(&self, name: &str) -> Option<&Operation> {
        self.history(name)?.operation.as_ref()
    }

    /// Whether an operation is replacing the application's instances one machine after the other.
    pub(super) fn is_rolling(&self, name: &str) -> bool {
        self.operation(name).is_some_and(Operation::is_rolling)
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

    /// Whether the guard on this node, whose definition has this revision, has to keep clients from its instance.
    pub fn withholds_clients(&self, name: &str, node: NodeId, revision: Option<u64>) -> bool {
        self.is_replaced(name, node, revision) || self.may_restore_data(name)
    }

    /// Whether the instance on this node has a replaced definition, and so must not get another client.
    fn is_replaced(&self, name: &str, node: NodeId, revision: Option<u64>) -> bool {
        match self.get(name).and_then(|application| application.instance_on(node)) {
            // An instance of an every-machine application serves on while it is outdated, unless the leader rejects it.
            Some(instance) => instance.goal == InstanceGoal::Reject,
            // The application is a single-machine one, or has no instance here.
            None => self.is_outdated(name, revision),
        }
    }

    /// Whether an operation may still restore the data that it has saved, which would discard what clients write now.
    fn may_restore_data(&self, name: &str) -> bool {
        use OperationPhase::{Changing, Paused, Preparing, Reverting, Rolling, Trial, Verifying};
        self.operation(name).is_some_and(|operation| match operation.phase {
            Changing | Trial | Verifying | Reverting => true,
            // The data are saved only after the old instance has stopped, and a rolling update never restores them.
            Preparing | Paused | Rolling => false,
        })
    }

    /// Wraps the step of an operation in a change that the log accepts only if the history is still as it is now. The
    /// proposer adds the time with [`ApplicationChange::with_time`].
    pub fn operation_change(&self, name: &str, step: OperationStep) -> ApplicationChange {
        let base = self.history(name).map_or(0, |history| history.index);
        ApplicationChange::Operation { name: name.to_owned(), base, time_ms: 0, step }
    }

    pub fn drained(&self) -> &BTreeSet<NodeId> {
        &self.drained
    }

    /// Returns the node that has the grant of this epoch, for an application of either kind.
    pub fn node_of_epoch(&self, name: &str, epoch: u64) -> Option<NodeId> {
        self.get(name)?.all_grants().find(|grant| grant.epoch == epoch).map(|grant| grant.node)
    }

    /// Returns the single-machine application whose grant has this epoch.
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
    ///
    /// A node's ids increase, and `first_transactions` has the first one under its latest grant. There is none if the node
    /// has never had a grant, or if its writes are blocked, which `may_write` refuses.
    pub fn admits(&self, id: TransactionId, path: &[u8]) -> bool {
        self.owner_of(path).is_none_or(|(_, application)| {
            let first = application.first_transactions.get(&id.node).copied().flatten();
            application.may_write(id.node) && first.is_none_or(|first| first <= id)
        })
    }

    /// Whether this node still has the grant of a single-machine application under which it made changes in this
    /// directory. Otherwise they could replace newer work.
    pub fn has_grant(&self, node: NodeId, directory: &str, epoch: u64) -> bool {
        let grant = self.owner_of(directory.as_bytes()).and_then(|(_, owner)| owner.grant);
        grant.is_some_and(|grant| grant.node == node && grant.epoch == epoch)
    }

    /// Checks that an operator may move the application to this node.
    pub fn check_standby(&self, application: &Application, node: NodeId) -> Result<(), Conflict> {
        // For a node without a guard, the next check gives the more useful error.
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
}
