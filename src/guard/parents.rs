//! Gives each machine the same directories above an application's data, such as `/home/ada` above `/home/ada/wiki`.
//!
//! Their owners and modes may be all that keeps other users from the data. So `litefs-py app add` records them on the
//! first machine, and every other machine creates the missing ones alike and checks that its own keep private data
//! private too. All functions here block the calling thread.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::{GuardError, failed};
use litefs_py_base::accounts::Accounts;

/// With this bit of its mode, anybody can reach what is in a directory.
const OPEN_TO_OTHERS: u32 = 0o001;

/// The owner and the mode of one directory. An owner is a name, or a number that means the same on every machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Parent {
    user: String,
    group: String,
    mode: u32,
}

/// The directories above an application's data, as the first machine has them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parents(BTreeMap<PathBuf, Parent>);

impl Parents {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records these directories and all above them. An entry that is already `known` stays as it is, because this
    /// machine may not be the first.
    pub fn observe<'a>(directories: impl Iterator<Item = &'a Path>, known: &Self) -> Self {
        let (users, groups) = (Accounts::users(), Accounts::groups());
        let name = |accounts: &Accounts, number: u32| {
            accounts.translatable(number).map_or_else(|| number.to_string(), |it| it.name.clone())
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

    /// Creates the directories that this machine lacks. It fails if an owner is missing whose name `is_needed`, and
    /// root stands in for any other missing one.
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

/// The test gives a directory to another user, so it needs root.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_machine_gets_the_owners_and_modes_or_is_refused() {
        // The user's own directory for temporary files may be private.
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let private = top.path().join("private");
        let [inner, diary] = ["inner", "inner/diary"].map(|name| private.join(name));
        let set_mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        fs::create_dir_all(&inner).unwrap();
        chown(&private, Some(4321), Some(4322)).unwrap();
        set_mode(top.path(), 0o755);
        set_mode(&private, 0o2750);
        let observe = |known: &Parents| Parents::observe([&*inner].into_iter(), known);
        let parents = observe(&Parents::default());

        fs::remove_dir_all(&private).unwrap();
        parents.create(|_| true).unwrap();
        assert_eq!(observe(&Parents::default()), parents);
        parents.check_private(&diary).unwrap();

        set_mode(&private, 0o755);
        let refusal = observe(&parents).check_private(&diary).unwrap_err().to_string();
        assert!(refusal.ends_with("the owner 4321:4322 and the mode 2750"), "{refusal}");
    }
}
