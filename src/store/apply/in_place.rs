//! Writes transactions into the database file itself.
//!
//! This is done for databases with a rollback journal, and for all databases while the log is
//! replayed.

use std::io::Read;
use std::os::unix::fs::FileExt;

use super::page_source::PageSource;
use super::zero_pages::ZeroPages;
use crate::checksums::{Changes, Preview};
use crate::database::Database;
use crate::error::StoreError;
use crate::files::overlay::Overlay;
use crate::files::periodic_sync::PeriodicSync;
use crate::files::shm::View;
use crate::state::HistoryPoint;
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::ltx::{Decoder, Header};
use litefs_py_logic::sqlite::IndexHeader;
use litefs_py_logic::sqlite::wal_index;

impl Database {
    /// Writes a transaction into the database file, without syncing it. The caller replays the log,
    /// or holds the database exclusively: the EXCLUSIVE lock, and byte 120 in WAL mode.
    ///
    /// While the log is replayed, a transaction may be in the file already, and later ones, too. So
    /// only positions are compared then. [`Database::finish_recovery`] compares the bytes at the
    /// end (Rule 13).
    ///
    /// # Errors
    /// `Diverged`: the transaction builds on another position, or leads to another checksum here
    /// than on the node that made it. The file is unchanged.
    pub fn apply_in_place(&self, ltx: impl Read, entry: EntryId) -> Result<Position, StoreError> {
        self.begin_use()?;
        if self.state().recovering { self.replay(ltx, entry) } else { self.apply(ltx, entry) }
    }

    fn apply(&self, ltx: impl Read, entry: EntryId) -> Result<Position, StoreError> {
        let mut decoder = Decoder::new(ltx).map_err(|e| self.ltx(e))?;
        let header = *decoder.header();
        self.check_header(&header, false)?;
        self.empty_wal()?;

        // Write to an overlay first, so that nobody sees anything of a transaction that turns out to be wrong.
        let files = self.files()?;
        let main = &files.main;
        let mut overlay = Overlay::new(self.len()?);
        let mut changes = Changes::new(header.page_size, header.commit);
        let folder = self.folder();
        let staging = |e| self.io("staging a transaction", "database", e);
        if header.page_size != self.page_size() {
            // With another page size, the old content is gone. Pages that are not written are
            // zeros.
            overlay.truncate(main, &folder, 0).map_err(staging)?;
        }
        let mut page = Vec::new();
        while let Some(pgno) = decoder.next_page(&mut page).map_err(|e| self.ltx(e))? {
            changes.page(pgno, &page).map_err(|e| self.change(e))?;
            let offset = offset_of(&header, pgno);
            overlay.write(main, &folder, offset, &page).map_err(staging)?;
        }
        let trailer = decoder.finish().map_err(|e| self.ltx(e))?;
        let end = u64::from(header.commit) * u64::from(header.page_size);
        overlay.truncate(main, &folder, end).map_err(staging)?;

        let preview = {
            let state = self.state();
            state.table.preview(&changes, header.base(), header.max_txid)
        };
        let expected = Position { txid: header.max_txid, checksum: trailer.post_apply };
        if preview.position != expected {
            return Err(self.diverged(
                "the position after a transaction",
                expected,
                preview.position,
            ));
        }
        self.write_down(&overlay)?;
        // Rule 16: tell the kernel before anyone can take the locks that make the new pages readable.
        self.tell_end()?;
        self.invalidate(&overlay);
        self.adopt_in_place(&preview, entry, None)?;
        self.show_counter();
        Ok(expected)
    }

    /// Writes a committed transaction into the database file. Syncs the log's committed mark first (Rule 10).
    pub(crate) fn write_down(&self, overlay: &Overlay) -> Result<(), StoreError> {
        self.sync_mark()?;
        self.save_pending_file_write();
        let files = self.files()?;
        let readers = self.state().watches.readers();
        for reader in readers {
            for (offset, len) in overlay.ranges().into_iter().chain([(overlay.size(), u64::MAX)]) {
                reader.keep(&files.main, offset, len);
            }
        }
        overlay.write_down(&files.main).map_err(|e| self.io("writing", "database", e))
    }

    /// Drops the header from the kernel's cache if this node has left WAL mode. Programs then see a change counter that
    /// moves with every transaction, whether it wrote the first page or not.
    pub(crate) fn show_counter(&self) {
        if self.is_wal_left() {
            self.cache().invalidate(0, 1);
        }
    }

