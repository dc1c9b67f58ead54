//! Replaces the content of a database by a snapshot, when this node is too far behind to catch up from the Raft log.
//!
//! The snapshot arrives as a [`PageFile`] with all pages of the database. They come from log entries that this node
//! never had. If a crash left only some of them in the database file, the node could not complete it from its own log.
//! So the installation has three steps:
//!
//! 1. The snapshot is moved beside the database file, durably. It is then a *pinned file* ([`PinnedFile`]).
//! 2. Once its checksum is verified, the database's metadata file names it. After a crash, the next start writes it
//!    into the database file again.
//! 3. The pages that differ are written: into the WAL if applications have the database open in WAL mode, otherwise
//!    into the database file.

use super::append::Appender;
use super::file_writer::FileWriter;
use super::page_source::PageSource;
use super::pinned_file::PinnedFile;
use crate::checkpoint::Checkpoints;
use crate::checksums::PageChanges;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::file_handles::FileHandles;
use crate::files::bytes::remove_if_there;
use crate::files::page_file::PageFile;
use crate::history::{History, LtxKind};
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_base::{EntryId, Incarnation, Position};

/// Replaces the content of one database by a snapshot.
pub struct SnapshotInstaller<'a> {
    location: &'a Location,
    wal: LiveWal<'a>,
    writer: FileWriter<'a>,
    appender: Appender<'a>,
    handles: &'a FileHandles,
    /// The connections to the daemon's lock table, the kernel's cache of the FUSE mount, and the Raft log.
    services: &'a DaemonServices,
    /// Verifies and records the new *position* (transaction number and checksum), and has the checksum of every page.
    history: &'a History,
    /// Knows whether the programs of this node have left WAL mode.
    journal_choice: &'a JournalChoice,
    metadata_writer: &'a Checkpoints,
}

impl<'a> SnapshotInstaller<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            writer: database.file_writer(),
            appender: Appender::new(database),
            handles: database.handles(),
            services: database.services(),
            history: database.history(),
            journal_choice: database.journal_choice(),
            metadata_writer: database.checkpoints(),
        }
    }

    /// Installs a snapshot as one transaction in the WAL, so applications may have the database open. The file `pages`
    /// is moved away. `entry` is the last Raft log entry that the snapshot includes, and `incarnation` distinguishes its
    /// database from earlier ones of the same name.
    ///
    /// The caller holds the WAL write lock. If the present content has transactions that the cluster lacks, the caller
    /// has saved it for the operator, because this overwrites it.
    pub fn install_through_wal(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = PinnedFile::store_snapshot(self.location, pages, entry)?;
        let may_restart_wal = true;
        // The appender does steps 2 and 3.
        let installed = snapshot.open(self.location).and_then(|pages| {
            self.appender.append_source(pages, entry, Some(incarnation), may_restart_wal)
        });
        self.remove_if_failed(&snapshot, entry, installed)
    }

    /// Like [`Self::install_through_wal`], but into the database file. The caller holds the database exclusively.
    pub fn install_into_file(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let snapshot = PinnedFile::store_snapshot(self.location, pages, entry)?;
        let installed = self.write_into_file(&snapshot, entry, incarnation);
        let position = self.remove_if_failed(&snapshot, entry, installed)?;
        // A starting node normally replays the Raft log into the file, and then verifies its checksum. The snapshot has replaced
        // the content, so neither is needed. A starting node never installs through the WAL.
        self.history.skip_recovery();
        Ok(position)
    }

    /// Does steps 2 and 3 for the database file. The caller holds the database exclusively.
    fn write_into_file(
        &self,
        snapshot: &PinnedFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        let mut pages = snapshot.open(self.location)?;
        let header = pages.header();
        self.history.check_header(&header, LtxKind::Snapshot)?;
        // Frames that stayed in the WAL would hide the new pages from readers.
        self.wal.restart_if_has_frames(self.services)?;

        // Read the snapshot once without writing, to find the pages that differ and to verify its checksum.
        let page_count = header.commit;
        let mut changes = PageChanges::new(header.page_size, page_count);
        let mut page = Vec::new();
        while let Some(pgno) = pages.next_page(&mut page).map_err(|e| self.location.ltx_error(e))? {
            if !self.history.can_skip_snapshot_page(header.page_size, pgno, &page) {
                changes.add_page(pgno, &page).map_err(|e| self.location.change_error(e))?;
            }
        }
        let checksum = pages.finish().map_err(|e| self.location.ltx_error(e))?;
        let verified =
            self.history.verify(&changes, &header, checksum, "the position after a snapshot")?;

        // Once the metadata names the snapshot, a full disk must not stop the installation halfway.
        self.handles.reserve_database(u64::from(page_count) * u64::from(header.page_size))?;
        // Sync the mark up to which the next start replays the Raft log. The database file must not get ahead of it.
        self.services.sync_committed_mark()?;
        // Step 2. From here on, the next start completes the installation after a crash. The guard keeps checkpoints and
        // other writers of the metadata file out until step 3 is done.
        let _metadata_lock = self.metadata_writer.pin_snapshot(&verified, entry, incarnation)?;

        // Step 3.
        self.writer.install_snapshot_pages(snapshot, &changes)?;
        // Update the kernel's cache of the mount before the caller releases its locks, or a reader would get stale
        // pages. The range of length 0 from offset 0 is the whole file.
        self.writer.announce_file_size()?;
        self.services.cache().invalidate(0, 0);
        self.history.record_file_write(&verified, entry, Some(incarnation))?;
        // Programs that have left WAL mode read a patched header, whose change counter follows the position. So the kernel's
        // cached copy of that header must go.
        self.journal_choice.invalidate_header(self.services);
        Ok(verified.position)
    }

    /// Removes the snapshot if installing it failed before the metadata named it.
    fn remove_if_failed<T>(
        &self,
        snapshot: &PinnedFile,
        entry: EntryId,
        installed: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if installed.is_err() && self.history.metadata().pinned != Some(entry.index) {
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
        let position = installer.install_into_file(&pages, entry(9), Incarnation(1)).unwrap();
        assert_eq!(position, next.position);
        assert!(fixture.file() == source.image());
        assert_eq!(fixture.database.metadata().pinned, Some(9));
    }

    #[test]
    fn a_damaged_snapshot_leaves_nothing_behind() {
        let fixture = Fixture::new(JournalMode::Wal);
        let installer = fixture.database.snapshot_installer();
        let pages = received(&fixture, &vec![7; fixture.file().len()], fixture.database.position());
        installer.install_through_wal(&pages, entry(9), Incarnation(1)).unwrap_err();
        assert!(!installer.location.pinned_pages_path(9).exists());
        assert_eq!(fixture.database.metadata().pinned, None);
    }
}
