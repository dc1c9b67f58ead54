//! Tests of each behaviour that SQLite and fcntl(2) require of a lock table.

use super::*;
use LockKind::{Exclusive, Shared, Unlock};

const MAX: u64 = u64::MAX;

fn range(start: u64, end: u64) -> ByteRange {
    ByteRange { start, end }
}

/// Owner `o` has the process 100 + o.
fn lock(owner: u8, start: u64, end: u64, kind: LockKind) -> Lock<u8> {
    Lock { owner, pid: 100 + u32::from(owner), range: range(start, end), kind }
}

struct Table(LockTable<u8>);

impl Table {
    fn new() -> Self {
        Self(LockTable::new())
    }

    fn set(&mut self, owner: u8, start: u64, end: u64, kind: LockKind) -> Option<Lock<u8>> {
        let pid = 100 + u32::from(owner);
        self.0.try_lock(owner, pid, range(start, end), kind).err().map(|conflict| conflict.with)
    }

    fn held(&self) -> Vec<Lock<u8>> {
        self.0.locks().copied().collect()
    }
}

#[test]
fn an_owner_never_conflicts_with_itself_and_changes_its_own_in_place() {
    let mut table = Table::new();
    assert_eq!(table.set(1, 0, 9, Shared), None);
    assert_eq!(table.set(1, 3, 5, Exclusive), None);
    assert_eq!(
        table.held(),
        [lock(1, 0, 2, Shared), lock(1, 3, 5, Exclusive), lock(1, 6, 9, Shared)]
    );
    assert_eq!(table.set(1, 3, 5, Shared), None);
    assert_eq!(table.held(), [lock(1, 0, 9, Shared)], "merged again");
    assert_eq!(table.set(1, 4, 4, Unlock), None);
    assert_eq!(table.held(), [lock(1, 0, 3, Shared), lock(1, 5, 9, Shared)]);
}

#[test]
fn a_refused_change_leaves_all_as_it_was() {
    let mut table = Table::new();
    table.set(1, 0, 9, Shared);
    table.set(2, 5, 5, Shared);
    assert_eq!(table.set(1, 0, 9, Exclusive), Some(lock(2, 5, 5, Shared)), "no upgrade");
    assert_eq!(table.set(2, 5, 20, Exclusive), Some(lock(1, 0, 9, Shared)));
    assert_eq!(table.held(), [lock(1, 0, 9, Shared), lock(2, 5, 5, Shared)]);
}

#[test]
fn the_first_conflicting_lock_is_reported_with_its_whole_range() {
    let mut table = Table::new();
    table.set(3, 20, 30, Exclusive);
    table.set(2, 8, 12, Shared);
    table.set(1, 0, 9, Shared);
    let get = |owner, start, end, kind| table.0.find_conflict(owner, range(start, end), kind);
    assert_eq!(get(9, 9, 40, Exclusive), Some(lock(1, 0, 9, Shared)));
    assert_eq!(get(1, 9, 40, Exclusive), Some(lock(2, 8, 12, Shared)));
    assert_eq!(get(9, 0, 40, Shared), Some(lock(3, 20, 30, Exclusive)));
    assert_eq!(get(9, 0, 19, Shared), None);
    assert_eq!(get(9, 0, 40, Unlock), None);
    assert_eq!(get(3, 20, 30, Exclusive), None);
}

#[test]
fn the_highest_possible_byte_can_be_locked() {
    let mut table = Table::new();
    table.set(1, 0, MAX, Exclusive);
    table.set(1, MAX, MAX, Shared);
    assert_eq!(table.held(), [lock(1, 0, MAX - 1, Exclusive), lock(1, MAX, MAX, Shared)]);
    assert_eq!(table.set(2, MAX, MAX, Shared), None);
    table.set(1, 0, 0, Unlock);
    assert_eq!(table.set(2, 0, 0, Exclusive), None);
    assert_eq!(table.set(1, MAX - 1, MAX, Unlock), None);
    assert_eq!(table.set(2, MAX - 1, MAX, Exclusive), None);
}

#[test]
fn a_range_without_bytes_locks_nothing() {
    let mut table = Table::new();
    table.set(1, 0, 9, Exclusive);
    assert_eq!(table.set(2, 5, 4, Exclusive), None);
    assert_eq!(table.set(1, 5, 4, Unlock), None);
    assert_eq!(table.held(), [lock(1, 0, 9, Exclusive)]);
}

#[test]
fn unlock_all_returns_the_released_locks() {
    let mut table = Table::new();
    table.set(1, 120, 120, Exclusive);
    table.set(1, 123, 124, Shared);
    table.set(2, 128, 128, Shared);
    assert!(table.0.is_locked_exclusively(range(120, 127)));
    assert!(!table.0.is_locked_exclusively(range(121, 130)));
    assert_eq!(table.0.holder_of(range(100, 200)), Some(lock(1, 120, 120, Exclusive)));
    assert_eq!(table.0.holder_of(range(124, 130)), Some(lock(1, 123, 124, Shared)));
    assert_eq!(table.0.holder_of(range(125, 127)), None);
    assert_eq!(
        table.0.unlock(1, range(124, 200)),
        [lock(1, 124, 124, Shared)],
        "only what was asked for"
    );
    assert_eq!(table.0.unlock_all(1), [lock(1, 120, 120, Exclusive), lock(1, 123, 123, Shared)]);
    assert_eq!(table.held(), [lock(2, 128, 128, Shared)]);
}

#[test]
fn an_exclusive_lock_is_the_holder_even_behind_a_shared_one() {
    let mut table = Table::new();
    table.set(1, 0, 0, Shared);
    table.set(2, 1, 1, Exclusive);
    assert_eq!(table.0.holder_of(range(0, 9)), Some(lock(2, 1, 1, Exclusive)));
}

thread_local!(static COMPARISONS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) });

/// An owner that counts how often it is compared.
#[derive(Debug, Clone, Copy, Eq)]
struct Counted(u32);

impl Ord for Counted {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        COMPARISONS.set(COMPARISONS.get() + 1);
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for Counted {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Counted {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

#[test]
fn a_request_does_not_look_at_the_holders_of_other_bytes() {
    let comparisons = |idle| {
        let mut table = LockTable::new();
        for owner in 0..idle {
            table.try_lock(Counted(owner), 0, range(128, 128), Shared).unwrap();
        }
        table.take_changed_owners().for_each(drop);
        COMPARISONS.set(0);
        for (byte, kind) in [(124, Shared), (120, Exclusive), (120, Unlock), (124, Unlock)] {
            table.try_lock(Counted(0), 0, range(byte, byte), kind).unwrap();
        }
        COMPARISONS.get()
    };
    assert_eq!(comparisons(1000), comparisons(1));
}
