//! Decides when each *level* of a database's backup gets a file.
//!
//! The changes are stored in *levels*. Level 0 gets a file at each upload. Levels 1, 2 and 3 repeat the same changes in
//! one file for each 30 seconds, 5 minutes and hour, so that a restore needs few files:
//!
//! ```text
//! level 0:  [2] [3-5] [6] [7-9] [10]      the transactions in each file
//! level 1:  [2---------6]                 a restore of 10 reads the full copy, 2-6, 7-9 and 10
//! ```
//!
//! A level gets a file at the first upload in each of its periods. A large file of level 1 or 2 would mostly repeat the
//! files below it, so it is postponed until it replaces enough of them, but never beyond the period of the top level.

use crate::cluster::DatabaseVersion;
use crate::layout::LEVELS;
use litefs_py_base::Txid;
use litefs_py_store::PageSet;

struct Schedule {
    period_ms: i64,
    /// The level's file is no longer postponed when it replaces this many files of level 0.
    postponed_files_max: u64,
}

const NEVER_POSTPONED: u64 = 0;

/// The schedule of each level, from level 0 up.
const SCHEDULES: [Schedule; LEVELS as usize] = [
    Schedule { period_ms: 1, postponed_files_max: NEVER_POSTPONED },
    Schedule { period_ms: 30_000, postponed_files_max: 900 },
    Schedule { period_ms: 5 * 60_000, postponed_files_max: u64::MAX },
    Schedule { period_ms: 3_600_000, postponed_files_max: NEVER_POSTPONED },
];

/// For each file of level 0 that a higher file replaces in a restore, it may have `REPLACED_FILE_BYTES`, plus that
/// file's size divided by `REPLACED_SHARE`. A larger one is postponed.
const REPLACED_FILE_BYTES: u64 = 64 << 10;
const REPLACED_SHARE: u64 = 16;

/// What goes into the next file of a level.
#[derive(Clone)]
pub struct Level {
    /// The last transaction that this level has.
    pub after: Txid,
    /// The pages that have changed since.
    pub changed: PageSet,
    /// When its last file was made.
    made_ms: i64,
    /// The files of level 0 since then, which this level's next file will replace, and the size of their pages.
    pub replaced_files: u64,
    pub replaced_bytes: u64,
}

impl Level {
    pub fn new(after: Txid, made_ms: i64) -> Self {
        Self { after, changed: PageSet::default(), made_ms, replaced_files: 0, replaced_bytes: 0 }
    }

    /// The size of the changed pages.
    pub fn bytes(&self, page_size: u32) -> u64 {
        self.changed.iter().count() as u64 * u64::from(page_size)
    }

    /// Whether the period of this level has ended since its last file.
    fn is_due(&self, period_ms: i64, now_ms: i64) -> bool {
        self.made_ms / period_ms != now_ms / period_ms
    }

    /// Whether the next file of this level, whose `number` is given, replaces enough files to justify its size.
    fn is_worth_a_file(&self, number: u8, page_size: u32) -> bool {
        let bytes_max =
            self.replaced_files * REPLACED_FILE_BYTES + self.replaced_bytes / REPLACED_SHARE;
        self.replaced_files >= SCHEDULES[usize::from(number)].postponed_files_max
            || self.bytes(page_size) <= bytes_max
    }
}

/// The levels that get a file for the state `present`, with their numbers, from 0 up to the first that needs none.
pub fn due_levels<'a>(
    levels: &'a [Level],
    present: &DatabaseVersion,
    now_ms: i64,
) -> Vec<(u8, &'a Level)> {
    let top = SCHEDULES.len() - 1;
    let is_hour_over = levels[top].is_due(SCHEDULES[top].period_ms, now_ms);
    let mut due = Vec::new();
    // The files so far have the transactions after this one.
    let mut covered_after = present.position.txid;
    for ((number, level), schedule) in (0..).zip(levels).zip(&SCHEDULES) {
        // Such a file would be empty, or the same as that of the level below.
        let adds_nothing = level.after == covered_after;
        if adds_nothing || !level.is_due(schedule.period_ms, now_ms) {
            break;
        }
        if !is_hour_over && !level.is_worth_a_file(number, present.page_size) {
            break;
        }
        covered_after = level.after;
        due.push((number, level));
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_of_a_higher_level_waits_until_it_spares_a_restore_enough() {
        let is_worth = |mib: u32, replaced_files, replaced_mib: u64| {
            let replaced_bytes = replaced_mib << 20;
            let mut level = Level { replaced_files, replaced_bytes, ..Level::new(Txid(1), 0) };
            (1..=mib * 256).for_each(|pgno| level.changed.insert(pgno));
            [1, 2].map(|number| level.is_worth_a_file(number, 4096))
        };
        assert_eq!([is_worth(1, 30, 1), is_worth(20, 30, 320)], [[true; 2]; 2]);
        assert_eq!([is_worth(20, 30, 20), is_worth(900, 900, 900)], [[false; 2], [true, false]]);
    }
}
