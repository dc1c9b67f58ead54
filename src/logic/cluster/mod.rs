//! What the nodes agree on: the state machine that every node drives by the entries of the log,
//! and the leader's table of cluster-wide write locks.
//!
//! - [`State`]: the databases with their positions, and the verdicts on the latest transactions. [`State::apply`] is
//!   total and deterministic: the same entries produce the same state on every node, and no input causes a panic.
//! - [`Registry`]: the intended members, the join tokens, and the cluster's CA.
//! - [`ClusterEngine`]: which engine may write.
//! - [`Lease`]: which node is primary under the LiteFS engine, and which may become primary.
//! - [`applications`]: which node runs each application, and so may write its directory.
//! - [`Settings`], [`Cursors`], [`Claims`] and the approvals of applications.
//! - [`Batch`]: changes of files that the tree may not have yet.
//! - [`WriteLocks`]: which node may write to which database. Only the leader has this table. Each new leader rebuilds
//!   it, and none of it is in the log.
//!
//! This module enforces one-history (a transaction is accepted only on its base), Rule 5 (no transaction is applied
//! twice), Rule 14 (no two nodes hold one lock), and the cluster's half of Rule 15 (when a write lock is granted and
//! recalled). The promise no-lost-ack depends on a verdict never changing.

pub mod applications;
mod authority;
mod batches;
mod claims;
mod command;
mod cursors;
mod encoding;
mod engine;
mod fingerprint;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod imported;
#[cfg(test)]
mod invariants;
mod lease;
mod old_formats;
mod refused;
mod registry;
mod settings;
mod state;
mod verdicts;
mod witness;
mod write_locks;

pub use authority::{Authority, Root, Rotation};
pub use batches::{Batch, LastRecord, LoggedBatch, Marks, ReceivedBatches};
pub use claims::{Claim, Claims};
pub use command::{Command, Commit, Payload, Refusal, Verdict};
pub use cursors::Cursors;
pub use engine::ClusterEngine;
pub use fingerprint::{Digests, Fingerprint, Positions};
pub use imported::Imported;
pub use lease::{End, Holder, Lease, LeaseChange, Tenure};
pub use refused::Refused;
pub(crate) use registry::Registry;
pub use registry::{Change, Node, Part, Resize, TokenState};
pub use settings::{Setting, Settings};
pub use state::{DatabaseState, Effect, State};
pub use verdicts::KEPT_VERDICTS;
pub use witness::Registration;
pub use write_locks::{
    Action, CRASH_RETURN_TIME, RESERVATION, RETURN_TIME, Reclaimed, Ticket, WriteLocks,
    WriteLocksStatus,
};
