//! The steps of an *operation*: the addition, update, rollback or restore that makes an application's next release.
//!
//! One process, the *worker*, drives it, which is usually the user's command. The application's *definition* is the
//! options, files and images with which all machines run it.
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

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ReleaseKind, SavedState};
use crate::report::applications::TEXT_BYTES_MAX;

/// A worker that has been silent for this long loses its operation.
pub const WORKER_LEASE_MS: u64 = 10_000;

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

/// The definition that an operation brings.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct Offer {
    // The id of the definition.
    pub definition: String,
    /// See [`Release::software`].
    pub software: String,
    /// The node sets this in every offer, because any release may change the data. Only the log of version 0.5 has offers
    /// without it.
    // It says that the new release may change the data, because it runs other software.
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
    // The data from before the operation were saved at this place. `SaveState` also names their state.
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
    // The operation has failed. Unlike after `Cancel`, the data may have been changed, and are then restored.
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
