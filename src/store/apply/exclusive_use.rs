//! Keeps the wal-index up to date for an application that has exclusive use of a WAL.
//!
//! That is an application with `locking_mode=EXCLUSIVE`, or the last connection while it closes. If that mode is set
//! before the first access, SQLite never uses the shared wal-index. It reads the WAL file once, and keeps an index in
//! its own memory. The daemon still needs the shared one, to read the database and to apply other nodes' transactions
//! later. So the code that serves the application's FUSE requests calls [`ExclusiveUse::match_wal_to_index`] before the
//! application reads the WAL, and an `on_` method when it commits, checkpoints, truncates the WAL or removes it.
//!
//! A *tip* ([`WalTip`]) is the end of a WAL: its last frame, with the salts and the running checksum there.

use std::os::unix::fs::FileExt;

use crate::database::Database;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::shm::ShmView;
use crate::history::History;
use crate::live_wal::{LiveWal, next_salts};
use crate::location::Location;
use crate::ports::DaemonServices;
use crate::read::point::{FrameRange, PageLocations};
use litefs_py_logic::ltx::lock_page;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, HEADER_SIZE, frame_offset};
use litefs_py_logic::sqlite::{FrameHeader, IndexHeader, WalHeader, WalTip, wal_index};

/// Makes the changes to the WAL and the shared wal-index that an application with exclusive use does not make itself.
pub struct ExclusiveUse<'a> {
    location: &'a Location,
    /// The wal-index in shared memory. Its *live* header is the one that is there at this moment.
    wal: LiveWal<'a>,
    handles: &'a FileHandles,
    /// The connection to the Raft log.
    services: &'a DaemonServices,
    /// Knows the last committed transaction, and can add it to the wal-index (`publish_if_needed`).
    history: &'a History,
}

