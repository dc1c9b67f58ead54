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
//! A search has two parts. [`contents`] judges each directory that either finds, and the result is an [`Undecided`].
//!
//! 1. For users other than root, [`Survey::visit`] walks the file system for directories that they can write.
//! 2. Root can write everywhere, so that test says nothing about it. Its candidates are the directories that its
//!    processes name ([`Survey::named_by_root`]).
//!
//! All functions here block the calling thread.

mod contents;
mod identity;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::accounts::User;
use super::gaps::is_database;
use super::observation::Process;
use super::payload::Payload;
use super::places::{is_machine_specific, is_runtime_file, is_system_directory};
use super::settings::Settings;
use super::usual_paths::ASIDE_SUFFIX;
use litefs_py_base::accounts::{Accounts, FIRST_HUMAN_UID};
use litefs_py_base::procfs::mounts;

use contents::Verdict;
pub use identity::{Identity, SEARCH, WRITE};

/// Every application can write to these scratch directories. Unlike those in `/tmp`, their files outlast a boot
/// (`file-hierarchy(7)`), so some programs keep data there.
const PERSISTENT_SCRATCH: [&str; 2] = ["/var/cache", "/var/tmp"];

/// How many levels deep the search goes for writable directories. Within one that it finds, there is no limit.
const DEPTH_MAX: usize = 8;

/// The result of a survey: the paths that are neither replicated nor local.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Undecided {
    /// The directories and single files with the application's data. None is inside another one.
    pub with_data: BTreeSet<PathBuf>,
    /// The directories that the application can write, but where it has no file yet.
    pub empty: BTreeSet<PathBuf>,
    /// The directories of which a failover needs nothing: they have backups, or the program and nothing newer.
    pub unneeded: BTreeSet<PathBuf>,
}

impl Undecided {
    fn add(&mut self, directory: &Path, verdict: Verdict) {
        let set = match verdict {
            Verdict::ContainsPlace { data_files } => return self.with_data.extend(data_files),
            Verdict::Foreign => return,
            Verdict::Empty => &mut self.empty,
            Verdict::Unneeded => &mut self.unneeded,
            Verdict::Data => &mut self.with_data,
        };
        set.insert(directory.to_owned());
    }
}

/// One search of the machine's directories, for the data of one application.
pub struct Survey<'a> {
    /// The application's running processes.
    processes: &'a [Process],
    /// The application's users and groups.
    identity: Identity,
    /// What needs no decision, and is not searched: the mount, the places, the `--local` paths, the caches that the units
    /// declare, and other FUSE mounts and automounts.
    skipped: Vec<PathBuf>,
    /// The places that follow from the units' settings, such as `StateDirectory`, and that the user has not named. The user
    /// is never asked about a directory that contains such a place, because the answer `--local` would cover the place too.
    implicit_places: Vec<PathBuf>,
    /// The home directories of the application's users, except system users. Many programs keep files in such a home.
    homes: Vec<PathBuf>,
    /// When the oldest process was started.
    started: SystemTime,
}

/// Whether the machine empties the path at a boot, or keeps its logs there.
fn is_temporary_or_log(path: &Path) -> bool {
    is_machine_specific(path) && !is_persistent_scratch(path)
}

/// Whether the path is in one of [`PERSISTENT_SCRATCH`].
fn is_persistent_scratch(path: &Path) -> bool {
    PERSISTENT_SCRATCH.iter().any(|top| path.starts_with(top))
}

