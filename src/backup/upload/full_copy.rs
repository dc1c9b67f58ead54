//! Reads what the backup *target* (a bucket or a directory) already has of a database, so that a leader has to upload
//! only the pages that differ.
//!
//! A *line* is a directory with a full copy of the database, a file `sums` with the checksum of each page of that copy,
//! and LTX files with the later changes. A new line can reuse the full copy ([`StoredFullCopy`]). A new leader can
//! continue the whole line, for which it computes the checksums at its end ([`LineEnd`]).

use super::levels::Level;
use crate::cluster::DatabaseVersion;
use crate::error::BackupError;
use crate::layout::{
    BRIDGE_LEVEL, FileName, LineInfo, differing_pages, header_of, position_after, read_sums,
};
use crate::restore::{PageReader, Wanted, files_to_apply};
use crate::storage::Target;
use litefs_py_base::{Checksum, DatabaseName};
use litefs_py_logic::ltx::{Header, page_checksum};
use litefs_py_store::PageSet;

/// To continue a line, a leader downloads at most the size of the database, or this many bytes if that is more.
const RESUMING_BYTES_MIN: u64 = 16 << 20;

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

/// The state at which a line ends, as its files say.
pub struct LineEnd {
    pub version: DatabaseVersion,
    /// The checksum of each page.
    pub sums: Vec<u64>,
    /// What the next file of each level would need. The last level is [`BRIDGE_LEVEL`], for a new leader's first file.
    pub levels: Vec<Level>,
    /// The time of the last file.
    pub time_ms: i64,
}

impl LineEnd {
    /// Reconstructs the checksums and the levels at the end of a line, by reading the changes since its full copy.
    /// Returns `None` if they are too large to download, or do not add up to the last file's checksum.
    pub fn read(
        target: &Target,
        database: &DatabaseName,
        info: &LineInfo,
    ) -> Result<Option<Self>, BackupError> {
        let Some(StoredFullCopy { mut header, mut sums, .. }) =
            StoredFullCopy::read(target, database, info)?
        else {
            return Ok(None);
        };
        let directory = info.directory(database);
        let mut levels = vec![
            Level::new(info.full_copy_txid, header.timestamp_ms);
            usize::from(BRIDGE_LEVEL) + 1
        ];
        let mut bytes_left =
            (u64::from(header.commit) * u64::from(header.page_size)).max(RESUMING_BYTES_MIN);
        let mut page = Vec::new();
        // The first file is the full copy, whose checksums are known already.
        for file in &files_to_apply(target, &directory, info, Wanted::Newest)?[1..] {
            let mut pages = PageReader::open(target, &file.path(target, &directory))?;
            header = pages.header;
            let mut changed = PageSet::default();
            let mut file_sums = Vec::new();
            while let Some(pgno) = pages.next(&mut page)? {
                let Some(left) = bytes_left.checked_sub(page.len() as u64) else { return Ok(None) };
                bytes_left = left;
                changed.insert(pgno);
                file_sums.push((pgno, page_checksum(pgno, &page).0));
            }
            // The size in the header is trusted only now that the file's checksum has been verified.
            sums.resize(header.commit as usize, 0);
            for (pgno, sum) in file_sums {
                sums[pgno as usize - 1] = sum;
            }
            // This file's level and the lower ones are up to date with it. The higher ones have yet to get its pages.
            let (covered, above) = levels.split_at_mut(usize::from(file.level) + 1);
            covered.fill(Level::new(file.last, header.timestamp_ms));
            for level in above {
                level.changed.add(&changed);
                level.replaced_files += 1;
            }
        }
        // A database's checksum is the XOR of those of its pages.
        let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
        let position = position_after(&header);
        // A line that needs a bridge may have received late files, of which the catalog does not know.
        let is_expected = position == info.position || info.needs_bridge;
        if !is_expected || total != position.checksum {
            return Ok(None);
        }
        let version = DatabaseVersion {
            incarnation: info.incarnation,
            position,
            page_size: header.page_size,
            pages: header.commit,
        };
        Ok(Some(Self { version, sums, levels, time_ms: header.timestamp_ms }))
    }
}
