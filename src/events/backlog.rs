//! The newest events of a node, without gaps. This module does no I/O.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::{Fact, Record};
use litefs_py_base::{DatabaseName, EntryId, Position};

/// How many events a node keeps: 5 MB of memory.
const RECORDS_MAX: usize = 100_000;

/// All events of the entries after the index `after`, up to the index `until`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Records {
    pub after: u64,
    pub until: u64,
    pub records: Vec<Record>,
}

impl Records {
    /// Removes the records after this index.
    pub fn end_at(&mut self, index: u64) {
        self.until = self.until.min(index);
        self.records.truncate(self.records.partition_point(|record| record.index <= index));
    }
}

#[derive(Debug, Default)]
pub struct Backlog {
    /// The backlog has all events of the entries after this index, up to `until`.
    after: u64,
    until: EntryId,
    records: VecDeque<Record>,
    /// The records of a database share its name.
    names: HashSet<Arc<DatabaseName>>,
}

impl Backlog {
    /// Creates the backlog of a node whose log continues after `entry`. Earlier records are used only if they reach
    /// that entry.
    pub fn begin(entry: EntryId, earlier: Option<Records>) -> Self {
        // Pages that are not written to take no memory, and the queue never has to be copied.
        let records = VecDeque::with_capacity(RECORDS_MAX);
        let mut backlog = Self { after: entry.index, until: entry, records, ..Self::default() };
        let reaches = |earlier: &Records| (earlier.after..=earlier.until).contains(&entry.index);
        if let Some(mut earlier) = earlier.filter(reaches) {
            earlier.end_at(entry.index);
            backlog.after = earlier.after;
            earlier.records.into_iter().for_each(|record| backlog.push(record));
        }
        backlog
    }

    /// Takes note of the next entry of the log. A leader's first entry has no command (Raft paper §8), so it can be the
    /// event of its term.
    pub fn apply(&mut self, entry: EntryId, facts: impl IntoIterator<Item = Fact>) {
        let leader = (entry.term > self.until.term).then_some(Fact::Leader { term: entry.term });
        self.until = entry;
        if entry.index <= self.after {
            return;
        }
        let mut facts = facts.into_iter();
        for fact in facts.next().or(leader).into_iter().chain(facts) {
            self.push(Record { index: entry.index, fact });
        }
    }

    fn push(&mut self, mut record: Record) {
        match &mut record.fact {
            Fact::Position { database, .. } => match self.names.get(database) {
                Some(known) => *database = Arc::clone(known),
                None => _ = self.names.insert(Arc::clone(database)),
            },
            Fact::Deleted { database, .. } => _ = self.names.remove(database),
            Fact::Leader { .. } | Fact::Members(_) | Fact::Application(_) => {}
        }
        if self.records.len() == RECORDS_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.after = oldest.index;
        }
        self.records.push_back(record);
    }

    /// The index of the last entry that was applied.
    pub fn until(&self) -> u64 {
        self.until.index
    }

    /// Returns up to `count` events after an index, and the further events of the last one's entry. Returns `None` if the
    /// backlog does not reach back that far.
    pub fn records_after(&self, after: u64, count: usize) -> Option<Records> {
        if after < self.after {
            return None;
        }
        let first = self.records.partition_point(|record| record.index <= after);
        let last = self.records.range(first..).nth(count.saturating_sub(1));
        let until = last.map_or(self.until.index.max(after), |last| last.index);
        let wanted = self.records.range(first..).take_while(|record| record.index <= until);
        let records = wanted.cloned().collect();
        Some(Records { after, until, records })
    }

    pub fn all(&self) -> Records {
        let records = self.records.iter().cloned().collect();
        Records { after: self.after, until: self.until.index, records }
    }

    /// The index of the last entry that brought a database to this position.
    pub fn index_of(&self, name: &DatabaseName, at: Position) -> Option<u64> {
        let is_it = |record: &&Record| match &record.fact {
            Fact::Position { database, position, .. } => *position == at && **database == *name,
            _ => false,
        };
        self.records.iter().rev().find(is_it).map(|record| record.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_events_of_one_entry_are_returned_together() {
        let mut backlog = Backlog::begin(EntryId { term: 1, index: 0 }, None);
        for index in 1..=2 {
            backlog.apply(EntryId { term: 1, index }, vec![Fact::Members(Vec::new()); 3]);
        }
        let first = backlog.records_after(0, 2).unwrap();
        assert_eq!((first.until, first.records.len()), (1, 3));
    }
    use litefs_py_base::{Checksum, Incarnation, Txid};

    fn entry(term: u64, index: u64) -> EntryId {
        EntryId { term, index }
    }

    fn at(txid: u64) -> Position {
        Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG) }
    }

    fn commit(txid: u64) -> Fact {
        let database = Arc::new(DatabaseName::new("app.db").unwrap());
        Fact::Position { database, incarnation: Incarnation(2), position: at(txid) }
    }

    fn indexes(records: &Records) -> Vec<u64> {
        records.records.iter().map(|record| record.index).collect()
    }

    fn example() -> Backlog {
        let mut backlog = Backlog::begin(EntryId::default(), None);
        backlog.apply(entry(0, 0), Some(Fact::Members(Vec::new())));
        backlog.apply(entry(1, 1), None);
        backlog.apply(entry(1, 2), Some(commit(1)));
        backlog.apply(entry(1, 3), None);
        backlog.apply(entry(3, 4), None);
        backlog.apply(entry(3, 5), Some(commit(2)));
        backlog.apply(entry(3, 6), None);
        backlog
    }

    #[test]
    fn the_backlog_is_read_in_consecutive_parts() {
        let backlog = example();
        let first = backlog.records_after(0, 3).unwrap();
        assert_eq!((indexes(&first), first.until), (vec![1, 2, 4], 4));
        assert_eq!(first.records[2].fact, Fact::Leader { term: 3 });
        let rest = backlog.records_after(first.until, 3).unwrap();
        assert_eq!((indexes(&rest), rest.until), (vec![5], 6));
        assert_eq!(backlog.records_after(9, 3).unwrap().until, 9, "a cursor never goes back");
        assert_eq!(backlog.index_of(&DatabaseName::new("app.db").unwrap(), at(1)), Some(2));
        assert_eq!(backlog.index_of(&DatabaseName::new("other.db").unwrap(), at(1)), None);
    }

    #[test]
    fn evicted_events_are_never_skipped_silently() {
        let mut backlog = Backlog::begin(entry(1, 0), None);
        for index in 1..=RECORDS_MAX as u64 + 2 {
            backlog.apply(entry(1, index), Some(commit(index)));
        }
        assert_eq!(backlog.records_after(1, 1), None);
        assert_eq!(indexes(&backlog.records_after(2, 1).unwrap()), [3]);
    }

    #[test]
    fn earlier_records_count_only_if_they_reach_the_start() {
        let begin = |index| Backlog::begin(entry(3, index), Some(example().all()));
        assert_eq!(indexes(&begin(6).all()), [1, 2, 4, 5]);
        assert_eq!(indexes(&begin(4).all()), [1, 2, 4], "the log replays the rest");
        assert_eq!(begin(7).records_after(6, 1), None);
    }
}
