//! What the nodes agree on: the state machine that gives the entries of the Raft log their meaning, and the leader's
//! table of cluster-wide write locks.
//!
//! - [`State`] is the whole state machine. It has the databases with their positions (transaction number and checksum),
//!   and the *verdicts* that say whether the latest transactions were accepted or refused. A log entry is a [`Command`]
//!   about a database, or a [`Change`] of anything else. Applying one is total and deterministic: the same entries
//!   produce the same state on every node, and no input causes a panic.
//! - [`Registry`]: the intended members, the join tokens, and the cluster's CA.
//! - [`ClusterEngine`]: which engine may write.
//! - [`Lease`]: which node is primary under the LiteFS engine, and which may become primary.
//! - [`applications`]: which node runs each application, and so may write its directory.
//! - [`Settings`], [`Cursors`] and [`BackupClaims`]: the settings for all nodes, the progress of webhooks, and the
//!   marks by which the cluster recognises its backup.
//! - [`Batch`]: changes of ordinary files that the database of the directory tree may not have yet.
//! - [`WriteLocks`]: which node may write to which database. Only the leader has this table. Each new leader rebuilds
//!   it, and none of it is in the log.
//!
//! A transaction is accepted only on the position on which it was made, so all nodes have the same history
//! (one-history). None is applied twice, and a verdict never changes, so no acknowledged commit is lost (no-lost-ack).

pub mod applications;
mod authority;
mod batches;
mod change;
mod claims;
mod command;
mod encoding;
mod engine;
mod fingerprint;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
#[cfg(test)]
mod invariants;
mod lease;
mod registry;
mod settings;
mod state;
mod verdicts;
mod write_locks;

pub use authority::{Authority, RootCertificate, Rotation};
pub use batches::{Batch, LastRecord, LoggedBatch, Marks, ReceivedBatches};
pub use change::{Change, ChangeRefusal, Resize};
pub use claims::{BackupClaim, BackupClaims};
pub use command::{Command, Commit, Payload, Refusal, Verdict};
pub use engine::ClusterEngine;
pub use fingerprint::{Digests, Fingerprint, Positions};
pub use lease::{Holder, Lease, LeaseChange, PrimaryPeriod, SessionEnd};
pub(crate) use registry::Registry;
pub use registry::{IntendedRole, Node, TokenState};
pub use settings::{Cursors, Imported, Setting, Settings, WitnessRegistration};
pub use state::{DatabaseState, Effect, State};
pub use verdicts::KEPT_VERDICTS;
pub use write_locks::{
    Action, CRASH_RESTART_GRACE, LockReportAnswer, PLANNED_RESTART_GRACE, RESERVATION, Ticket,
    WriteLocks, WriteLocksStatus,
};
