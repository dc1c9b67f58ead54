//! The checksum of each page of a stored state, 8 bytes each. From them a leader knows which pages differ from its own.

use std::io::Cursor;

use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::Checksum;
use litefs_py_store::PageSet;

pub fn put_sums(
    target: &Target,
    path: &str,
    sums: &[u64],
    time_ms: i64,
) -> Result<(), BackupError> {
    let bytes: Vec<u8> = sums.iter().flat_map(|sum| sum.to_be_bytes()).collect();
    target.storage.put(path, &mut Cursor::new(target.seal(path, &bytes)?), time_ms)
}

/// `None`: the file is damaged, or is not that of a state with this size and checksum.
pub fn read_sums(
    target: &Target,
    path: &str,
    pages: u32,
    checksum: Checksum,
) -> Result<Option<Vec<u64>>, BackupError> {
    let bytes = match target.read_all(path, 8 * u64::from(pages)) {
        Err(error) if error.is_damage() => return Ok(None),
        bytes => bytes?,
    };
    let sums: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
    let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
    Ok((sums.len() == pages as usize && total == checksum).then_some(sums))
}

pub fn differing_pages(before: &[u64], now: &[u64]) -> PageSet {
    let mut changed = PageSet::default();
    for (at, sum) in now.iter().enumerate() {
        if before.get(at) != Some(sum) {
            changed.insert(at as u32 + 1);
        }
    }
    changed
}
