//! Finds the directories of this machine in which a service or a command keeps files, or could, and that a failover
//! would leave behind.
//!
//! The user has to decide about each such directory: `--replicate` makes it a *place*, which is kept on the replicated
//! mount, and `--local` leaves it on each machine. A directory without a decision is *undecided*.
//!
//! `litefs-py app add` calls [`Survey::search_machine`] to ask for those decisions. From then on, a sandbox keeps the
//! application from writing most other paths. The process that supervises it calls [`Survey::left_behind`], which
//! looks only at the few undecided directories that it can still write.
//!
//! [`Survey::search`] finds the candidates in two ways, and [`contents`] judges each by its files:
//!
//! - For users other than root, [`writable`] walks the file system for directories that they can write.
//! - Root can write everywhere, so that test says nothing about it. [`named`] takes the directories that its processes
//!   name instead.
//!
//! All functions here block the calling thread.

mod contents;
mod identity;
mod named;
#[cfg(test)]
mod tests;
mod writable;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::accounts::User;
use super::observation::Process;
use super::payload::Payload;
use super::places::is_machine_specific;
use super::settings::Settings;
use super::usual_paths::ASIDE_SUFFIX;
use litefs_py_base::accounts::{Accounts, FIRST_HUMAN_UID};
use litefs_py_base::procfs::mounts;

pub use identity::{Identity, SEARCH, WRITE};

/// Every application can write to these scratch directories. Unlike those in `/tmp`, their files outlast a boot
/// (`file-hierarchy(7)`), so some programs keep data there.
const PERSISTENT_SCRATCH: [&str; 2] = ["/var/cache", "/var/tmp"];

/// The result of a survey: the paths that are neither replicated nor local.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Undecided {
    /// The directories and single files with the application's data. None is inside another one.
    pub with_data: BTreeSet<PathBuf>,
    /// The directories that the application can write, but where it has no file yet.
    pub empty: BTreeSet<PathBuf>,
    /// The directories of which a failover needs nothing: they hold only backup files, or only the installed program.
    pub unneeded: BTreeSet<PathBuf>,
}

/// One search of the machine's directories, for the data of one application. The submodules add methods to it.
pub struct Survey<'a> {
    /// The application's running processes.
    processes: &'a [Process],
    /// The application's users and groups.
    identity: Identity,
    /// What needs no decision, and is not searched: the mount, the places, the `--local` paths, the caches that the units
    /// declare, and other FUSE mounts and automounts.
    skipped: Vec<PathBuf>,
    /// The places that follow from the units' settings, such as `StateDirectory`. [`contents`] never offers a directory
    /// that contains one, because the answer `--local` would cover the place too.
    derived_places: Vec<PathBuf>,
    /// The home directories of the application's users, except system users. Many programs keep files in such a home.
    homes: Vec<PathBuf>,
    /// When the oldest process was started. [`contents`] looks for files that have changed since.
    started: SystemTime,
}

/// Whether the path is in one of [`PERSISTENT_SCRATCH`].
fn is_persistent_scratch(path: &Path) -> bool {
    PERSISTENT_SCRATCH.iter().any(|top| path.starts_with(top))
}

/// The entries of a directory. It follows no link, and what cannot be read counts as empty.
fn entries(directory: &Path) -> impl Iterator<Item = (PathBuf, fs::FileType)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), entry.file_type().ok()?)))
}

impl<'a> Survey<'a> {
    /// Prepares a survey. `users` are those that the units or the options name, and `caches` the directories that the
    /// units declare as caches.
    pub fn new(
        settings: &Settings,
        payload: &Payload,
        processes: &'a [Process],
        users: &[User],
        caches: &[PathBuf],
    ) -> Self {
        // A place's `usual_path` is where the application expects it.
        let places = payload.places.iter().filter_map(|place| place.usual_path.as_ref());
        let decided = places.chain(&payload.local_paths).chain(caches).chain([&settings.mount]);
        let mut skipped: Vec<_> = decided.cloned().collect();
        // A FUSE mount may be stuck, and a look at an automount would mount it. So neither is touched, unless it is `/`.
        let risky_mounts: Vec<_> = mounts()
            .unwrap_or_default()
            .into_iter()
            .filter(|mount| mount.kind.starts_with("fuse.") || mount.kind == "autofs")
            .map(|mount| mount.point)
            .filter(|point| point.parent().is_some())
            .collect();
        // The search follows no link, so it meets each skipped path under its canonical name.
        let is_safe = |path: &&PathBuf| !risky_mounts.iter().any(|point| path.starts_with(point));
        let canonical: Vec<_> =
            skipped.iter().filter(is_safe).filter_map(|path| path.canonicalize().ok()).collect();
        skipped.extend(canonical.into_iter().chain(risky_mounts));
        Self::skipping(processes, users, skipped)
    }

