//! Inode numbers.
//!
//! Rule 17: a number lives as long as the database's incarnation, and is never reused. It is made of the kind of file
//! and of the incarnation's slot, which the write path assigns only once. A journal that is deleted and created again
//! keeps its number. The WAL has two numbers, as
//! [`KnownDatabase::wal_number`](crate::nodes::table::KnownDatabase::wal_number) explains.

use crate::nodes::names::{Part, Special};
use litefs_py_files::{FileId, Instance, ROOT, inode_of};
use litefs_py_fuse::{Generation, INodeNo};

/// Inode numbers are never reused, so there is only one generation.
pub(crate) const GENERATION: Generation = Generation(1);

/// Lower numbers belong to the directory, and to files that are not part of a database.
const FIRST: u64 = 16;
/// How many numbers each database has. It is a power of two above the number of [`Part`]s.
const PER_DATABASE: u64 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inode {
    Directory,
    Special(Special),
    Part { slot: u64, part: Part },
}

impl Inode {
    /// Returns `None` if the slot is so high that its numbers overflow. No such slot is ever assigned.
    pub(crate) fn number(self) -> Option<INodeNo> {
        match self {
            Inode::Directory => Some(INodeNo::ROOT),
            Inode::Special(Special::Primary) => Some(INodeNo(2)),
            Inode::Special(Special::Lag) => Some(INodeNo(3)),
            Inode::Part { slot, part } => {
                slot.checked_mul(PER_DATABASE)?.checked_add(FIRST + part_number(part)).map(INodeNo)
            }
        }
    }

    pub(crate) fn of(number: INodeNo) -> Option<Inode> {
        match number.0 {
            1 => Some(Inode::Directory),
            2 => Some(Inode::Special(Special::Primary)),
            3 => Some(Inode::Special(Special::Lag)),
            n => {
                let n = n.checked_sub(FIRST)?;
                let part = match n % PER_DATABASE {
                    SECOND_WAL => Part::Wal,
                    number => Part::ALL.into_iter().find(|p| part_number(*p) == number)?,
                };
                Some(Inode::Part { slot: n / PER_DATABASE, part })
            }
        }
    }
}

/// The kernel's number for an entry of the tree has this bit, the entry's id and the instance's number. The numbers of
/// databases never get this high.
const IN_TREE: u64 = 1 << 62;

/// The inode numbers of lock caches. Those of databases never get this high either.
pub(crate) const LOCK_CACHES: std::ops::Range<u64> = 1 << 61..IN_TREE;

pub(crate) fn node_of(instance: Instance) -> INodeNo {
    INodeNo(IN_TREE | instance.file.cast_unsigned() << u16::BITS | u64::from(instance.number))
}

pub(crate) fn instance_of(node: INodeNo) -> Option<Instance> {
    if node == INodeNo::ROOT {
        return Some(Instance { file: ROOT, number: 0 });
    }
    let bits = node.0.checked_sub(IN_TREE)?;
    Some(Instance { file: (bits >> u16::BITS).cast_signed(), number: bits as u16 })
}

pub(crate) fn number_of(file: FileId) -> INodeNo {
    INodeNo(inode_of(file))
}

/// The second number of a database's WAL.
pub(crate) fn second_wal(slot: u64) -> Option<INodeNo> {
    slot.checked_mul(PER_DATABASE)?.checked_add(FIRST + SECOND_WAL).map(INodeNo)
}

const SECOND_WAL: u64 = 5;

fn part_number(part: Part) -> u64 {
    match part {
        Part::Database => 0,
        Part::Journal => 1,
        Part::Wal => 2,
        Part::Shm => 3,
        Part::Position => 4,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rule_17_a_number_names_one_file(slot in any::<u64>(), which in 0..Part::ALL.len()) {
            let inode = Inode::Part { slot, part: Part::ALL[which] };
            match inode.number() {
                Some(number) => prop_assert_eq!(Inode::of(number), Some(inode)),
                None => prop_assert!(slot >= u64::MAX / PER_DATABASE - FIRST),
            }
        }

        #[test]
        fn any_inode_number_is_parsed_without_panic(number in any::<u64>()) {
            match Inode::of(INodeNo(number)) {
                Some(Inode::Part { slot, part: Part::Wal }) if second_wal(slot) == Some(INodeNo(number)) => {}
                Some(inode) => prop_assert_eq!(inode.number(), Some(INodeNo(number))),
                None => {}
            }
        }
    }

    #[test]
    fn special_files_have_their_own_inode_numbers() {
        for special in Special::ALL {
            let inode = Inode::Special(special);
            assert_eq!(inode.number().and_then(Inode::of), Some(inode));
        }
        assert_eq!(Inode::of(INodeNo::ROOT), Some(Inode::Directory));
    }
}
