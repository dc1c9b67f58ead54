//! Runs checkpoints, and makes transactions durable, so that the log can be purged (Rules 10 to
//! 12).

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::vfs::{self, CheckpointMode, Checkpointed};
use crate::apply::incoming_snapshot::IncomingSnapshot;
use crate::apply::page_source::PageSource;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::files::bytes::remove_if_there;
use crate::files::page_file::PageFile;
use crate::files::shm::View;
use crate::read::reader::PageLocations;
use crate::record::Record;
use crate::state::HistoryPoint;
use litefs_py_base::durable;
use litefs_py_base::{Checksum, EntryId, JournalMode, Txid};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page};
use litefs_py_logic::sqlite::IndexHeader;
use litefs_py_logic::sqlite::wal_index::{self, IndexError};

/// How long to wait for a writer that is between the two copies of the wal-index header.
const HEADER_TIMEOUT: Duration = Duration::from_millis(20);

impl Database {
    /// Lets the bundled SQLite copy frames of the WAL into the database file. It takes locks like
    /// every other connection, so pages that readers need are not overwritten. The file is not
    /// synced.
    ///
    /// The caller has synced the committed mark of the log before (Rule 10).
    pub fn checkpoint(self: &Arc<Self>, mode: CheckpointMode) -> Result<Checkpointed, StoreError> {
        let _guard = self.checkpointing.lock();
        self.checkpoint_locked(mode)
    }

    /// The caller holds `checkpointing`.
    fn checkpoint_locked(
        self: &Arc<Self>,
        mode: CheckpointMode,
    ) -> Result<Checkpointed, StoreError> {
        let nothing = Checkpointed { frames: 0, backfilled: 0, busy: false };
        if !self.is_open() {
            return Ok(nothing);
        }
        let view = self.view()?;
        let live = self.settled_header(&view)?;
        if self.journal_mode()? != JournalMode::Wal || live.max_frame == 0 {
            return Ok(nothing);
        }
        let file_bytes = u64::from(live.pages) * u64::from(live.page_size);
        self.check_room(file_bytes.saturating_sub(self.len()?))?;
        vfs::checkpoint(self, self.files()?, mode).map_err(|source| self.checkpoint_failed(source))
    }

    /// Fails if the disk has no room for so many more bytes. A checkpoint would then take the last ones from the log,
    /// and fail all the same.
    fn check_room(&self, growth_bytes: u64) -> Result<(), StoreError> {
        if growth_bytes == 0 {
            return Ok(());
        }
        let disk = rustix::fs::fstatvfs(&self.files()?.main).ok().filter(|disk| disk.f_blocks > 0);
        if disk.is_some_and(|disk| disk.f_bfree.saturating_mul(disk.f_frsize) < growth_bytes) {
            return Err(self.no_room_for_checkpoint());
        }
        Ok(())
    }

    fn no_room_for_checkpoint(&self) -> StoreError {
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        io_at("a checkpoint", &self.folder().join("database"))(full)
    }

