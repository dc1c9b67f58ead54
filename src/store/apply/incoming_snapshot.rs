//! A received snapshot that is stored beside the files of an older state of the database.
//!
//! The pages of a snapshot come from log entries that this node never had. If a crash left only
//! some of them in the database file, the node could not complete it from its own log (Rule 9). So
//! the whole snapshot is first kept beside the file, durably, and the record names it. After a
//! crash, the next start writes it into the database file again.
//!
//! It comes as an LTX file or as a file of pages.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use parking_lot::MutexGuard;

use super::page_source::PageSource;
use crate::checksums::Preview;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::files::bytes::remove_if_there;
use crate::files::page_file::{PageFile, Pages};
use crate::record::Record;
use litefs_py_base::durable;
use litefs_py_base::{Checksum, EntryId, Incarnation};
use litefs_py_logic::ltx::{Decoder, Header, LtxError, page_checksum};

/// Where the snapshot is.
pub enum IncomingSnapshot {
    Ltx(PathBuf),
    Pages(PageFile),
}

/// Reads the pages of a snapshot.
pub enum SnapshotPages {
    Ltx(Box<Decoder<BufReader<File>>>),
    Pages(Pages),
}

impl PageSource for SnapshotPages {
    fn header(&self) -> Header {
        match self {
            Self::Ltx(decoder) => *decoder.header(),
            Self::Pages(pages) => pages.header(),
        }
    }

    fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        match self {
            Self::Ltx(decoder) => decoder.next_page(page),
            Self::Pages(pages) => pages.next_page(page),
        }
    }

    fn finish(self) -> Result<Checksum, LtxError> {
        match self {
            Self::Ltx(decoder) => PageSource::finish(*decoder),
            Self::Pages(pages) => Ok(pages.checksum()),
        }
    }
}

impl IncomingSnapshot {
    fn path(&self) -> &Path {
        match self {
            Self::Ltx(path) => path,
            Self::Pages(file) => &file.path,
        }
    }
}

impl Database {
    /// Writes a snapshot that comes as LTX beside the database file, durably.
    pub(super) fn keep_ltx(
        &self,
        mut ltx: impl Read,
        entry: EntryId,
    ) -> Result<IncomingSnapshot, StoreError> {
        let path = self.pinned_path(entry.index);
        let kept = durable::write_with(&path, |file| io::copy(&mut ltx, file).map(|_| ()));
        kept.map_err(io_at("storing a snapshot", &path))?;
        Ok(IncomingSnapshot::Ltx(path))
    }

    /// Moves a file of pages beside the database file, durably.
    pub(super) fn keep_pages(
        &self,
        pages: &PageFile,
        entry: EntryId,
    ) -> Result<IncomingSnapshot, StoreError> {
        let path = self.pinned_pages_path(entry.index);
        // It comes from the directory of the Raft log, which may be on another disk.
        durable::take(&pages.path, &path).map_err(io_at("storing a snapshot", &path))?;
        Ok(IncomingSnapshot::Pages(PageFile { path, ..*pages }))
    }

    /// Removes the snapshot if installing it failed before the record named it.
    pub(super) fn forget_if_failed<T>(
        &self,
        snapshot: &IncomingSnapshot,
        entry: EntryId,
        installed: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if installed.is_err() && self.record().pinned != Some(entry.index) {
            remove_if_there(snapshot.path()).map_err(io_at("removing", snapshot.path()))?;
        }
        installed
    }

    pub(crate) fn open_incoming(
        &self,
        snapshot: &IncomingSnapshot,
    ) -> Result<SnapshotPages, StoreError> {
        let path = snapshot.path();
        let file = File::open(path).map_err(io_at("opening", path))?;
        match snapshot {
            IncomingSnapshot::Ltx(_) => {
                let reader = BufReader::with_capacity(1 << 20, file);
                let decoder = Decoder::new(reader).map_err(|e| self.ltx(e))?;
                Ok(SnapshotPages::Ltx(Box::new(decoder)))
            }
            IncomingSnapshot::Pages(pages) => Ok(SnapshotPages::Pages(pages.read(file))),
        }
    }

    /// Names the snapshot in the record, after its checksum was found right. From now on, a start
    /// installs it. Keep the guard until the snapshot is installed: nobody else writes the record
    /// meanwhile.
    pub(super) fn record_snapshot(
        &self,
        preview: &Preview,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<MutexGuard<'_, ()>, StoreError> {
        let guard = self.checkpointing.lock();
        let record = Record {
            name: self.name().clone(),
            incarnation: Some(incarnation),
            applied: entry,
            position: preview.position,
            page_size: preview.page_size,
            pages: preview.pages,
            pinned: Some(entry.index),
        };
        self.replace_record(record)?;
        Ok(guard)
    }

    /// Whether the database has this page of a snapshot already. Always false for page 1, because a
    /// transaction needs at least one page.
    pub(super) fn has_page(&self, page_size: u32, pgno: u32, page: &[u8]) -> bool {
        let sum = page_checksum(pgno, page);
        let state = self.state();
        pgno != 1
            && state.table.page_size() == page_size
            && pgno <= state.table.pages()
            && state.table.get(pgno) == sum
    }
}
