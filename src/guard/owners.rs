//! Gives an application's replicated files to the users and groups of the same names on this machine.
//!
//! Files store numeric owners. Distributions number their system users in the order of installation, so the user
//! `gitea` may be 104 on one machine and 112 on the next. Before each start of the application, [`renumber_owners`] therefore
//! changes the owners of its files to this machine's numbers. The names of its users and groups are those that
//! `litefs-py app add` has [`Observed`]. For an application without such names, [`chown_tree`] hands a directory to one user.
//!
//! [`RECORD_FILE`] in the application's directory says which numbers stand for each name. A change has three steps, so
//! that any machine can finish one that was interrupted:
//!
//! 1. The record changes from `gitea: [104]` to `gitea: [104, 112]`.
//! 2. The files of 104 are given to 112.
//! 3. The record changes to `gitea: [112]`.
//!
//! All functions here block the calling thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::accounts::User;
use super::observation::Observed;
use super::tree::{MOUNT_THREADS, walk};
use litefs_py_base::accounts::Accounts;
use litefs_py_base::durable;
use litefs_py_base::parallel::in_parallel;

/// This file in the application's directory says which numbers the files of each user and group have.
pub const RECORD_FILE: &str = "owners.json";

/// Two users whose numbers are exchanged need a third number meanwhile. Neither Debian nor systemd hands these out
/// (`UIDS-GIDS.md` in systemd's documentation).
const SPARE_NUMBERS: RangeInclusive<u32> = 60_800..=61_100;

/// The numbers that the files of each user, or of each group, may have, by name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Numbers(BTreeMap<String, BTreeSet<u32>>);

/// The content of [`RECORD_FILE`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct OwnerRecord {
    users: Numbers,
    groups: Numbers,
}

