//! The replicated state of an *operation*: an addition, update, rollback or restore of an application that is under
//! way.
//!
//! An operation makes a *release*, which is a new definition (what the machines run), other data, or both. Its
//! [`Worker`] process takes it through these phases:
//!
//! 1. `Preparing`: the application still runs.
//! 2. `Paused`: the application stops, and the worker saves its data.
//! 3. `Changing`: the worker changes the data, if the operation is meant to.
//! 4. `Trial`: the new release is *approved* for running and starts, but clients wait until it has passed its first
//!    health check.
//! 5. `Verifying`: after an addition, the worker compares the application with the *original*, the installation that
//!    the cluster has taken over.
//!
//! An application that runs on every machine can have the single phase `Rolling` in place of 2 to 5. After a failure,
//! the operation is `Reverting` while the saved data are being restored. [`super::steps`] has the transitions. This
//! file has the state, and decides how much of a failed operation is undone ([`Operation::revert_scope`]).
//!
//! # Rules
//!
//! - **Data go back only if no client has seen the new release.** A failed operation restores the saved data only if
//!   the log says that no client could reach the new release, not even through connections that the release opened
//!   itself ([`Exposure`]). It then restores exactly the log entry and the checksums that it recorded when it stopped
//!   the application. Without this, the restore discards what a client has written, or what was written just before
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
    /// The application was [halted](super::Goal::Halt) after an earlier failure. This operation starts it only if it
    /// brings a new definition.
    Halted,
}

/// What the operation itself has done to the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DataState {
    Untouched,
    Changed,
    /// This operation is a restore that has displaced a stuck one, which had left the data half changed.
    Inherited,
}

/// How far the new release has been exposed to clients, whose writes a restore would discard. It only ever moves to a
/// later variant.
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

/// One log entry of an operation. `Request` comes from a worker, `Abandon` from an operator, and the others are
/// decisions of the leader.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OperationStep {
    /// A request of a process. `machine` is the name of its node.
    Request { worker: Worker, machine: String, action: OperationAction },
    /// Raises the operation's [`Exposure`], before the new release starts or when clients turn out to have reached it.
    #[serde(rename = "Start")]
    RaiseExposure(Exposure),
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
    /// Where the data from before the operation are: in the backup, in a copy on the machine of `origin`, or still with
    /// the original. It is `None` if they were not saved.
    #[serde(rename = "before")]
    pub saved_in: Option<Before>,
    /// Why the last attempt to bring the data back has failed.
    #[serde(rename = "trouble")]
    pub(super) last_revert_error: Option<String>,
    #[serde(rename = "found")]
    pub(super) state_at_pause: StateAtPause,
    #[serde(rename = "data")]
    pub(super) data_state: DataState,
    pub(super) exposure: Exposure,
    /// The application's definition before the operation.
    pub(super) earlier_definition: Option<String>,
    /// The highest version of the application that had run before the operation.
    pub(super) earlier_version: Option<String>,
    /// The application's count of grants (rights of a machine to run it) when the new release was approved. The leader
    /// fails a release that needs too many further ones, because its machines keep losing them.
    #[serde(rename = "earlier_grants")]
    pub(super) grant_count_at_approval: u64,
}

impl Operation {
    /// Begins an operation. `release` still has the application's present definition, until the worker offers another.
    pub(super) fn new(release: Release, worker: Worker) -> Self {
        Self {
            earlier_definition: release.definition.clone(),
            release,
            phase: OperationPhase::Preparing,
            origin: worker.node,
            worker: Some(worker),
            offer: None,
            fetched: BTreeSet::new(),
            saved_in: None,
            last_revert_error: None,
            state_at_pause: StateAtPause::Working,
            data_state: DataState::Untouched,
            exposure: Exposure::NotStarted,
            earlier_version: None,
            grant_count_at_approval: 0,
        }
    }

    /// Whether the new release has been approved for running, and clients still have to wait.
    pub fn is_on_trial(&self) -> bool {
        matches!(self.phase, OperationPhase::Trial | OperationPhase::Verifying)
    }

    /// Whether the instances on the machines are being replaced one after the other, without a stop.
    pub fn is_rolling(&self) -> bool {
        self.phase == OperationPhase::Rolling
    }

    /// Whether the new release has been approved for running, and the leader has yet to decide whether it passes or
    /// fails.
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
        if self.last_revert_error.is_some() {
            return self.last_revert_error.clone();
        }
        if !self.is_stuck() {
            return None;
        }
        let reason = match self.saved_in {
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
        match self.saved_in {
            Some(Before::Backup { .. }) => true,
            Some(Before::Copy) => node == self.origin,
            Some(Before::Original) | None => false,
        }
    }

    /// Whether the earlier data are in the backup or in a copy.
    pub(super) fn has_saved_data(&self) -> bool {
        matches!(self.saved_in, Some(Before::Backup { .. } | Before::Copy))
    }

    /// Decides how much is undone if the operation fails now. Data go back only if no client can have changed them
    /// since they were saved, and earlier software never gets data that later software may have migrated.
    /// It does not apply to a rolling update, which never restores data.
    pub fn revert_scope(&self) -> RevertScope {
        if !self.is_on_trial() {
            self.revert_scope_before_trial()
        } else if self.release.kind == ReleaseKind::Add {
            self.revert_scope_of_addition()
        } else {
            self.revert_scope_on_trial()
        }
    }

    /// The new release has not been started, so only the worker can have changed the data.
    fn revert_scope_before_trial(&self) -> RevertScope {
        // A rollback or a restore sets the data back to an earlier time, which leaves a mixture of old and new files if it
        // stops halfway. That needs a restore even if nothing was saved, and the operation is then stuck. The worker of an
        // update only adds directories, so without saved data the earlier release can run on them as they are.
        let sets_data_back = self.release.data_from_ms.is_some();
        let needs_restore = match self.data_state {
            DataState::Untouched => false,
            DataState::Changed => self.has_saved_data() || sets_data_back,
            DataState::Inherited => true,
        };
        if needs_restore { RevertScope::DefinitionAndData } else { RevertScope::Definition }
    }

    /// An addition has only copied the original's data. The original can run again, unless clients have written to the
    /// copy.
    fn revert_scope_of_addition(&self) -> RevertScope {
        let has_original = self.saved_in == Some(Before::Original);
        if has_original && self.exposure != Exposure::Exposed {
            RevertScope::Definition
        } else {
            RevertScope::Nothing
        }
    }

    /// An update, rollback or restore has put its release into effect.
    fn revert_scope_on_trial(&self) -> RevertScope {
        // New software may migrate the data as soon as it starts.
        let may_be_migrated = self.exposure != Exposure::NotStarted
            && self.offer.as_ref().is_some_and(|offer| offer.changes_software);
        if self.state_at_pause != StateAtPause::Working {
            // There is no working release to return to.
            RevertScope::Nothing
        } else if self.data_state == DataState::Untouched && !may_be_migrated {
            RevertScope::Definition
        } else if self.exposure != Exposure::Exposed && self.has_saved_data() {
            cov_mark::hit!(data_may_go_back);
            RevertScope::DefinitionAndData
        } else {
            // The earlier release needs its earlier data, and those cannot safely come back.
            RevertScope::Nothing
        }
    }
}
