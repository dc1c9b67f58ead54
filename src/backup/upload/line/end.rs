//! Reconstructs the state at the end of a *line*, so that a new leader can continue it.
//!
//! A line is a directory in the backup *target* with a full copy of a database, the checksum of each page of that copy,
//! and LTX files with the later changes. Level 0 has a file for each upload, and each higher *level* compacts the same
//! changes into fewer files.

use crate::cluster::DatabaseVersion;
use crate::error::BackupError;
use crate::layout::{BRIDGE_LEVEL, FileName, LineInfo, position_after};
use crate::restore::{PageReader, Wanted, files_to_apply};
use crate::storage::Target;
use crate::upload::full_copy::StoredFullCopy;
use crate::upload::levels::Level;
use litefs_py_base::{Checksum, DatabaseName};
use litefs_py_logic::ltx::page_checksum;
use litefs_py_store::PageSet;

/// To continue a line, a leader downloads at most the size of the database, or this many bytes if that is more.
const RESUMING_BYTES_MIN: u64 = 16 << 20;

/// The state at which a line ends, as its files say.
pub struct LineEnd {
    pub version: DatabaseVersion,
    /// The checksum of each page.
    pub sums: Vec<u64>,
    /// For each level up to and including [`BRIDGE_LEVEL`], the pages that have changed since its last file.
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
        line: &LineInfo,
    ) -> Result<Option<Self>, BackupError> {
        let Some(StoredFullCopy { header: full_header, mut sums, .. }) =
            StoredFullCopy::read(target, database, line)?
        else {
            return Ok(None);
        };
        let directory = line.directory(database);
        let at_full_copy = Level::new(line.full_copy_txid, full_header.timestamp_ms);
        let mut levels = vec![at_full_copy; usize::from(BRIDGE_LEVEL) + 1];
        // In an LTX header, `commit` is the database's size in pages.
        let database_bytes = u64::from(full_header.commit) * u64::from(full_header.page_size);
        let mut bytes_left = database_bytes.max(RESUMING_BYTES_MIN);
        let mut last_header = full_header;
        // The first file is the full copy, whose checksums are known already.
        for file in &files_to_apply(target, &directory, line, Wanted::Newest)?[1..] {
            let mut pages = PageReader::open(target, &file.path(target, &directory))?;
            last_header = pages.header;
            let Some(changed) = update_sums(&mut sums, &mut pages, &mut bytes_left)? else {
                return Ok(None);
            };
            note_file_in_levels(&mut levels, file, last_header.timestamp_ms, &changed);
        }
        // A database's checksum is the XOR of those of its pages.
        let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
        let position = position_after(&last_header);
        // The line has to end where the backup's catalog says. The exception is a line whose last leader was lost
        // (`needs_bridge`): uploads of that leader may have arrived since.
        let is_expected = position == line.position || line.needs_bridge;
        if !is_expected || total != position.checksum {
            return Ok(None);
        }
        let version = DatabaseVersion {
            incarnation: line.incarnation,
            position,
            page_size: last_header.page_size,
            pages: last_header.commit,
        };
        Ok(Some(Self { version, sums, levels, time_ms: last_header.timestamp_ms }))
    }
}

/// Reads one file, and enters the checksums of its pages into `sums`. Returns the numbers of those pages, or `None` if
/// they exceed the download budget `bytes_left`.
fn update_sums(
    sums: &mut Vec<u64>,
    pages: &mut PageReader,
    bytes_left: &mut u64,
) -> Result<Option<PageSet>, BackupError> {
    let mut page = Vec::new();
    let mut changed = PageSet::default();
    let mut file_sums = Vec::new();
    while let Some(pgno) = pages.next(&mut page)? {
        let Some(left) = bytes_left.checked_sub(page.len() as u64) else { return Ok(None) };
        *bytes_left = left;
        changed.insert(pgno);
        file_sums.push((pgno, page_checksum(pgno, &page).0));
    }
    // The last call of `next` has verified the file's checksum, so only now can the size in the header be trusted.
    sums.resize(pages.header.commit as usize, 0);
    for (pgno, sum) in file_sums {
        sums[pgno as usize - 1] = sum;
    }
    Ok(Some(changed))
}

/// The file's level and the lower ones are up to date with it. The higher ones have yet to get its `changed` pages.
fn note_file_in_levels(levels: &mut [Level], file: &FileName, time_ms: i64, changed: &PageSet) {
    let (up_to_date, higher) = levels.split_at_mut(usize::from(file.level) + 1);
    up_to_date.fill(Level::new(file.last, time_ms));
    for level in higher {
        level.changed.add(changed);
        level.replaced_files += 1;
    }
}
