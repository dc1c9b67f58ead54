//! The bytes of a file. Holes take no memory, because the spool of even a small draft has one of 32 MiB.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;

/// Clones share their pages until they write to them. All bytes from `len` on are zero.
#[derive(Debug, Clone, Default)]
pub struct SparseBytes {
    pages: BTreeMap<usize, Arc<[u8; PAGE_BYTES]>>,
    len: usize,
}

/// Splits `len` bytes at `offset` by pages: the page's number, the range in that page, and the range in the bytes.
fn by_pages(
    offset: usize,
    len: usize,
) -> impl Iterator<Item = (usize, Range<usize>, Range<usize>)> {
    let end = offset + len;
    (offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES)).map(move |number| {
        let page = number * PAGE_BYTES;
        let from = offset.max(page);
        let to = end.min(page + PAGE_BYTES);
        (number, from - page..to - page, from - offset..to - offset)
    })
}

impl SparseBytes {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns fewer bytes at the end of the file.
    pub fn read(&self, offset: usize, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len.min(self.len.saturating_sub(offset))];
        for (number, in_page, in_bytes) in by_pages(offset, bytes.len()) {
            if let Some(page) = self.pages.get(&number) {
                bytes[in_bytes].copy_from_slice(&page[in_page]);
            }
        }
        bytes
    }

    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.len = self.len.max(offset + bytes.len());
        for (number, in_page, in_bytes) in by_pages(offset, bytes.len()) {
            let page = self.pages.entry(number).or_insert_with(|| Arc::new([0; PAGE_BYTES]));
            Arc::make_mut(page)[in_page].copy_from_slice(&bytes[in_bytes]);
        }
    }

    /// Truncates the file, or adds a hole.
    pub fn set_len(&mut self, len: usize) {
        self.len = len;
        self.pages.retain(|number, _| number * PAGE_BYTES < len);
        if let Some(page) = self.pages.get_mut(&(len / PAGE_BYTES)) {
            Arc::make_mut(page)[len % PAGE_BYTES..].fill(0);
        }
    }
}
