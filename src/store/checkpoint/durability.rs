//! Runs the checkpoints of a database, and makes its transactions durable so that the Raft log can drop them.
//!
//! A commit syncs only the Raft log, and never the database or its WAL. Before old entries are purged from the Raft
//! log, the node calls [`Checkpoints::make_durable`] on each database. That uses two more files in the database's
//! directory:
//!
//! - The *metadata file* ([`DatabaseMetadata`]) names the last log entry that is durable in this database. A start
//!   discards the WAL and replays the Raft log from there.
//! - A *pinned file* holds the pages that a long-running reader keeps a checkpoint from copying into the database file,
//!   so that such a reader does not hold up the purge.
//!
//! A *checkpoint* is SQLite's: it copies (*backfills*) frames of the WAL into the database file.
//! [`Checkpoints::show_frames`] is a cheap substitute that writes nothing. It makes the FUSE mount answer reads of the
//! database file with the pages of the WAL's frames, which are then called *shown*.
//!
//! # Rules
//!
//! - **No pragma weakens durability.** Whatever pragmas an application sets, the database file holds only committed
//!   pages, a start discards the WAL, the Raft log's committed mark (up to which a start replays) is synced before
//!   pages reach the file, and the file is synced before the Raft log is purged. Without that, `synchronous=OFF` would
//!   checkpoint without syncs.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::vfs::{self, CheckpointMode, CheckpointOutcome};
use crate::checksums::Preview;
use crate::error::{StoreError, io_at};
use crate::file_handles::FileHandles;
use crate::files::bytes::remove_if_there;
use crate::history::History;
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::metadata::DatabaseMetadata;
use crate::ports::Ports;
use crate::read::point::{FrameRange, PageLocations};
use crate::state::HistoryPoint;
use litefs_py_base::{Checksum, EntryId, Incarnation, JournalMode, Txid, durable};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page};
use litefs_py_logic::sqlite::wal_index;

/// Runs the checkpoints of one database and writes its metadata, one at a time.
pub struct Checkpoints {
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    /// The connections to the daemon's lock table, the kernel's cache of the mount, and the Raft log.
    ports: Arc<Ports>,
    /// The last committed transaction (`head`), and the last one that readers see (`visible`).
    history: Arc<History>,
    /// Knows the journal mode in which this node uses the database.
    choice: Arc<JournalChoice>,
    /// Held during a checkpoint and while the metadata is written.
    running: Mutex<()>,
}

impl Checkpoints {
    pub(crate) fn new(
        handles: Arc<FileHandles>,
        ports: Arc<Ports>,
        history: Arc<History>,
        choice: Arc<JournalChoice>,
    ) -> Self {
        Self {
            location: Arc::clone(handles.location()),
            handles,
            ports,
            history,
            choice,
            running: Mutex::new(()),
        }
    }

