//! Gives an application's replicated files to the users and groups of the same names on this machine.
//!
//! Files store numeric owners. Distributions number their system users in the order of installation, so the user
//! `gitea` may be 104 on one machine and 112 on the next. Before each start, the guard therefore calls [`adopt`], which
//! changes the owners of the files to this machine's numbers. The names are those that `litefs-py app add` has
//! [`Observed`]. For an application without such names, [`give`] hands a directory to one user.
//!
//! [`RECORD_FILE`] in the application's directory has the numbers that stand for each name. During a change, a name has
//! both its old and its new number, so any machine can finish a change that was interrupted. All functions here block
//! the calling thread.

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
    /// Chooses the names whose files are renumbered next, each with its new number. `wanted` has this machine's numbers.
    ///
    /// A name can get its wanted number only when no other name's files have that, or they would be mixed up. If all
    /// pending names block each other, one that is in the way first moves to a spare number. The result is empty when
    /// there is nothing more to do.
    fn next_step(&self, wanted: &BTreeMap<String, u32>) -> BTreeMap<String, u32> {
        let holder_of = |name: &String, number: &u32| {
            let mut others = self
                .0
                .iter()
                .filter(|(other, _)| *other != name && wanted.get(*other) != Some(number));
            others.find(|(_, numbers)| numbers.contains(number)).map(|(other, _)| other)
        };
        let is_pending = |(name, number): &(&String, &u32)| {
            self.0.get(*name).is_some_and(|numbers| numbers.iter().ne([*number]))
        };
        let pending = || wanted.iter().filter(is_pending);
        let free = pending().filter(|(name, number)| holder_of(name, number).is_none());
        let free: BTreeMap<_, _> = free.map(|(name, number)| (name.clone(), *number)).collect();
        if !free.is_empty() {
            return free;
        }
        let is_taken =
            |number: &u32| self.0.values().flatten().chain(wanted.values()).any(|it| it == number);
        let in_the_way = pending().find_map(|(name, number)| holder_of(name, number));
        let spare = SPARE_NUMBERS.into_iter().find(|number| !is_taken(number));
        match (in_the_way, spare) {
            (Some(name), Some(spare)) => BTreeMap::from([(name.clone(), spare)]),
            _ => BTreeMap::new(),
        }
    }

    /// Adds the new numbers of a step beside the old ones, and returns the changes to make to the files.
    fn begin(&mut self, step: &BTreeMap<String, u32>) -> Renumbering {
        let mut renumbering = Renumbering::new();
        for (name, new) in step {
            let numbers = self.0.entry(name.clone()).or_default();
            renumbering.extend(numbers.iter().filter(|old| *old != new).map(|old| (*old, *new)));
            numbers.insert(*new);
        }
        renumbering
    }

    /// Drops the old numbers of a step, once no file has them any more.
    fn finish(&mut self, step: BTreeMap<String, u32>) {
        self.0.extend(step.into_iter().map(|(name, number)| (name, [number].into())));
    }

    /// Adds the names that the record lacks, with this machine's numbers, because their files were made here.
    fn complete(&mut self, wanted: &BTreeMap<String, u32>) {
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
    let change = |(within, metadata): &(PathBuf, fs::Metadata)| {
        let uid = users.get(&metadata.uid()).copied();
        let gid = groups.get(&metadata.gid()).copied();
        if uid.is_some() || gid.is_some() {
            lchown(super::tree::join(top, within), uid, gid)
        } else {
            Ok(())
        }
    };
    let mut entries = walk(top)?;
    entries.retain(|(within, _)| !skipped.iter().any(|it| within.starts_with(it)));
    let Some((first, below)) = entries.split_first() else { return Ok(()) };
    in_parallel(MOUNT_THREADS, below, change)?;
    change(first)
}

/// Gives a path to a user, with all below it that belongs to the path's present owner. The group changes too, unless it
/// is root's.
pub fn give(top: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let metadata = top.metadata()?;
    if metadata.uid() == uid {
        return Ok(());
    }
    let group = (metadata.gid() != 0 && metadata.gid() != gid).then_some((metadata.gid(), gid));
    renumber(top, &[], &[(metadata.uid(), uid)].into(), &group.into_iter().collect())
}

/// The error for a machine that would have to change the owners of files which other machines are using.
fn other_number(name: &str) -> io::Error {
    io::Error::other(format!(
        "{name} has another number here than on the other machines; give it the same on all"
    ))
}

/// Fails if [`give`] would take a path from another user than root.
pub fn check_given(top: &Path, user: &User) -> io::Result<()> {
    let is_foreign = top.metadata().is_ok_and(|metadata| ![0, user.uid].contains(&metadata.uid()));
    if is_foreign { Err(other_number(&user.name)) } else { Ok(()) }
}

/// Fails if [`adopt`] would change an owner.
pub fn check_adopted(data: &Path, observed: &Observed) -> io::Result<()> {
    let OwnerRecord { users, groups } = OwnerRecord::read(data)?;
    let mut changed = users.next_step(&Accounts::users().numbers_of(&observed.users));
    changed.extend(groups.next_step(&Accounts::groups().numbers_of(&observed.groups)));
    changed.keys().next().map_or(Ok(()), |name| Err(other_number(name)))
}

/// Makes the files in an application's directory belong to this machine's users and groups of the observed names. Those
/// below `skipped` do so already.
pub fn adopt(data: &Path, observed: &Observed, skipped: &[&Path]) -> io::Result<()> {
    let users = &Accounts::users().numbers_of(&observed.users);
    let groups = &Accounts::groups().numbers_of(&observed.groups);
    let path = data.join(RECORD_FILE);
    let stored = OwnerRecord::read(data)?;
    let store = |record: &OwnerRecord| durable::write(&path, &serde_json::to_vec_pretty(record)?);
    let mut record = stored.clone();
    let mut is_changed = false;
    loop {
        let user_step = record.users.next_step(users);
        let group_step = record.groups.next_step(groups);
        if user_step.is_empty() && group_step.is_empty() {
            break;
        }
        let new_users = record.users.begin(&user_step);
        let new_groups = record.groups.begin(&group_step);
        store(&record)?;
        renumber(data, skipped, &new_users, &new_groups)?;
        record.users.finish(user_step);
        record.groups.finish(group_step);
        is_changed = true;
    }
    record.users.complete(users);
    record.groups.complete(groups);
    if is_changed || record != stored { store(&record) } else { Ok(()) }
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
            let step = record.next_step(wanted);
            if step.is_empty() {
                return true;
            }
            let renumbering = record.begin(&step);
            for file in files.iter_mut().filter(|file| renumbering.contains_key(file)) {
                let Some(fewer) = changes.checked_sub(1) else { return false };
                *file = renumbering[file];
                changes = fewer;
            }
            record.finish(step);
        };
        for changes in 0..10 {
            for last in [&first, &second] {
                let mut record = Numbers::default();
                let mut files = [101, 102, 103, 101, 102, 103, 0];
                record.complete(&first);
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
