//! The data that [`History`](crate::History) keeps in memory about one database, and saves in part for the next daemon.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::changed_pages::PageWatches;
use super::checksum_file::ChecksumFile;
use super::checksums::{ChecksumTable, Preview};
use super::metadata::DatabaseMetadata;
use litefs_py_base::{EntryId, Incarnation, Position, TransactionId};
use litefs_py_logic::group::WithdrawnGroup;
use litefs_py_logic::sqlite::WalTip;

/// A point in a database's history: the state after one transaction.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct HistoryPoint {
    /// The Raft log entry of the transaction.
    pub entry: EntryId,
    pub position: Position,
    /// Size of the database, in pages.
    pub pages: u32,
    /// The transaction's last frame in the WAL, or `None` if the transaction is in the database file.
    pub tip: Option<WalTip>,
}

/// The *pending commits*, whose frames follow the committed ones in the WAL although the Raft log has not accepted them
/// yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalTail {
    /// The epoch, which identifies one run, of the application that has made them with write-behind. It is
    /// [`Self::GROUP_EPOCH`] for a group commit.
    pub epoch: u64,
    /// The last frame before them, or 0 if they begin the WAL.
    pub base_frame: u32,
    /// The first frame of the newest commit.
    pub newest_first_frame: u32,
    /// The last frame of the newest commit.
    pub tip: WalTip,
    /// Whether the writer of the newest commit is done, so that the wal-index has it.
    pub is_published: bool,
    pub stage: TailStage,
}

impl WalTail {
    /// Marks the commits of a group, whose programs still wait for them. An epoch is the index of an entry, so none is
    /// 0.
    pub const GROUP_EPOCH: u64 = 0;

    pub fn is_group(&self) -> bool {
        self.epoch == Self::GROUP_EPOCH
    }
}

/// How far the pending commits are on their way to the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TailStage {
    Unsent,
    /// The commits up to `tip` are proposed with this id.
    Sent {
        id: TransactionId,
        tip: WalTip,
    },
    Refused,
}

/// The positions and page checksums of one database.
pub struct HistoryState {
    /// The checksum of every page as of `head`.
    pub page_checksums: ChecksumTable,
    /// The copy of the table on disk.
    pub checksum_file: ChecksumFile,
    /// Whether the table was loaded from the checksum file at the start, so that the pages were not read.
    pub checksums_from_file: bool,
    pub incarnation: Option<Incarnation>,
    /// The last committed transaction.
    pub head: HistoryPoint,
    /// The last transaction that new readers see. Only this one counts as applied, so that whoever has waited for a
    /// transaction reads nothing stale.
    pub visible: HistoryPoint,
    pub tail: Option<WalTail>,
    /// The last group commit that was undone. The WAL may have been restarted since.
    pub withdrawn_group: Option<WithdrawnGroup>,
    /// The content of the metadata file.
    pub metadata: DatabaseMetadata,
    /// Whether the Raft log is being replayed, during which nobody else uses the files.
    pub recovering: bool,
    pub watches: PageWatches,
}

impl HistoryState {
    /// Whether new readers see the last committed transaction.
    pub fn is_published(&self) -> bool {
        self.head.entry == self.visible.entry
    }

    /// Applies a transaction to the checksums. `directory` returns the directory of the checksum file.
    pub fn update_checksums(&mut self, directory: &dyn Fn() -> PathBuf, preview: &Preview) {
        let has_new_page_size = self.page_checksums.page_size() != preview.page_size;
        self.page_checksums.adopt(preview);
        self.watches.note(preview.sums());
        if let Err(error) =
            self.checksum_file.adopt(directory, &self.page_checksums, preview, has_new_page_size)
        {
            tracing::warn!(
                database = %self.metadata.name, %error,
                "could not write the checksum file; the next start reads the whole database"
            );
        }
    }

    /// Sets the incarnation to the index of `entry`, if this is the first entry that commits to the database.
    pub fn begin_incarnation(&mut self, entry: EntryId) {
        self.incarnation.get_or_insert(Incarnation(entry.index));
    }
}
