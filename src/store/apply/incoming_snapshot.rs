//! A received snapshot that is stored beside the files of an older state of the database.
//!
//! The pages of a snapshot come from log entries that this node never had. If a crash left only
//! some of them in the database file, the node could not complete it from its own log (Rule 9). So
//! the whole snapshot is first kept beside the file, durably, and the record names it. After a
//! crash, the next start writes it into the database file again.
//!
//! It comes as a file of pages. A checkpoint pins an LTX file in the same way.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use super::page_source::PageSource;
use crate::error::{StoreError, io_at};
use crate::files::page_file::{PageFile, Pages};
use crate::location::Location;
use crate::record::Record;
use litefs_py_base::{Checksum, EntryId, durable};
use litefs_py_logic::ltx::{Decoder, Header, LtxError};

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
    /// Moves a file of pages beside the database file, durably.
    pub fn keep_pages(
        location: &Location,
        pages: &PageFile,
        entry: EntryId,
    ) -> Result<Self, StoreError> {
        let path = location.pinned_pages_path(entry.index);
        // It comes from the directory of the Raft log, which may be on another disk.
        durable::take(&pages.path, &path).map_err(io_at("storing a snapshot", &path))?;
        Ok(Self::Pages(PageFile { path, ..*pages }))
    }

    /// The pinned file that a record names, if it names one.
    pub fn pinned(location: &Location, record: &Record) -> Option<Self> {
        let index = record.pinned?;
        let path = location.pinned_pages_path(index);
        if path.exists() {
            let Record { page_size, pages, position, .. } = *record;
            Some(Self::Pages(PageFile { path, page_size, pages, position }))
        } else {
            Some(Self::Ltx(location.pinned_path(index)))
        }
    }

    pub fn path(&self) -> &Path {
        match self {
            Self::Ltx(path) => path,
            Self::Pages(file) => &file.path,
        }
    }

    pub fn open(&self, location: &Location) -> Result<SnapshotPages, StoreError> {
        let path = self.path();
        let file = File::open(path).map_err(io_at("opening", path))?;
        match self {
            Self::Ltx(_) => {
                let reader = BufReader::with_capacity(1 << 20, file);
                let decoder = Decoder::new(reader).map_err(|e| location.ltx_error(e))?;
                Ok(SnapshotPages::Ltx(Box::new(decoder)))
            }
            Self::Pages(pages) => Ok(SnapshotPages::Pages(pages.read(file))),
        }
    }
}
