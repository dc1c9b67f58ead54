//! Applies a transaction of another node to a database in WAL mode, while local applications keep reading.
//!
//! A committed transaction arrives from the Raft log as an LTX file, which holds the changed pages and the checksum of
//! the database after them. The daemon appends these pages to the WAL as an SQLite writer would:
//!
//! 1. It writes the frames after the end of the WAL, where no reader looks yet.
//! 2. It checks that they lead to the position (transaction number and checksum) that the LTX file names.
//! 3. It updates the wal-index, which makes them visible to new readers. Open readers keep their snapshot.
//!
//! A snapshot of the whole database is appended in the same way, as one transaction with the pages that differ.
//!
//! # Rules
//!
//! - **Append at the live end.** The daemon reads the end of the WAL from the shared wal-index each time, and remembers
//!   none. A local writer may have restarted the WAL since the daemon last appended.

use std::fs::File;
use std::io::Read;
use std::mem;

use super::page_source::{PageSource, ZeroPages};
use crate::checkpoint::Checkpoints;
use crate::checksums::PageChanges;
use crate::database::Database;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::shm::ShmView;
use crate::files::wal_writer::{WalWriter, WrittenFrames};
use crate::history::{History, LtxKind};
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_base::{EntryId, Incarnation, JournalMode, Position};
use litefs_py_logic::ltx::{Decoder, Header};
use litefs_py_logic::sqlite::{IndexHeader, WalHeader, wal_index};

/// Appends to the WAL of one database. The caller holds the WAL write lock, so that no local writer appends meanwhile.
pub struct Appender<'a> {
    /// Makes errors that name the database.
    location: &'a Location,
    wal: LiveWal<'a>,
    handles: &'a FileHandles,
    /// Has the daemon's lock table, which a restart of the WAL needs.
    services: &'a DaemonServices,
    /// The database's position, and the checksum of each of its pages.
    history: &'a History,
    journal_choice: &'a JournalChoice,
    /// Writes the metadata file, for a snapshot.
    checkpoints: &'a Checkpoints,
}

/// The commit field of a WAL frame that is not the last one of its transaction.
const NO_COMMIT: u32 = 0;

/// A page that is written only when the next one is known, because the last frame has to be marked as the commit frame.
struct HeldPage {
    pgno: u32,
    bytes: Vec<u8>,
}

impl HeldPage {
    fn zeros(pgno: u32, page_size: u32) -> Self {
        Self { pgno, bytes: vec![0; page_size as usize] }
    }
}