impl OwnerRecord {
    /// Reads the record in an application's directory. A missing one is empty.
    fn read(data: &Path) -> io::Result<Self> {
        match fs::read(data.join(RECORD_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }
}

/// The new number for each old one.
pub type Renumbering = BTreeMap<u32, u32>;

impl Numbers {
    /// Chooses the names whose files are renumbered in the next round, each with its new number. `wanted` has this
    /// machine's numbers. The result is empty when there is nothing more to do.
    ///
    /// A name can get its wanted number only when no other name's files have that number, or they would be mixed up. If
    /// all names are blocked like this, as when two have each other's numbers, one blocker first moves to a spare number.
    fn next_moves(&self, wanted: &BTreeMap<String, u32>) -> BTreeMap<String, u32> {
        let to_change = || wanted.iter().filter(|(name, number)| self.needs_change(name, **number));
        let unblocked: BTreeMap<_, _> = to_change()
            .filter(|(name, number)| self.blocker_of(name, **number, wanted).is_none())
            .map(|(name, number)| (name.clone(), *number))
            .collect();
        if !unblocked.is_empty() {
            return unblocked;
        }

        // Either all is done, and there is no blocker, or all remaining names are blocked. The blocker may be a name that
        // only the record still has.
        let blocker = to_change().find_map(|(name, number)| self.blocker_of(name, *number, wanted));
        let is_in_use = |number: &u32| {
            self.0.values().flatten().chain(wanted.values()).any(|used| used == number)
        };
        let spare = SPARE_NUMBERS.into_iter().find(|number| !is_in_use(number));
        match (blocker, spare) {
            (Some(name), Some(spare)) => BTreeMap::from([(name.clone(), spare)]),
            _ => BTreeMap::new(),
        }
    }

    /// Whether the record knows the name, and has any other set of numbers for it than just `number`.
    fn needs_change(&self, name: &str, number: u32) -> bool {
        self.0.get(name).is_some_and(|numbers| numbers.len() != 1 || !numbers.contains(&number))
    }

    /// Another name whose files may have `number`. One that has the same number on this machine (in `wanted`) is only an
    /// alias, and does not block.
    fn blocker_of(
        &self,
        name: &str,
        number: u32,
        wanted: &BTreeMap<String, u32>,
    ) -> Option<&String> {
        let mut others = self
            .0
            .iter()
            .filter(|(other, _)| *other != name && wanted.get(*other) != Some(&number));
        others.find(|(_, numbers)| numbers.contains(&number)).map(|(other, _)| other)
    }

    /// Adds the new numbers of a round beside the old ones, and returns the changes to make to the files.
    fn begin(&mut self, moves: &BTreeMap<String, u32>) -> Renumbering {
        let mut renumbering = Renumbering::new();
        for (name, new) in moves {
            let numbers = self.0.entry(name.clone()).or_default();
            renumbering.extend(numbers.iter().filter(|old| *old != new).map(|old| (*old, *new)));
            numbers.insert(*new);
        }
        renumbering
    }

    /// Drops the old numbers of a round, once no file has them any more.
    fn finish(&mut self, moves: BTreeMap<String, u32>) {
        self.0.extend(moves.into_iter().map(|(name, number)| (name, [number].into())));
    }

    /// Adds the names that the record lacks, with this machine's numbers, because their files were made here.
    fn add_missing_names(&mut self, wanted: &BTreeMap<String, u32>) {
        for (name, number) in wanted {
            self.0.entry(name.clone()).or_insert_with(|| [*number].into());
        }
    }
}

/// Changes the owners at and below `top`, except below the relative paths `skipped`. `top` itself comes last, so its
/// owner tells whether all is done.
fn renumber(
    top: &Path,
    skipped: &[&Path],
    users: &Renumbering,
    groups: &Renumbering,
) -> io::Result<()> {
    let change_owner = |(relative_path, metadata): &(PathBuf, fs::Metadata)| {
        let uid = users.get(&metadata.uid()).copied();
        let gid = groups.get(&metadata.gid()).copied();
        if uid.is_some() || gid.is_some() {
            lchown(super::tree::join(top, relative_path), uid, gid)
        } else {
            Ok(())
        }
    };
    let mut entries = walk(top)?;
    entries
        .retain(|(relative_path, _)| !skipped.iter().any(|path| relative_path.starts_with(path)));
    // `walk` lists `top` first.
    let Some((top_entry, below)) = entries.split_first() else { return Ok(()) };
    in_parallel(MOUNT_THREADS, below, change_owner)?;
    change_owner(top_entry)
}

/// Gives a path to a user, with all below it that belongs to the path's present owner. The path's present group is
/// replaced likewise, unless it is root's.
pub fn chown_tree(top: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let metadata = top.metadata()?;
    if metadata.uid() == uid {
        return Ok(());
    }
    let users = Renumbering::from([(metadata.uid(), uid)]);
    let mut groups = Renumbering::new();
    if metadata.gid() != 0 && metadata.gid() != gid {
        groups.insert(metadata.gid(), gid);
    }
    renumber(top, &[], &users, &groups)
}

/// The error for a machine that would have to change the owners of files which other machines are using.
fn different_number_error(name: &str) -> io::Error {
    io::Error::other(format!(
        "{name} has another number here than on the other machines; give it the same on all"
    ))
}

/// Fails if [`chown_tree`] would take the path away from a user other than root. An application that runs on all machines at
/// once needs this check, because the other machines would lose access to their files.
pub fn check_can_give(top: &Path, user: &User) -> io::Result<()> {
    let has_other_owner =
        top.metadata().is_ok_and(|metadata| ![0, user.uid].contains(&metadata.uid()));
    if has_other_owner { Err(different_number_error(&user.name)) } else { Ok(()) }
}

/// Fails if [`renumber_owners`] would change an owner in the application's directory, which the other machines may be using.
pub fn check_nothing_to_adopt(directory: &Path, observed: &Observed) -> io::Result<()> {
    let OwnerRecord { users, groups } = OwnerRecord::read(directory)?;
    let mut to_change = users.next_moves(&Accounts::users().numbers_of(&observed.users));
    to_change.extend(groups.next_moves(&Accounts::groups().numbers_of(&observed.groups)));
    match to_change.keys().next() {
        Some(name) => Err(different_number_error(name)),
        None => Ok(()),
    }
}

/// Makes the files in an application's directory belong to this machine's users and groups of the observed names. The
/// files below the relative paths `skipped` have this machine's numbers already.
pub fn renumber_owners(directory: &Path, observed: &Observed, skipped: &[&Path]) -> io::Result<()> {
    let local_users = &Accounts::users().numbers_of(&observed.users);
    let local_groups = &Accounts::groups().numbers_of(&observed.groups);
    let path = directory.join(RECORD_FILE);
    let initial_record = OwnerRecord::read(directory)?;
    let store = |record: &OwnerRecord| durable::write(&path, &serde_json::to_vec_pretty(record)?);
    let mut record = initial_record.clone();
    let mut has_renumbered = false;
    // Each round takes the three steps of the module's comment. The result of the third is stored by the next round, or
    // at the end.
    loop {
        let user_moves = record.users.next_moves(local_users);
        let group_moves = record.groups.next_moves(local_groups);
        if user_moves.is_empty() && group_moves.is_empty() {
            break;
        }
        let new_uids = record.users.begin(&user_moves);
        let new_gids = record.groups.begin(&group_moves);
        store(&record)?;
        renumber(directory, skipped, &new_uids, &new_gids)?;
        record.users.finish(user_moves);
        record.groups.finish(group_moves);
        has_renumbered = true;
    }
    record.users.add_missing_names(local_users);
    record.groups.add_missing_names(local_groups);
    if has_renumbered || record != initial_record { store(&record) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three users have each other's numbers on two machines. The change is interrupted at each possible moment, and
    /// finished for either machine.
    #[test]
    fn each_file_keeps_its_user_through_an_interrupted_change() {
        let machine = |numbers: [u32; 3]| {
            ["a", "b", "c"].map(String::from).into_iter().zip(numbers).collect::<BTreeMap<_, _>>()
        };
        let first = machine([101, 102, 103]);
        let second = machine([102, 103, 101]);
        // Returns whether it has finished with at most this many changes of files.
        let run = |record: &mut Numbers,
                   files: &mut [u32],
                   wanted: &BTreeMap<String, u32>,
                   mut changes: usize| loop {
            let moves = record.next_moves(wanted);
            if moves.is_empty() {
                return true;
            }
            let renumbering = record.begin(&moves);
            for file in files.iter_mut().filter(|file| renumbering.contains_key(file)) {
                let Some(fewer) = changes.checked_sub(1) else { return false };
                *file = renumbering[file];
                changes = fewer;
            }
            record.finish(moves);
        };
        for changes in 0..10 {
            for last in [&first, &second] {
                let mut record = Numbers::default();
                let mut files = [101, 102, 103, 101, 102, 103, 0];
                record.add_missing_names(&first);
                run(&mut record, &mut files, &second, changes);
                assert!(run(&mut record, &mut files, last, 100));
                assert_eq!(
                    files,
                    [last["a"], last["b"], last["c"], last["a"], last["b"], last["c"], 0]
                );
            }
        }
    }
}
