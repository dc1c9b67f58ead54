//! Rule 167: finds the directories of this machine in which a service or a command keeps something, or could.
//!
//! For a user other than root, those are the directories that its [`identity`] can write. Root can write everywhere, so
//! there the evidence is what the processes name. `app add` surveys the whole machine, and the guard then watches the few
//! directories that the instance can still write. All calls block.

pub(crate) mod identity;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{StatVfsMountFlags, statvfs};

use super::accounts::User;
use super::gaps::is_database;
use super::observation::Process;
use super::payload::Payload;
use super::places::{belongs_to_the_machine, is_of_a_run, is_of_the_system};
use super::settings::Settings;
use super::usual_paths::ASIDE_SUFFIX;
use identity::{Identity, SEARCH, WRITE};
use litefs_py_base::accounts::{Accounts, FIRST_PERSON};
use litefs_py_base::procfs::mounts;

/// Each instance can write to these, and their files outlast a boot (`file-hierarchy(7)`). So programs keep data there.
const LASTING: [&str; 2] = ["/var/cache", "/var/tmp"];

/// Other units of a package keep copies of the data here, under the same user, as PostgreSQL's `pg_dump@.service` does.
const BACKUPS: &str = "/var/backups";

/// How far below its top the search goes for directories that the users can write. It reads all that is in those.
const DEPTH_MAX: usize = 8;

/// What is written to a program's directory within this time of its creation is taken for a part of the program.
const INSTALLATION_TIME: Duration = Duration::from_mins(10);

/// The directories that are neither replicated nor local. No path with data is inside another one.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Undecided {
    pub with_data: BTreeSet<PathBuf>,
    /// The application has no file there yet.
    pub empty: BTreeSet<PathBuf>,
    /// A failover needs nothing of them: they have backups, or its program and nothing newer.
    pub unneeded: BTreeSet<PathBuf>,
}

pub struct Survey<'a> {
    processes: &'a [Process],
    identity: Identity,
    /// What needs no decision: the mount, the places, the local paths, the declared caches and other mounts of FUSE.
    settled: Vec<PathBuf>,
    /// The places that were derived. `--local` for a directory above one would take it off the mount.
    derived: Vec<PathBuf>,
    /// The homes of persons, which have the files of many programs.
    homes: Vec<PathBuf>,
    /// When the oldest process was started.
    started: SystemTime,
}

/// Whether the machine empties it at a boot, or keeps its logs there.
fn is_transient(path: &Path) -> bool {
    belongs_to_the_machine(path) && !is_lasting(path)
}

fn is_lasting(path: &Path) -> bool {
    LASTING.iter().any(|top| path.starts_with(top))
}

/// It follows no link, and what cannot be read counts as empty.
fn entries(directory: &Path) -> impl Iterator<Item = (PathBuf, fs::FileType)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), entry.file_type().ok()?)))
}

fn is_changed_after(found: &Metadata, time: SystemTime) -> bool {
    found.modified().is_ok_and(|changed| changed > time)
}

impl<'a> Survey<'a> {
    /// `users` are those that the units or the options name, and `caches` the directories that the units call so.
    pub fn new(
        settings: &Settings,
        payload: &Payload,
        processes: &'a [Process],
        users: &[User],
        caches: &[PathBuf],
    ) -> Self {
        let places = payload.places.iter().filter_map(|place| place.original.as_ref());
        let named = places.chain(&payload.accepted).chain(caches).chain([&settings.mount]);
        let mut settled: Vec<_> = named.cloned().collect();
        // A mount of FUSE may be stuck, and a look at an automount would mount it.
        let others = mounts().unwrap_or_default().into_iter();
        let others = others.filter(|it| it.kind.starts_with("fuse.") || it.kind == "autofs");
        let others: Vec<_> = others.map(|it| it.point).filter(|it| it.parent().is_some()).collect();
        let is_safe = |path: &&PathBuf| !others.iter().any(|other| path.starts_with(other));
        let real: Vec<_> =
            settled.iter().filter(is_safe).filter_map(|it| it.canonicalize().ok()).collect();
        settled.extend(real.into_iter().chain(others));
        Self::within(processes, users, settled)
    }

