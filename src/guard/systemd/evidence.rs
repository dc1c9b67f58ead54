//! Guesses where running systemd units keep their data and their configuration, from what their processes do.
//!
//! Many units declare no `StateDirectory`. So `litefs-py app add` collects [`Evidence`], and proposes the directories
//! to replicate: those with files that the processes are writing, and those that belong to the application's user. It
//! never proposes a directory that other programs share, such as a whole home or `/var/lib`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::gaps::is_database;
use crate::observation::Process;
use crate::places::{Choices, belongs_to_the_machine, is_runtime_file, is_system_directory};
use crate::survey::{Identity, WRITE};
use crate::usual_paths::{ASIDE_SUFFIX, PRIVATE_STATE};
use litefs_py_base::accounts::{Accounts, FIRST_PERSON, PACKAGE_ACCOUNT_NUMBERS};

/// Each directory in one of these belongs to one application (`file-hierarchy(7)`).
const DATA_ROOTS: [&str; 6] =
    [PRIVATE_STATE, "/var/lib", "/var/spool", "/var/cache/private", "/var/cache", "/etc"];

/// Where in a home a program keeps its data. The program's name follows the prefix (XDG Base Directory Specification).
const IN_HOME: [&str; 4] = [".", ".local/share/", ".local/state/", ".config/"];

/// What is known about the running units of one application.
pub struct Evidence<'a> {
    /// The processes of all units.
    pub processes: &'a [Process],
    /// The names of the units, without instances and suffixes.
    pub names: BTreeSet<String>,
    /// The users of the processes, and those that the units name.
    pub uids: BTreeSet<u32>,
}

/// The directory right below one of the [`DATA_ROOTS`] that contains this path, such as `/var/lib/wiki` for
/// `/var/lib/wiki/db/a`.
fn below_root(path: &Path) -> Option<PathBuf> {
    let root = DATA_ROOTS.iter().find(|root| path.starts_with(root))?;
    let own = Path::new(root).join(path.strip_prefix(root).ok()?.iter().next()?);
    own.is_dir().then_some(own)
}

fn is_home(path: &Path) -> bool {
    path == Path::new("/root") || path.parent() == Some(Path::new("/home"))
}

/// The directory of one program in a home that contains this path, such as `~/.config/wiki`. All of it matters, because
/// the program's keys and settings are beside what it is writing.
fn within_home(path: &Path) -> Option<PathBuf> {
    let home = path.ancestors().find(|it| is_home(it))?;
    let within = path.strip_prefix(home).ok()?.to_str()?;
    let prefix = IN_HOME.iter().rfind(|prefix| within.starts_with(**prefix))?;
    let (name, _) = within[prefix.len()..].split_once('/')?;
    let is_shared = *prefix == "." && ["local", "config", "cache", "var"].contains(&name);
    (!is_shared).then(|| home.join(format!("{prefix}{name}")))
}