    /// Prepares a survey that leaves out the `skipped` paths.
    fn skipping(processes: &'a [Process], users: &[User], skipped: Vec<PathBuf>) -> Self {
        let identity = Identity::new(processes, users);
        let accounts = Accounts::users();
        // The persons among the users. `translatable` finds an account, except for nobody and systemd's dynamic users.
        let persons = identity
            .non_root_uids
            .range(FIRST_HUMAN_UID..)
            .filter_map(|uid| accounts.translatable(*uid));
        let started = processes.iter().filter_map(|process| process.started).min();
        Self {
            processes,
            homes: persons.map(|person| person.home.clone()).collect(),
            identity,
            skipped,
            derived_places: Vec::new(),
            started: started.unwrap_or_else(SystemTime::now),
        }
    }

    /// Looks at the whole machine. `hints` are the directories that are named after the application, such as
    /// `/var/lib/gitea`.
    pub fn search_machine(mut self, derived_places: Vec<PathBuf>, hints: &[PathBuf]) -> Undecided {
        self.derived_places = derived_places;
        self.search(&[Path::new("/")], hints)
    }

    /// The undecided paths in which the running application has data, which a failover would leave behind. It looks in
    /// [`PERSISTENT_SCRATCH`], and in `watched`: the writable directories that `app add` has found empty.
    pub fn left_behind(&self, watched: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let mut paths = self.search(&PERSISTENT_SCRATCH.map(Path::new), &[]).with_data;
        let has_got_files = |path: &&PathBuf| {
            self.needs_decision(path)
                && path.metadata().is_ok_and(|metadata| self.is_nonempty(path, &metadata))
        };
        paths.extend(watched.iter().filter(has_got_files).cloned());
        outermost(paths)
    }

    /// Searches at and below `tops`. The `hints` there are candidates whether the application can write them or not.
    fn search(&self, tops: &[&Path], hints: &[PathBuf]) -> Undecided {
        let mut undecided = Undecided::default();
        if !self.identity.non_root_uids.is_empty() {
            for top in tops {
                self.visit(top, 0, &mut undecided);
            }
        }
        self.add_named_directories(tops, hints, &mut undecided);
        undecided.with_data = outermost(undecided.with_data);
        undecided
    }

    /// Whether the user would have to decide about this path. It goes by the name alone, and so touches no mount.
    fn needs_decision(&self, path: &Path) -> bool {
        let is_temporary_or_log = is_machine_specific(path) && !is_persistent_scratch(path);
        !is_temporary_or_log
            && !self.skipped.iter().any(|top| path.starts_with(top))
            // litefs-py keeps the old copy of a replicated directory under such a name.
            && !path.to_string_lossy().contains(ASIDE_SUFFIX)
    }

    /// Whether neither the machine nor the application's own sandbox has mounted the path read-only.
    fn is_mounted_writable(&self, path: &Path) -> bool {
        // `/proc/PID/root` leads into the mount namespace of a process. The empty prefix gives this process's own view.
        let is_writable = |root: &str| {
            let mut seen = std::ffi::OsString::from(root);
            seen.push(path);
            statvfs(seen.as_os_str()).is_ok_and(|it| !it.f_flag.contains(StatVfsMountFlags::RDONLY))
        };
        if self.processes.is_empty() {
            return is_writable("");
        }
        self.processes.iter().any(|process| is_writable(&format!("/proc/{}/root", process.pid)))
    }
}

/// Keeps the paths that are not inside another one.
pub fn outermost(paths: BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut paths = Vec::from_iter(paths);
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    paths.into_iter().collect()
}
