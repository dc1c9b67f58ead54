//! The files of the databases on one node.
//!
//! Each database is a file, a WAL, a wal-index and a record. This crate applies transactions of
//! other nodes while applications read, keeps the checksum of every page, runs checkpoints,
//! recovers after a crash, and reads whole databases for other nodes.
//!
//! | module | what it has |
//! |---|---|
//! | [`folder`] | [`Store`]: all databases of a node, and those that were set aside |
//! | `database`, `state`, `record` | [`Database`]: one database, its state in memory and on disk |
//! | `checksums`, `checksum_file` | the checksum of every page |
//! | `restart`, `progress` | databases that stay open while the daemon restarts |
//! | [`apply`] | transactions and snapshots on their way in |
//! | [`checkpoint`] | from the WAL into the database file, and onto the disk |
//! | [`read`] | whole databases on their way out, and corrupted pages |
//! | [`files`] | the files of a database, without any knowledge of transactions |
//! | [`external`] | SQLite files that no node serves |
//! | [`waiting`] | waiting for a slow disk without stopping the node |
//!
//! A transaction takes one of these ways:
//!
//! ```text
//! a local commit, WAL mode:       changes -> preview -> (reserve, propose) -> adopt -> publish_if_needed
//! a local commit, rollback mode:  overlay_write.. -> preview -> (reserve, propose) -> overlay_commit
//! a commit of another node:       append (WAL mode) or apply_in_place (rollback mode, and replay)
//! ```
//!
//! Promises:
//!
//! - one-history: a transaction is applied only to the position it builds on, and only if it leads
//!   to the same checksum as on the node that made it ([`StoreError::Diverged`]).
//! - invisible-until-committed: [`Database::adopt`] makes nothing visible. The writer does that, or
//!   [`Database::publish_if_needed`] (Rule 2). The writes of a rollback-journal transaction stay
//!   beside the file until [`Database::overlay_commit`] (Rule 8).
//! - readers-go-on: readers keep their snapshot while transactions are appended.
//! - nothing-discarded: [`Store::set_aside`] moves a database away and overwrites nothing. A
//!   database that made way for an incomplete snapshot is taken back ([`Store::take_back`]).
//! - no-lost-ack: [`Database::make_durable`] syncs before the log is purged (Rules 10 to 12).
//!
//! This crate enforces Rules 2, 3, 4, 8, 9, 11, 12, 13, 16 and 18. The caller enforces Rule 1, which says who may hold
//! byte 120 or the database exclusively.
//!
//! All methods block for as long as the disk does.

mod apply;
mod changed_pages;
mod checkpoint;
mod checksum_file;
mod checksums;
mod commit_time;
mod database;
mod end_of_mount;
mod error;
mod external;
mod file_handles;
mod files;
mod folder;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod journal_choice;
mod lock_cache;
mod old_pages;
mod own;
mod progress;
mod read;
mod record;
mod restart;
mod state;
#[cfg(test)]
mod tests;
mod waiting;

pub use changed_pages::{PageSet, PageWatch};
pub use checkpoint::CheckpointMode;
pub use checksums::{ChangeError, Preview};
pub use commit_time::CommitTime;
pub use database::Database;
pub use error::StoreError;
pub use external::bare;
pub use external::error::SqliteFileError;
pub use external::replace::{opens_as_database, replace};
pub use external::sqlite_check::{
    beside, find_corruption, immutable_uri, play_back, quick_check, read_schema,
};
pub use external::sqlite_file::{Encoded, SqliteFile};
pub use external::stamp::Stamp;
pub use files::bytes::read_or_zeros;
pub use files::open_files::OpenFiles;
pub use files::page_file::PageFile;
pub use files::periodic_sync::PeriodicSync;
pub use files::restart_file::Inherited;
pub use folder::{
    Aside, AsideDatabase, AsideGroup, ForeignDatabase, PagesAside, Recovered, Start,
    StoppedDatabase, Store, make_slot, move_into_slot,
};
pub use lock_cache::LockCache;
pub use own::{OwnConnection, OwnPages, OwnTransaction};
pub use read::{Image, Reading, Scrubbed, Snapshot};
pub use record::Record;

pub use litefs_py_base::JournalMode;
pub use litefs_py_logic::sqlite::DatabaseHeader;
pub use waiting::{DiskMutex, DiskRwLock, SyncTimer, off_worker};
