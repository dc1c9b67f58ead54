//! Stores and reads a *pinned file*, whose pages the next start copies into the database file.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use super::page_source::PageSource;
use crate::error::{StoreError, io_at};
use crate::files::page_file::{PageFile, PageFileReader};
use crate::location::Location;
use crate::metadata::DatabaseMetadata;
use litefs_py_base::{Checksum, EntryId, durable};
use litefs_py_logic::ltx::{Decoder, Header, LtxError};

/// Pages that are stored durably beside the database file, until the database file has all of them.
pub enum PinnedFile {
    /// An LTX file, in which a checkpoint has saved the pages that a reader kept in the WAL.
    Ltx(PathBuf),
    /// A snapshot from another node.
    Pages(PageFile),
}

/// Reads the pages of a [`PinnedFile`] in order.
pub enum PinnedPages {
    Ltx(Box<Decoder<BufReader<File>>>),
    Pages(PageFileReader),
}

impl PageSource for PinnedPages {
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

impl PinnedFile {
    /// Moves a received snapshot beside the database file, durably.
    pub fn store_snapshot(
        location: &Location,
        pages: &PageFile,
        entry: EntryId,
    ) -> Result<Self, StoreError> {
        let path = location.pinned_pages_path(entry.index);
        // It comes from the directory of the Raft log, which may be on another disk.
        durable::move_file(&pages.path, &path).map_err(io_at("storing a snapshot", &path))?;
        Ok(Self::Pages(PageFile { path, ..*pages }))
    }

    /// Returns the pinned file that the metadata names, if it names one. The metadata has only the log index in the
    /// file's name, so the kind follows from which file exists.
    pub fn from_metadata(location: &Location, metadata: &DatabaseMetadata) -> Option<Self> {
        let index = metadata.pinned?;
        let path = location.pinned_pages_path(index);
        if path.exists() {
            let DatabaseMetadata { page_size, pages, position, .. } = *metadata;
            Some(Self::Pages(PageFile { path, page_size, pages, position }))
        } else {
            Some(Self::Ltx(location.pinned_ltx_path(index)))
        }
    }

    pub fn path(&self) -> &Path {
        match self {
            Self::Ltx(path) => path,
            Self::Pages(file) => &file.path,
        }
    }

    pub fn open(&self, location: &Location) -> Result<PinnedPages, StoreError> {
        let path = self.path();
        let file = File::open(path).map_err(io_at("opening", path))?;
        match self {
            Self::Ltx(_) => {
                let reader = BufReader::with_capacity(1 << 20, file);
                let decoder = Decoder::new(reader).map_err(|e| location.ltx_error(e))?;
                Ok(PinnedPages::Ltx(Box::new(decoder)))
            }
            Self::Pages(pages) => Ok(PinnedPages::Pages(pages.read(file))),
        }
    }
}
