//! Makes changes of files cheap in the directory of an application that runs on this node.
//!
//! A change of the *tree*, the replicated SQLite database of all ordinary files, is normally a transaction, which needs
//! the cluster's write lock and rewrites several pages. But the node that runs an application is the sole writer of its
//! directory, for a period called an *epoch*. It describes each change as a small [`Record`] instead
//! ([decision](../../../docs/internals/decisions/records.md)).
//!
//! The life of a record:
//!
//! 1. The [`Recorder`] runs the change on the [`Overlay`], which is the tree with all records so far. Programs on this
//!    node see it from then on. The record goes to the node's [`OwnRecords`], and to their journal on the disk.
//! 2. The application's queue in the crate `commit` sends it to the Raft log in a *batch*. The call waits for that in
//!    the [`Committer`], unless the application has write-behind. A COMMIT takes the batch along in its own entry. The
//!    other nodes add it to their overlays.
//! 3. The next transaction of the tree is built on the overlay, and so *folds* the record into the tree. If none comes,
//!    the [`FoldTimer`] makes one. Then the cluster's state drops the batch.
//!
//! A record that is not committed when its epoch ends is *lost* ([`set_aside_lost`]).

mod committer;
mod folding;
mod journal;
mod lost;
mod overlay;
mod own;
mod record;
mod recorder;
mod replay;
mod reservations;
mod run;
#[cfg(test)]
mod tests;

pub use committer::Committer;
pub use folding::{FOLD_PERIOD, FoldTimer};
pub use lost::set_aside_lost;
pub use overlay::{FoldInput, Overlay};
pub use own::OwnRecords;
pub use record::{Durability, OwnRecord, Record, SoleWriter};
pub use recorder::{ChangeScope, Recorder};
pub use run::RecordRun;
