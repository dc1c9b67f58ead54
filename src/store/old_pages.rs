//! Keeps the pages that transactions overwrite in the database file, for a reader that holds no lock.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;

/// The most bytes to save for one reader. If more are overwritten, it finds a wrong checksum and starts again.
const BYTES_MAX: u64 = 64 << 20;

pub struct OldPages {
    page_size: u64,
    /// The size of the database that the reader sees.
    pages: u64,
    kept: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl OldPages {
    pub fn new(page_size: u32, pages: u32) -> Self {
        Self { page_size: page_size.max(1).into(), pages: pages.into(), kept: Mutex::default() }
    }

    /// Saves the pages in this range. Call it before `len` bytes at `offset` are overwritten or truncated.
    pub fn keep(&self, file: &File, offset: u64, len: u64) {
        let mut kept = self.kept.lock();
        let end = offset.saturating_add(len).div_ceil(self.page_size).min(self.pages);
        for pgno in offset / self.page_size + 1..=end {
            if kept.len() as u64 * self.page_size >= BYTES_MAX {
                return;
            }
            kept.entry(pgno).or_insert_with(|| {
                let mut page = vec![0; self.page_size as usize];
                // A failed read must not fail the commit. The reader will find a wrong checksum.
                let _ = file.read_exact_at(&mut page, (pgno - 1) * self.page_size);
                page
            });
        }
    }

    /// Call this after the page was read from the file. Replaces it if it was overwritten.
    pub fn restore(&self, pgno: u32, page: &mut Vec<u8>) {
        if let Some(old) = self.kept.lock().get(&pgno.into()) {
            page.clone_from(old);
        }
    }
}
