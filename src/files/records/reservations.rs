//! The numbers that this node has reserved for its next records.
//!
//! A change of ordinary files is normally a transaction of the *tree*, their replicated SQLite database. But while an
//! application runs on this node, which is one *epoch*, the node is the only writer of its directory ([`SoleWriter`]). It
//! then applies a change locally, and replicates a small description of it, a *record*, which all nodes replay later.
//!
//! A record needs numbers: for itself, and for new files and versions. They come from one counter in the tree, which only
//! a transaction can raise. So a transaction reserves a range in advance, for one directory and one epoch. Without
//! numbers no record can be made, so withholding them also keeps the following rule.
//!
//! # Rules
//!
//! - **No record is made beside an undecided transaction.** The record would be replayed after that transaction, if that
//!   is committed, and might no longer fit. For example, a `mkdir` could time out and be committed after all, and the
//!   record of the retry would make the same name a second time. Two kinds of transaction may change an application's
//!   directory:
//!   - A rename or link across its border, that is, into or out of it. There are no numbers during such a [`Crossing`].
//!   - A transaction of this node that has timed out. It voids the reservation, so the next record needs a new one, which
//!     is a transaction too. When that is committed, the timed-out transaction is decided: either it came first, or it
//!     will be refused, because it was built on an older tree.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;

use super::record::SoleWriter;

/// How many numbers one transaction reserves, and how many one record may need.
pub const RESERVED_NUMBERS: i64 = 8192;
const RECORD_NUMBERS_MAX: i64 = 512;

/// The present circumstances, which a reservation has to match to be usable.
#[derive(Clone, Copy)]
pub struct ReservationConditions<'a> {
    pub writer: &'a SoleWriter,
    /// The numbers must be higher than this. It is the version that the record replaces, if any, because versions rise.
    pub numbers_above: i64,
    /// How many transactions of this daemon have timed out without an outcome so far. A reservation from before the
    /// last of them is unusable.
    pub timed_out_commits: u64,
}

/// The unused numbers of one directory, and the circumstances under which they were reserved.
struct Reservation {
    epoch: u64,
    numbers: Range<i64>,
    timed_out_commits: u64,
}

/// The reservations of all directories.
#[derive(Default)]
pub struct Reservations {
    by_directory: BTreeMap<String, Reservation>,
    /// How many [`Crossing`]s are under way. Each one holds up the records of all directories.
    crossings: usize,
}

impl Reservations {
    /// Stores a new reservation. `conditions` must be from before the transaction that has reserved the numbers, so that a
    /// timeout during that transaction voids them.
    pub fn add(&mut self, conditions: ReservationConditions<'_>, numbers: Range<i64>) {
        let reservation = Reservation {
            epoch: conditions.writer.epoch,
            numbers,
            timed_out_commits: conditions.timed_out_commits,
        };
        self.by_directory.insert(conditions.writer.directory.clone(), reservation);
    }

    /// Drops the directory's reservation unless it matches `conditions` and has enough numbers left. Returns whether the
    /// directory still has one.
    pub fn keep_if_usable(&mut self, conditions: ReservationConditions<'_>) -> bool {
        let is_usable =
            self.by_directory.get(&conditions.writer.directory).is_some_and(|reserved| {
                reserved.epoch == conditions.writer.epoch
                    && reserved.numbers.start > conditions.numbers_above
                    && reserved.numbers.end - reserved.numbers.start >= RECORD_NUMBERS_MAX
                    && reserved.timed_out_commits == conditions.timed_out_commits
            });
        if !is_usable {
            self.by_directory.remove(&conditions.writer.directory);
        }
        is_usable
    }

    /// Returns the unused numbers, or `None` if no record may be made now. The caller removes those that it uses.
    pub fn numbers(&mut self, conditions: ReservationConditions<'_>) -> Option<&mut Range<i64>> {
        if self.crossings > 0 || !self.keep_if_usable(conditions) {
            return None;
        }
        self.by_directory
            .get_mut(&conditions.writer.directory)
            .map(|reserved| &mut reserved.numbers)
    }

    pub fn begin_crossing(&mut self) {
        self.crossings += 1;
    }

    pub fn end_crossing(&mut self) {
        self.crossings -= 1;
    }
}

/// While this guard lives, no record is made. It is held during a change that crosses the border of an application's
/// directory, which has to be a transaction. That transaction includes all records that were begun before the guard.
pub struct Crossing<'a>(&'a Mutex<Reservations>);

impl<'a> Crossing<'a> {
    pub fn begin(reservations: &'a Mutex<Reservations>) -> Self {
        reservations.lock().begin_crossing();
        Self(reservations)
    }
}

impl Drop for Crossing<'_> {
    fn drop(&mut self) {
        self.0.lock().end_crossing();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_record_is_made_beside_a_transaction_that_it_may_not_fit() {
        let writer = SoleWriter { directory: "web".into(), epoch: 7 };
        let later = SoleWriter { epoch: 8, ..writer.clone() };
        let conditions =
            ReservationConditions { writer: &writer, numbers_above: 0, timed_out_commits: 0 };
        let mut reservations = Reservations::default();
        for other in [
            ReservationConditions { timed_out_commits: 1, ..conditions },
            ReservationConditions { numbers_above: 100, ..conditions },
            ReservationConditions { writer: &later, ..conditions },
        ] {
            reservations.add(conditions, 100..1000);
            reservations.begin_crossing();
            assert_eq!(reservations.numbers(conditions), None);
            reservations.end_crossing();
            assert_eq!(reservations.numbers(conditions), Some(&mut (100..1000)));
            assert_eq!(reservations.numbers(other), None);
            assert_eq!(
                reservations.numbers(conditions),
                None,
                "the next reservation raises the mark above these numbers"
            );
        }
    }
}
