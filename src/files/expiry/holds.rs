//! Tracks which replaced content this node still needs, so that it does not *release* it for deletion.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_blocks::BlockId;

/// A guard that keeps this node from releasing any content that was in use when the hold was taken, or later.
///
/// Take it before you read ids of pieces from the tree, and keep it until you have read the pieces, or an open file has
/// their ids. It does not stop the expiry by time.
#[must_use]
pub struct Hold {
    _taken: Arc<Instant>,
}

/// What this node needs of replaced content, besides the pieces of its open files.
#[derive(Default)]
pub struct Holds {
    /// When each hold was taken, the oldest first. A dropped hold cannot be upgraded.
    taken: Mutex<Vec<Weak<Instant>>>,
    /// The blocks that a writer on this node did not have to add, because the tree had the same content, or that it has
    /// renewed. Each has the time of the last such use.
    reused: Mutex<BTreeMap<BlockId, Instant>>,
}

impl Holds {
    /// Takes a new hold, and forgets those that were dropped.
    pub fn take(&self) -> Hold {
        let mut all = self.taken.lock();
        all.retain(|other| other.strong_count() > 0);
        let taken = Arc::new(Instant::now());
        all.push(Arc::downgrade(&taken));
        Hold { _taken: taken }
    }

    /// Returns when the oldest hold that still lives was taken.
    pub fn oldest(&self) -> Option<Instant> {
        self.taken.lock().iter().find_map(Weak::upgrade).map(|taken| *taken)
    }

    /// Notes that a writer relies on an existing block. The last file that uses the block may be replaced before that
    /// writer commits, and the block must not be released then.
    pub fn note_reused(&self, block: BlockId) {
        self.reused.lock().insert(block, Instant::now());
    }

    /// Returns the blocks that were reused within this time, and forgets the others.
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
