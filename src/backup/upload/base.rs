//! Reuses the whole copy of the previous line for a new line.
//!
//! The storage copies that file itself. The checksums of its pages are stored beside it, 8 bytes each. From them the
//! next leader knows which pages differ from its own, and sends those alone, whatever has happened in between
//! (Rule 30).

use std::io::Cursor;

use crate::cluster::Version;
use crate::error::BackupError;
use crate::layout::{FileName, LineRecord, header_of, position_after};
use crate::storage::Target;
use litefs_py_base::{Checksum, DatabaseName};
use litefs_py_logic::ltx::Header;
use litefs_py_store::PageSet;

pub struct Base {
    directory: String,
    pub header: Header,
    sums: Vec<u64>,
}

fn sums_path(directory: &str) -> String {
    format!("{directory}/sums")
}

/// Puts the checksums of all pages beside a whole copy.
pub fn put_sums(
    target: &Target,
    directory: &str,
    sums: &[u64],
    time_ms: i64,
) -> Result<(), BackupError> {
    let bytes: Vec<u8> = sums.iter().flat_map(|sum| sum.to_be_bytes()).collect();
    let path = sums_path(directory);
    target.storage.put(&path, &mut Cursor::new(target.seal(&path, &bytes)?), time_ms)
}

impl Base {
    /// `None`: it is damaged.
    pub fn read(
        target: &Target,
        database: &DatabaseName,
        line: &LineRecord,
    ) -> Result<Option<Self>, BackupError> {
        let directory = line.directory(database);
        let read_both = || -> Result<_, BackupError> {
            let header = header_of(target, &FileName::whole(line.whole).path(target, &directory))?;
            Ok((header, target.read_all(&sums_path(&directory))?))
        };
        let (header, bytes) = match read_both() {
            Err(error) if error.is_damage() => return Ok(None),
            read => read?,
        };
        let sums: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
        let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
        let fits =
            sums.len() == header.commit as usize && total == position_after(&header).checksum;
        Ok(fits.then_some(Self { directory, header, sums }))
    }

    /// The pages that differ now. `None`: a new whole copy is the better way, or the only one.
    pub fn changes(&self, now: &Version, sums: &[u64]) -> Option<PageSet> {
        let mut changed = PageSet::default();
        for (at, sum) in sums.iter().enumerate() {
            if self.sums.get(at) != Some(sum) {
                changed.insert(at as u32 + 1);
            }
        }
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
