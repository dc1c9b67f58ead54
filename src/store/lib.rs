//! Stores the replicated SQLite databases of one node on its local disk.
//!
//! Applications use the databases through a FUSE mount, and each commit is an entry of the Raft log. This crate owns
//! the files below the mount. Each database is a file, a WAL, a wal-index, and a metadata file that says up to which
//! log entry it is durable. The crate applies transactions of other nodes while applications read, keeps the checksum
//! of every page, runs checkpoints, recovers after a crash, and reads whole databases for other nodes and the backup.
//!
//! A transaction travels as an *LTX file* of its changed pages. It leads to a *position*, which is its number together
//! with the checksum of the database after it.
//!
//! | Module | Content |
//! |---|---|
//! | [`directory`] | [`Store`] has all databases of a node, and those that it has set aside for the operator. |
//! | `database` | [`Database`] is one database, and owns the parts below. |
//! | `location`, `ports` | Its name and directory, and what it needs from the mount and the Raft log ([`DaemonServices`]) |
//! | `file_handles`, `live_wal` | [`FileHandles`] opens its files, and [`LiveWal`] works on the wal-index. |
//! | `history`, `state`, `metadata` | Its positions, in memory ([`History`]) and on disk |
//! | `checksums`, `checksum_file` | The checksum of every page |
//! | `changed_pages` | The pages that transactions change while a copy is made |
//! | `pending_frames` | The commits that are in the WAL before the Raft log has accepted them |
//! | `journal_choice`, `rollback_journal` | The journal mode on this node, and the journal of a local writer |
//! | `restart`, `lock_cache`, `commit_time` | What the next daemon finds after a restart |
//! | [`apply`] | Writing transactions and snapshots |
//! | [`checkpoint`] | [`Checkpoints`] copies the WAL into the database file, and syncs that. |
//! | [`read`] | [`ReadContext`] reads whole databases, and [`Scrubber`] finds corrupted pages. |
//! | `own` | SQL that the daemon itself runs on a database |
//! | [`files`] | The files of a database, without any knowledge of transactions |
//! | [`external`] | SQLite files that no node serves |
//! | [`waiting`] | Waiting for a slow disk without stopping the node |
//!
//! A transaction passes through these methods, where "propose" is the caller's step of sending it to the Raft log:
//!
//! - A local commit in WAL mode: [`Database::changes`] collects its pages, [`History::preview`] computes its position,
//!   [`Database::reserve`] reserves disk space, propose, [`History::record_local_commit`] records it as committed, and
//!   [`History::publish_if_needed`] makes it visible to readers if its writer has not.
//! - A local commit in rollback-journal mode: [`RollbackOverlay::write`] holds its pages back, then preview, reserve
//!   and propose as above, and [`RollbackOverlay::commit`] writes the pages into the file.
//! - A commit of another node: [`Database::append`] in WAL mode, and [`Database::apply_in_place`] in rollback-journal
//!   mode and while the Raft log is replayed.
//!
//! The crate guarantees the following:
//!
//! - All nodes have the same bytes. A transaction is applied only to the position it builds on, and only if it leads to
//!   the same checksum as on the node that made it ([`StoreError::Diverged`]).
//! - A commit is invisible until the cluster has it. [`History::record_local_commit`] makes nothing visible. The writer does that, or
//!   [`History::publish_if_needed`]. The writes of a rollback-journal transaction stay beside the file until
//!   [`RollbackOverlay::commit`].
//! - Readers keep their snapshot while transactions are appended.
//! - No data is discarded. [`Store::set_aside`] moves a database away and overwrites nothing. A database that was set
//!   aside for a snapshot that never arrived is taken back ([`Store::take_back`]).
//! - No acknowledged commit is lost. [`Checkpoints::make_durable`] syncs before the Raft log is purged.
//!
//! The caller decides who may write. It holds the WAL write lock (byte 120 of the wal-index), or the database
//! exclusively, whenever it changes a database.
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
mod metadata;
mod open;
mod own;
mod pending_frames;
mod ports;
mod read;
mod restart;
mod rollback_journal;
mod state;
#[cfg(test)]
mod tests;
mod waiting;
mod writer_flags;

pub use apply::exclusive_use::ExclusiveUse;
pub use apply::file_writer::FileWriter;
pub use apply::install_snapshot::SnapshotInstaller;
pub use apply::rollback_overlay::RollbackOverlay;
pub use changed_pages::{PageSet, PageWatch};
pub use checkpoint::CheckpointMode;
pub use checkpoint::Checkpoints;
pub use checksums::{ChangeError, Preview};
pub use commit_time::CommitTime;
pub use database::Database;
pub use directory::{
    Aside, AsideDatabase, AsideGroup, ForeignDatabase, PagesAside, RecoveredDatabases, Start,
    StoppedDatabase, Store, make_slot, move_into_slot,
};
pub use error::StoreError;
pub use external::bare;
pub use external::error::SqliteFileError;
pub use external::page_writer::{ChecksumWithoutPage1, PageWriter};
pub use external::replace::{open_and_convert, replace};
pub use external::sqlite_check::{
    beside, find_corruption, immutable_uri, quick_check, read_schema, roll_back_hot_journal,
};
pub use external::sqlite_file::{EncodedDatabase, FileStamp, SqliteFile};
pub use file_handles::FileHandles;
pub use files::bytes::{PeriodicSync, read_or_zeros};
pub use files::open_files::OpenFiles;
pub use files::page_file::PageFile;
pub use files::restart_file::InheritedRestartState;
pub use history::History;
pub use journal_choice::JournalChoice;
pub use live_wal::LiveWal;
pub use lock_cache::{LockCache, LockCacheFiles, SharedTxids};
pub use metadata::DatabaseMetadata;
pub use own::{OwnConnection, OwnPages, OwnTransaction};
pub use pending_frames::PendingFrames;
pub use ports::DaemonServices;
pub use read::point::CommittedPages;
pub use read::reader::ReadContext;
pub use read::scrub::Scrubber;
pub use read::{Image, IncrementalRead, ScrubFindings, Snapshot};
pub use restart::RestartState;
pub use rollback_journal::RollbackJournal;
pub use state::{TailStage, WalTail};
pub use writer_flags::WalWriterState;

/// A callback that gets the bytes that are done so far, and the total. If it returns an error, the work ends.
pub type Progress<'a> = &'a dyn Fn(u64, u64) -> std::io::Result<()>;

pub use litefs_py_base::JournalMode;
pub use litefs_py_logic::sqlite::DatabaseHeader;
pub use waiting::{DiskMutex, DiskRwLock, SyncTimer, off_worker};
