//! All applications in the replicated state, and the questions that the leader and the state machine ask about them.
//!
//! Each [`Application`] owns a directory of the mount. A node may run the application only while it has the *grant*,
//! whose number is the *epoch*. That node is the *holder*, and its *guard* process supervises the *instance* (the
//! application's processes). The state machine asks [`Applications::admits`] whether a transaction may change a
//! database.
//!
//! An [`Operation`] is an update, rollback or restore that is under way. It adds a release to the application's
//! [`History`], and may approve a new *definition* of what the guards run. Each approval has the next *revision*.
//!
//! # Rules
//!
//! - **Only the present grant writes.** A transaction in an application's directory is accepted only from the node that
//!   has the grant, and only if it was made under that grant. Without this, a machine that was paused wakes up, and
//!   commits what its instance has computed from old data.
//!
//! The order of the fields in this file is part of the format of the state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    Application, ApplicationChange, Conflict, History, InstanceGoal, Operation, OperationStep,
};
use litefs_py_base::applications::{APPLICATIONS_MAX, ApplicationOptions, is_within};
use litefs_py_base::releases::{OperationPhase, SavedState};
use litefs_py_base::{NodeId, TransactionId};

/// All applications of the cluster with their histories, and the drained nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Applications {
    pub(super) by_name: BTreeMap<String, Application>,
    /// The nodes that an operator has drained for maintenance. They get a grant only as the last resort.
    pub(super) drained: BTreeSet<NodeId>,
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

    pub fn drained(&self) -> &BTreeSet<NodeId> {
        &self.drained
    }

    /// Returns the node that has the application's grant of this epoch.
    pub fn node_of_epoch(&self, name: &str, epoch: u64) -> Option<NodeId> {
        self.get(name)?.all_grants().find(|grant| grant.epoch == epoch).map(|grant| grant.node)
    }

    /// Returns the application whose [`Application::grant`] has this epoch. Those that run on every machine are not
    /// searched.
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

    /// Whether this node still has the grant under which it made changes in this directory. Otherwise they could
    /// replace newer work.
    pub fn has_grant(&self, node: NodeId, directory: &str, epoch: u64) -> bool {
        let grant = self.owner_of(directory.as_bytes()).and_then(|(_, owner)| owner.grant);
        grant.is_some_and(|grant| grant.node == node && grant.epoch == epoch)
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
}
