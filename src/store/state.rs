//! What the node knows in memory about one database.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::changed_pages::PageWatches;
use super::checksum_file::ChecksumFile;
use super::checksums::{ChecksumTable, Preview};
use super::record::Record;
use litefs_py_base::{EntryId, Incarnation, Position, TransactionId};
use litefs_py_logic::group::WithdrawnGroup;
use litefs_py_logic::sqlite::WalTip;

/// A point in a database's history: the state after one transaction.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct HistoryPoint {
    /// The log entry of the transaction.
    pub entry: EntryId,
    pub position: Position,
    /// Size of the database, in pages.
    pub pages: u32,
    /// The transaction's last frame in the WAL. `None`: the transaction is in the database file.
    pub tip: Option<WalTip>,
}

/// The pending commits, whose frames follow the committed ones in the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalTail {
    /// The epoch of the application that has made them with write-behind, or [`Self::GROUP_EPOCH`].
    pub epoch: u64,
    /// The last frame before them, or 0 if they begin the WAL.
    pub base_frame: u32,
    /// The first frame of the newest commit.
    pub newest_first_frame: u32,
    pub tip: WalTip,
    /// Whether the writer of the newest commit is done, so that the wal-index has it.
    pub is_published: bool,
    pub stage: TailStage,
}

impl WalTail {
    /// Marks the commits of a group, whose programs still wait for them. An epoch is the index of an entry, so none is 0.
    pub const GROUP_EPOCH: u64 = 0;

    pub fn is_group(&self) -> bool {
        self.epoch == Self::GROUP_EPOCH
    }
}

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

/// The state of one database.
pub struct State {
    /// The checksum of every page as of `head`.
    pub table: ChecksumTable,
    /// The copy of the table on disk.
    pub sums: ChecksumFile,
    /// The table was loaded from the checksum file at the start, so the pages were not read.
    pub checksums_from_file: bool,
    pub incarnation: Option<Incarnation>,
    /// The last committed transaction.
    pub head: HistoryPoint,
    /// The last transaction that new readers see. Only this one counts as applied, so that no read after a barrier is
    /// stale (Rule 18).
    pub visible: HistoryPoint,
    pub tail: Option<WalTail>,
    /// The last group that was withdrawn. The WAL may have been restarted since.
    pub withdrawn_group: Option<WithdrawnGroup>,
    /// The record on disk.
    pub record: Record,
    /// The log is being replayed, and nobody else uses the files.
    pub recovering: bool,
    pub watches: PageWatches,
}

impl State {
    /// Whether new readers see the last committed transaction.
    pub fn is_published(&self) -> bool {
        self.head.entry == self.visible.entry
    }

    /// Applies a transaction to the checksums. `directory` returns the directory of the checksum file.
    pub fn adopt_sums(&mut self, directory: &dyn Fn() -> PathBuf, preview: &Preview) {
        let is_resized = self.table.page_size() != preview.page_size;
        self.table.adopt(preview);
        self.watches.note(preview.sums());
        if let Err(error) = self.sums.adopt(directory, &self.table, preview, is_resized) {
            tracing::warn!(
                database = %self.record.name, %error,
                "could not write the checksum file; the next start reads the whole database"
            );
        }
    }

    /// The first entry that commits to a database begins its incarnation.
    pub fn take_incarnation(&mut self, entry: EntryId) {
        self.incarnation.get_or_insert(Incarnation(entry.index));
    }
}
