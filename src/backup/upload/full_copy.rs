//! Lets a new *line* of the backup reuse the full copy of the line before, so that a leader has to upload only the
//! pages that differ.
//!
//! A line is a directory in the backup *target* with a full copy of a database, a file `sums` with the checksum of each
//! page of that copy, and LTX files with the later changes.

use crate::cluster::DatabaseVersion;
use crate::error::BackupError;
use crate::layout::{FileName, LineInfo, differing_pages, header_of, position_after, read_sums};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_logic::ltx::Header;
use litefs_py_store::PageSet;

/// The full copy of an earlier line, which a new line can reuse.
///
/// The storage duplicates that file itself, without an upload. From the checksums of its pages, the leader knows which
/// of its own pages differ, and sends only those, whatever has happened in between.
pub struct StoredFullCopy {
    /// The directory of the earlier line.
    directory: String,
    pub header: Header,
    /// The checksum of each page.
    pub sums: Vec<u64>,
}

pub fn sums_path(directory: &str) -> String {
    format!("{directory}/sums")
}

impl StoredFullCopy {
    /// Reads the header and the checksums of a line's full copy. Returns `None` if they are damaged.
    pub fn read(
        target: &Target,
        database: &DatabaseName,
        line: &LineInfo,
    ) -> Result<Option<Self>, BackupError> {
        let directory = line.directory(database);
        let header = match header_of(
            target,
            &FileName::full_copy(line.full_copy_txid).path(target, &directory),
        ) {
            Err(error) if error.is_damage() => return Ok(None),
            header => header?,
        };
        let checksum = position_after(&header).checksum;
        let sums = read_sums(target, &sums_path(&directory), header.commit, checksum)?;
        Ok(sums.map(|sums| Self { directory, header, sums }))
    }

    /// The pages that differ in the state `now`, whose pages have the checksums `sums`. Returns `None` if the copy is
    /// no earlier state with the same page size, or if half of the pages differ, so that a new full copy is better.
    pub fn changes(&self, now: &DatabaseVersion, sums: &[u64]) -> Option<PageSet> {
        let changed = differing_pages(&self.sums, sums);
        let then = position_after(&self.header);
        let is_earlier = then.txid < now.position.txid || then == now.position;
        let is_usable = self.header.page_size == now.page_size && is_earlier;
        (is_usable && changed.iter().count() < sums.len() / 2).then_some(changed)
    }

    /// Makes the storage duplicate the copy and its checksums into the directory of the new line.
    pub fn copy_to(&self, target: &Target, directory: &str) -> Result<(), BackupError> {
        let file = FileName::full_copy(self.header.max_txid);
        let time_ms = self.header.timestamp_ms;
        target.storage.copy(&sums_path(&self.directory), &sums_path(directory), time_ms)?;
        target.storage.copy(
            &file.path(target, &self.directory),
            &file.path(target, directory),
            time_ms,
        )
    }
}
