//! The releases of an application that the cluster runs, and the operation that makes the next one.
//!
//! An application's *definition* is the options, files and images with which all machines run it. A *release* is a
//! change of that definition, of the data, or of both. An *operation* is the work that makes one: an addition, an
//! update, a rollback or a restore. One process, the *worker*, drives it, which is usually the user's command.
//!
//! The worker sends each step to the Raft leader as an [`OperationAction`], which moves the operation through the
//! [`OperationPhase`]s. An update goes like this:
//!
//! 1. `Begin` starts the operation in the phase `Preparing`, and `Offer` proposes the new definition. Each machine
//!    downloads its container images, and reports `Fetched`.
//! 2. `Pause` stops the application (`Paused`). The worker saves the data, and says where with `SaveState`.
//! 3. If the worker is going to change the data, as in a rollback or a restore, it first sends `Change` (`Changing`).
//! 4. `Try` starts the new release while clients wait (`Trial`). If it passes its first health check, the operation ends.
//! 5. If the release fails, the saved data are restored where that is safe (`Reverting`), and the worker reports
//!    `Reverted`. The earlier release is in effect again, and the new one was *taken back*.
//!
//! The worker holds a lease (`Renew`), so that the cluster can finish or undo the operation if the worker dies.
//!
//! A definition runs code as root. So machines run only the one that the cluster's *approval* names, whose *revision*
//! grows with each change. Offering one needs a *ticket*: a secret file that proves write access to the node's data
//! directory.
//!
//! The Raft log stores most of these types, so the order of their fields and variants is part of its format. Their doc
//! comments are the text of the API's reference, so notes for developers on them are plain comments.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An application keeps at most this many releases.
pub const RELEASES_MAX: usize = 100;

/// A worker that has been silent for this long loses its operation.
pub const WORKER_LEASE_MS: u64 = 10_000;

/// What has made a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseKind {
    /// The application was running already when its history began.
    // No operation has this kind. The first operation records what it finds running, so that a rollback can return to it.
    Found,
    Add,
    Update,
    Rollback,
    Restore,
}

impl ReleaseKind {
    /// Its name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Found => "found",
            Self::Add => "add",
            Self::Update => "update",
            Self::Rollback => "rollback",
            Self::Restore => "restore",
        }
    }
}

/// What has become of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseOutcome {
    // Its operation has not ended yet.
    UnderWay,
    /// It has passed its first check, and clients were let in.
    Passed,
    /// It is in effect, but its operation has not started it.
    // That happens, for example, if the operator had stopped the application.
    Untested,
    /// It has not passed its first check, and is in effect all the same.
    // It could not be taken back safely, for example because clients may have written to it.
    Failed,
    /// The release before it came back.
    TakenBack,
}

impl ReleaseOutcome {
    /// The outcome as people read it.
    pub fn label(self) -> &'static str {
        match self {
            Self::UnderWay => "under way",
            Self::Passed => "passed",
            Self::Untested => "untested",
            Self::Failed => "failed",
            Self::TakenBack => "taken back",
        }
    }
}

/// One change of an application's definition or data. All times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct Release {
    /// The first one has the number 1.
    pub number: u64,
    pub kind: ReleaseKind,
    /// The id of its definition. An application of `litefs-py run` has none.
    pub definition: Option<String>,
    /// Its images, its units or its command. A command may hold secrets, so only the history has this.
    pub software: String,
    /// The node on whose machine it was made.
    pub node: String,
    /// When the release before it was told to stop. It is 0 for one that was found.
    // "Found" means the kind `ReleaseKind::Found`.
    pub began_ms: i64,
    // When its operation ended. It is `None` while that is under way.
    pub ended_ms: Option<i64>,
    /// When the backup had the data as the release before it has left them. The history's `saved` names that state exactly.
    // In other words, restoring the backup to this time gives the data from just before this release. It is `None` if
    // they were not saved in the backup. The exact state is in `ReleaseHistory::saved`.
    pub data_before_ms: Option<i64>,
    /// The time to which it has set the data back.
    // It is `None` if the data were not set back, as in an update.
    pub data_from_ms: Option<i64>,
    pub outcome: ReleaseOutcome,
    /// Why it has failed, or was taken back.
    pub failure: Option<String>,
}

impl Release {
    /// Whether it has replaced the release before it.
    pub fn has_taken_effect(&self) -> bool {
        !matches!(self.outcome, ReleaseOutcome::UnderWay | ReleaseOutcome::TakenBack)
    }
}

/// How far an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationPhase {
    /// The application still runs as before.
    Preparing,
    /// It has to stop, and nothing has been changed.
    Paused,
    /// Its data are being changed.
    Changing,
    /// The new release starts, and clients wait for its first passed check.
    Trial,
    /// It has passed that check, and the worker compares it with the original.
    // Only an addition has this phase. The *original* is the application as it ran before `litefs-py app add`.
    Verifying,
    /// Its data are being brought back.
    Reverting,
    /// The application runs on every machine, and its instances are replaced one after the other.
    Rolling,
}

/// An operation that is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OperationStatus {
    /// The number of the release that it makes.
    pub release: u64,
    pub kind: ReleaseKind,
    pub phase: OperationPhase,
    /// The node on whose machine it began.
    pub node: String,
    /// The node on whose machine a process carries it out. Without one, the cluster does.
    pub worker: Option<String>,
    /// The new definition, if it brings one.
    pub definition: Option<String>,
    /// The nodes whose machines have fetched the images of that definition, or have tried to.
    pub fetched: Vec<String>,
    // Where the data from before the operation were saved. It is `None` until then, and if they were not saved.
    pub before: Option<Before>,
    /// Why it cannot be taken back at present. The application stays down meanwhile.
    // That is, why the saved data of a failed operation cannot be restored.
    pub trouble: Option<String>,
}

