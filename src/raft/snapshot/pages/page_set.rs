//! A set of page numbers, one bit each.

/// A set of page numbers, which begin at 1, as a bitmap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageSet(Vec<u8>);

impl PageSet {
    /// Returns an empty set for a database of so many pages.
    pub fn empty(pages: u32) -> Self {
        Self(vec![0; Self::bytes_for(pages)])
    }

    pub fn bytes_for(pages: u32) -> usize {
        (pages as usize).div_ceil(8)
    }

    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn insert(&mut self, pgno: u32) {
        let at = pgno as usize - 1;
        if let Some(byte) = self.0.get_mut(at / 8) {
            *byte |= 1 << (at % 8);
        }
    }

    pub fn contains(&self, pgno: u32) -> bool {
        let at = pgno as usize - 1;
        self.0.get(at / 8).is_some_and(|byte| byte & (1 << (at % 8)) != 0)
    }

    /// The number of pages in the set.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }
}
