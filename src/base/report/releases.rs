//! The releases of an application that the cluster runs, and their history.
//!
//! An application's *definition* is the options, files and images with which all machines run it. A *release* is a
//! change of that definition, of the data, or of both. An *operation* is the work that makes one: an addition, an
//! update, a rollback or a restore ([`OperationAction`]). It stops the application and saves its data, so that a release
//! which fails its first health check can be *taken back*: the saved data and the earlier release return.
//!
//! The Raft log stores most of these types, so the order of their fields and variants is part of its format. Their doc
//! comments are the text of the API's reference, so notes for developers on them are plain comments.

mod operation;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use operation::{
    Before, Offer, OperationAction, OperationPhase, OperationRequest, OperationStatus,
    WORKER_LEASE_MS,
};

/// An application keeps at most this many releases.
pub const RELEASES_MAX: usize = 100;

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
    pub began_ms: i64,
    // When its operation ended. It is `None` while that is under way.
    pub ended_ms: Option<i64>,
    // The time of the backup that was taken just before this release, or `None` if the data were not saved there.
    /// When the backup had the data as the release before it has left them. The history's `saved` names that state exactly.
    pub data_before_ms: Option<i64>,
    // The time to which a rollback or a restore has set the data back, or `None` for any other release.
    /// The time to which it has set the data back.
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

// Identifies the data that an operation has saved, either in the cluster's backup or in a copy on the local disk. When
// they are restored, they are verified against these checksums.
/// The state of an application's data when an operation had stopped it. Going back restores this state, and compares.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct SavedState {
    /// An entry of the log at which the application had this state.
    pub entry: u64,
    // The first log entry from which the data may differ from this state.
    /// It kept this state up to the entry before this one. The cluster fills that in when the operation goes on.
    pub until_entry: Option<u64>,
    /// A hash of the names and the checksums of its databases.
    pub databases_checksum: String,
    /// In the backup, this is the position of the tree that stores its files. In a copy, it is a hash of their names and
    /// their content.
    // The tree is an internal database, and its position is its transaction number and checksum.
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
    // The data that each release's operation has saved. Releases that litefs-py 0.5 has made lack this.
    /// The state that each release has found at its stop, by the release's number. Those of version 0.5 have none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub saved: BTreeMap<u64, SavedState>,
}

impl ReleaseHistory {
    pub fn release_by_number(&self, number: u64) -> Option<&Release> {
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
