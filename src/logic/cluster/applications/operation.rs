//! The replicated state of an *operation*: an addition, update, rollback or restore of an application that is under
//! way.
//!
//! An operation makes a *release*, which is a new definition (what the machines run), other data, or both. A [`Worker`]
//! process typically stops the application, saves its data and switches the definition. The new release is then on
//! *trial*: it starts, but clients wait until it has passed its first health check. [`super::steps`] has the
//! transitions. This file has the state, and decides how much of a failed operation is undone.
//!
//! # Rules
//!
//! - **Data go back only if no client has seen the new release.** A failed operation takes the data back only if the
//!   log says that no client could reach the new release, not even through the release's own connections
//!   ([`Exposure`]). It then takes them back only to the log entry and the checksums that it recorded when it stopped
//!   the application. Without this, the way back discards what a client has written, or what was written just before
//!   the stop.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use litefs_py_base::NodeId;
use litefs_py_base::releases::{
    Before, Offer, OperationAction, OperationPhase, Release, ReleaseKind,
};

/// The process that carries out the steps of an operation that need a machine, usually the user's command. It keeps
/// the role only while it renews a lease with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Worker {
    pub node: NodeId,
    /// A random number that tells the process from others on its node.
    pub number: u32,
}

/// What the application was doing when the operation paused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StateAtPause {
    Working,
    /// The application was failing already, so there is nothing to go back to.
    Broken,
    /// An operator had stopped the application, and it stays stopped.
    Stopped,
    /// The application was [halted](super::Goal::Halt), and only a new definition starts it.
    Halted,
}

/// What the operation itself has done to the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DataState {
    Untouched,
    Changed,
    /// An earlier operation has left the data half changed.
    Inherited,
}

/// Who may have changed the data under the new release. It only ever moves to a later variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Exposure {
    /// The new release has not been started.
    NotStarted,
    /// The new release has been started, but clients were held back from it.
    Held,
    /// Clients may have reached the new release.
    Exposed,
}

/// How much of a failed operation is undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevertScope {
    /// The new release stays, and the operator chooses.
    Nothing,
    /// The earlier definition comes back, and the data stay.
    Definition,
    /// The earlier definition comes back, and the saved data are restored.
    DefinitionAndData,
}

/// One log entry of an operation. All but `Request` and `Abandon` are decisions of the leader.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OperationStep {
    /// A request of a process. `machine` is the name of its node.
    Request { worker: Worker, machine: String, action: OperationAction },
    /// The new release is about to be started with this exposure, or has turned out to have it.
    Start(Exposure),
    /// The new release has passed its first check. In a rolling update, all its instances have.
    Pass,
    /// The new release has failed.
    Fail { why: String },
    /// The worker has not renewed its lease.
    Lapse,
    /// An operator accepts the data as they are, because they cannot be brought back.
    Abandon,
}

/// An operation that is under way, with all that is needed to undo it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Operation {
    /// The release that the operation makes.
    pub release: Release,
    pub phase: OperationPhase,
    /// The node on which the operation began.
    pub origin: NodeId,
    /// The present worker. It is `None` after the worker's lease has run out, or it has given up.
    pub worker: Option<Worker>,
    /// The new definition, if the operation brings one.
    pub offer: Option<Offer>,
    /// The nodes that have fetched the images of the new definition, or have tried to.
    pub fetched: BTreeSet<NodeId>,
    /// Where the data from before the operation are, if they were saved.
    pub before: Option<Before>,
    /// Why the last attempt to bring the data back has failed.
    pub(super) trouble: Option<String>,
    pub(super) found: StateAtPause,
    pub(super) data: DataState,
    pub(super) exposure: Exposure,
    /// The application's definition before the operation.
    pub(super) earlier_definition: Option<String>,
    /// The application's version before the operation.
    pub(super) earlier_version: Option<String>,
    /// How often a machine had been granted the application when the new release took effect.
    pub(super) earlier_grants: u64,
}

impl Operation {
    pub(super) fn new(release: Release, worker: Worker) -> Self {
        Self {
            earlier_definition: release.definition.clone(),
            release,
            phase: OperationPhase::Preparing,
            origin: worker.node,
            worker: Some(worker),
            offer: None,
            fetched: BTreeSet::new(),
            before: None,
            trouble: None,
            found: StateAtPause::Working,
            data: DataState::Untouched,
            exposure: Exposure::NotStarted,
            earlier_version: None,
            earlier_grants: 0,
        }
    }

    /// Whether the new release is in effect, and clients have to wait.
    pub fn is_on_trial(&self) -> bool {
        matches!(self.phase, OperationPhase::Trial | OperationPhase::Verifying)
    }

    /// Whether the instances on the machines are being replaced one after the other, without a stop.
    pub fn is_rolling(&self) -> bool {
        self.phase == OperationPhase::Rolling
    }

    /// Whether the new release is in effect, and the leader has yet to decide whether it passes or fails.
    pub(super) fn awaits_verdict(&self) -> bool {
        self.is_on_trial() || self.is_rolling()
    }

    /// Whether the data have to be brought back, and nobody is doing that.
    pub fn is_stuck(&self) -> bool {
        self.phase == OperationPhase::Reverting && self.worker.is_none()
    }

    /// Returns why the data cannot be brought back: the last attempt has failed, or the operation is stuck and the
    /// backup does not have them. `None` means that no obstacle is known.
    pub fn obstacle(&self) -> Option<String> {
        if self.trouble.is_some() {
            return self.trouble.clone();
        }
        if !self.is_stuck() {
            return None;
        }
        let reason = match self.before {
            Some(Before::Backup { .. }) => return None,
            Some(Before::Copy) => {
                format!("only {} has a copy of the earlier data", self.release.node)
            }
            Some(Before::Original) | None => "there is no copy of the earlier data".to_owned(),
        };
        Some(reason)
    }

    /// Whether a process on this node could bring the data back.
    pub fn can_revert_on(&self, node: NodeId) -> bool {
        match self.before {
            Some(Before::Backup { .. }) => true,
            Some(Before::Copy) => node == self.origin,
            Some(Before::Original) | None => false,
        }
    }

    /// Decides how much is undone if the operation fails now. Data go back only if no client can have changed them
    /// since they were saved, and earlier software never gets data that later software may have migrated.
    pub fn revert_scope(&self) -> RevertScope {
        let has_copy = self.can_revert_on(self.origin);
        let is_changed = self.data != DataState::Untouched;
        if !self.is_on_trial() {
            // An update only adds directories, but a restore that has stopped halfway leaves a mixture.
            let is_mixed = has_copy || self.release.data_from_ms.is_some();
            return if self.data == DataState::Inherited || (is_changed && is_mixed) {
                RevertScope::DefinitionAndData
            } else {
                RevertScope::Definition
            };
        }
        let is_held = self.exposure != Exposure::Exposed;
        if self.release.kind == ReleaseKind::Add {
            let has_original = self.before == Some(Before::Original);
            return if has_original && is_held {
                RevertScope::Definition
            } else {
                RevertScope::Nothing
            };
        }
        let may_be_migrated = self.exposure != Exposure::NotStarted
            && self.offer.as_ref().is_some_and(|offer| offer.changes_software);
        if self.found != StateAtPause::Working {
            RevertScope::Nothing
        } else if !is_changed && !may_be_migrated {
            RevertScope::Definition
        } else if is_held && has_copy {
            cov_mark::hit!(data_may_go_back);
            RevertScope::DefinitionAndData
        } else {
            RevertScope::Nothing
        }
    }
}
