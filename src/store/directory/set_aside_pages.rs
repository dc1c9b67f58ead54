//! Reads pages of a database that was set aside, so that they need not be sent over the network
//! again.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::store::Store;
use crate::error::{StoreError, io_at};
use litefs_py_base::DatabaseName;

/// The database file. Transactions in its WAL are ignored.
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
    /// The database of this name that was set aside last. `None`: there is none, or its record is
    /// damaged.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn pages_aside(&self, name: &DatabaseName) -> Result<Option<PagesAside>, StoreError> {
        let mut last = None;
        for aside in self.asides()? {
            let Some(record) = aside.record else { continue };
            if record.name != *name || record.page_size == 0 {
                continue;
            }
            let path = aside.directory.join("database");
            let file = File::open(&path).map_err(io_at("opening", &path))?;
            let written = file.metadata().and_then(|meta| meta.modified());
            let written = written.map_err(io_at("reading the time of", &path))?;
            if last.as_ref().is_none_or(|(before, _)| *before <= written) {
                let page_size = record.page_size;
                let pages = record.pages;
                last = Some((written, PagesAside { file, page_size, pages }));
            }
        }
        Ok(last.map(|(_, pages)| pages))
    }
}
