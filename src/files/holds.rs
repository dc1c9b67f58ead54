//! What this node needs of replaced content, besides the pieces of its open files.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_blocks::BlockId;

/// While it lives, this node [releases](crate::expiring) nothing that was in use when it was taken, or later. Take it
/// before you read ids of pieces from the tree, and keep it until you have read the pieces, or an open file has their ids.
#[must_use]
pub struct Hold {
    _taken: Arc<Instant>,
}

#[derive(Default)]
pub struct Holds {
    /// The oldest one comes first.
    taken: Mutex<Vec<Weak<Instant>>>,
    /// The blocks that an upload has found in the tree, and when it last asked for each.
    reused: Mutex<BTreeMap<BlockId, Instant>>,
}

impl Holds {
    pub fn take(&self) -> Hold {
        let mut all = self.taken.lock();
        all.retain(|other| other.strong_count() > 0);
        let taken = Arc::new(Instant::now());
        all.push(Arc::downgrade(&taken));
        Hold { _taken: taken }
    }

    /// When the oldest hold was taken that still lives.
    pub fn oldest(&self) -> Option<Instant> {
        self.taken.lock().iter().find_map(Weak::upgrade).map(|taken| *taken)
    }

    /// An upload counts on a block that another file may be about to give up.
    pub fn note_reused(&self, block: BlockId) {
        self.reused.lock().insert(block, Instant::now());
    }

    /// The blocks that were reused within this time. It forgets the others.
    pub fn reused_within(&self, time: Duration) -> Vec<BlockId> {
        let mut reused = self.reused.lock();
        reused.retain(|_, at| at.elapsed() < time);
        reused.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_hold_counts_until_it_is_dropped() {
        let holds = Holds::default();
        let first = holds.take();
        let between = Instant::now();
        let second = holds.take();
        assert!(holds.oldest().unwrap() <= between);
        drop(first);
        assert!(holds.oldest().unwrap() >= between);
        drop(second);
        assert_eq!(holds.oldest(), None);
    }
}