    /// Reports a full disk like every other failed write, with the path of the file.
    pub(crate) fn checkpoint_failed(&self, source: rusqlite::Error) -> StoreError {
        if source.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull) {
            return self.no_room_for_checkpoint();
        }
        StoreError::Sqlite { name: self.name().clone(), what: "a checkpoint", source }
    }

    /// Reads the live header without holding byte 120. A writer may be between its two copies, so
    /// wait for it a moment. If the writer died there, the daemon repairs the header when byte 120
    /// is released.
    fn settled_header(&self, view: &View) -> Result<IndexHeader, StoreError> {
        let deadline = Instant::now() + HEADER_TIMEOUT;
        loop {
            match wal_index::read_header(view) {
                Err(IndexError::HeaderCopiesDiffer | IndexError::HeaderChecksum) => {}
                read => return read.map_err(|e| self.index(e)),
            }
            if Instant::now() >= deadline {
                return Err(self.busy("a writer is between the two headers of the wal-index"));
            }
            std::thread::yield_now();
        }
    }

    /// Makes all transactions of entries up to `up_to` durable in this database, so that the log can be purged up to
    /// there (Rule 11). It runs a checkpoint, syncs the file and its directory, and then writes the record. Often that
    /// covers later entries, too; [`Database::record`] tells.
    ///
    /// A reader can keep frames from being copied into the database file. Their pages are then
    /// written to a separate "pinned" file that the record names, if they are at most `pinned_cap`
    /// bytes. The next start copies them into the database file.
    ///
    /// While the log is replayed, all transactions are in the database file already. Those that are
    /// being replayed may be there in part, as after a crash.
    ///
    /// # Errors
    /// `Unpublished`, `Busy`, [`StoreError::is_disk_full`]: try again later. After any other I/O error the
    /// caller must stop the process, because nobody knows what a failed sync has written.
    pub fn make_durable(
        self: &Arc<Self>,
        up_to: EntryId,
        pinned_cap: u64,
    ) -> Result<(), StoreError> {
        let _guard = self.checkpointing.lock();
        let (target, mut record, recovering) = {
            let mut state = self.state();
            self.see_published(&mut state);
            if !state.is_published() && state.head.entry.index <= up_to.index {
                return self.check_published(&state);
            }
            let recorded = state.visible.entry.index == state.record.applied.index;
            if recorded && (state.record.pinned.is_none() || state.recovering) {
                return Ok(());
            }
            let mut record = state.record.clone();
            record.incarnation = state.incarnation;
            record.page_size = state.table.page_size();
            (state.visible, record, state.recovering)
        };
        record.applied = target.entry;
        record.position = target.position;
        record.pages = target.pages;
        record.pinned = None;
        if !recovering {
            self.checkpoint_locked(CheckpointMode::Passive)?;
        }
        if !self.is_in_file(&target)? {
            // The pinned file of the present record has all pages that are missing.
            if self.record().applied == target.entry {
                return Ok(());
            }
            let written = self.write_pinned(&target, record.page_size, pinned_cap);
            // An application's checkpoint may have let the WAL restart while the frames were read.
            // Then they are not what they should be, but the database file has all pages.
            if !self.is_in_file(&target)? {
                written?;
                record.pinned = Some(target.entry.index);
            }
        }

        let folder = self.folder();
        let path = folder.join("database");
        let synced = match self.files_if_open() {
            Ok(files) => files.main.sync_all(),
            Err(_) => File::open(&path).and_then(|main| main.sync_all()),
        };
        // A failed sync counts neither as damage nor as a full disk, so it is never repeated.
        synced.map_err(io::Error::other).map_err(io_at("syncing", &path))?;
        let sums = self.state().sums.to_sync();
        let synced = sums.and_then(|sums| sums.map_or(Ok(()), |sums| sums.sync_data()));
        synced.map_err(io::Error::other).map_err(io_at("syncing the checksums in", &folder))?;
        let synced = durable::sync_folder(&folder).map_err(io::Error::other);
        synced.map_err(io_at("syncing the directory", &folder))?;
        self.replace_record(record)
    }

    /// Writes and syncs the record. Removes the pinned file that the previous record named.
    pub(crate) fn replace_record(&self, record: Record) -> Result<(), StoreError> {
        record.write(&self.folder().join("record"))?;
        let pinned = record.pinned;
        let before = std::mem::replace(&mut self.state().record, record);
        if let Some(old) = before.pinned.filter(|old| Some(*old) != pinned) {
            for path in [self.pinned_path(old), self.pinned_pages_path(old)] {
                remove_if_there(&path).map_err(io_at("removing", &path))?;
            }
        }
        Ok(())
    }

    /// Whether the database file has all transactions up to this point. It has if the WAL was
    /// restarted since then.
    fn is_in_file(&self, point: &HistoryPoint) -> Result<bool, StoreError> {
        let Some(tip) = point.tip else { return Ok(true) };
        let view = self.view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
        let live = self.settled_header(&view)?;
        Ok(live.salts != tip.salts || info.backfill >= tip.frame)
    }

    /// The pinned file that belongs to the record of this log index.
    pub(crate) fn pinned_path(&self, index: u64) -> PathBuf {
        self.folder().join(format!("pinned-{index}.ltx"))
    }

    /// Like [`Self::pinned_path`], for a snapshot that came as a file of pages.
    pub(crate) fn pinned_pages_path(&self, index: u64) -> PathBuf {
        self.folder().join(format!("pinned-{index}.pages"))
    }

    /// Writes the pages that only the WAL has, up to this point, to an LTX file.
    fn write_pinned(
        &self,
        point: &HistoryPoint,
        page_size: u32,
        cap: u64,
    ) -> Result<(), StoreError> {
        let Some(tip) = point.tip else { return Ok(()) };
        let view = self.view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
        let first = info.backfill.saturating_add(1);
        let frames = u64::from(tip.frame.saturating_sub(info.backfill));
        if frames * u64::from(page_size) > cap {
            return Err(
                self.busy("a reader needs more of the WAL than may be written to a pinned file")
            );
        }
        let mut pages = self.pages_in_frames(&view, first, tip.frame)?;
        pages.retain(|pgno| *pgno <= point.pages && *pgno != lock_page(page_size));
        self.check_room(pages.len() as u64 * u64::from(page_size))?;
        let header = Header {
            page_size,
            commit: point.pages,
            // Only page numbers matter. But transaction 1 would make it a snapshot, which needs all
            // pages.
            min_txid: Txid(point.position.txid.0.max(2)),
            max_txid: Txid(point.position.txid.0.max(2)),
            timestamp_ms: 0,
            pre_apply: Checksum(Checksum::FLAG),
            node_id: 0,
            wal: WalSpan::default(),
        };
        let path = self.pinned_path(point.entry.index);
        let frames = Some((view, first, tip.frame));
        let locations = PageLocations::new(self.files()?, page_size, frames);
        // `write_with` returns an `io::Error`. Keep the typed error, too.
        let mut failed = Ok(());
        let written = durable::write_with(&path, |file| {
            failed = self.encode_pages(BufWriter::new(file), header, &locations, &pages, point);
            failed.as_ref().map_or_else(|e| Err(std::io::Error::other(e.to_string())), |()| Ok(()))
        });
        failed?;
        written.map_err(io_at("writing", &path))
    }

    fn encode_pages(
        &self,
        writer: impl Write,
        header: Header,
        locations: &PageLocations,
        pages: &[u32],
        point: &HistoryPoint,
    ) -> Result<(), StoreError> {
        let mut encoder = Encoder::new(writer, header).map_err(|e| self.ltx(e))?;
        let mut page = Vec::new();
        for pgno in pages {
            self.read_page(locations, *pgno, &mut page)?;
            encoder.page(*pgno, &page).map_err(|e| self.ltx(e))?;
        }
        let (mut writer, _) = encoder.finish(point.position.checksum).map_err(|e| self.ltx(e))?;
        writer.flush().map_err(|e| self.io("writing pinned pages", "pinned", e))
    }

    /// Copies the pinned file that the record names into the database file. It has pages that a
    /// reader had kept in the WAL, or a snapshot that was being installed. Only at a start.
    pub(crate) fn apply_pinned(&self) -> Result<(), StoreError> {
        let record = self.record();
        let Some(index) = record.pinned else { return Ok(()) };
        let path = self.pinned_pages_path(index);
        let pinned = if path.exists() {
            let Record { page_size, pages, position, .. } = record;
            IncomingSnapshot::Pages(PageFile { path, page_size, pages, position })
        } else {
            IncomingSnapshot::Ltx(self.pinned_path(index))
        };
        let mut pages = self.open_incoming(&pinned)?;
        self.write_pages(&mut pages)?;
        pages.finish().map_err(|e| self.ltx(e))?;
        Ok(())
    }
}