impl<'a> ExclusiveUse<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            handles: database.handles(),
            services: database.services(),
            history: database.history(),
        }
    }

    /// Makes the WAL file hold exactly the frames that the wal-index has, because the application ignores the index and
    /// will read the file to its end.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn match_wal_to_index(&self) -> Result<(), StoreError> {
        let tip = self.wal.tip()?;
        if let Some(tip) = tip {
            self.repair_checksums(tip)?;
        }
        let end = tip.map_or(0, |tip| frame_offset(tip.page_size, tip.frame + 1));
        self.handles
            .files()?
            .truncate_wal(end)
            .map_err(|e| self.location.io_error("truncating", "wal", e))
    }

    /// Recomputes the checksums of the frames up to `last`, because SQLite stops reading the WAL at the first wrong one.
    /// A writer that outgrew its cache rewrites frames, and fills in their checksums only after it has written the commit
    /// frame. So committed frames can lack one, if that writer was killed or uses an older SQLite.
    fn repair_checksums(&self, last: WalTip) -> Result<(), StoreError> {
        let wal_file = &self.handles.files()?.wal;
        let failed = |e| self.location.io_error("repairing frame checksums", "wal", e);
        let mut wal_header = [0; HEADER_SIZE];
        wal_file.read_exact_at(&mut wal_header, 0).map_err(failed)?;
        let mut tip =
            WalHeader::parse(&wal_header).map_err(|e| self.location.invalid(e.to_string()))?.tip();
        let mut frame_header = [0; FRAME_HEADER_SIZE];
        let mut page = vec![0; last.page_size as usize];
        for frame in 1..=last.frame {
            let offset = frame_offset(last.page_size, frame);
            wal_file.read_exact_at(&mut frame_header, offset).map_err(failed)?;
            wal_file.read_exact_at(&mut page, offset + FRAME_HEADER_SIZE as u64).map_err(failed)?;
            let stored = FrameHeader::parse(&frame_header);
            // `append` writes nothing. It computes the header that this frame must have after `tip`.
            let Some((correct, next)) = tip.append(stored.page, stored.commit, &page) else {
                break;
            };
            if correct != stored {
                wal_file.write_all_at(&correct.encode(), offset).map_err(failed)?;
            }
            tip = next;
        }
        // The next frame continues from the checksum in the wal-index, so that has to be the repaired one too.
        let view = self.wal.view()?;
        let live = IndexHeader { frame_checksum: tip.checksum, ..self.wal.live_header(&view)? };
        wal_index::write_header(&view, &live).map_err(|e| self.location.index_error(e))
    }

    /// Updates the wal-index after the application has committed, or has restarted the WAL. `tip` is the new end of the
    /// WAL, and serves only to detect a restart by its salts.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn on_commit(&self, tip: Option<WalTip>) -> Result<(), StoreError> {
        let view = self.wal.view()?;
        let live = self.wal.live_header(&view)?;
        if let Some(tip) = tip
            && tip.salts != live.salts
        {
            // The application has restarted the WAL, as SQLite does when all of it is in the database file
            // (`walRestartLog`).
            self.wal.restart(&view, &live, tip.salts)?;
        }
        // Add the frames of the last commit to the wal-index.
        self.history.publish_if_needed()
    }

    /// Records in the wal-index that the application has copied all of the WAL into the database file.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn on_checkpoint(&self) -> Result<(), StoreError> {
        let view = self.wal.view()?;
        let live = self.wal.live_header(&view)?;
        wal_index::set_backfill(&view, live.max_frame).map_err(|e| self.location.index_error(e))
    }

    /// Empties the wal-index, because the application has copied all of the WAL into the database file and will
    /// truncate it.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn on_truncate(&self) -> Result<(), StoreError> {
        let view = self.wal.view()?;
        let live = self.wal.live_header(&view)?;
        self.wal.restart(&view, &live, next_salts(live.salts))
    }

    /// Handles the removal of the WAL by the application. Copies the frames that it has not copied into the database
    /// file, and returns whether there were any.
    ///
    /// # Errors
    /// The file system reports an error. The WAL then stays in use.
    pub fn on_unlink(&self) -> Result<bool, StoreError> {
        self.history.publish_if_needed()?;
        let view = self.wal.view()?;
        let live = self.wal.live_header(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let has_uncopied_frames = info.backfill < live.max_frame;
        if has_uncopied_frames {
            // The next start replays the Raft log only up to the commit index on disk (the *committed mark*). That has to cover
            // every page that is written below, so it is synced first.
            self.services.sync_committed_mark()?;
            self.copy_frames(&view, &live, info.backfill + 1)?;
        }
        if live.max_frame != 0 {
            self.on_truncate()?;
        }
        self.handles
            .files()?
            .truncate_wal(0)
            .map_err(|e| self.location.io_error("truncating", "wal", e))?;
        Ok(has_uncopied_frames)
    }

    /// Checkpoints the frames from `first` on: writes their pages into the database file, and sets its size.
    fn copy_frames(
        &self,
        view: &ShmView,
        live: &IndexHeader,
        first: u32,
    ) -> Result<(), StoreError> {
        let IndexHeader { page_size, pages, max_frame, .. } = *live;
        let frames = Some(FrameRange { index: view.clone(), first, last: max_frame });
        let source =
            PageLocations::new(self.handles.location(), self.handles.files()?, page_size, frames);
        let files = &source.files;
        let mut page = Vec::new();
        for pgno in self.wal.pages_in_frames(view, first, max_frame)? {
            if pgno <= pages && pgno != lock_page(page_size) {
                source.read_page(pgno, &mut page)?;
                files
                    .write_checkpointed(&page, u64::from(pgno - 1) * u64::from(page_size))
                    .map_err(|e| self.location.io_error("writing", "database", e))?;
            }
        }
        files
            .end_checkpoint(u64::from(pages) * u64::from(page_size))
            .map_err(|e| self.location.io_error("truncating", "database", e))
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    #[test]
    fn the_end_of_the_wal_copies_its_frames_into_the_file() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        assert!(fixture.database.exclusive_use().on_unlink().unwrap());
        assert!(fixture.file() == fixture.image());
        assert_eq!(fixture.database.handles().wal_len().unwrap(), 0);
        assert!(!fixture.database.exclusive_use().on_unlink().unwrap());
    }

    #[test]
    fn frames_beyond_the_index_are_cut_off() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        let committed = fixture.database.handles().wal_len().unwrap();
        fixture.database.files().unwrap().truncate_wal(committed + 5000).unwrap();
        fixture.database.exclusive_use().match_wal_to_index().unwrap();
        assert_eq!(fixture.database.handles().wal_len().unwrap(), committed);
    }
}
