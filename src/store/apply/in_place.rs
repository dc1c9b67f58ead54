//! Applies a committed transaction by writing its pages into the database file itself, without the WAL.
//!
//! The transaction comes from the Raft log as an LTX file, which holds the changed pages and the *position*
//! (transaction number and checksum) that the database must have after them. There are two cases:
//!
//! - The transaction is another node's, and this node uses the database with a rollback journal. The pages are staged
//!   and verified before any reaches the file.
//! - The node is starting and replays the Raft log, in either journal mode. The pages go straight into the file, and
//!   the checksum is verified once at the end of the recovery.
//!
//! Either case ends by recording the new position in the [`History`].
//!
//! The journal mode can differ by node. A program that leaves WAL mode does so only on its own node, and the replicated
//! file header still says WAL. The daemon then *patches* the header whenever a program on this node reads it, so that
//! it shows a rollback journal. The first case includes such a database, which may still have an old WAL.

use std::io::Read;

use super::file_writer::{FileWriter, offset_of};
use crate::Progress;
use crate::checksums::PageChanges;
use crate::database::Database;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::overlay::Overlay;
use crate::history::{History, LtxKind};
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_base::{EntryId, Position};
use litefs_py_logic::ltx::Decoder;

/// Applies a transaction to the file of one database. The caller replays the Raft log, or holds the database
/// exclusively.
pub struct InPlaceApplier<'a> {
    location: &'a Location,
    wal: LiveWal<'a>,
    writer: FileWriter<'a>,
    handles: &'a FileHandles,
    /// The connections to the daemon's lock table and to the Raft log.
    services: &'a DaemonServices,
    /// The database's present position, with the checksum of every page.
    history: &'a History,
    /// Knows whether the programs of this node have left WAL mode.
    journal_choice: &'a JournalChoice,
}

impl<'a> InPlaceApplier<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            writer: database.file_writer(),
            handles: database.handles(),
            services: database.services(),
            history: database.history(),
            journal_choice: database.journal_choice(),
        }
    }

    /// Applies the transaction that the Raft log entry `entry` has committed, or replays it while the database
    /// recovers. Returns the new position. `progress` is a callback that is told how many bytes have been written.
    pub fn apply_in_place(
        &self,
        ltx: impl Read,
        entry: EntryId,
        progress: Progress<'_>,
    ) -> Result<Position, StoreError> {
        // Open the files, and save how far the database has come, so that the next daemon can resume if this one is
        // killed. That has nothing to do with the callback `progress`.
        self.history.open_and_save_progress()?;
        if self.history.state().recovering {
            self.replay(ltx, entry)
        } else {
            self.stage_and_apply(ltx, entry, progress)
        }
    }

    /// Applies a transaction to a database that applications may have open.
    fn stage_and_apply(
        &self,
        ltx: impl Read,
        entry: EntryId,
        progress: Progress<'_>,
    ) -> Result<Position, StoreError> {
        let mut decoder = Decoder::new(ltx).map_err(|e| self.location.ltx_error(e))?;
        let header = *decoder.header();
        self.history.check_header(&header, LtxKind::Transaction)?;
        // The WAL may have frames from before this node's programs left WAL mode. They would hide the new pages from readers.
        self.wal.restart_if_has_frames(self.services)?;

        // Stage the pages beside the file, so that nobody sees anything of a transaction that turns out to be wrong.
        let files = self.handles.files()?;
        let main = &files.main;
        let mut overlay = Overlay::new(self.handles.database_len()?);
        let mut changes = PageChanges::new(header.page_size, header.commit);
        let directory = self.location.directory();
        let staging = |e| self.location.io_error("staging a transaction", "database", e);
        if header.page_size != self.history.page_size() {
            // With another page size, the old content is gone. Pages that are not written are
            // zeros.
            overlay.truncate(main, &directory, 0).map_err(staging)?;
        }
        let mut page = Vec::new();
        while let Some(pgno) =
            decoder.next_page(&mut page).map_err(|e| self.location.ltx_error(e))?
        {
            changes.add_page(pgno, &page).map_err(|e| self.location.change_error(e))?;
            let offset = offset_of(&header, pgno);
            overlay.write(main, &directory, offset, &page).map_err(staging)?;
        }
        let trailer = decoder.finish().map_err(|e| self.location.ltx_error(e))?;
        // `commit` is the size of the database after the transaction, in pages.
        let end = u64::from(header.commit) * u64::from(header.page_size);
        overlay.truncate(main, &directory, end).map_err(staging)?;

        // The staged pages must lead to the checksum that the transaction had on the node that made it.
        let verified = self.history.verify(
            &changes,
            &header,
            trailer.post_apply,
            "the position after a transaction",
        )?;
        // This first syncs the Raft log's committed mark, for the reason given in `replay`.
        self.writer.write_overlay(&overlay, progress)?;
        // The kernel caches the file of the FUSE mount. Update that cache before the caller releases its locks, or a
        // reader would get stale pages.
        self.writer.announce_file_size()?;
        self.writer.invalidate(&overlay);
        // The pages are a plain transaction, and not a full copy of a database.
        let snapshot_of = None;
        self.history.record_file_write(&verified, entry, snapshot_of)?;
        // A patched header has a change counter that follows the position. The position has just advanced, so the
        // kernel's cached copy of that header must go.
        self.journal_choice.invalidate_header(self.services);
        Ok(verified.position)
    }

    /// Writes a replayed transaction straight into the file, because nobody reads it yet.
    fn replay(&self, ltx: impl Read, entry: EntryId) -> Result<Position, StoreError> {
        let mut decoder = Decoder::new(ltx).map_err(|e| self.location.ltx_error(e))?;
        let header = *decoder.header();
        self.history.check_header(&header, LtxKind::Transaction)?;
        // The next start replays the Raft log only up to its *committed mark*. The mark must include `entry` before
        // the pages are written, or a crash would leave the file ahead of the Raft log.
        self.services.sync_committed_mark_up_to(entry)?;
        let written = self.writer.replay_pages(&mut decoder)?;
        let trailer = decoder.finish().map_err(|e| self.location.ltx_error(e))?;
        let position = Position { txid: header.max_txid, checksum: trailer.post_apply };
        self.history.record_replayed(entry, position, written.pages);
        Ok(position)
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    #[test]
    fn only_a_complete_transaction_reaches_the_file_and_the_kernel() {
        let mut fixture = Fixture::new(JournalMode::Rollback);
        let before = fixture.file();
        let next = fixture.insert();
        fixture.database.apply_in_place(&next.ltx[..next.ltx.len() - 1], next.entry).unwrap_err();
        assert!(fixture.file() == before && fixture.mount.invalidated.lock().is_empty());
        fixture.database.apply_in_place(&next.ltx[..], next.entry).unwrap();
        assert!(fixture.file() == fixture.image());
        assert_eq!(*fixture.mount.invalidated.lock(), [(0, 8192)]);
    }
}
