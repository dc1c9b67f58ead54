//! Applies transactions and snapshots to a database.
//!
//! ```text
//! WAL mode                append: frames and a wal-index entry beneath open readers
//! rollback-journal mode   in_place: into the database file, while nobody else uses the database
//! replaying the log       in_place, in both modes
//! a local writer          rollback_overlay: beside the file, until the cluster has committed
//! a snapshot              install_snapshot: either of the two, once the snapshot lies beside the file
//! ```

pub mod append;
pub mod exclusive_use;
pub mod file_writer;
pub mod in_place;
mod incoming_snapshot;
pub mod install_snapshot;
pub mod page_source;
pub mod rollback_overlay;
mod zero_pages;
