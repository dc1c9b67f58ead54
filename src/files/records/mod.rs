//! In the directory of a running application, a change is a small *record* instead of a transaction of the tree.
//!
//! The life of a record:
//!
//! 1. The [`Recorder`] runs the change on the [`Overlay`], which is the tree with all records so far. Programs on this
//!    node see it from then on. The record goes to the node's [own records](OwnRecords), and to their [journal].
//! 2. The application's queue in the crate `commit` sends it to the Raft log in a batch. The call waits for that in the
//!    [`Committer`], unless the application has write-behind.
//!    A COMMIT takes the batch along in its own entry. The other nodes add it to their overlays.
//! 3. The next transaction of the tree is built on the overlay, and so *folds* the record into the tree. If none comes,
//!    the [folding] job makes one. Then the cluster's state drops the batch.
//!
//! A record that is not committed when its epoch ends is [lost].

mod committer;
mod folding;
mod journal;
mod lost;
mod overlay;
mod own;
mod own_record;
mod record;
mod recorder;
mod reservations;
#[cfg(test)]
mod tests;

pub use committer::Committer;
pub use folding::{FOLD_PERIOD, FoldTimer};
pub use lost::set_aside_lost;
pub use overlay::{Overlay, Shown};
pub use own::{OwnRecords, Uncommitted};
pub use own_record::{OwnRecord, Promise, Writer};
pub use record::Record;
pub use recorder::{Recorder, Scope};
