//! Makes the transactions of a database durable in its own files, so that the Raft log can drop them.
//!
//! A commit syncs only the Raft log, and a start discards the WAL. So before old entries are purged from the Raft log,
//! the node calls [`Checkpoints::make_durable`] on each database, which takes these steps:
//!
//! 1. Choose the target, which is the last committed transaction that readers see.
//! 2. Run a checkpoint, which copies (*backfills*) the WAL's frames into the database file.
//! 3. If a long-running reader keeps frames from being copied, write their pages to a separate *pinned file*. The next
//!    start copies that into the database file, so such a reader does not hold up the purge.
//! 4. Sync the files, and then write the *metadata file*. It names the target's log entry, from which a start replays
//!    the Raft log, and the pinned file, by the log index in its name.
//!
//! If nothing is new but there is a pinned file, the steps run too: once its reader has ended, the checkpoint copies
//! those pages, and the pinned file can go.
//!
//! A snapshot from another node becomes durable by step 4 alone, as a pinned file with all pages
//! ([`Checkpoints::pin_snapshot`]).
//!
//! [`Checkpoints`] runs the checkpoints of one database, and its mutex `running` allows one checkpoint or one write of
//! the metadata at a time. Its `location` has the paths of the files. Its `history` has the present metadata, and two
//! transactions, each as a [`HistoryPoint`] with its log entry and its last frame in the WAL:
//!
//! - `head` is the last one that the Raft log has committed.
//! - `visible` is the last one that readers see. It lags behind `head` until the writer has *published* that commit, by
//!   updating the header of the wal-index.
//!
//! # Rules
//!
//! - **No pragma weakens durability.** With `synchronous=OFF`, an application checkpoints without syncs, and a power
//!   loss could then damage the database. So whatever pragmas it sets:
//!   - The database file holds only committed pages, and a start discards the WAL.
//!   - The Raft log's committed mark, up to which a start replays, is synced before pages reach the file.
//!   - The file is synced before the Raft log is purged.

use std::fs::File;
use std::io;

use parking_lot::MutexGuard;

use super::{CheckpointMode, Checkpoints};
use crate::checksums::Preview;
use crate::error::{StoreError, io_at};
use crate::files::bytes::remove_if_there;
use crate::metadata::{DatabaseMetadata, METADATA_FILE};
use crate::state::HistoryPoint;
use litefs_py_base::{EntryId, Incarnation, durable};
use litefs_py_logic::sqlite::wal_index;

/// The transaction that is to become durable.
struct Target {
    transaction: HistoryPoint,
    /// The new content of the metadata file, so far without a pinned file.
    metadata: DatabaseMetadata,
    /// False while the Raft log is replayed at a start, because the replay writes straight into the database file.
    needs_checkpoint: bool,
}

impl Checkpoints {
    /// Makes the transactions of all Raft log entries up to `up_to` durable in this database, and often later ones too.
    /// A pinned file may have at most `pinned_bytes_max` bytes. The caller has synced the Raft log's *committed mark*,
    /// its stored commit index.
    ///
    /// # Errors
    /// Try again later after `Unpublished` (readers do not see all those transactions yet), after `Busy` (as when the
    /// pinned file would be too large), and after [`StoreError::is_disk_full`]. After any other I/O error the caller
    /// must stop the process, because nobody knows what a failed sync has written.
    pub fn make_durable(&self, up_to: EntryId, pinned_bytes_max: u64) -> Result<(), StoreError> {
        let running = self.running.lock();
        let Some(Target { transaction, mut metadata, needs_checkpoint }) =
            self.choose_target(up_to)?
        else {
            return Ok(());
        };
        if needs_checkpoint {
            self.run_locked(&running, CheckpointMode::Passive)?;
        }
        if !self.is_in_database_file(&transaction)? {
            let is_pinned_already = self.history.metadata().applied == transaction.entry;
            // Nothing is new, and the reader still keeps the pages out of the database file. So the old pinned file stays.
            if is_pinned_already {
                return Ok(());
            }
            metadata.pinned =
                self.pin_missing_pages(&transaction, metadata.page_size, pinned_bytes_max)?;
        }
        self.sync_files()?;
        self.replace_metadata(metadata)
    }

    /// Chooses `visible` as the target, even if that is later than `up_to`. Fails if it lacks a commit that has to
    /// become durable. Returns `None` if it is durable already, and there is no pinned file to get rid of.
    fn choose_target(&self, up_to: EntryId) -> Result<Option<Target>, StoreError> {
        let state = self.history.state_after_polling_wal_index();
        // No checkpoint can copy a commit that is not published yet. So if `head` is such a commit, and is among the
        // entries up to `up_to`, the caller has to wait.
        if !state.is_published() && state.head.entry.index <= up_to.index {
            return Err(self.history.unpublished_error(&state));
        }
        let transaction = state.visible;
        let needs_checkpoint = !state.recovering;
        let is_durable = transaction.entry.index == state.metadata.applied.index;
        let may_drop_pinned_file = needs_checkpoint && state.metadata.pinned.is_some();
        if is_durable && !may_drop_pinned_file {
            return Ok(None);
        }
        let metadata = DatabaseMetadata {
            name: state.metadata.name.clone(),
            incarnation: state.incarnation,
            applied: transaction.entry,
            position: transaction.position,
            page_size: state.page_checksums.page_size(),
            pages: transaction.pages,
            pinned: None,
        };
        Ok(Some(Target { transaction, metadata, needs_checkpoint }))
    }