/// Where the data from before an operation are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Before {
    // In the cluster's backup, as of this time.
    Backup {
        at_ms: i64,
    },
    /// In a copy on the machine where the operation began.
    Copy,
    /// At their usual paths, because the application is being added.
    // An addition copies the application's files onto the mount, and leaves the originals where they were.
    Original,
}

/// The state of an application's data when an operation had stopped it. Going back restores this state, and compares.
// That is, a failed operation restores the saved data, and then verifies them against these checksums.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct SavedState {
    /// An entry of the log at which the application had this state.
    pub entry: u64,
    /// It kept this state up to the entry before this one. The cluster fills that in when the operation goes on.
    // The data were unchanged from `entry` to `until_entry - 1`. It is `None` until the operation changes the data or
    // starts the new release.
    pub until_entry: Option<u64>,
    /// A hash of the names and the checksums of its databases.
    pub databases_checksum: String,
    /// In the backup, this is the position of the tree that stores its files. In a copy, it is a hash of their names and
    /// their content.
    // The *tree* is the internal database of the mount's ordinary files. Its *position* is its transaction number and
    // checksum.
    pub files_checksum: Option<String>,
    /// The code that has run on this state is no longer at its path, so the state comes back without a start.
    // For example, the user has overwritten the program and then run the update. Starting the earlier release would
    // then run the new program, which has just failed.
    pub is_code_replaced: bool,
}

/// The releases of an application that can still come back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReleaseHistory {
    /// The oldest one comes first.
    pub releases: Vec<Release>,
    pub operation: Option<OperationStatus>,
    /// The state that each release has found at its stop, by the release's number. Those of version 0.5 have none.
    // That is, the data from just before each release. Releases that litefs-py 0.5 has made have no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub saved: BTreeMap<u64, SavedState>,
}

impl ReleaseHistory {
    pub fn numbered(&self, number: u64) -> Option<&Release> {
        self.releases.iter().find(|release| release.number == number)
    }

    /// The releases that have taken effect. The last one is the present one.
    pub fn effective(&self) -> impl DoubleEndedIterator<Item = &Release> {
        self.releases.iter().filter(|release| release.has_taken_effect())
    }

    /// The release that served clients at this time, or had served them last.
    pub fn release_at(&self, unix_ms: i64) -> Option<&Release> {
        self.effective().rfind(|release| release.ended_ms.is_some_and(|ms| ms <= unix_ms))
    }
}

/// The definition that an operation brings.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct Offer {
    // The id of the definition.
    pub definition: String,
    /// See [`Release::software`].
    pub software: String,
    /// The node sets this in every offer, because any release may change the data. Only the log of version 0.5 has offers
    /// without it.
    pub changes_software: bool,
}

/// What a process tells the cluster about an operation. All but `begin`, `fetched` and `claim` are for its worker alone.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationAction {
    // Begins an operation, and makes the sender its worker.
    Begin {
        kind: ReleaseKind,
        /// The revision of the approval on which the plan rests. A restore rests on none.
        // The leader refuses to begin if another revision has been approved since the worker made its plan.
        revision: Option<u64>,
        /// What the application runs now, in case it has no history yet.
        software: String,
    },
    /// Renews the worker's lease.
    Renew,
    /// The releases with lower numbers leave the history.
    Expire {
        kept_from: u64,
    },
    /// This needs a ticket.
    // It proposes the new definition, which takes effect only with `Try` or `Roll`.
    Offer(Offer),
    /// This machine has fetched the images of the offered definition, or has tried to.
    Fetched,
    /// Stops the application. The answer waits for that.
    Pause,
    // The data from before the operation were saved at this place.
    Save(Before),
    /// The worker begins to change the data, perhaps by setting them back to a time.
    Change {
        from_ms: Option<i64>,
    },
    /// Puts the new release into effect, and starts it.
    Try,
    /// Lets the clients in, after the worker's own comparison.
    // This ends the phase `Verifying`.
    Confirm,
    /// The worker gives up, and has not changed the data.
    Cancel {
        why: String,
    },
    // Unlike after `Cancel`, the data may have been changed, and are then restored.
    // The operation has failed, for this reason.
    Fail {
        why: String,
    },
    /// Makes this process the worker of an operation whose data have to be brought back.
    // The earlier worker has died or given up, and the operation is in the phase `Reverting`.
    Claim,
    // The worker has brought the data back.
    Reverted,
    /// The worker cannot bring the data back.
    // The operation stays in the phase `Reverting`, without a worker, and `why` becomes `OperationStatus::trouble`.
    GiveUp {
        why: String,
    },
    /// Like `save`, with the state that was saved.
    SaveState {
        before: Before,
        state: SavedState,
    },
    /// Puts the new release into effect without a stop. It names the restore point that was made, if there is a backup.
    // It takes the place of steps 2 to 4 for an application that runs on every machine, and leads to the phase `Rolling`.
    Roll {
        before: Option<Before>,
        state: Option<SavedState>,
    },
}

// An action, with the worker that sends it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OperationRequest {
    /// A random number that tells this process from others.
    pub worker: u32,
    pub action: OperationAction,
    /// The secret of a ticket that root has put into the node's data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
}
