//! Assigns the inode numbers by which the kernel refers to files, and decodes them again.
//!
//! | Numbers | Stand for |
//! |---|---|
//! | 1 to 3 | The root directory, and the generated files `.primary` and `.lag` |
//! | From 16 | The files of databases, with eight numbers for each database ([`Inode`]) |
//! | From 2^61 | The shared memory in which the native library caches locks ([`LOCK_CACHES`]) |
//! | From 2^62 | Directories and ordinary files, which are the entries of the replicated *tree* ([`kernel_inode_of`]) |
//!
//! The number of a database's file is made of the kind of file (its *part*) and of the database's *slot*. The crate
//! `commit` gives a new slot to each *incarnation* of a name, which lasts from the creation of a database to its deletion.
//! A journal that is deleted and created again keeps its number. The WAL has two numbers, as
//! [`KnownDatabase::idle_wal_inode`](crate::nodes::database::KnownDatabase::idle_wal_inode) explains.
//!
//! # Rules
//!
//! - **An inode number never stands for another database.** A slot is assigned only once, also across restarts. Without
//!   that, the kernel shows the cached pages of a deleted database as those of a new one.

use crate::nodes::names::{Part, Special};
use litefs_py_files::{FileId, FileInstance, ROOT, inode_of};
use litefs_py_fuse::{Generation, INodeNo};

/// An inode number never passes to another database or entry, so there is only one generation.
pub(crate) const GENERATION: Generation = Generation(1);

/// The first number of a database. Lower numbers belong to the root directory and to the generated files.
const FIRST: u64 = 16;
/// How many numbers each database has. It is a power of two above the number of [`Part`]s.
const PER_DATABASE: u64 = 8;

/// What an inode number stands for, unless it belongs to the tree or to a lock cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inode {
    /// The root directory.
    Directory,
    /// `.primary` or `.lag`.
    Special(Special),
    /// One file of the database in this slot.
    Part { slot: u64, part: Part },
}

impl Inode {
    /// Returns the inode number, or `None` if the slot is so high that its numbers overflow. No such slot is ever assigned.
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

    /// Decodes an inode number. Returns `None` for a number that is never assigned.
    pub(crate) fn from_number(number: INodeNo) -> Option<Inode> {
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

/// Returns the kernel's number for an *instance*, which is one open version of an entry of the tree. Each version has its
/// own inode, so that readers of different versions do not share a page cache.
pub(crate) fn kernel_inode_of(instance: FileInstance) -> INodeNo {
    INodeNo(IN_TREE | instance.file.cast_unsigned() << u16::BITS | u64::from(instance.number))
}

/// The reverse of [`kernel_inode_of`]. Returns `None` if the inode does not belong to the tree.
pub(crate) fn instance_of(node: INodeNo) -> Option<FileInstance> {
    if node == INodeNo::ROOT {
        return Some(FileInstance { file: ROOT, number: 0 });
    }
    let bits = node.0.checked_sub(IN_TREE)?;
    Some(FileInstance { file: (bits >> u16::BITS).cast_signed(), number: bits as u16 })
}

/// Returns the inode number that programs see in `st_ino` and in listings. It is the same for all versions of a file.
pub(crate) fn st_ino_of(file: FileId) -> INodeNo {
    INodeNo(inode_of(file))
}

/// The second number of a database's WAL.
pub(crate) fn second_wal(slot: u64) -> Option<INodeNo> {
    slot.checked_mul(PER_DATABASE)?.checked_add(FIRST + SECOND_WAL).map(INodeNo)
}

/// The place of the WAL's second number among the numbers of its database.
const SECOND_WAL: u64 = 5;

fn part_number(part: Part) -> u64 {
    match part {
        Part::Main => 0,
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
        fn an_inode_number_names_only_one_file(slot in any::<u64>(), which in 0..Part::ALL.len()) {
            let inode = Inode::Part { slot, part: Part::ALL[which] };
            match inode.number() {
                Some(number) => prop_assert_eq!(Inode::from_number(number), Some(inode)),
                None => prop_assert!(slot >= u64::MAX / PER_DATABASE - FIRST),
            }
        }

        #[test]
        fn any_inode_number_is_parsed_without_panic(number in any::<u64>()) {
            match Inode::from_number(INodeNo(number)) {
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
            assert_eq!(inode.number().and_then(Inode::from_number), Some(inode));
        }
        assert_eq!(Inode::from_number(INodeNo::ROOT), Some(Inode::Directory));
    }
}
