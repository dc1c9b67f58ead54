//! Lets the daemon copy a database, for the backup or for another node, while transactions keep changing it.
//!
//! - A [`PageWatch`] collects the numbers of the pages that transactions write, so that the next copy can be
//!   incremental.
//! - [`OldPages`] saves the previous content of overwritten pages for a reader that holds no lock on the database, so
//!   that it keeps seeing the state in which it began.
//!
//! Each database has one [`PageWatches`], through which the code that applies transactions finds both.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use litefs_py_base::Checksum;

/// A set of page numbers, with one bit for each page.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PageSet(Vec<u64>);

impl PageSet {
    pub fn insert(&mut self, pgno: u32) {
        let word = (pgno / 64) as usize;
        let bit = pgno % 64;
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        if let Some(word) = self.0.get_mut(word) {
            *word |= 1 << bit;
        }
    }

    /// Adds all pages of `other`.
    pub fn add(&mut self, other: &Self) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(word, more)| *word |= more);
    }

    /// The page numbers in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        let words = (0_u32..).zip(&self.0).filter(|(_, word)| **word != 0);
        words.flat_map(|(index, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| index * 64 + bit)
        })
    }
}

/// Collects the numbers of the pages that transactions write, until it is dropped.
pub struct PageWatch(Arc<Mutex<PageSet>>);

impl PageWatch {
    /// Whether the page has changed since the pages were last taken.
    pub(super) fn has(&self, pgno: u32) -> bool {
        self.0.lock().0.get((pgno / 64) as usize).is_some_and(|word| word >> (pgno % 64) & 1 == 1)
    }

    /// Returns the pages that have changed since the last call.
    pub(super) fn take(&self) -> PageSet {
        std::mem::take(&mut self.0.lock())
    }
}

/// The page watches and the lock-free readers of one database. Their owners unregister them by dropping them.
#[derive(Default)]
pub struct PageWatches {
    /// The set of each [`PageWatch`].
    sets: Vec<Weak<Mutex<PageSet>>>,
    /// The readers that are reading the file without a lock.
    readers: Vec<Weak<OldPages>>,
}

impl PageWatches {
    pub(super) fn add_reader(&mut self, reader: &Arc<OldPages>) {
        self.readers.retain(|reader| reader.strong_count() > 0);
        self.readers.push(Arc::downgrade(reader));
    }

    pub(super) fn readers(&self) -> Vec<Arc<OldPages>> {
        self.readers.iter().filter_map(Weak::upgrade).collect()
    }

    /// Registers a new, empty watch.
    pub(super) fn begin(&mut self) -> PageWatch {
        let set = Arc::new(Mutex::default());
        self.sets.retain(|set| set.strong_count() > 0);
        self.sets.push(Arc::downgrade(&set));
        PageWatch(set)
    }

    /// Adds the pages of a transaction to every watch.
    pub(super) fn note(&mut self, pages: &[(u32, Checksum)]) {
        self.sets.retain(|watch| {
            let Some(set) = watch.upgrade() else { return false };
            let mut set = set.lock();
            for (pgno, _) in pages {
                set.insert(*pgno);
            }
            true
        });
    }
}

/// The most bytes to save for one reader. If transactions overwrite more, the reader gets a new page in place of an old
/// one, notices that by the page's checksum, and starts again.
const BYTES_MAX: u64 = 64 << 20;

/// The pages that transactions have overwritten in the database file since one lock-free reader began.
pub struct OldPages {
    page_size: u64,
    /// The size of the database that the reader sees, in pages.
    pages: u64,
    /// The old content, by page number.
    saved: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl OldPages {
    pub fn new(page_size: u32, pages: u32) -> Self {
        Self { page_size: page_size.max(1).into(), pages: pages.into(), saved: Mutex::default() }
    }

    /// Saves the pages in this range. Call it before `len` bytes at `offset` are overwritten or truncated.
    pub fn save(&self, file: &File, offset: u64, len: u64) {
        let mut saved = self.saved.lock();
        let end = offset.saturating_add(len).div_ceil(self.page_size).min(self.pages);
        for pgno in offset / self.page_size + 1..=end {
            if saved.len() as u64 * self.page_size >= BYTES_MAX {
                return;
            }
            saved.entry(pgno).or_insert_with(|| {
                let mut page = vec![0; self.page_size as usize];
                // A failed read must not fail the commit. The reader will find a wrong checksum.
                let _ = file.read_exact_at(&mut page, (pgno - 1) * self.page_size);
                page
            });
        }
    }

    /// Replaces `page`, which was just read from the file, by its old content if a transaction has overwritten it.
    pub fn restore(&self, pgno: u32, page: &mut Vec<u8>) {
        if let Some(old) = self.saved.lock().get(&pgno.into()) {
            page.clone_from(old);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_collected_until_they_are_taken() {
        let mut watches = PageWatches::default();
        let first = watches.begin();
        let second = watches.begin();
        watches.note(&[1, 64, 5000].map(|pgno| (pgno, Checksum(0))));
        assert_eq!(first.take().iter().collect::<Vec<_>>(), [1, 64, 5000]);
        watches.note(&[63].map(|pgno| (pgno, Checksum(0))));
        let mut all = first.take();
        assert_eq!(all.iter().collect::<Vec<_>>(), [63]);
        all.add(&second.take());
        assert_eq!(all.iter().collect::<Vec<_>>(), [1, 63, 64, 5000]);
        drop((first, second));
        watches.note(&[1].map(|pgno| (pgno, Checksum(0))));
        assert!(watches.sets.is_empty(), "nobody watches");
    }
}
