//! Applies committed transactions and snapshots to the files of a database that applications may have open.
//!
//! | Case | Type | Where the pages go |
//! |---|---|---|
//! | Another node's transaction, WAL mode | [`append::Appender`] | Into the WAL, while readers go on |
//! | The same with a rollback journal | [`in_place::InPlaceApplier`] | Into the file, while nobody else uses it |
//! | The replay of the Raft log at startup | [`in_place::InPlaceApplier`] | Into the file, in both modes |
//! | A local rollback-journal writer | [`rollback_overlay::RollbackOverlay`] | Beside the file, until committed |
//! | A snapshot | [`install_snapshot::SnapshotInstaller`] | Into the WAL or the file |
//!
//! [`file_writer::FileWriter`] does the writes to the database file, and [`page_source::PageSource`] supplies the
//! pages. [`exclusive_use::ExclusiveUse`] maintains the wal-index for an application with `locking_mode=EXCLUSIVE`.

pub mod append;
pub mod exclusive_use;
pub mod file_writer;
pub mod in_place;
pub mod install_snapshot;
pub mod page_source;
mod pinned_file;
pub mod rollback_overlay;
