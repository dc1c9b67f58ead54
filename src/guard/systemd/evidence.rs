//! Guesses where running systemd units keep their data and their configuration, from what their processes do.
//!
//! Many units declare no `StateDirectory`. So `litefs-py app add` collects [`Evidence`], and proposes the directories
//! to replicate: those with files that the processes are writing, and those that belong to the application's user. It
//! never proposes a directory that other programs share, such as a whole home or `/var/lib`.
//!
//! [`Evidence::propose`], near the end of the file, is the entry point. It works in three steps:
//!
//! 1. It collects paths from the four sources in the table below.
//! 2. [`Evidence::directory_of`] widens each path to the application's whole directory, and drops it if that directory
//!    is shared. For example, an open `/var/lib/wiki/db/pages.db` leads to `/var/lib/wiki`.
//! 3. It leaves out what the user has decided already, and what is on the replicated mount.
//!
//! | Source | Finds | In `/var/cache` |
//! |---|---|---|
//! | `written` | Files that are open for writing | Only SQLite databases |
//! | `owned_and_named_after_units` | Directories such as `/var/lib/wiki` for `wiki.service` | Nothing |
//! | `owned_by_package_user` | Directories of a user that exists only for the application | Nothing |
//! | `working_directories` | Writable working directories such as `/var/lib/wiki` | As elsewhere |
//!
//! The last three are only likely to have data, and [`Evidence::likely_data_directories`] joins them. `/var/cache` is
//! *machine-specific*, like devices, logs and temporary files, and so is replicated only in the two cases shown.
//!
//! [`Evidence::configuration_paths`] is a separate search, for the application's configuration in `/etc`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::gaps::is_database;
use crate::observation::Process;
use crate::places::{Choices, is_machine_specific, is_runtime_file, is_system_directory};
use crate::survey::{Identity, WRITE};
use crate::usual_paths::{ASIDE_SUFFIX, PRIVATE_STATE};
use litefs_py_base::accounts::{Accounts, FIRST_HUMAN_UID, PACKAGE_ACCOUNT_NUMBERS};

/// The directories in which each subdirectory belongs to one application (`file-hierarchy(7)`). The list says where an
/// application's directory begins, and not whether it has data, so it includes `/var/cache` and `/etc`.
///
/// The first match is used, so a root comes before the one that contains it. [`PRIVATE_STATE`] is `/var/lib/private`.
const DATA_ROOTS: [&str; 6] =
    [PRIVATE_STATE, "/var/lib", "/var/spool", "/var/cache/private", "/var/cache", "/etc"];

/// Where in a home a program keeps its data. The program's name follows the prefix (XDG Base Directory Specification).
const IN_HOME: [&str; 4] = [".", ".local/share/", ".local/state/", ".config/"];

/// What is known about the running units of one application.
pub struct Evidence<'a> {
    /// The processes of all units.
    pub processes: &'a [Process],
    /// The names of the units, without instances and suffixes: `postgresql` for `postgresql@15-main.service`.
    pub names: BTreeSet<String>,
    /// The users of the processes, and those that the units name.
    pub uids: BTreeSet<u32>,
}

/// The directory right below one of the [`DATA_ROOTS`] that contains this path, such as `/var/lib/wiki` for
/// `/var/lib/wiki/db/a`.
fn below_data_root(path: &Path) -> Option<PathBuf> {
    let root = DATA_ROOTS.iter().find(|root| path.starts_with(root))?;
    let directory = Path::new(root).join(path.strip_prefix(root).ok()?.iter().next()?);
    directory.is_dir().then_some(directory)
}

fn is_home(path: &Path) -> bool {
    path == Path::new("/root") || path.parent() == Some(Path::new("/home"))
}

/// The directory of one program in a home that contains this path, such as `~/.config/wiki`. All of it matters, because
/// the program's keys and settings are beside what it is writing.
fn within_home(path: &Path) -> Option<PathBuf> {
    let home = path.ancestors().find(|ancestor| is_home(ancestor))?;
    let relative = path.strip_prefix(home).ok()?.to_str()?;
    // The prefix "." matches whenever a longer one does, so the search goes backwards.
    let prefix = IN_HOME.iter().rfind(|prefix| relative.starts_with(**prefix))?;
    let (name, _) = relative[prefix.len()..].split_once('/')?;
    // `~/.cache` and the like are not the directory of one program.
    let is_shared = *prefix == "." && ["local", "config", "cache", "var"].contains(&name);
    (!is_shared).then(|| home.join(format!("{prefix}{name}")))
}

