//! Reads the pages of a database that was *set aside*: moved to the node's directory `aside` because it was damaged or
//! replaced. A snapshot need not send over the network the pages that are found there.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::store::Store;
use crate::error::{StoreError, io_at};
use litefs_py_base::DatabaseName;

/// Reads the pages of a database file in `aside`. Transactions in its WAL are ignored.
pub struct PagesAside {
    file: File,
    page_size: u32,
    pages: u32,
}

impl PagesAside {
    /// The page size in bytes.
    pub fn page_size(&self) -> u32 {
        self.page_size
    }

    /// Reads a page. Returns false if it does not exist or the disk cannot read it. The caller must
    /// compare its checksum.
    ///
    /// # Errors
    /// This function does not fail at present.
    pub fn read(&self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        if pgno == 0 || pgno > self.pages {
            return Ok(false);
        }
        page.resize(self.page_size as usize, 0);
        let offset = u64::from(pgno - 1) * u64::from(self.page_size);
        Ok(self.file.read_exact_at(page, offset).is_ok())
    }
}

impl Store {
    /// Opens the most recently written database of this name in `aside`. Returns `None` if there is none with readable
    /// metadata.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn pages_aside(&self, name: &DatabaseName) -> Result<Option<PagesAside>, StoreError> {
        let mut newest = None;
        for aside in self.asides()? {
            let Some(metadata) = aside.metadata else { continue };
            if metadata.name != *name || metadata.page_size == 0 {
                continue;
            }
            let path = aside.directory.join("database");
            let file = File::open(&path).map_err(io_at("opening", &path))?;
            let written = file.metadata().and_then(|meta| meta.modified());
            let written = written.map_err(io_at("reading the time of", &path))?;
            if newest.as_ref().is_none_or(|(newest_time, _)| *newest_time <= written) {
                let page_size = metadata.page_size;
                let pages = metadata.pages;
                newest = Some((written, PagesAside { file, page_size, pages }));
            }
        }
        Ok(newest.map(|(_, pages)| pages))
    }
}