impl<'a> Appender<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            handles: database.handles(),
            services: database.services(),
            history: database.history(),
            journal_choice: database.journal_choice(),
            checkpoints: database.checkpoints(),
        }
    }

    /// Appends the transaction in an LTX file, which the Raft log entry `entry` has committed, and returns the new
    /// position. With `may_restart`, the WAL is restarted first if all of it is in the database file and no reader uses
    /// it.
    pub fn append(
        &self,
        ltx: impl Read,
        entry: EntryId,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        let decoder = Decoder::new(ltx).map_err(|e| self.location.ltx_error(e))?;
        let snapshot_of = None;
        self.append_source(decoder, entry, snapshot_of, may_restart)
    }

    /// Appends the pages of `source` as one transaction. If they are a snapshot, `snapshot_of` is the incarnation of
    /// its database, which tells that database from earlier ones with the same name.
    pub(crate) fn append_source(
        &self,
        mut source: impl PageSource,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        let header = source.header();
        self.check_appendable(&header, snapshot_of.is_some())?;

        // Find the end of the WAL. The wal-index has two copies of its header, which differ if a writer died between
        // them.
        let view = self.wal.header_view()?;
        wal_index::repair_header(&view).map_err(|e| self.location.index_error(e))?;
        let index_header = self.wal.live_header(&view)?;
        let files = self.handles.files()?;
        let mut writer =
            self.wal_writer(&files.wal, &view, &index_header, header.page_size, may_restart)?;

        // Step 1: write the frames.
        let changes =
            self.write_frames(&mut writer, &mut source, &header, snapshot_of.is_some())?;
        let checksum = source.finish().map_err(|e| self.location.ltx_error(e))?;

        // Step 2: check that the pages lead to the checksum that they had on the other node. The result has the new
        // position.
        let verified =
            self.history.verify(&changes, &header, checksum, "the position after a transaction")?;
        let WrittenFrames { tip, first_frame, page_numbers } =
            writer.finish().map_err(|e| self.location.io_error("appending frames", "wal", e))?;

        // Step 3: make the frames visible. `tip` is the new end of the WAL.
        let view = self.wal.grow_index(tip.frame)?;
        // Once the frames are visible, a checkpoint may copy some of them into the database file, and a crash may then
        // leave that file with a part of them. For a transaction, the next start repairs that by replaying the Raft
        // log.
        //
        // The log does not have the pages of a snapshot. So the database's metadata file first names the snapshot's own
        // file (*pins* it), and the next start installs the snapshot from there. `_metadata_lock` keeps others from
        // rewriting the metadata until the frames are visible.
        let _metadata_lock = match snapshot_of {
            Some(incarnation) => {
                Some(self.checkpoints.pin_snapshot(&verified, entry, incarnation)?)
            }
            None => None,
        };
        wal_index::append(&view, first_frame, &page_numbers)
            .map_err(|e| self.location.index_error(e))?;
        self.history.publish_appended(&verified, entry, snapshot_of, &view, &index_header, tip)?;
        Ok(verified.position)
    }

    /// Checks that the pages follow the present position, and that they can go into the WAL. Where they cannot, the
    /// caller has to write them into the database file, which the errors call "in place".
    fn check_appendable(&self, header: &Header, is_snapshot: bool) -> Result<(), StoreError> {
        let kind = if is_snapshot { LtxKind::Snapshot } else { LtxKind::Transaction };
        self.history.check_header(header, kind)?;
        if self.history.state().recovering {
            let reason = "the log is being replayed: apply the transaction in place";
            return Err(self.location.invalid(reason));
        }
        if self.journal_choice.journal_mode()? != JournalMode::Wal {
            let reason = "it is not in WAL mode: apply the transaction in place";
            return Err(self.location.invalid(reason));
        }
        if header.page_size != self.history.page_size() {
            return Err(self.location.invalid("in WAL mode a page size cannot change"));
        }
        Ok(())
    }

    /// Passes the pages of `source` to `writer` as one transaction, and returns their checksums.
    fn write_frames(
        &self,
        writer: &mut WalWriter<'_>,
        source: &mut impl PageSource,
        header: &Header,
        is_snapshot: bool,
    ) -> Result<PageChanges, StoreError> {
        // A transaction can grow the database without containing each new page. Those `gaps` are written as zeros, or a
        // reader could see old bytes there.
        let mut gaps = ZeroPages::new(header, self.history.pages());
        // In an LTX header, `commit` is the size of the database in pages.
        let mut changes = PageChanges::new(header.page_size, header.commit);
        let mut held: Option<HeldPage> = None;
        let mut page = Vec::new();
        while let Some(pgno) =
            source.next_page(&mut page).map_err(|e| self.location.ltx_error(e))?
        {
            // Of a snapshot, only page 1 and the pages that differ from the present ones are written.
            if is_snapshot && self.history.can_skip_snapshot_page(header.page_size, pgno, &page) {
                continue;
            }
            while let Some(gap) = gaps.next_before(pgno) {
                let previous = held.replace(HeldPage::zeros(gap, header.page_size));
                self.write_frame(writer, &mut changes, previous, NO_COMMIT)?;
            }
            // Write the previous page, and hold this one. The next page is read into the previous one's buffer.
            let spare_buffer = self.write_frame(writer, &mut changes, held.take(), NO_COMMIT)?;
            held = Some(HeldPage { pgno, bytes: mem::replace(&mut page, spare_buffer) });
        }
        while let Some(gap) = gaps.next_remaining() {
            let previous = held.replace(HeldPage::zeros(gap, header.page_size));
            self.write_frame(writer, &mut changes, previous, NO_COMMIT)?;
        }
        if held.is_none() {
            return Err(self.location.invalid("a transaction has no pages"));
        }
        // The page that is still held is the last one, and becomes the commit frame, with the database's size.
        self.write_frame(writer, &mut changes, held, header.commit)?;
        Ok(changes)
    }

    /// Returns a writer that continues after the last committed frame of the WAL, according to `index_header`. With
    /// `may_restart`, this first tries to restart the WAL, and the writer then begins at its start.
    fn wal_writer<'f>(
        &self,
        file: &'f File,
        view: &ShmView,
        index_header: &IndexHeader,
        page_size: u32,
        may_restart: bool,
    ) -> Result<WalWriter<'f>, StoreError> {
        // There is no tip if the WAL has no committed frame.
        if let Some(tip) = index_header.tip() {
            let was_restarted =
                may_restart && self.wal.try_restart(view, index_header, self.services)?;
            if !was_restarted {
                if tip.page_size != page_size {
                    return Err(self.location.invalid("its WAL has another page size"));
                }
                return Ok(WalWriter::after(file, tip));
            }
        }
        // The WAL begins anew, with a new header. The salts are read again, because a restart has changed them.
        let salts = self.wal.live_header(view)?.salts;
        let header = WalHeader { big_endian: false, page_size, sequence: 0, salts };
        Ok(WalWriter::begin(file, &header))
    }

    /// Writes the held page, if any, as a frame and adds it to `changes`. Returns its buffer for reuse. `commit` is the
    /// size of the database in pages for the commit frame, and [`NO_COMMIT`] for all others.
    fn write_frame(
        &self,
        writer: &mut WalWriter<'_>,
        changes: &mut PageChanges,
        held: Option<HeldPage>,
        commit: u32,
    ) -> Result<Vec<u8>, StoreError> {
        let Some(HeldPage { pgno, bytes: page }) = held else { return Ok(Vec::new()) };
        changes.add_page(pgno, &page).map_err(|e| self.location.change_error(e))?;
        writer
            .frame(pgno, &page, commit)
            .map_err(|e| self.location.io_error("appending frames", "wal", e))?;
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn an_appended_transaction_is_visible_and_leaves_the_file_alone() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let before = fixture.file();
        let next = fixture.append();
        assert_eq!(fixture.database.position(), next.position);
        assert_eq!(fixture.database.wal().frames_and_backfilled().unwrap(), (2, 0));
        assert!(fixture.file() == before);
    }

    #[test]
    fn nothing_is_appended_in_rollback_mode() {
        let mut fixture = Fixture::new(JournalMode::Rollback);
        let next = fixture.insert();
        let may_restart = false;
        let appended = fixture.database.append(&next.ltx[..], next.entry, may_restart);
        assert!(matches!(appended, Err(StoreError::Invalid { .. })));
    }
}