    fn within(processes: &'a [Process], users: &[User], settled: Vec<PathBuf>) -> Self {
        let identity = Identity::of(processes, users);
        let accounts = Accounts::users();
        let persons = identity.uids.range(FIRST_PERSON..).filter_map(|uid| accounts.numbered(*uid));
        let started = processes.iter().filter_map(|process| process.started).min();
        Self {
            processes,
            homes: persons.map(|person| person.home.clone()).collect(),
            identity,
            settled,
            derived: Vec::new(),
            started: started.unwrap_or_else(SystemTime::now),
        }
    }

    /// Looks at the whole machine. `derived` are the places that the user has not named, and `hints` the directories that
    /// the application's names suggest.
    pub fn of_machine(mut self, derived: Vec<PathBuf>, hints: &[PathBuf]) -> Undecided {
        self.derived = derived;
        self.search(&[Path::new("/")], hints, &|_| true)
    }

    /// The paths with data that a running instance can still write. `watched` are those that its plan has found empty.
    pub fn left_behind(&self, watched: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let mut paths = self.search(&LASTING.map(Path::new), &[], &is_lasting).with_data;
        let has_data = |path: &&PathBuf| {
            self.is_open(path) && path.metadata().is_ok_and(|found| self.has_data(path, &found))
        };
        paths.extend(watched.iter().filter(has_data).cloned());
        outermost(paths)
    }

    /// Of the directories that root's processes name, it takes only those that are `is_wanted`.
    fn search(
        &self,
        tops: &[&Path],
        hints: &[PathBuf],
        is_wanted: &dyn Fn(&Path) -> bool,
    ) -> Undecided {
        let mut undecided = Undecided::default();
        if !self.identity.uids.is_empty() {
            for top in tops {
                self.visit(top, 0, &mut undecided);
            }
        }
        let named = self.named_by_root().chain(hints.iter().map(PathBuf::as_path));
        // The first test goes by the name, so that it asks no mount.
        let real = named.filter(|it| self.is_open(it)).filter_map(|it| it.canonicalize().ok());
        for directory in real.collect::<BTreeSet<_>>() {
            let is_shared = is_of_the_system(&directory)
                || directory.iter().count() < 3
                || directory.parent() == Some(Path::new("/home"))
                || LASTING.iter().any(|top| Path::new(top) == directory)
                || ["/etc", "/usr", "/nix"].iter().any(|top| directory.starts_with(top));
            if !is_shared
                && is_wanted(&directory)
                && self.is_open(&directory)
                && let Some(found) = directory.metadata().ok().filter(Metadata::is_dir)
                // A directory with the application's name may have data that others write, such as the songs of a media server.
                && (hints.contains(&directory) || self.is_mounted_writable(&directory))
            {
                self.judge(&directory, &found, &mut undecided);
            }
        }
        undecided.with_data = outermost(undecided.with_data);
        undecided
    }

    /// The working directories of root's processes, those in their arguments and variables, and the lasting ones in which
    /// they are writing.
    fn named_by_root(&self) -> impl Iterator<Item = &Path> {
        self.processes.iter().filter(|process| process.uid == 0).flat_map(|process| {
            let written = process.written.iter().filter(|it| is_lasting(it) && !is_of_a_run(it));
            let named = process.named_paths.iter().chain([&process.working_directory]);
            named.map(PathBuf::as_path).chain(written.filter_map(|file| file.parent()))
        })
    }

    fn is_open(&self, path: &Path) -> bool {
        !is_transient(path)
            && !self.settled.iter().any(|settled| path.starts_with(settled))
            && !path.to_string_lossy().contains(ASIDE_SUFFIX)
    }