    /// Writes the pages that the database file lacks to a pinned file, and returns the log index in that file's name.
    /// Returns `None` if the database file has got them meanwhile.
    fn pin_missing_pages(
        &self,
        transaction: &HistoryPoint,
        page_size: u32,
        bytes_max: u64,
    ) -> Result<Option<u64>, StoreError> {
        let written = self.write_pinned(transaction, page_size, bytes_max);
        // An application may have checkpointed and restarted the WAL while the frames were read. The pinned file is
        // then wrong or has failed, but is not needed.
        if self.is_in_database_file(transaction)? {
            return Ok(None);
        }
        written?;
        Ok(Some(transaction.entry.index))
    }

    /// Whether the database file has all transactions up to `point`, because the WAL was backfilled that far or was
    /// restarted since (its salts differ).
    fn is_in_database_file(&self, point: &HistoryPoint) -> Result<bool, StoreError> {
        // `tip` is the transaction's last frame. A transaction without one was written straight into the file.
        let Some(tip) = point.tip else { return Ok(true) };
        let view = self.wal().view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let live = self.wal().header_without_lock(&view)?;
        Ok(live.salts != tip.salts || info.backfill >= tip.frame)
    }

    /// Syncs the database file, the file with the page checksums if it is open, and their directory.
    ///
    /// Each error is wrapped by `io::Error::other`, which hides its kind. A caller would otherwise take `ENOSPC` for a
    /// full disk and try again, but a sync that has failed must never be repeated.
    fn sync_files(&self) -> Result<(), StoreError> {
        let directory = self.location.directory();
        let path = directory.join("database");
        let synced = match self.handles.files_if_open() {
            Ok(files) => files.main.sync_all(),
            Err(_) => File::open(&path).and_then(|main| main.sync_all()),
        };
        synced.map_err(io::Error::other).map_err(io_at("syncing", &path))?;
        let checksum_file = self.history.state().checksum_file.to_sync();
        let synced = match checksum_file {
            Ok(Some(file)) => file.sync_data(),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        synced.map_err(io::Error::other).map_err(io_at("syncing the checksums in", &directory))?;
        let synced = durable::sync_directory(&directory).map_err(io::Error::other);
        synced.map_err(io_at("syncing the directory", &directory))
    }

    /// Makes a received snapshot durable, by naming its file as the pinned file in the metadata. From then on, a start
    /// installs the snapshot. Keep the returned guard until the snapshot is installed, so that nobody else writes the
    /// metadata meanwhile.
    ///
    /// `snapshot` has the verified size and position (transaction number and checksum). `entry` is the snapshot's log
    /// entry, and `incarnation` tells the database from earlier ones of the same name.
    pub(crate) fn pin_snapshot(
        &self,
        snapshot: &Preview,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<MutexGuard<'_, ()>, StoreError> {
        let guard = self.running.lock();
        let metadata = DatabaseMetadata {
            name: self.location.name().clone(),
            incarnation: Some(incarnation),
            applied: entry,
            position: snapshot.position,
            page_size: snapshot.page_size,
            pages: snapshot.pages,
            pinned: Some(entry.index),
        };
        self.replace_metadata(metadata)?;
        Ok(guard)
    }

    /// Writes and syncs the metadata. Removes the pinned file that the previous metadata named.
    fn replace_metadata(&self, metadata: DatabaseMetadata) -> Result<(), StoreError> {
        metadata.write(&self.location.directory().join(METADATA_FILE))?;
        let pinned = metadata.pinned;
        let previous = self.history.set_metadata(metadata);
        if let Some(old) = previous.pinned
            && pinned != Some(old)
        {
            // Pages from the WAL are pinned in the LTX format, and a snapshot may also be a plain file of pages.
            for path in [self.location.pinned_ltx_path(old), self.location.pinned_pages_path(old)] {
                remove_if_there(&path).map_err(io_at("removing", &path))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;
    use litefs_py_base::ports::{LockFile, LockKind};
    use litefs_py_logic::sqlite::locks::READ0;

    #[test]
    fn a_durable_transaction_is_in_the_file_and_in_the_record() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let next = fixture.append();
        fixture.database.checkpoints().make_durable(next.entry, 0).unwrap();
        assert!(fixture.file() == fixture.image());
        let metadata = DatabaseMetadata::read(&fixture.database.directory().join(METADATA_FILE))
            .unwrap()
            .unwrap();
        assert_eq!(
            (metadata.applied, metadata.position, metadata.pinned),
            (next.entry, next.position, None)
        );
    }

    #[test]
    fn pages_that_a_reader_keeps_out_of_the_file_are_pinned_until_it_ends() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        assert!(fixture.lock(LockFile::Shm, READ0, LockKind::Shared));
        let next = fixture.append();
        let checkpoints = fixture.database.checkpoints();
        let pinned = checkpoints.location.pinned_ltx_path(next.entry.index);
        assert!(matches!(checkpoints.make_durable(next.entry, 0), Err(StoreError::Busy { .. })));
        checkpoints.make_durable(next.entry, 1 << 20).unwrap();
        assert!(pinned.exists());
        fixture.lock(LockFile::Shm, READ0, LockKind::Unlock);
        checkpoints.make_durable(next.entry, 0).unwrap();
        assert!(!pinned.exists() && fixture.database.metadata().pinned.is_none());
    }
}
