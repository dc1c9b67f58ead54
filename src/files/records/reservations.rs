//! The numbers that this node has reserved for its next [records](super).
//!
//! The ids of files, their versions and the numbers of records all come from one counter in the *tree*, the replicated
//! SQLite database of all ordinary files. Only a transaction can raise that counter, and a record is made without one. So
//! a transaction reserves a range in advance, for one application's directory and one *epoch* (its stay on this node).
//!
//! Without numbers no record can be made, so withholding them also keeps the following rule.
//!
//! # Rules
//!
//! - **No record is made beside an undecided transaction.** A record must apply whether or not such a transaction is
//!   committed. Otherwise a `mkdir` could time out and be committed after all, and the record of the retry would make the
//!   same name a second time. Two kinds of transaction may change an application's directory:
//!   - A rename or link into or out of it. There are no numbers during such a [`Crossing`].
//!   - A transaction of this node that has timed out. It voids the reservation. Once a new one is committed, the earlier
//!     transaction is either committed too, or can no longer be, because it was built on an older tree.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;

use super::record::SoleWriter;

/// How many numbers one transaction reserves, and how many one record may need.
pub const RESERVED_NUMBERS: i64 = 8192;
const RECORD_NUMBERS_MAX: i64 = 512;

/// What the next record requires of a reservation.
#[derive(Clone, Copy)]
pub struct NumbersNeeded<'a> {
    pub writer: &'a SoleWriter,
    /// The numbers must be higher than this.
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
    /// How many changes across a border are under way.
    crossings: usize,
}

impl Reservations {
    /// Stores a new reservation. `need` must be from before the transaction that has reserved the numbers.
    pub fn add(&mut self, need: NumbersNeeded<'_>, numbers: Range<i64>) {
        let reservation = Reservation {
            epoch: need.writer.epoch,
            numbers,
            timed_out_commits: need.timed_out_commits,
        };
        self.by_directory.insert(need.writer.directory.clone(), reservation);
    }

    /// Returns whether the directory's reservation meets `need`. If it does not, this drops it, so that no record is
    /// made until there is a new one.
    pub fn check_or_discard(&mut self, need: NumbersNeeded<'_>) -> bool {
        let is_usable = self.by_directory.get(&need.writer.directory).is_some_and(|reserved| {
            reserved.epoch == need.writer.epoch
                && reserved.numbers.start > need.numbers_above
                && reserved.numbers.end - reserved.numbers.start >= RECORD_NUMBERS_MAX
                && reserved.timed_out_commits == need.timed_out_commits
        });
        if !is_usable {
            self.by_directory.remove(&need.writer.directory);
        }
        is_usable
    }

    /// Returns the unused numbers, or `None` if no record may be made now. The caller removes those that it uses.
    pub fn numbers(&mut self, need: NumbersNeeded<'_>) -> Option<&mut Range<i64>> {
        if self.crossings > 0 || !self.check_or_discard(need) {
            return None;
        }
        self.by_directory.get_mut(&need.writer.directory).map(|reserved| &mut reserved.numbers)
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
        let need = NumbersNeeded { writer: &writer, numbers_above: 0, timed_out_commits: 0 };
        let mut reservations = Reservations::default();
        for other in [
            NumbersNeeded { timed_out_commits: 1, ..need },
            NumbersNeeded { numbers_above: 100, ..need },
            NumbersNeeded { writer: &later, ..need },
        ] {
            reservations.add(need, 100..1000);
            reservations.begin_crossing();
            assert_eq!(reservations.numbers(need), None);
            reservations.end_crossing();
            assert_eq!(reservations.numbers(need), Some(&mut (100..1000)));
            assert_eq!(reservations.numbers(other), None);
            assert_eq!(
                reservations.numbers(need),
                None,
                "the next reservation raises the mark above these numbers"
            );
        }
    }
}
