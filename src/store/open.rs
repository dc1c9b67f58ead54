//! Opens a [`Database`] from the files in its directory, the *slot*.
//!
//! The slot's *metadata file* names the last transaction that is durable without the Raft log.

use std::path::Path;

use super::changed_pages::PageWatches;
use super::checksum_file::{self, ChecksumFile};
use super::checksums::ChecksumTable;
use super::database::Database;
use super::error::{StoreError, io_at};
use super::file_handles::FileHandles;
use super::files::bytes::file_len;
use super::files::open_files::{self, ClosedFiles};
use super::location::Location;
use super::metadata::DatabaseMetadata;
use super::restart::AppliedState;
use super::state::{HistoryPoint, HistoryState};

impl Database {
    /// Opens the database in the slot `id` at the state that `metadata` names, and loads or computes its checksums. The
    /// files stay closed until they are needed. Its first wal-index will be the file `shm-<generation>`.
    pub(super) fn open(
        id: u64,
        directory: &Path,
        generation: u64,
        metadata: DatabaseMetadata,
    ) -> Result<Self, StoreError> {
        Self::open_from(id, directory, generation, metadata, None)
    }

    /// Like [`Self::open`]. `applied` is set if the previous daemon closed the file at a later state than `metadata`.
    pub(super) fn open_from(
        id: u64,
        directory: &Path,
        generation: u64,
        metadata: DatabaseMetadata,
        applied: Option<AppliedState>,
    ) -> Result<Self, StoreError> {
        // Find the last transaction that the database file has.
        let durable_head = HistoryPoint {
            entry: metadata.applied,
            position: metadata.position,
            pages: metadata.pages,
            tip: None,
        };
        let (incarnation, page_size, head) = match applied {
            Some(applied) => (applied.incarnation, applied.page_size, applied.head),
            None => (metadata.incarnation, metadata.page_size, durable_head),
        };
        let path = directory.join("database");
        let main = open_files::open(&path)?;
        // Pages beyond the size at that transaction belong to later ones, which the Raft log will replay.
        let len = u64::from(page_size) * u64::from(head.pages);
        if file_len(&main, &path)? > len {
            main.set_len(len).map_err(io_at("truncating", &path))?;
        }

        // A large database has its page checksums in a file. Otherwise all pages are read.
        let loaded = checksum_file::load(directory, page_size, head.pages);
        let checksums_from_file = loaded.is_some();
        let table = match loaded {
            Some(table) => table,
            None => ChecksumTable::scan(&main, page_size, head.pages)
                .map_err(io_at("computing the checksums of", &path))?,
        };
        let mode = open_files::journal_mode(&main).map_err(io_at("reading", &path))?;
        let closed = ClosedFiles { mode, len: file_len(&main, &path)? };
        let sums = if checksums_from_file { ChecksumFile::Closed } else { ChecksumFile::Missing };
        let location = Location::new(metadata.name.clone(), directory);
        let state = HistoryState {
            page_checksums: table,
            checksum_file: sums,
            checksums_from_file,
            incarnation,
            head,
            visible: head,
            tail: None,
            withdrawn_group: None,
            // A database that has never had a commit has nothing to replay or to verify.
            recovering: incarnation.is_some(),
            watches: PageWatches::default(),
            metadata,
        };
        Ok(Self::new(id, FileHandles::closed(location, closed, generation), state))
    }
}