    /// Advances the position, after the pages were written to the file. A record that is written in
    /// between still names the old position.
    pub(crate) fn adopt_in_place(
        &self,
        preview: &Preview,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
    ) -> Result<(), StoreError> {
        let view = self.view()?;
        let mut state = self.state();
        self.tell_size(&view, preview.page_size, preview.pages)?;
        state.adopt_sums(&|| self.folder(), preview);
        match snapshot_of {
            Some(incarnation) => state.incarnation = Some(incarnation),
            None => state.take_incarnation(entry),
        }
        state.head =
            HistoryPoint { entry, position: preview.position, pages: preview.pages, tip: None };
        state.visible = state.head;
        self.save_progress(&state);
        Ok(())
    }

    /// Writes the size of the database into the wal-index of an empty WAL.
    pub(crate) fn tell_size(
        &self,
        view: &View,
        page_size: u32,
        pages: u32,
    ) -> Result<(), StoreError> {
        let live = self.live_header(view)?;
        if live.max_frame != 0 {
            return Ok(());
        }
        let next = IndexHeader { change: live.change.wrapping_add(1), page_size, pages, ..live };
        wal_index::write_header(view, &next).map_err(|e| self.index(e))
    }

    /// Empties the WAL before the file is changed in place. Otherwise readers would see the WAL's
    /// frames instead of the new pages.
    pub(crate) fn empty_wal(&self) -> Result<(), StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        if live.max_frame == 0 || self.try_restart(&view, &live)? {
            Ok(())
        } else {
            Err(self.busy("its WAL holds frames that are not in the file, or that readers need"))
        }
    }

    /// Writes a replayed transaction straight into the file, because nobody reads it yet. The log's committed mark must
    /// cover the entry first (Rule 10), because the next start replays the log only up to that mark.
    fn replay(&self, ltx: impl Read, entry: EntryId) -> Result<Position, StoreError> {
        let mut decoder = Decoder::new(ltx).map_err(|e| self.ltx(e))?;
        let header = *decoder.header();
        self.check_header(&header, false)?;
        self.sync_mark_up_to(entry)?;
        let preview = self.write_pages(&mut decoder)?;
        let trailer = decoder.finish().map_err(|e| self.ltx(e))?;
        let position = Position { txid: header.max_txid, checksum: trailer.post_apply };
        let mut state = self.state();
        state.take_incarnation(entry);
        state.head = HistoryPoint { entry, position, pages: preview.pages, tip: None };
        state.visible = state.head;
        Ok(position)
    }

    /// Writes pages into the database file, sets its size, and updates the checksums. The resulting
    /// checksum is computed from the bytes, not taken from the source.
    pub(crate) fn write_pages(&self, source: &mut impl PageSource) -> Result<Preview, StoreError> {
        let header = source.header();
        let writing = |e| self.io("replaying the log", "database", e);
        let files = self.files()?;
        let main = &files.main;
        if header.page_size != self.page_size() {
            // With another page size, the old content is gone. Pages that are not written are
            // zeros.
            main.set_len(0).map_err(writing)?;
        }
        let mut changes = Changes::new(header.page_size, header.commit);
        let mut new_pages = ZeroPages::new(&header, self.pages());
        let mut sync = PeriodicSync::new(main);
        let mut page = Vec::new();
        while let Some(pgno) = source.next_page(&mut page).map_err(|e| self.ltx(e))? {
            self.write_zeros(&header, |pages| pages.before(pgno), &mut new_pages)?;
            changes.page(pgno, &page).map_err(|e| self.change(e))?;
            main.write_all_at(&page, offset_of(&header, pgno)).map_err(writing)?;
            sync.wrote(page.len()).map_err(writing)?;
        }
        self.write_zeros(&header, ZeroPages::rest, &mut new_pages)?;
        let end = u64::from(header.commit) * u64::from(header.page_size);
        main.set_len(end).map_err(writing)?;
        let mut state = self.state();
        let preview = state.table.preview(&changes, header.base(), header.max_txid);
        state.adopt_sums(&|| self.folder(), &preview);
        Ok(preview)
    }

    fn write_zeros(
        &self,
        header: &Header,
        next: impl Fn(&mut ZeroPages) -> Option<u32>,
        pages: &mut ZeroPages,
    ) -> Result<(), StoreError> {
        while let Some(pgno) = next(pages) {
            let zeros = vec![0; header.page_size as usize];
            self.files()?
                .main
                .write_all_at(&zeros, offset_of(header, pgno))
                .map_err(|e| self.io("replaying the log", "database", e))?;
        }
        Ok(())
    }
}

fn offset_of(header: &Header, pgno: u32) -> u64 {
    u64::from(pgno.saturating_sub(1)) * u64::from(header.page_size)
}
