//! The files of the databases on one node.
//!
//! Each database is a file, a WAL, a wal-index and a record. This crate applies transactions of
//! other nodes while applications read, keeps the checksum of every page, runs checkpoints,
//! recovers after a crash, and reads whole databases for other nodes.
//!
//! | module | what it has |
//! |---|---|
//! | [`directory`] | [`Store`]: all databases of a node, and those that were set aside |
//! | `database` | [`Database`]: one database, which owns the parts below |
//! | `location`, `ports` | its name and directory, and what it needs from the crates above ([`Ports`]) |
//! | `file_handles`, `live_wal` | [`FileHandles`] opens and closes its files, and [`LiveWal`] works on the wal-index |
//! | `history`, `state`, `record` | [`History`]: its positions, in memory and on disk |
//! | `checksums`, `checksum_file` | the checksum of every page |
//! | `changed_pages`, `old_pages` | what transactions change while a copy is made |
//! | `journal_choice`, `rollback_journal` | the journal mode on this node, and the journal of a local writer |
//! | `restart`, `progress`, `lock_cache`, `commit_time` | what the next daemon finds after a restart |
//! | [`apply`] | transactions and snapshots on their way in |
//! | [`checkpoint`] | [`Checkpoints`]: from the WAL into the database file, and onto the disk |
//! | [`read`] | [`Readers`] and [`Scrubber`]: whole databases on their way out, and corrupted pages |
//! | `own` | SQL that the daemon itself runs on a database |
//! | [`files`] | the files of a database, without any knowledge of transactions |
//! | [`external`] | SQLite files that no node serves |
//! | [`waiting`] | waiting for a slow disk without stopping the node |
//!
//! A transaction takes one of these ways:
//!
//! ```text
//! a local commit, WAL mode:       changes -> preview -> (reserve, propose) -> adopt -> publish_if_needed
//! a local commit, rollback mode:  overlay write.. -> preview -> (reserve, propose) -> overlay commit
//! a commit of another node:       append (WAL mode) or apply_in_place (rollback mode, and replay)
//! ```
//!
//! Promises:
//!
//! - one-history: a transaction is applied only to the position it builds on, and only if it leads
//!   to the same checksum as on the node that made it ([`StoreError::Diverged`]).
//! - invisible-until-committed: [`History::adopt`] makes nothing visible. The writer does that, or
//!   [`History::publish_if_needed`] (Rule 2). The writes of a rollback-journal transaction stay
//!   beside the file until [`RollbackOverlay::commit`] (Rule 8).
//! - readers-go-on: readers keep their snapshot while transactions are appended.
//! - nothing-discarded: [`Store::set_aside`] moves a database away and overwrites nothing. A
//!   database that made way for an incomplete snapshot is taken back ([`Store::take_back`]).
//! - no-lost-ack: [`Checkpoints::make_durable`] syncs before the log is purged (Rules 10 to 12).
//!
//! This crate enforces Rules 2, 3, 4 and 18 (a dead writer or a restarted WAL hides no commit), Rules 8, 9, 11 and 12
//! (a crash neither loses nor undoes one), and Rules 13 and 16 (nobody reads a damaged or stale page). The caller
//! enforces Rule 1, which says who may hold byte 120 or the database exclusively.
//!
//! All methods block for as long as the disk does.

mod apply;
mod changed_pages;
mod checkpoint;
mod checksum_file;
mod checksums;
mod commit_time;
mod database;
mod directory;
mod error;
mod external;
mod file_handles;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod history;
mod journal_choice;
mod live_wal;
mod location;
mod lock_cache;
mod old_pages;
mod own;
mod pending_frames;
mod ports;
mod progress;
mod read;
mod record;
mod restart;
mod rollback_journal;
mod state;
#[cfg(test)]
mod tests;
mod waiting;

pub use apply::exclusive_use::ExclusiveUse;
pub use apply::file_writer::FileWriter;
pub use apply::install_snapshot::SnapshotInstaller;
pub use apply::rollback_overlay::RollbackOverlay;
pub use changed_pages::{PageSet, PageWatch};
pub use checkpoint::CheckpointMode;
pub use checkpoint::durability::Checkpoints;
pub use checksums::{ChangeError, Preview};
pub use commit_time::CommitTime;
pub use database::Database;
pub use directory::{
    Aside, AsideDatabase, AsideGroup, ForeignDatabase, PagesAside, Recovered, Start,
    StoppedDatabase, Store, make_slot, move_into_slot,
};
pub use error::StoreError;
pub use external::bare;
pub use external::error::SqliteFileError;
pub use external::page_writer::{LaterPages, PageWriter};
pub use external::replace::{opens_as_database, replace};
pub use external::sqlite_check::{
    beside, find_corruption, immutable_uri, play_back, quick_check, read_schema,
};
pub use external::sqlite_file::{Encoded, SqliteFile};
pub use external::stamp::Stamp;
pub use file_handles::FileHandles;
pub use files::bytes::read_or_zeros;
pub use files::open_files::OpenFiles;
pub use files::page_file::PageFile;
pub use files::periodic_sync::PeriodicSync;
pub use files::restart_file::Inherited;
pub use history::History;
pub use journal_choice::JournalChoice;
pub use live_wal::{LiveWal, WalWriterState};
pub use lock_cache::{LockCache, LockCacheFiles, SharedTxids};
pub use own::{OwnConnection, OwnPages, OwnTransaction};
pub use pending_frames::PendingFrames;
pub use ports::Ports;
pub use read::committed_pages::CommittedPages;
pub use read::reader::Readers;
pub use read::scrub::Scrubber;
pub use read::{Image, Reading, Scrubbed, Snapshot};
pub use record::Record;
pub use restart::RestartState;
pub use rollback_journal::RollbackJournal;
pub use state::{TailStage, WalTail};

/// It is told the bytes that are done, and all bytes. Its error ends the work.
pub type Progress<'a> = &'a dyn Fn(u64, u64) -> std::io::Result<()>;

pub use litefs_py_base::JournalMode;
pub use litefs_py_logic::sqlite::DatabaseHeader;
pub use waiting::{DiskMutex, DiskRwLock, SyncTimer, off_worker};