impl Evidence<'_> {
    /// Whether the path is a directory of one of the application's users.
    fn owns(&self, path: &Path) -> bool {
        path.metadata()
            .is_ok_and(|metadata| metadata.is_dir() && self.uids.contains(&metadata.uid()))
    }

    /// Whether the directory, or one right in it, belongs to one of the application's users.
    fn owns_something_in(&self, directory: &Path) -> bool {
        let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
        self.owns(directory) || entries.any(|entry| self.owns(&entry.path()))
    }

    /// Whether a directory has the executable of a process. If that were replicated, an upgrade of it would not reach the
    /// machines that are not running the application.
    fn has_program(&self, directory: &Path) -> bool {
        self.processes.iter().any(|process| process.program.starts_with(directory))
    }

    /// Goes up from the path's directory while the directories belong to a system user (uid 1 to 999) of the application,
    /// and do not have its executable.
    fn outermost_of_system_user(&self, path: &Path) -> Option<PathBuf> {
        let innermost = if path.is_dir() { path } else { path.parent()? };
        let is_private = |ancestor: &&Path| {
            self.owns(ancestor)
                && ancestor
                    .metadata()
                    .is_ok_and(|metadata| (1..FIRST_HUMAN_UID).contains(&metadata.uid()))
                && !self.has_program(ancestor)
        };
        Some(innermost.ancestors().take_while(is_private).last().unwrap_or(innermost).to_owned())
    }

    /// The directory to replicate for a path with data. Returns `None` if other programs share that directory.
    ///
    /// The first rule that applies gives the directory: the one right below a data root, the program's own in a home,
    /// or the outermost one that the application's system user owns. Without such a user, it is the path's directory.
    fn directory_of(&self, path: &Path) -> Option<PathBuf> {
        let directory = if let Some(directory) = below_data_root(path) {
            directory
        } else if let Some(directory) = within_home(path)
            && !self.has_program(&directory)
        {
            directory
        } else {
            self.outermost_of_system_user(path)?
        };
        // The leading `/` is a component too, so `/srv` has two.
        let is_top_level = directory.iter().count() < 3;
        let is_shared = is_home(&directory)
            || is_system_directory(&directory)
            || is_top_level
            || directory.starts_with("/usr");
        (!is_shared).then_some(directory)
    }

    /// The files with data that the processes have open for writing. Logs, PID files, temporary files and caches do not
    /// count, except for an SQLite database in `/var/cache`.
    pub fn written(&self) -> BTreeSet<&PathBuf> {
        let is_data = |path: &&PathBuf| {
            let is_cached_database = path.starts_with("/var/cache") && is_database(path);
            path.is_file()
                && !is_runtime_file(path)
                && (is_cached_database || !is_machine_specific(path))
        };
        self.processes.iter().flat_map(|process| &process.written).filter(is_data).collect()
    }

    /// The directories that the application seems to write at other times, because it owns them or works in them.
    fn likely_data_directories(&self) -> Vec<PathBuf> {
        let users = Accounts::users();
        // `translatable` leaves out root, nobody and systemd's dynamic users.
        let accounts: Vec<_> =
            self.uids.iter().filter_map(|uid| users.translatable(*uid)).collect();
        let homes: Vec<&Path> = accounts.iter().map(|account| account.home.as_path()).collect();
        let mut directories = self.owned_and_named_after_units(&homes);
        for uid in accounts.iter().map(|account| account.number) {
            if PACKAGE_ACCOUNT_NUMBERS.contains(&uid) {
                directories.extend(self.owned_by_package_user(uid));
            }
        }
        // Logs, caches and temporary files are not replicated. The working directories are added after this filter,
        // because they count even in `/var/cache`.
        directories.retain(|path| !is_machine_specific(path));
        directories.extend(self.working_directories());
        directories
    }

    /// The application's directories that are named after a unit, in `/var/lib` and in the `homes` of its users.
    fn owned_and_named_after_units(&self, homes: &[&Path]) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for name in &self.names {
            directories.push(Path::new("/var/lib").join(name));
            directories.extend(
                homes
                    .iter()
                    .flat_map(|home| IN_HOME.map(|prefix| home.join(format!("{prefix}{name}")))),
            );
        }
        directories.retain(|path| !path.is_symlink() && self.owns_something_in(path));
        directories
    }

    /// A user that a package has created (uid 100 to 999), unlike `www-data`, serves one application. So each directory of
    /// that user counts, whatever its name, if it is in `/var/lib`, or in the arguments or variables of a process.
    fn owned_by_package_user(&self, uid: u32) -> Vec<PathBuf> {
        // The suffix marks the old copy that litefs-py keeps of a directory which is replicated already.
        let belongs_to_account = |path: &PathBuf| {
            path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == uid)
                && !path.to_string_lossy().contains(ASIDE_SUFFIX)
        };
        let in_var_lib =
            fs::read_dir("/var/lib").into_iter().flatten().flatten().map(|entry| entry.path());
        let mut directories: Vec<_> = in_var_lib.filter(belongs_to_account).collect();
        let named_by_processes = self
            .processes
            .iter()
            .flat_map(|process| process.named_paths.iter().chain([&process.working_directory]));
        directories.extend(
            named_by_processes
                .filter(|path| !path.starts_with("/etc"))
                .filter(|path| belongs_to_account(path))
                .cloned(),
        );
        directories
    }

    /// The working directories that their processes can write, and that are right below one of the [`DATA_ROOTS`] other
    /// than `/etc`. Such a directory is taken to have data, even in `/var/cache`.
    fn working_directories(&self) -> impl Iterator<Item = PathBuf> {
        let can_write = |process: &&Process| {
            let directory = &process.working_directory;
            // The user and the groups of this process alone.
            let identity = Identity::new(std::slice::from_ref(process), &[]);
            directory
                .metadata()
                .is_ok_and(|metadata| identity.may_as_owner_or_group(directory, &metadata, WRITE))
        };
        let directories = self
            .processes
            .iter()
            .filter(can_write)
            .map(|process| process.working_directory.clone());
        directories.filter(|directory| {
            !directory.starts_with("/etc")
                && below_data_root(directory).is_some_and(|outermost| outermost == *directory)
        })
    }

    /// The directories below the data roots that have the names of the units, whether they exist or not. They are hints
    /// for the wider search for data that a failover would leave behind, and [`Self::propose`] does not use them.
    pub fn named_directories(&self) -> Vec<PathBuf> {
        let roots = DATA_ROOTS.iter().map(Path::new);
        roots.flat_map(|root| self.names.iter().map(|name| root.join(name))).collect()
    }

    /// The directories to replicate, beyond those for which the user has given `--replicate` or `--local` (`choices`).
    pub fn propose(&self, choices: &Choices, mount: &Path) -> BTreeSet<PathBuf> {
        let is_undecided = |path: &Path| {
            !choices.is_local(path) && !choices.is_replicated(path) && !path.starts_with(mount)
        };
        let written = self.written().into_iter().filter(|path| is_undecided(path));
        let mut proposed: BTreeSet<_> =
            written.filter_map(|path| self.directory_of(path)).collect();
        // A directory such as `/var/lib/postgresql` may hold several instances of a server. If the user has decided about
        // a part of it, the whole is not proposed merely because of its owner.
        let has_no_decided_part = |directory: &PathBuf| {
            !choices
                .replicate
                .iter()
                .chain(&choices.local)
                .any(|chosen| chosen.starts_with(directory))
        };
        let owned =
            self.likely_data_directories().into_iter().filter_map(|path| self.directory_of(&path));
        proposed.extend(owned.filter(|path| is_undecided(path) && has_no_decided_part(path)));
        proposed
    }

    /// The files and directories in `/etc` that seem to be the application's configuration. `data` has its replicated
    /// directories, whose names often recur there.
    pub fn configuration_paths(&self, data: &[PathBuf]) -> BTreeSet<PathBuf> {
        // `/etc/NAME` and `/etc/default/NAME`, for the name of each unit and each replicated directory.
        let names = self
            .names
            .iter()
            .map(std::ffi::OsStr::new)
            .chain(data.iter().filter_map(|path| path.file_name()));
        let by_name =
            names.flat_map(|name| ["/etc", "/etc/default"].map(|root| Path::new(root).join(name)));
        // The files in `/etc` that the processes name in their arguments or environment, each widened to its directory
        // right below `/etc` if it has one.
        let named_paths = self.processes.iter().flat_map(|process| &process.named_paths);
        let named_files = named_paths.filter(|path| {
            path.starts_with("/etc") && !path.starts_with("/etc/ssl") && path.is_file()
        });
        let by_process =
            named_files.map(|path| below_data_root(path).unwrap_or_else(|| path.clone()));
        by_name.chain(by_process).filter(|path| path.exists()).collect()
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
