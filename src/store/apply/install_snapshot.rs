//! Installs a snapshot in place of an older state of the same database.
//!
//! The snapshot is first kept beside the database file ([`IncomingSnapshot`]). Then only the pages
//! that differ are written: into the WAL if applications have the database open in WAL mode,
//! otherwise into the database file.

use super::append::Appender;
use super::file_writer::FileWriter;
use super::incoming_snapshot::IncomingSnapshot;
use super::page_source::PageSource;
use crate::checkpoint::durability::Checkpoints;
use crate::checksums::Changes;
use crate::error::{StoreError, io_at};
use crate::file_handles::FileHandles;
use crate::files::bytes::remove_if_there;
use crate::files::page_file::PageFile;
use crate::history::{Carried, History};
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::Ports;
use litefs_py_base::{EntryId, Incarnation, Position};

/// Replaces the content of one database by a snapshot.
pub struct SnapshotInstaller<'a> {
    location: &'a Location,
    wal: LiveWal<'a>,
    writer: FileWriter<'a>,
    appender: Appender<'a>,
    handles: &'a FileHandles,
    ports: &'a Ports,
    history: &'a History,
    choice: &'a JournalChoice,
    checkpoints: &'a Checkpoints,
}

impl<'a> SnapshotInstaller<'a> {
    pub(crate) fn new(
        handles: &'a FileHandles,
        ports: &'a Ports,
        history: &'a History,
        choice: &'a JournalChoice,
        checkpoints: &'a Checkpoints,
    ) -> Self {
        Self {
            location: handles.location(),
            wal: LiveWal::new(handles),
            writer: FileWriter::new(handles, ports, history),
            appender: Appender::new(handles, ports, history, choice, checkpoints),
            handles,
            ports,
            history,
            choice,
            checkpoints,
        }
    }

    /// Installs a file of pages, which is moved away from its place, as one transaction in the WAL. Applications may have
    /// the database open. Its previous content was set aside before (nothing-discarded). The caller holds byte 120.
    pub fn append_pages(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = IncomingSnapshot::keep_pages(self.location, pages, entry)?;
        let may_restart = true;
        let installed = snapshot.open(self.location).and_then(|pages| {
            self.appender.append_as(pages, entry, Some(incarnation), may_restart)
        });
        self.forget_if_failed(&snapshot, entry, installed)
    }

    /// Like [`Self::append_pages`], but into the database file. The caller holds the database exclusively.
    pub fn install_pages_in_place(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = IncomingSnapshot::keep_pages(self.location, pages, entry)?;
        let installed = self.write_incoming(&snapshot, entry, incarnation);
        let position = self.forget_if_failed(&snapshot, entry, installed)?;
        self.history.skip_recovery();
        Ok(position)
    }

    /// Writes a snapshot into the database file. The caller holds the database exclusively.
    fn write_incoming(
        &self,
        snapshot: &IncomingSnapshot,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let mut pages = snapshot.open(self.location)?;
        let header = pages.header();
        self.history.check_header(&header, Carried::Snapshot)?;
        self.wal.empty(self.ports)?;
        // The first pass only checks the snapshot. Nothing is in the file yet.
        let mut changes = Changes::new(header.page_size, header.commit);
        let mut page = Vec::new();
        while let Some(pgno) = pages.next_page(&mut page).map_err(|e| self.location.ltx_error(e))? {
            if !self.history.has_page(header.page_size, pgno, &page) {
                changes.page(pgno, &page).map_err(|e| self.location.change_error(e))?;
            }
        }
        let checksum = pages.finish().map_err(|e| self.location.ltx_error(e))?;
        let preview =
            self.history.verify(&changes, &header, checksum, "the position after a snapshot")?;
        // Rule 7: once the record names the snapshot, a full disk must not stop it halfway.
        self.handles.reserve_database(u64::from(header.commit) * u64::from(header.page_size))?;
        self.ports.sync_mark()?;
        let _recording = self.checkpoints.record_snapshot(&preview, entry, incarnation)?;
        self.writer.write_changed_pages(snapshot, &changes)?;
        // Rule 16: tell the kernel before anyone can take the locks that make the new pages readable.
        self.writer.tell_end()?;
        self.ports.cache().invalidate(0, 0);
        self.history.adopt_in_place(&preview, entry, Some(incarnation))?;
        self.choice.show_counter(self.ports);
        Ok(preview.position)
    }

    /// Removes the snapshot if installing it failed before the record named it.
    fn forget_if_failed<T>(
        &self,
        snapshot: &IncomingSnapshot,
        entry: EntryId,
        installed: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if installed.is_err() && self.history.record().pinned != Some(entry.index) {
            remove_if_there(snapshot.path()).map_err(io_at("removing", snapshot.path()))?;
        }
        installed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::entry;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    fn received(fixture: &Fixture, image: &[u8], position: Position) -> PageFile {
        let path = fixture.database.directory().join("came");
        std::fs::write(&path, image).unwrap();
        let page_size = fixture.database.page_size();
        PageFile { path, page_size, pages: image.len() as u32 / page_size, position }
    }

    #[test]
    fn the_record_names_an_installed_snapshot() {
        let mut source = Fixture::new(JournalMode::Wal);
        let next = source.append();
        let fixture = Fixture::new(JournalMode::Wal);
        let pages = received(&fixture, &source.image(), next.position);
        let installer = fixture.database.snapshot_installer();
        let position = installer.install_pages_in_place(&pages, entry(9), Incarnation(1)).unwrap();
        assert_eq!(position, next.position);
        assert!(fixture.file() == source.image());
        assert_eq!(fixture.database.record().pinned, Some(9));
    }

    #[test]
    fn a_damaged_snapshot_leaves_nothing_behind() {
        let fixture = Fixture::new(JournalMode::Wal);
        let installer = fixture.database.snapshot_installer();
        let pages = received(&fixture, &vec![7; fixture.file().len()], fixture.database.position());
        installer.append_pages(&pages, entry(9), Incarnation(1)).unwrap_err();
        assert!(!installer.location.pinned_pages_path(9).exists());
        assert_eq!(fixture.database.record().pinned, None);
    }
}
