//! The messages that drive an *operation*: the addition, update, rollback or restore of an application. Its result is
//! the application's next *release*.
//!
//! One process, the *worker*, does the work. It is usually the user's command. It sends each step to the Raft leader as
//! an [`OperationAction`], which moves the operation through the [`OperationPhase`]s:
//!
//! | Action | In phase | Leads to | Meaning |
//! |---|---|---|---|
//! | `Begin` | | `Preparing` | The sender becomes the worker. |
//! | `Expire` | `Preparing` | | Prunes old releases from the history. |
//! | `Offer` | `Preparing`, `Paused` | | Proposes a new *definition*: the options, files and images that all machines run. |
//! | `Fetched` | any | | A machine has downloaded those images. |
//! | `Pause` | `Preparing` | `Paused` | Stops the application. |
//! | `Save`, `SaveState` | `Paused` | | Says where the worker has saved the data. `SaveState` adds their checksums. |
//! | `Change` | `Paused` | `Changing` | The worker is about to change the data, as in a rollback or a restore. |
//! | `Try` | `Paused`, `Changing` | `Trial` | Starts the new release. Its first passed health check ends the operation, or leads an addition to `Verifying`. |
//! | `Confirm` | `Verifying` | the end | The added application matches the *original*, the installation that it replaces. |
//! | `Roll` | `Preparing` | `Rolling` | Takes the place of `Pause` to `Try` for an application that runs on every machine. |
//!
//! A failed operation is *taken back* as far as that is safe: the earlier release returns, if need be with its saved data.
//!
//! | Action | In phase | Leads to | Meaning |
//! |---|---|---|---|
//! | `Fail` | any | the end, or `Reverting` | The operation has failed. `Reverting` follows if the saved data must be restored. |
//! | `Cancel` | before `Trial` | as `Fail` | Like `Fail`, but the worker has not touched the data. |
//! | `Reverted` | `Reverting` | the end | The saved data are restored. |
//! | `GiveUp` | `Reverting` | | They cannot be restored, and the worker leaves. |
//! | `Claim` | `Reverting` | | Another process replaces a worker that has left or died. |
//!
//! The worker keeps a lease with `Renew`. If that runs out, the leader goes on alone: it judges a release that was
//! started already, and fails the operation in an earlier phase.
//!
//! The Raft log stores most of these types, so the order of their fields and variants is part of its format. Their doc
//! comments are the text of the API's reference.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ReleaseKind, SavedState};
use crate::report::applications::TEXT_BYTES_MAX;

/// A worker that has been silent for this long loses its operation.
pub const WORKER_LEASE_MS: u64 = 10_000;

// The phases in the first table above. `Paused` and `Changing` speak of the application, and the later ones of the release.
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
    // The `why` of the last `GiveUp`, or another reason why the saved data cannot be restored.
    /// Why it cannot be taken back at present. The application stays down meanwhile.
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
    // An addition copies the application's files onto the mount, and leaves the originals in place.
    Original,
}

/// The definition that an operation brings.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct Offer {
    // The id of the definition.
    pub definition: String,
    // A description of the definition's images, units or command, for people.
    /// See [`Release::software`].
    pub software: String,
    // Whether the new release runs other software, which may migrate the data as soon as it starts.
    /// The node sets this in every offer, because any release may change the data. Only the log of version 0.5 has offers
    /// without it.
    pub changes_software: bool,
}

/// What a process tells the cluster about an operation. All but `begin`, `fetched` and `claim` are for its worker alone.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationAction {
    Begin {
        kind: ReleaseKind,
        // Machines run only the definition that root has *approved*, and each approval has the next *revision*. The leader
        // refuses to begin if there has been another one since the worker made its plan.
        /// The revision of the approval on which the plan rests. A restore rests on none.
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
    // A definition runs code as root. So its sender must show a *ticket*, a secret file that proves write access to the
    // node's data directory.
    /// This needs a ticket.
    Offer(Offer),
    /// This machine has fetched the images of the offered definition, or has tried to.
    Fetched,
    /// Stops the application. The answer waits for that.
    Pause,
    Save(Before),
    /// The worker begins to change the data, perhaps by setting them back to a time.
    Change {
        // That time, in milliseconds since 1970.
        from_ms: Option<i64>,
    },
    /// Puts the new release into effect, and starts it.
    Try,
    /// Lets the clients in, after the worker's own comparison.
    Confirm,
    /// The worker gives up, and has not changed the data.
    Cancel {
        why: String,
    },
    // The worker may have changed the data, unlike with `Cancel`.
    Fail {
        why: String,
    },
    /// Makes this process the worker of an operation whose data have to be brought back.
    Claim,
    // The worker has restored the saved data.
    Reverted,
    /// The worker cannot bring the data back.
    GiveUp {
        why: String,
    },
    /// Like `save`, with the state that was saved.
    SaveState {
        before: Before,
        state: SavedState,
    },
    /// Puts the new release into effect without a stop. It names the restore point that was made, if there is a backup.
    Roll {
        before: Option<Before>,
        state: Option<SavedState>,
    },
}

impl OperationAction {
    /// Checks the texts in a step of an update, a rollback or a restore before it goes into the Raft log. The error says
    /// what is allowed.
    pub fn check(&self) -> Result<(), &'static str> {
        let texts = match self {
            // This kind only marks, in the history, a release that was already running when the history began.
            Self::Begin { kind: ReleaseKind::Found, .. } => {
                return Err("no operation has this kind");
            }
            Self::SaveState { state, .. } | Self::Roll { state: Some(state), .. } => {
                std::iter::once(&state.databases_checksum).chain(&state.files_checksum).collect()
            }
            Self::Offer(offer) => vec![&offer.definition, &offer.software],
            Self::Begin { software: text, .. }
            | Self::Cancel { why: text }
            | Self::Fail { why: text }
            | Self::GiveUp { why: text } => vec![text],
            _ => Vec::new(),
        };
        if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control)) {
            return Err("a text is one line of at most 256 bytes");
        }
        Ok(())
    }
}

// An action, with the process that sends it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OperationRequest {
    /// A random number that tells this process from others.
    pub worker: u32,
    pub action: OperationAction,
    /// The secret of a ticket that root has put into the node's data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
}
