//! The directories above an application's usual paths. Their owners and modes may be all that keeps other users from its
//! data, so each machine gets those of the first one. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::{GuardError, failed};
use litefs_py_base::accounts::Accounts;

/// With this bit of its mode, anybody can reach what is in a directory.
const OPEN_TO_OTHERS: u32 = 0o001;

/// An owner is a name, or a number that means the same on every machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Parent {
    user: String,
    group: String,
    mode: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parents(BTreeMap<PathBuf, Parent>);

impl Parents {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// These directories and those above them. What is `known` stays, because this machine may not be the first.
    pub fn observe<'a>(directories: impl Iterator<Item = &'a Path>, known: &Self) -> Self {
        let (users, groups) = (Accounts::users(), Accounts::groups());
        let name = |accounts: &Accounts, number: u32| {
            accounts.numbered(number).map_or_else(|| number.to_string(), |it| it.name.clone())
        };
        let read = |path: &Path| {
            let found = path.metadata().ok()?;
            let (user, group) = (name(&users, found.uid()), name(&groups, found.gid()));
            Some(Parent { user, group, mode: found.mode() & 0o7777 })
        };
        let all = directories.flat_map(Path::ancestors).filter(|path| path.parent().is_some());
        let entry = |path: &Path| {
            Some((path.to_owned(), known.0.get(path).cloned().or_else(|| read(path))?))
        };
        Self(all.filter_map(entry).collect())
    }

    /// Creates those that this machine lacks. It waits for an owner that `is_needed`, and root stands in for any other.
    pub fn create(&self, is_needed: impl Fn(&str) -> bool) -> Result<(), GuardError> {
        let number = |accounts: Accounts, kind: &str, name: &str| {
            let found = accounts.named(name).map(|it| it.number).or_else(|| name.parse().ok());
            let lacking = || GuardError::Obstacle(format!("it lacks the {kind} {name}"));
            found.or_else(|| (!is_needed(name)).then_some(0)).ok_or_else(lacking)
        };
        for (path, parent) in self.0.iter().filter(|(path, _)| path.symlink_metadata().is_err()) {
            let uid = number(Accounts::users(), "user", &parent.user)?;
            let gid = number(Accounts::groups(), "group", &parent.group)?;
            let create = || {
                DirBuilder::new().recursive(true).mode(0o700).create(path)?;
                chown(path, Some(uid), Some(gid))?;
                fs::set_permissions(path, fs::Permissions::from_mode(parent.mode))
            };
            create().map_err(failed("create", path))?;
        }
        Ok(())
    }

    /// Fails if all users of this machine could reach a path, and those of the first one could not.
    pub fn check_private(&self, path: &Path) -> Result<(), GuardError> {
        let parents = || path.ancestors().skip(1).filter_map(|it| self.0.get_key_value(it));
        let is_open = |path: &Path| path.metadata().is_ok_and(|it| it.mode() & OPEN_TO_OTHERS != 0);
        match parents().find(|(_, parent)| parent.mode & OPEN_TO_OTHERS == 0) {
            Some((closed, Parent { user, group, mode }))
                if parents().all(|(it, _)| is_open(it)) =>
            {
                Err(GuardError::Obstacle(format!(
                    "its {} would open the data to all users; give that the owner {user}:{group} and the mode {mode:o}",
                    closed.display()
                )))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
