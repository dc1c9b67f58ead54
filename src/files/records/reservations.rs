//! The numbers that transactions of the tree have drawn for this node's next records.

use std::collections::BTreeMap;
use std::ops::Range;

use super::own_record::Writer;

/// How many numbers one transaction draws, and how many one record may need.
pub const RESERVED_NUMBERS: i64 = 8192;
const RECORD_NUMBERS_MAX: i64 = 512;

/// What the next record needs of its numbers.
#[derive(Clone, Copy)]
pub struct Need<'a> {
    pub writer: &'a Writer,
    /// The numbers must be higher than this.
    pub above: i64,
    /// How many transactions of this daemon have got no verdict so far.
    pub failed_commits: u64,
}

struct Reservation {
    epoch: u64,
    numbers: Range<i64>,
    failed_commits: u64,
}

/// Rule 137: a record must fit every tree that can still be committed. So it gets no numbers while a change crosses the border
/// of a directory, or after a transaction of this node whose outcome is open. The next reservation settles that transaction,
/// because it either follows it or outdates it.
#[derive(Default)]
pub struct Reservations {
    by_directory: BTreeMap<String, Reservation>,
    crossings: usize,
}

impl Reservations {
    /// `need` is from before the transaction that has drawn the numbers.
    pub fn add(&mut self, need: Need<'_>, numbers: Range<i64>) {
        let reservation =
            Reservation { epoch: need.writer.epoch, numbers, failed_commits: need.failed_commits };
        self.by_directory.insert(need.writer.directory.clone(), reservation);
    }

    /// Returns whether a new reservation is needed. No record is made from then on until it is there.
    pub fn drop_unless_met(&mut self, need: Need<'_>) -> bool {
        let is_met = self.by_directory.get(&need.writer.directory).is_some_and(|it| {
            it.epoch == need.writer.epoch
                && it.numbers.start > need.above
                && it.numbers.end - it.numbers.start >= RECORD_NUMBERS_MAX
                && it.failed_commits == need.failed_commits
        });
        if !is_met {
            self.by_directory.remove(&need.writer.directory);
        }
        !is_met
    }

    pub fn numbers(&mut self, need: Need<'_>) -> Option<&mut Range<i64>> {
        if self.crossings > 0 || self.drop_unless_met(need) {
            return None;
        }
        self.by_directory.get_mut(&need.writer.directory).map(|it| &mut it.numbers)
    }

    pub fn begin_crossing(&mut self) {
        self.crossings += 1;
    }

    pub fn end_crossing(&mut self) {
        self.crossings -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_137_no_record_is_made_beside_a_transaction_that_it_may_not_fit() {
        let writer = Writer { directory: "web".into(), epoch: 7 };
        let later = Writer { epoch: 8, ..writer.clone() };
        let need = Need { writer: &writer, above: 0, failed_commits: 0 };
        let mut reservations = Reservations::default();
        for other in [
            Need { failed_commits: 1, ..need },
            Need { above: 100, ..need },
            Need { writer: &later, ..need },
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
