//! An addition, an update, a rollback or a restore that is under way, and how far it goes back if it fails.
//!
//! The order of all fields and variants in this file is part of the formats of the log and of the state.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use litefs_py_base::NodeId;
use litefs_py_base::releases::{
    Before, Offer, OperationAction, OperationPhase, Release, ReleaseKind,
};

/// The process that carries out the steps of an operation that need a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Worker {
    pub node: NodeId,
    pub number: u32,
}

/// What the application was doing when the operation paused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Found {
    Working,
    /// There is nothing to go back to.
    Broken,
    /// An operator has stopped it, and it stays so.
    Stopped,
    /// It was [halted](super::Goal::Halt), and only a new definition starts it.
    Halted,
}

/// What the operation itself has done to the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Data {
    Untouched,
    Changed,
    /// An earlier operation has left them half changed.
    Inherited,
}

/// Who may have changed the data under the new release. It only grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Exposure {
    NotStarted,
    /// It has been started, and no client could reach it.
    Held,
    Exposed,
}

/// How far a failed operation goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retreat {
    /// The new release stays, and the operator chooses.
    Nothing,
    Definition,
    DefinitionAndData,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OperationStep {
    /// What a process has asked for. `machine` is the name of its node.
    Request {
        worker: Worker,
        machine: String,
        action: OperationAction,
    },
    /// The new release is about to get a grant.
    Start(Exposure),
    /// Its instance has passed its first check. If it rolls, all its instances have.
    Pass,
    Fail {
        why: String,
    },
    /// The worker has not renewed its lease.
    Lapse,
    /// An operator accepts the data as they are.
    Abandon,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Operation {
    pub release: Release,
    pub phase: OperationPhase,
    pub origin: NodeId,
    pub worker: Option<Worker>,
    pub offer: Option<Offer>,
    pub fetched: BTreeSet<NodeId>,
    pub before: Option<Before>,
    /// Why the last attempt to bring the data back has failed.
    pub(super) trouble: Option<String>,
    pub(super) found: Found,
    pub(super) data: Data,
    pub(super) exposure: Exposure,
    /// The application's definition, its version and its number of grants, before the operation.
    pub(super) earlier_definition: Option<String>,
    pub(super) earlier_version: Option<String>,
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
            found: Found::Working,
            data: Data::Untouched,
            exposure: Exposure::NotStarted,
            earlier_version: None,
            earlier_grants: 0,
        }
    }

    /// Whether the new release is in effect, and clients have to wait.
    pub fn is_on_trial(&self) -> bool {
        matches!(self.phase, OperationPhase::Trial | OperationPhase::Verifying)
    }

    /// Whether the instances are being replaced one after the other.
    pub fn is_rolling(&self) -> bool {
        self.phase == OperationPhase::Rolling
    }

    /// Whether the new release is in effect, and the leader decides whether it stays.
    pub(super) fn awaits_verdict(&self) -> bool {
        self.is_on_trial() || self.is_rolling()
    }

    /// Whether the data have to be brought back, and nobody is doing that.
    pub fn is_stuck(&self) -> bool {
        self.phase == OperationPhase::Reverting && self.worker.is_none()
    }

    /// Why the data cannot be brought back, if no worker is at it and nothing says that one will succeed.
    pub fn obstacle(&self) -> Option<String> {
        let reason = match self.before {
            _ if self.trouble.is_some() => return self.trouble.clone(),
            _ if !self.is_stuck() => return None,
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

    /// Rule 158: data go back only if no client can have changed them since they were saved, and earlier software
    /// never gets data that later software may have changed.
    pub fn retreat(&self) -> Retreat {
        let has_copy = self.can_revert_on(self.origin);
        let is_changed = self.data != Data::Untouched;
        if !self.is_on_trial() {
            // An update only adds directories, but a restore that has stopped halfway leaves a mixture.
            let is_mixed = has_copy || self.release.data_from_ms.is_some();
            return if self.data == Data::Inherited || (is_changed && is_mixed) {
                Retreat::DefinitionAndData
            } else {
                Retreat::Definition
            };
        }
        let is_held = self.exposure != Exposure::Exposed;
        if self.release.kind == ReleaseKind::Add {
            let has_original = self.before == Some(Before::Original);
            return if has_original && is_held { Retreat::Definition } else { Retreat::Nothing };
        }
        let may_be_migrated = self.exposure != Exposure::NotStarted
            && self.offer.as_ref().is_some_and(|offer| offer.changes_software);
        if self.found != Found::Working {
            Retreat::Nothing
        } else if !is_changed && !may_be_migrated {
            Retreat::Definition
        } else if is_held && has_copy {
            cov_mark::hit!(data_may_go_back);
            Retreat::DefinitionAndData
        } else {
            Retreat::Nothing
        }
    }
}
