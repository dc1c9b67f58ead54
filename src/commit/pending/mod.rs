//! With write-behind, the changes of an application return before a quorum has them. This module brings its *pending*
//! commits to the log, and tells whoever waits for them ([decision](../../../docs/internals/decisions/pending-commits.md)).
//!
//! The life of a pending commit:
//!
//! 1. Its database writes the commit frame, adds it to the [`PendingChanges`] of its epoch, and answers.
//! 2. [`litefs_py_logic::pending`] decides when it is sent, in a bundle with the other commits and the records.
//! 3. The verdict goes to each [`PendingDatabase`] of the bundle, and then to those who wait: a sync, the output gate, and
//!    every other change that must not overtake it.
//!
//! [`PendingChanges`] also sends the application's records, with or without write-behind. The [`RecordStore`] holds them. The
//! modes differ only in which calls wait.
//!
//! The output gate also waits for writes to open files, which [`DraftSource`] publishes for it.

mod all;
mod changes;
mod draft_writes;
mod port;
mod record_store;
mod surroundings;

pub use all::{AllPending, Suspension};
pub use changes::{Inherited, PendingChanges, Unsettled};
pub use draft_writes::DraftSource;
pub use port::{Part, PendingDatabase};
pub use record_store::{AnnouncedBatch, RecordStore};
pub use surroundings::Surroundings;