/// Whether a directory cannot belong to one application, as `/srv`, a whole home or anything in `/usr` cannot.
fn is_shared_by_programs(directory: &Path) -> bool {
    // The leading `/` is a component too, so `/srv` has two.
    let is_top_level = directory.iter().count() < 3;
    is_system_directory(directory)
        || is_top_level
        || directory.parent() == Some(Path::new("/home"))
        || PERSISTENT_SCRATCH.iter().any(|top| Path::new(top) == directory)
        || ["/etc", "/usr", "/nix"].iter().any(|top| directory.starts_with(top))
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
        // The usual paths of the places, the `--local` paths (`accepted`), the caches and the mount.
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
        let persons =
            identity.uids.range(FIRST_HUMAN_UID..).filter_map(|uid| accounts.translatable(*uid));
        let started = processes.iter().filter_map(|process| process.started).min();
        Self {
            processes,
            homes: persons.map(|person| person.home.clone()).collect(),
            identity,
            skipped,
            implicit_places: Vec::new(),
            started: started.unwrap_or_else(SystemTime::now),
        }
    }

    /// Looks at the whole machine. `hints` are the directories that are named after the application, such as
    /// `/var/lib/gitea`.
    pub fn search_machine(mut self, implicit_places: Vec<PathBuf>, hints: &[PathBuf]) -> Undecided {
        self.implicit_places = implicit_places;
        self.search(&[Path::new("/")], hints, &|_| true)
    }

    /// The undecided paths in which the running application has data, which a failover would leave behind. It looks in
    /// [`PERSISTENT_SCRATCH`], and in `watched`: the writable directories that `app add` has found empty.
    pub fn left_behind(&self, watched: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let mut paths =
            self.search(&PERSISTENT_SCRATCH.map(Path::new), &[], &is_persistent_scratch).with_data;
        let has_data = |path: &&PathBuf| {
            self.is_in_scope(path)
                && path.metadata().is_ok_and(|metadata| self.has_data(path, &metadata))
        };
        paths.extend(watched.iter().filter(has_data).cloned());
        outermost(paths)
    }

    /// Searches below `tops` for what the application's users can write. It also classifies the `hints` and the
    /// directories that root's processes name, but of these only the ones that pass `is_eligible`.
    fn search(
        &self,
        tops: &[&Path],
        hints: &[PathBuf],
        is_eligible: &dyn Fn(&Path) -> bool,
    ) -> Undecided {
        let mut undecided = Undecided::default();
        // Part 1: users other than root.
        if !self.identity.uids.is_empty() {
            for top in tops {
                self.visit(top, 0, &mut undecided);
            }
        }
        // Part 2: root, and the hints. `is_in_scope` goes by the name alone. It comes before `canonicalize`, so that no
        // stuck mount is touched, and again afterwards, because a link may lead into a skipped path.
        let candidates: BTreeSet<_> = self
            .named_by_root()
            .chain(hints.iter().map(PathBuf::as_path))
            .filter(|path| self.is_in_scope(path))
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        for directory in candidates {
            if !is_shared_by_programs(&directory)
                && is_eligible(&directory)
                && self.is_in_scope(&directory)
                && let Some(metadata) = directory.metadata().ok().filter(Metadata::is_dir)
                // A hinted directory counts even if the application cannot write it, because it may have data that
                // others write, such as the songs of a media server.
                && (hints.contains(&directory) || self.is_mounted_writable(&directory))
            {
                undecided.add(&directory, self.classify(&directory, &metadata));
            }
        }
        undecided.with_data = outermost(undecided.with_data);
        undecided
    }

    /// The working directories of root's processes, the paths in their arguments and variables, and the directories
    /// below [`PERSISTENT_SCRATCH`] in which they are writing.
    fn named_by_root(&self) -> impl Iterator<Item = &Path> {
        self.processes.iter().filter(|process| process.uid == 0).flat_map(|process| {
            let written = process
                .written
                .iter()
                .filter(|file| is_persistent_scratch(file) && !is_runtime_file(file));
            let named = process.named_paths.iter().chain([&process.working_directory]);
            named.map(PathBuf::as_path).chain(written.filter_map(|file| file.parent()))
        })
    }

    /// Whether the user would have to decide about this path. It goes by the name alone. A name with [`ASIDE_SUFFIX`] is
    /// that of the old copy which litefs-py keeps of a replicated directory.
    fn is_in_scope(&self, path: &Path) -> bool {
        !is_temporary_or_log(path)
            && !self.skipped.iter().any(|top| path.starts_with(top))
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

    /// Walks a directory and those below it, and adds those that the application's users can write to `undecided`.
    fn visit(&self, directory: &Path, depth: usize, undecided: &mut Undecided) {
        if depth > DEPTH_MAX || !self.is_in_scope(directory) {
            return;
        }
        let Ok(metadata) = directory.symlink_metadata() else { return };
        if !self.identity.may(directory, &metadata, SEARCH) {
            return;
        }
        let is_home = self.homes.iter().any(|home| home == directory);
        // An application that keeps its files right in a home needs that whole home.
        if is_home && self.keeps_files_in_home(directory) {
            undecided.with_data.insert(directory.to_owned());
            return;
        }
        if PERSISTENT_SCRATCH.iter().any(|top| Path::new(top) == directory) || is_home {
            // These directories are shared with other programs. So only the application's own files right in them count,
            // and in a home only its databases.
            let is_own_data = |file: &Path, metadata: &Metadata| {
                self.identity.owns(metadata) && (!is_home || is_database(file))
            };
            undecided.with_data.extend(self.files_in(directory, &is_own_data));
        } else if self.identity.may(directory, &metadata, WRITE)
            && self.is_mounted_writable(directory)
        {
            let has_own_right = self.identity.may_as_owner_or_group(directory, &metadata, WRITE);
            let verdict = self.classify(directory, &metadata);
            let covers_subdirectories = !matches!(verdict, Verdict::ContainsPlace { .. });
            undecided.add(directory, verdict);
            // If the application can write here only because anybody can, it may have its own directories further down.
            if covers_subdirectories && has_own_right {
                return;
            }
        }
        for (inner, _) in entries(directory).filter(|(_, kind)| kind.is_dir()) {
            self.visit(&inner, depth + 1, undecided);
        }
    }
}

/// Keeps the paths that are not inside another one.
pub fn outermost(paths: BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut paths = Vec::from_iter(paths);
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    paths.into_iter().collect()
}
