//! Installs a snapshot in place of an older state of the same database.
//!
//! The snapshot is first kept beside the database file ([`IncomingSnapshot`]). Then only the pages
//! that differ are written: into the WAL if applications have the database open in WAL mode,
//! otherwise into the database file.

use std::io::Read;
use std::os::unix::fs::FileExt;

use super::incoming_snapshot::IncomingSnapshot;
use super::page_source::PageSource;
use crate::checksums::Changes;
use crate::database::Database;
use crate::error::StoreError;
use crate::files::bytes::reserve_space;
use crate::files::page_file::PageFile;
use crate::files::periodic_sync::PeriodicSync;
use litefs_py_base::{EntryId, Incarnation, Position};

impl Database {
    /// Installs a snapshot, given as LTX, as one transaction in the WAL. Applications may have the
    /// database open. Its previous content was set aside before (nothing-discarded). The caller
    /// holds byte 120.
    pub fn append_snapshot(
        &self,
        ltx: impl Read,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = self.keep_ltx(ltx, entry)?;
        self.append_incoming(&snapshot, entry, incarnation)
    }

    /// Like [`Database::append_snapshot`], for a file of pages, which is moved away from its place.
    pub fn append_pages(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = self.keep_pages(pages, entry)?;
        self.append_incoming(&snapshot, entry, incarnation)
    }

    /// Installs a snapshot, given as LTX, into the database file. Its previous content was set
    /// aside before (nothing-discarded). The caller holds the database exclusively.
    pub fn install_in_place(
        &self,
        ltx: impl Read,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = self.keep_ltx(ltx, entry)?;
        self.install_incoming(&snapshot, entry, incarnation)
    }

    /// Like [`Database::install_in_place`], for a file of pages, which is moved away from its
    /// place.
    pub fn install_pages_in_place(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = self.keep_pages(pages, entry)?;
        self.install_incoming(&snapshot, entry, incarnation)
    }

    fn append_incoming(
        &self,
        snapshot: &IncomingSnapshot,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let installed = self
            .open_incoming(snapshot)
            .and_then(|pages| self.append_as(pages, entry, Some(incarnation), true));
        self.forget_if_failed(snapshot, entry, installed)
    }

    fn install_incoming(
        &self,
        snapshot: &IncomingSnapshot,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let installed = self.write_incoming(snapshot, entry, incarnation);
        let position = self.forget_if_failed(snapshot, entry, installed)?;
        self.state().recovering = false;
        Ok(position)
    }

    /// Writes a snapshot into the database file. The caller holds the database exclusively.
    fn write_incoming(
        &self,
        snapshot: &IncomingSnapshot,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let mut pages = self.open_incoming(snapshot)?;
        let header = pages.header();
        self.check_header(&header, true)?;
        self.empty_wal()?;
        // The first pass only checks the snapshot. Nothing is in the file yet.
        let mut changes = Changes::new(header.page_size, header.commit);
        let mut page = Vec::new();
        while let Some(pgno) = pages.next_page(&mut page).map_err(|e| self.ltx(e))? {
            if !self.has_page(header.page_size, pgno, &page) {
                changes.page(pgno, &page).map_err(|e| self.change(e))?;
            }
        }
        let checksum = pages.finish().map_err(|e| self.ltx(e))?;
        let preview = self.state().table.preview(&changes, header.base(), header.max_txid);
        let expected = Position { txid: header.max_txid, checksum };
        if preview.position != expected {
            return Err(self.diverged("the position after a snapshot", expected, preview.position));
        }
        // Rule 7: once the record names the snapshot, nothing may fail.
        let have = self.len()?;
        let end = u64::from(header.commit) * u64::from(header.page_size);
        reserve_space(&self.files()?.main, have, end.saturating_sub(have))
            .map_err(|e| self.io("reserving space", "database", e))?;
        self.sync_mark()?;
        let _recording = self.record_snapshot(&preview, entry, incarnation)?;
        self.write_changed_pages(snapshot, &changes)?;
        // Rule 16: tell the kernel before anyone can take the locks that make the new pages readable.
        self.tell_end()?;
        self.cache().invalidate(0, 0);
        self.adopt_in_place(&preview, entry, Some(incarnation))?;
        self.show_counter();
        Ok(expected)
    }

    /// Writes the pages of a snapshot that are among the changes.
    fn write_changed_pages(
        &self,
        snapshot: &IncomingSnapshot,
        changes: &Changes,
    ) -> Result<(), StoreError> {
        let mut pages = self.open_incoming(snapshot)?;
        let header = pages.header();
        let size = u64::from(header.page_size);
        let end = u64::from(header.commit) * size;
        let writing = |e| self.io("writing", "database", e);
        let files = self.files()?;
        let main = &files.main;
        // Cut first, so that old bytes beyond the new end do not come back when the file grows
        // again.
        let keep = if header.page_size == self.page_size() { self.len()?.min(end) } else { 0 };
        main.set_len(keep).map_err(writing)?;
        let mut sync = PeriodicSync::new(main);
        let mut wanted = changes.numbers().peekable();
        let mut page = Vec::new();
        while let Some(pgno) = pages.next_page(&mut page).map_err(|e| self.ltx(e))? {
            if wanted.next_if_eq(&pgno).is_some() {
                let offset = u64::from(pgno - 1) * size;
                main.write_all_at(&page, offset).map_err(writing)?;
                sync.wrote(page.len()).map_err(writing)?;
            }
        }
        main.set_len(end).map_err(writing)
    }
}