    /// Whether neither the machine nor the application's own sandbox has made it read-only.
    fn is_mounted_writable(&self, path: &Path) -> bool {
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

    fn visit(&self, directory: &Path, depth: usize, undecided: &mut Undecided) {
        if depth > DEPTH_MAX || !self.is_open(directory) {
            return;
        }
        let Ok(found) = directory.symlink_metadata() else { return };
        if !self.identity.can(directory, &found, SEARCH) {
            return;
        }
        let is_home = self.homes.iter().any(|home| home == directory);
        if is_home && self.works_in(directory) {
            undecided.with_data.insert(directory.to_owned());
            return;
        }
        if LASTING.iter().any(|top| Path::new(top) == directory) || is_home {
            let is_kept = |file: &Path, found: &Metadata| {
                self.identity.owns(found) && (!is_home || is_database(file))
            };
            undecided.with_data.extend(self.files_in(directory, &is_kept));
        } else if self.identity.can(directory, &found, WRITE) && self.is_mounted_writable(directory)
        {
            let is_own = self.identity.is_granted(directory, &found, WRITE);
            if self.judge(directory, &found, undecided) && is_own {
                return;
            }
        }
        for (inner, _) in entries(directory).filter(|(_, kind)| kind.is_dir()) {
            self.visit(&inner, depth + 1, undecided);
        }
    }

    /// Whether a home is the working directory of a process, and has a visible file that has changed since the start.
    fn works_in(&self, home: &Path) -> bool {
        let is_recent = |file: &Path, found: &Metadata| {
            let is_hidden =
                file.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
            !is_hidden && self.identity.owns(found) && is_changed_after(found, self.started)
        };
        self.processes.iter().any(|process| process.working_directory == home)
            && !self.files_in(home, &is_recent).is_empty()
    }

    /// Adds a writable directory to the findings. Returns false if the directories in it have to be judged by themselves.
    fn judge(&self, directory: &Path, found: &Metadata, undecided: &mut Undecided) -> bool {
        let is_recent = |_: &Path, file: &Metadata| {
            self.identity.owns(file) && is_changed_after(file, self.started)
        };
        let is_hidden_in_home = self.homes.iter().any(|home| {
            directory.strip_prefix(home).is_ok_and(|it| it.to_string_lossy().starts_with('.'))
        });
        if self.derived.iter().any(|place| place.starts_with(directory)) {
            let is_kept =
                |file: &Path, found: &Metadata| !is_hidden_in_home || is_recent(file, found);
            undecided.with_data.extend(self.files_in(directory, &is_kept));
            return false;
        }
        if directory.starts_with("/etc") || is_hidden_in_home {
            // These are settings or the files of other programs, unless they have changed while it ran.
            if self.has_file(directory, &is_recent) {
                undecided.with_data.insert(directory.to_owned());
            }
        } else if !self.has_data(directory, found) {
            undecided.empty.insert(directory.to_owned());
        } else if directory.starts_with(BACKUPS) || self.is_installation(directory, found) {
            undecided.unneeded.insert(directory.to_owned());
        } else {
            undecided.with_data.insert(directory.to_owned());
        }
        true
    }

    /// In a directory that anybody can write, only the files of the application's own users count.
    fn has_data(&self, directory: &Path, found: &Metadata) -> bool {
        let is_public = found.mode() & WRITE != 0
            && !self.identity.owns(found)
            && !self.identity.uids.is_empty();
        self.has_file(directory, &|_, file| !is_public || self.identity.owns(file))
    }

    fn is_installation(&self, directory: &Path, found: &Metadata) -> bool {
        let mut programs =
            self.processes.iter().flat_map(|it| it.script.iter().chain([&it.program]));
        let Ok(created) = found.created() else { return false };
        let installed = self.started.min(created + INSTALLATION_TIME);
        programs.any(|program| program.starts_with(directory))
            && !self.has_file(directory, &|path, file| {
                is_changed_after(file, installed) || is_database(path)
            })
    }

    fn counts(&self, file: &Path, is_wanted: &dyn Fn(&Path, &Metadata) -> bool) -> bool {
        self.is_open(file)
            && !is_of_a_run(file)
            && file.symlink_metadata().is_ok_and(|found| found.is_file() && is_wanted(file, &found))
    }

    /// The files right in a directory that are `is_wanted`.
    fn files_in(
        &self,
        directory: &Path,
        is_wanted: &dyn Fn(&Path, &Metadata) -> bool,
    ) -> Vec<PathBuf> {
        entries(directory).map(|(path, _)| path).filter(|it| self.counts(it, is_wanted)).collect()
    }

    /// Python makes its compiled modules again where they are missing (PEP 3147).
    fn has_file(&self, directory: &Path, is_wanted: &dyn Fn(&Path, &Metadata) -> bool) -> bool {
        entries(directory).any(|(path, kind)| {
            if kind.is_dir() {
                self.is_open(&path)
                    && !path.ends_with("__pycache__")
                    && self.has_file(&path, is_wanted)
            } else {
                self.counts(&path, is_wanted)
            }
        })
    }
}

/// Keeps the paths that are not inside another one.
pub fn outermost(paths: BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut paths = Vec::from_iter(paths);
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    paths.into_iter().collect()
}
