//! Reads a whole database inside the daemon while it is in use, without SQLite.
//!
//! Each read sees the database at one *position*, which is a transaction number with the checksum after it. It sees
//! only what the Raft log has committed. The last such transaction is the *head*.
//!
//! | Method | Gives | In rollback-journal mode |
//! |---|---|---|
//! | [`ReadContext::image`] | an SQLite file | takes a lock, so writers wait |
//! | [`ReadContext::snapshot`] | an LTX file, the format of replicated pages | takes a lock |
//! | [`ReadContext::snapshot_with_sums`] | an LTX file and the page checksums | takes a lock |
//! | [`ReadContext::snapshot_beside_writers`] | an LTX file and the page checksums | no lock; the caller checks the pages |
//! | [`ReadContext::read_changed`] | single pages, for an incremental copy | no lock; the result checks the pages |
//!
//! In WAL mode, all of them hold the locks of an SQLite reader, so writers go on but cannot restart the WAL.
//! [`super::begin`] takes the locks, and gives a *read point*, which says where each page is.
//!
//! The error `Unpublished` means that a local writer has not yet added the head to the wal-index.

use super::image::Image;
use super::incremental::IncrementalRead;
use super::snapshot::Snapshot;
use crate::apply::rollback_overlay::RollbackOverlay;
use crate::changed_pages::{PageSet, PageWatch};
use crate::database::Database;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::history::History;
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_base::JournalMode;

/// How often a reader starts again because a writer or a checkpoint came in between.
pub(super) const ATTEMPTS: u32 = 100;

/// The parts of one database that a read needs.
pub struct ReadContext<'a> {
    /// Makes errors that name the database.
    pub(super) location: &'a Location,
    pub(super) wal: LiveWal<'a>,
    pub(super) handles: &'a FileHandles,
    /// Reaches the daemon's table of the locks on the FUSE mount.
    pub(super) services: &'a DaemonServices,
    /// The head and its page checksums. `history.state()` locks them, so that no transaction is recorded meanwhile.
    pub(super) history: &'a History,
    pub(super) journal_choice: &'a JournalChoice,
    /// Writes the commits of a local rollback-journal writer into the file. A read without a lock pauses it while it begins.
    pub(super) overlay: &'a RollbackOverlay,
}

impl<'a> ReadContext<'a> {
    pub(crate) fn new(database: &'a Database) -> Self {
        Self {
            location: database.handles().location(),
            wal: database.wal(),
            handles: database.handles(),
            services: database.services(),
            history: database.history(),
            journal_choice: database.journal_choice(),
            overlay: database.overlay(),
        }
    }

    /// Begins to stream the present state as an ordinary SQLite file.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn image(&self) -> Result<Image, StoreError> {
        let mode = self.journal_choice.journal_mode()?;
        Image::new(self.begin_read()?, mode)
    }

    /// Begins to stream the present state as an LTX file, the format of replicated pages. `node` and `timestamp_ms` go
    /// into its header.
    ///
    /// # Errors
    /// `Busy` or `Unpublished`: try again in a moment. `Invalid`: the database is empty.
    pub fn snapshot(&self, node: u64, timestamp_ms: i64) -> Result<Snapshot, StoreError> {
        Snapshot::new(self.begin_read()?, node, timestamp_ms)
    }

    /// Like [`Self::snapshot`], and returns the checksum of each page with it. The node and the time in the header are 0.
    ///
    /// # Errors
    /// As for [`Self::snapshot`].
    pub fn snapshot_with_sums(&self) -> Result<(Snapshot, Vec<u64>), StoreError> {
        for _ in 0..ATTEMPTS {
            let snapshot = self.snapshot(0, 0)?;
            let state = self.history.state();
            // The checksums are those of the last commit, so try again if one was applied since the snapshot began.
            if state.head.position == snapshot.position {
                return Ok((snapshot, state.page_checksums.sums().to_vec()));
            }
        }
        Err(self.location.busy("transactions are applied too fast for a snapshot with checksums"))
    }

    /// Like [`Self::snapshot_with_sums`]. With a rollback journal it takes no lock, which a program with
    /// `locking_mode=EXCLUSIVE` would never grant. The caller has to compare each page with its checksum.
    ///
    /// # Errors
    /// As for [`Self::snapshot`].
    pub fn snapshot_beside_writers(&self) -> Result<(Snapshot, Vec<u64>), StoreError> {
        if self.journal_choice.journal_mode()? == JournalMode::Wal {
            return self.snapshot_with_sums();
        }
        let (point, sums) = self.begin_unlocked_read()?;
        Ok((Snapshot::new(point, 0, 0)?, sums))
    }

    /// Begins to read the last committed state, for an incremental copy.
    ///
    /// `watch` collects the numbers of the pages that transactions write. The call moves them from there into `changed`,
    /// which so lists the pages to copy. If `sums_out` is given, it receives the checksum of each page.
    ///
    /// # Errors
    /// After `Busy` or `Unpublished`, try again in a moment. The pages that were added to `changed` remain valid.
    pub fn read_changed(
        &self,
        watch: &'a PageWatch,
        changed: &mut PageSet,
        sums_out: Option<&mut Vec<u64>>,
    ) -> Result<IncrementalRead<'a>, StoreError> {
        for _ in 0..ATTEMPTS {
            let reading = match self.journal_choice.journal_mode()? {
                JournalMode::Wal => {
                    IncrementalRead::new(self.history, watch, self.begin_read()?, None)
                }
                JournalMode::Rollback => {
                    let (point, sums) = self.begin_unlocked_read()?;
                    IncrementalRead::new(self.history, watch, point, Some(sums))
                }
            };
            let state = self.history.state();
            changed.add(&watch.take());
            // If a transaction came in between, `changed` has its pages although the reader does not see them, and the
            // next call would miss them. So try again.
            if state.head.position == reading.position() {
                if let Some(sums_out) = sums_out {
                    sums_out.extend_from_slice(state.page_checksums.sums());
                }
                return Ok(reading);
            }
        }
        Err(self.location.busy("transactions are applied too fast to copy what has changed"))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::ports::{LockFile, LockKind};
    use litefs_py_logic::sqlite::locks::SHARED_FIRST;

    #[test]
    fn a_reader_keeps_its_position_while_transactions_are_appended() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        let expected = fixture.image();
        let mut image = fixture.database.readers().image().unwrap();
        fixture.append();
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes).unwrap();
        assert!(bytes == expected);
    }

    #[test]
    fn a_reader_and_a_journal_writer_exclude_each_other() {
        let fixture = Fixture::new(JournalMode::Rollback);
        let readers = fixture.database.readers();
        let lock_to_write = || fixture.lock(LockFile::Database, SHARED_FIRST, LockKind::Exclusive);
        let snapshot = readers.snapshot(0, 0).unwrap();
        assert!(!lock_to_write());
        drop(snapshot);
        assert!(lock_to_write());
        assert!(matches!(readers.snapshot(0, 0), Err(StoreError::Busy { .. })));
        assert!(readers.snapshot_beside_writers().is_ok());
    }
}
