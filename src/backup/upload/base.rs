//! Reuses the whole copy of the previous line for a new line.
//!
//! The storage copies that file itself. The checksums of its pages are stored beside it, 8 bytes each. From them the
//! next leader knows which pages differ from its own, and sends those alone, whatever has happened in between
//! (Rule 30).

use crate::cluster::Version;
use crate::error::BackupError;
use crate::layout::{FileName, LineRecord, differing_pages, header_of, position_after, read_sums};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_logic::ltx::Header;
use litefs_py_store::PageSet;

pub struct Base {
    directory: String,
    pub header: Header,
    pub sums: Vec<u64>,
}

pub fn sums_path(directory: &str) -> String {
    format!("{directory}/sums")
}

impl Base {
    /// `None`: it is damaged.
    pub fn read(
        target: &Target,
        database: &DatabaseName,
        line: &LineRecord,
    ) -> Result<Option<Self>, BackupError> {
        let directory = line.directory(database);
        let header = match header_of(target, &FileName::whole(line.whole).path(target, &directory))
        {
            Err(error) if error.is_damage() => return Ok(None),
            header => header?,
        };
        let checksum = position_after(&header).checksum;
        let sums = read_sums(target, &sums_path(&directory), header.commit, checksum)?;
        Ok(sums.map(|sums| Self { directory, header, sums }))
    }

    /// The pages that differ now. `None`: a new whole copy is the better way, or the only one.
    pub fn changes(&self, now: &Version, sums: &[u64]) -> Option<PageSet> {
        let changed = differing_pages(&self.sums, sums);
        let then = position_after(&self.header);
        let is_earlier = then.txid < now.position.txid || then == now.position;
        let fits = self.header.page_size == now.page_size && is_earlier;
        (fits && changed.iter().count() < sums.len() / 2).then_some(changed)
    }

    /// Copies it into the new line.
    pub fn copy_to(&self, target: &Target, directory: &str) -> Result<(), BackupError> {
        let file = FileName::whole(self.header.max_txid);
        let time_ms = self.header.timestamp_ms;
        target.storage.copy(&sums_path(&self.directory), &sums_path(directory), time_ms)?;
        target.storage.copy(
            &file.path(target, &self.directory),
            &file.path(target, directory),
            time_ms,
        )
    }
}
