//! Tracks which pages of a database change, so that it can be copied incrementally.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::old_pages::OldPages;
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

    pub fn add(&mut self, other: &Self) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(word, more)| *word |= more);
    }

    /// The page numbers in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        let words = (0_u32..).zip(&self.0).filter(|(_, word)| **word != 0);
        words.flat_map(|(at, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        })
    }
}

/// Collects the pages of every transaction, until it is dropped.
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

/// The watches and readers of one database.
#[derive(Default)]
pub struct PageWatches {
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

    pub(super) fn begin(&mut self) -> PageWatch {
        let set = Arc::new(Mutex::default());
        self.sets.retain(|set| set.strong_count() > 0);
        self.sets.push(Arc::downgrade(&set));
        PageWatch(set)
    }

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