impl Evidence<'_> {
    /// Whether the path is a directory of one of the application's users.
    fn owns(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|found| found.is_dir() && self.uids.contains(&found.uid()))
    }

    /// Whether the directory, or one right in it, belongs to one of the application's users.
    fn owns_something_in(&self, directory: &Path) -> bool {
        let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
        self.owns(directory) || entries.any(|entry| self.owns(&entry.path()))
    }

    /// The directory to replicate for a path with data. That is the one below a data root or in a home, or else the
    /// outermost one above the path that belongs to the application's system user. Returns `None` if other programs
    /// share it.
    fn directory_of(&self, path: &Path) -> Option<PathBuf> {
        // A directory that has the program would replicate that too, and its upgrades would skip the standbys.
        let has_program =
            |directory: &Path| self.processes.iter().any(|it| it.program.starts_with(directory));
        let in_home = || within_home(path).filter(|it| !has_program(it));
        let own = below_root(path).or_else(in_home).or_else(|| {
            let first = if path.is_dir() { path } else { path.parent()? };
            let is_private = |it: &&Path| {
                self.owns(it)
                    && it.metadata().is_ok_and(|found| (1..FIRST_PERSON).contains(&found.uid()))
                    && !has_program(it)
            };
            Some(first.ancestors().take_while(is_private).last().unwrap_or(first).to_owned())
        })?;
        let is_shared = is_home(&own)
            || is_system_directory(&own)
            || own.iter().count() < 3
            || own.starts_with("/usr");
        (!is_shared).then_some(own)
    }

    /// The files with data that the processes are writing.
    pub fn written(&self) -> BTreeSet<&PathBuf> {
        let is_data = |path: &&PathBuf| {
            let is_cached_database = path.starts_with("/var/cache") && is_database(path);
            path.is_file()
                && !is_runtime_file(path)
                && (is_cached_database || !belongs_to_the_machine(path))
        };
        self.processes.iter().flat_map(|process| &process.written).filter(is_data).collect()
    }

    /// The directories that the application seems to write at other times, because they belong to its user.
    fn owned(&self) -> Vec<PathBuf> {
        let users = Accounts::users();
        let accounts: Vec<_> = self.uids.iter().filter_map(|uid| users.numbered(*uid)).collect();
        let mut found = Vec::new();
        for name in &self.names {
            found.push(Path::new("/var/lib").join(name));
            let homes = accounts.iter().map(|account| &account.home);
            found.extend(
                homes.flat_map(|home| IN_HOME.map(|prefix| home.join(format!("{prefix}{name}")))),
            );
        }
        found.retain(|path| !path.is_symlink() && self.owns_something_in(path));
        // What a system user of a single package owns belongs to this application, whatever its name.
        for account in accounts.iter().filter(|it| PACKAGE_ACCOUNT_NUMBERS.contains(&it.number)) {
            let is_its_own = |path: &PathBuf| {
                path.symlink_metadata()
                    .is_ok_and(|found| found.is_dir() && found.uid() == account.number)
                    && !path.to_string_lossy().contains(ASIDE_SUFFIX)
            };
            let state =
                fs::read_dir("/var/lib").into_iter().flatten().flatten().map(|entry| entry.path());
            found.extend(state.filter(is_its_own));
            let named = self
                .processes
                .iter()
                .flat_map(|it| it.named_paths.iter().chain([&it.working_directory]));
            found.extend(
                named
                    .filter(|path| !path.starts_with("/etc"))
                    .filter(|path| is_its_own(path))
                    .cloned(),
            );
        }
        found.retain(|path| !belongs_to_the_machine(path));
        found.extend(self.working_directories());
        found
    }

    /// The working directories that their processes can write, and that are right below a data root. They have data,
    /// even below `/var/cache`.
    fn working_directories(&self) -> impl Iterator<Item = PathBuf> {
        let can_write = |process: &&Process| {
            let (directory, identity) =
                (&process.working_directory, Identity::new(std::slice::from_ref(process), &[]));
            directory.metadata().is_ok_and(|found| identity.is_granted(directory, &found, WRITE))
        };
        let directories =
            self.processes.iter().filter(can_write).map(|it| it.working_directory.clone());
        directories
            .filter(|it| !it.starts_with("/etc") && below_root(it).is_some_and(|own| own == *it))
    }

    /// The directories below the data roots that have the names of the units, whether they exist or not.
    pub fn named_directories(&self) -> Vec<PathBuf> {
        let roots = DATA_ROOTS.iter().map(Path::new);
        roots.flat_map(|root| self.names.iter().map(|name| root.join(name))).collect()
    }

    /// The directories to replicate, beyond those that the user has decided about.
    pub fn propose(&self, choices: &Choices, mount: &Path) -> BTreeSet<PathBuf> {
        let is_undecided = |path: &Path| {
            !choices.is_local(path) && !choices.is_replicated(path) && !path.starts_with(mount)
        };
        let written = self.written().into_iter().filter(|path| is_undecided(path));
        let mut proposed: BTreeSet<_> =
            written.filter_map(|path| self.directory_of(path)).collect();
        // The user may have chosen one of several instances in such a directory.
        let is_undivided = |path: &PathBuf| {
            !choices.replicate.iter().chain(&choices.local).any(|it| it.starts_with(path))
        };
        let owned = self.owned().into_iter().filter_map(|path| self.directory_of(&path));
        proposed.extend(owned.filter(|path| is_undecided(path) && is_undivided(path)));
        proposed
    }

    /// The files and directories in `/etc` that seem to be the application's configuration. `data` has its replicated
    /// directories, whose names often recur there.
    pub fn settings_roots(&self, data: &[PathBuf]) -> BTreeSet<PathBuf> {
        let names = self
            .names
            .iter()
            .map(std::ffi::OsStr::new)
            .chain(data.iter().filter_map(|path| path.file_name()));
        let by_name =
            names.flat_map(|name| ["/etc", "/etc/default"].map(|root| Path::new(root).join(name)));
        let named = self.processes.iter().flat_map(|process| &process.named_paths);
        let named = named.filter(|path| {
            path.starts_with("/etc") && !path.starts_with("/etc/ssl") && path.is_file()
        });
        let named = named.map(|path| below_root(path).unwrap_or_else(|| path.clone()));
        by_name.chain(named).filter(|path| path.exists()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_of_the_application_is_proposed() {
        let evidence = Evidence { processes: &[], names: [].into(), uids: [].into() };
        assert_eq!(
            evidence.directory_of("/srv/wiki/data/a.db".as_ref()),
            Some("/srv/wiki/data".into())
        );
        for (own, written) in [
            ("/home/ada/.local/state/syncthing", "index/000001.ldb"),
            ("/home/ada/.config/wiki", "data/a.db"),
            ("/root/.node-red", "context/flows.json"),
            ("/home/ada/wiki/data", "a.db"),
        ] {
            assert_eq!(evidence.directory_of(&Path::new(own).join(written)), Some(own.into()));
        }
        for shared in [
            "/srv/a.db",
            "/home/ada/a.db",
            "/root/a.db",
            "/var/lib/a.db",
            "/etc/a.db",
            "/usr/share/wiki/a.db",
        ] {
            assert_eq!(evidence.directory_of(shared.as_ref()), None, "{shared}");
        }
    }
}