    /// Waits for a running checkpoint, and keeps the next one waiting until the guard is dropped.
    pub(crate) fn pause(&self) -> MutexGuard<'_, ()> {
        self.running.lock()
    }

    /// Lets the bundled SQLite copy frames of the WAL into the database file. It takes locks like
    /// every other connection, so pages that readers need are not overwritten. The file is not
    /// synced.
    ///
    /// The caller has synced the committed mark of the Raft log before, so that the file does not get ahead of what the
    /// next start replays.
    pub fn run(&self, mode: CheckpointMode) -> Result<CheckpointOutcome, StoreError> {
        let running = self.running.lock();
        self.run_locked(&running, mode)
    }

    /// Makes the mount show the database file as a checkpoint of the whole WAL would leave it, without running one.
    /// Programs that copy the file alone, as `cp` does, then get all transactions.
    ///
    /// `keep_programs_out` returns a guard during whose life no program gets a lock, or `None` if one holds a lock
    /// already. Nothing changes in that case.
    pub fn show_frames<Guard>(
        &self,
        keep_programs_out: impl FnOnce() -> Option<Guard>,
    ) -> Result<(), StoreError> {
        let _no_checkpoint = self.pause();
        let Some(guard) = keep_programs_out() else { return Ok(()) };
        // From here on, reads that reach the daemon get the frames. The rest updates the kernel's cache.
        let Some((last_frame, ranges)) = self.wal().show_frames()? else { return Ok(()) };
        drop(guard);
        let files = self.handles.files()?;
        let cache = self.ports.cache();
        let shown = files.shown_frames();
        // If the frames extend the file, the kernel has to learn the new size, and does so from the file's last byte.
        // `cover` reads that byte from the frames. Otherwise `last_byte` stays empty.
        let last_offset = shown.file_bytes().saturating_sub(1);
        let mut last_byte = Vec::new();
        if last_offset >= self.handles.database_len()? {
            shown
                .cover(&files.wal, last_offset, 1, &mut last_byte)
                .map_err(|e| self.location.io_error("reading a frame", "wal", e))?;
        }
        drop(shown);
        // The size comes first, so that whoever reads a new page knows the new size already.
        cache.announce_growth(last_offset, &last_byte);
        vfs::invalidate(cache.as_ref(), &ranges);
        // Record up to which frame the kernel's cache is current. If an application's checkpoint has copied all frames
        // meanwhile, it has reset `shown`, whose size is then 0, and no frame is shown any more.
        let mut shown = files.shown.write();
        shown.last_frame = if shown.file_bytes() > 0 { last_frame } else { 0 };
        Ok(())
    }

    /// Does the work of [`Self::run`]. The unused argument proves that the caller holds the lock `running`.
    fn run_locked(
        &self,
        _running: &MutexGuard<'_, ()>,
        mode: CheckpointMode,
    ) -> Result<CheckpointOutcome, StoreError> {
        let nothing = CheckpointOutcome { frames: 0, backfilled: 0, busy: false };
        if !self.handles.is_open() {
            return Ok(nothing);
        }
        let view = self.wal().view()?;
        let live = self.wal().header_without_lock(&view)?;
        if self.choice.journal_mode()? != JournalMode::Wal || live.max_frame == 0 {
            return Ok(nothing);
        }
        let file_bytes = u64::from(live.pages) * u64::from(live.page_size);
        self.check_room(file_bytes.saturating_sub(self.handles.database_len()?))?;
        vfs::checkpoint(&self.ports, self.handles.files()?, mode)
            .map_err(|source| self.checkpoint_failed(source))
    }

    /// Fails if the disk has no room for `growth_bytes` more. A checkpoint would then use up the space that the Raft log
    /// needs, and fail all the same. A file system that reports no size counts as having room.
    fn check_room(&self, growth_bytes: u64) -> Result<(), StoreError> {
        if growth_bytes == 0 {
            return Ok(());
        }
        if let Ok(disk) = rustix::fs::fstatvfs(&self.handles.files()?.main)
            && disk.f_blocks > 0
            && disk.f_bfree.saturating_mul(disk.f_frsize) < growth_bytes
        {
            return Err(self.no_room_for_checkpoint());
        }
        Ok(())
    }

    fn no_room_for_checkpoint(&self) -> StoreError {
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        io_at("a checkpoint", &self.location.directory().join("database"))(full)
    }

    /// Converts SQLite's error. A full disk is reported like every other failed write, with the path of the file.
    pub(crate) fn checkpoint_failed(&self, source: rusqlite::Error) -> StoreError {
        if source.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull) {
            return self.no_room_for_checkpoint();
        }
        StoreError::Sqlite { name: self.location.name().clone(), what: "a checkpoint", source }
    }

    /// Makes the transactions of all entries up to `up_to` durable in this database, so that the Raft log can be purged
    /// up to there. It always aims at the last transaction that readers see, so it often covers later entries too.
    ///
    /// It runs a checkpoint, syncs the files, and then writes the metadata file. If a reader keeps frames from being
    /// copied, their pages go into a pinned file of at most `pinned_cap` bytes, which the next start copies into the
    /// database file.
    ///
    /// No checkpoint is needed while the node replays the Raft log at its start (`recovering`), because the replay
    /// writes straight into the database file.
    ///
    /// # Errors
    /// `Unpublished`, `Busy`, [`StoreError::is_disk_full`]: try again later. After any other I/O error the
    /// caller must stop the process, because nobody knows what a failed sync has written.
    pub fn make_durable(&self, up_to: EntryId, pinned_cap: u64) -> Result<(), StoreError> {
        let running = self.running.lock();
        // Choose the transaction to make durable, and describe it in the new metadata.
        let (target, mut metadata, recovering) = {
            let state = self.history.fresh_state();
            // If a committed transaction up to `up_to` is not in the wal-index yet, no checkpoint can copy it.
            // `check_published` then returns the error `Unpublished`.
            if !state.is_published() && state.head.entry.index <= up_to.index {
                return self.history.check_published(&state);
            }
            // Even without a new transaction, a checkpoint may be able to make a pinned file unnecessary.
            let is_up_to_date = state.visible.entry.index == state.metadata.applied.index;
            if is_up_to_date && (state.metadata.pinned.is_none() || state.recovering) {
                return Ok(());
            }
            let mut metadata = state.metadata.clone();
            metadata.incarnation = state.incarnation;
            metadata.page_size = state.table.page_size();
            (state.visible, metadata, state.recovering)
        };
        metadata.applied = target.entry;
        metadata.position = target.position;
        metadata.pages = target.pages;
        metadata.pinned = None;

        // Get the pages out of the WAL, which a start discards: into the database file, or else into a pinned file.
        if !recovering {
            self.run_locked(&running, CheckpointMode::Passive)?;
        }
        if !self.is_in_file(&target)? {
            // The metadata on disk names this transaction already, so its pinned file has the missing pages.
            if self.history.metadata().applied == target.entry {
                return Ok(());
            }
            let written = self.write_pinned(&target, metadata.page_size, pinned_cap);
            // Check again: an application may have checkpointed and restarted the WAL while the frames were read. The
            // pinned file is then wrong or has failed, but is not needed, because the database file has all pages.
            if !self.is_in_file(&target)? {
                written?;
                metadata.pinned = Some(target.entry.index);
            }
        }

        self.sync_files()?;
        self.replace_metadata(metadata)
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
        let sums = self.history.state().sums.to_sync();
        let synced = match sums {
            Ok(Some(sums)) => sums.sync_data(),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        synced.map_err(io::Error::other).map_err(io_at("syncing the checksums in", &directory))?;
        let synced = durable::sync_directory(&directory).map_err(io::Error::other);
        synced.map_err(io_at("syncing the directory", &directory))
    }

    /// Makes the metadata file name a received snapshot as its pinned file, after the snapshot's checksum was verified.
    /// From then on, a start installs the snapshot. Keep the returned guard until the snapshot is installed, so that
    /// nobody else writes the metadata meanwhile.
    pub(crate) fn pin_snapshot(
        &self,
        preview: &Preview,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<MutexGuard<'_, ()>, StoreError> {
        let guard = self.running.lock();
        let metadata = DatabaseMetadata {
            name: self.location.name().clone(),
            incarnation: Some(incarnation),
            applied: entry,
            position: preview.position,
            page_size: preview.page_size,
            pages: preview.pages,
            pinned: Some(entry.index),
        };
        self.replace_metadata(metadata)?;
        Ok(guard)
    }

    /// Writes and syncs the metadata. Removes the pinned file that the previous metadata named.
    fn replace_metadata(&self, metadata: DatabaseMetadata) -> Result<(), StoreError> {
        metadata.write(&self.location.directory().join("record"))?;
        let pinned = metadata.pinned;
        let previous = self.history.adopt_metadata(metadata);
        if let Some(old) = previous.pinned
            && pinned != Some(old)
        {
            // A pinned file has one of two names: for pages from the WAL, or for a snapshot.
            for path in [self.location.pinned_path(old), self.location.pinned_pages_path(old)] {
                remove_if_there(&path).map_err(io_at("removing", &path))?;
            }
        }
        Ok(())
    }

    /// Whether the database file has all transactions up to `point`, because the WAL was backfilled that far or was
    /// restarted since (its salts differ).
    fn is_in_file(&self, point: &HistoryPoint) -> Result<bool, StoreError> {
        // `tip` is the transaction's last frame. A transaction without one was written straight into the file.
        let Some(tip) = point.tip else { return Ok(true) };
        let view = self.wal().view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let live = self.wal().header_without_lock(&view)?;
        Ok(live.salts != tip.salts || info.backfill >= tip.frame)
    }

    /// Writes the pages that only the WAL has, up to `point`, to a pinned file in the LTX format. Fails with `Busy` if
    /// their frames exceed `cap` bytes.
    fn write_pinned(
        &self,
        point: &HistoryPoint,
        page_size: u32,
        cap: u64,
    ) -> Result<(), StoreError> {
        let Some(tip) = point.tip else { return Ok(()) };
        let view = self.wal().view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let first = info.backfill.saturating_add(1);
        let frames = u64::from(tip.frame.saturating_sub(info.backfill));
        if frames * u64::from(page_size) > cap {
            let reason = "a reader needs more of the WAL than may be written to a pinned file";
            return Err(self.location.busy(reason));
        }
        // Leave out pages beyond the end of the database, and SQLite's lock-byte page, which has no content.
        let mut pages = self.wal().pages_in_frames(&view, first, tip.frame)?;
        pages.retain(|pgno| *pgno <= point.pages && *pgno != lock_page(page_size));
        self.check_room(pages.len() as u64 * u64::from(page_size))?;
        let header = Header {
            page_size,
            commit: point.pages,
            // This file is only a container of pages, so the remaining fields merely have to be valid. The transaction
            // number must not be 1, because that marks an LTX file as a snapshot, which needs all pages.
            min_txid: Txid(point.position.txid.0.max(2)),
            max_txid: Txid(point.position.txid.0.max(2)),
            timestamp_ms: 0,
            pre_apply: Checksum(Checksum::FLAG),
            node_id: 0,
            wal: WalSpan::default(),
        };
        let path = self.location.pinned_path(point.entry.index);
        let frames = Some(FrameRange { index: view, first, last: tip.frame });
        let locations =
            PageLocations::new(self.handles.location(), self.handles.files()?, page_size, frames);
        // The closure can return only an `io::Error`, so the `StoreError` leaves it through `encoded`.
        let mut encoded = Ok(());
        let written = durable::write_with(&path, |file| {
            encoded = self.encode_pages(BufWriter::new(file), header, &locations, &pages, point);
            match &encoded {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            }
        });
        encoded?;
        written.map_err(io_at("writing", &path))
    }

    /// Reads the pages with the numbers `pages` from `locations`, and writes them as an LTX file.
    fn encode_pages(
        &self,
        writer: impl Write,
        header: Header,
        locations: &PageLocations,
        pages: &[u32],
        point: &HistoryPoint,
    ) -> Result<(), StoreError> {
        let mut encoder = Encoder::new(writer, header).map_err(|e| self.location.ltx_error(e))?;
        let mut page = Vec::new();
        for pgno in pages {
            locations.read_page(*pgno, &mut page)?;
            encoder.page(*pgno, &page).map_err(|e| self.location.ltx_error(e))?;
        }
        let (mut writer, _) =
            encoder.finish(point.position.checksum).map_err(|e| self.location.ltx_error(e))?;
        writer.flush().map_err(|e| self.location.io_error("writing pinned pages", "pinned", e))
    }

    fn wal(&self) -> LiveWal<'_> {
        LiveWal::new(&self.handles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::ports::{LockFile, LockKind};
    use litefs_py_logic::sqlite::locks::READ0;

    #[test]
    fn a_durable_transaction_is_in_the_file_and_in_the_record() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let next = fixture.append();
        fixture.database.checkpoints().make_durable(next.entry, 0).unwrap();
        assert!(fixture.file() == fixture.image());
        let metadata =
            DatabaseMetadata::read(&fixture.database.directory().join("record")).unwrap().unwrap();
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
        let pinned = checkpoints.location.pinned_path(next.entry.index);
        assert!(matches!(checkpoints.make_durable(next.entry, 0), Err(StoreError::Busy { .. })));
        checkpoints.make_durable(next.entry, 1 << 20).unwrap();
        assert!(pinned.exists());
        fixture.lock(LockFile::Shm, READ0, LockKind::Unlock);
        checkpoints.make_durable(next.entry, 0).unwrap();
        assert!(!pinned.exists() && fixture.database.metadata().pinned.is_none());
    }
}
