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
//! A search has two parts, and [`Survey::classify`] sorts what either finds into [`Undecided`]:
//!
//! 1. For users other than root, [`Survey::visit`] walks the file system for directories that they can write.
//! 2. Root can write everywhere, so that test says nothing about it. Its candidates are the directories that its
//!    processes name ([`Survey::named_by_root`]).
//!
//! All functions here block the calling thread.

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
use super::places::{belongs_to_the_machine, is_runtime_file, is_system_directory};
use super::settings::Settings;
use super::usual_paths::ASIDE_SUFFIX;
use litefs_py_base::accounts::{Accounts, FIRST_PERSON};
use litefs_py_base::procfs::mounts;

/// Every application can write to these scratch directories. Unlike those in `/tmp`, their files outlast a boot
/// (`file-hierarchy(7)`), so some programs keep data there.
const LASTING_SCRATCH: [&str; 2] = ["/var/cache", "/var/tmp"];

/// Other units of a package keep copies of the data here, under the same user, as PostgreSQL's `pg_dump@.service` does.
const BACKUPS: &str = "/var/backups";

/// How many levels deep the search goes for writable directories. Within one that it finds, there is no limit.
const DEPTH_MAX: usize = 8;

/// What is written to a program's directory within this time of its creation is taken for a part of the program.
const INSTALLATION_TIME: Duration = Duration::from_mins(10);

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
    derived: Vec<PathBuf>,
    /// The home directories of the application's users, except system users. Many programs keep files in such a home.
    homes: Vec<PathBuf>,
    /// When the oldest process was started.
    started: SystemTime,
}

/// Whether the machine empties the path at a boot, or keeps its logs there.
fn is_transient(path: &Path) -> bool {
    belongs_to_the_machine(path) && !is_lasting_scratch(path)
}

/// Whether the path is in one of [`LASTING_SCRATCH`].
fn is_lasting_scratch(path: &Path) -> bool {
    LASTING_SCRATCH.iter().any(|top| path.starts_with(top))
}

/// Whether a directory cannot belong to one application, as `/srv`, a whole home or anything in `/usr` cannot.
fn is_shared_by_programs(directory: &Path) -> bool {
    // The root is a component too, so `/srv` has two.
    let is_top_level = directory.iter().count() < 3;
    is_system_directory(directory)
        || is_top_level
        || directory.parent() == Some(Path::new("/home"))
        || LASTING_SCRATCH.iter().any(|top| Path::new(top) == directory)
        || ["/etc", "/usr", "/nix"].iter().any(|top| directory.starts_with(top))
}

/// The entries of a directory. It follows no link, and what cannot be read counts as empty.
fn entries(directory: &Path) -> impl Iterator<Item = (PathBuf, fs::FileType)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), entry.file_type().ok()?)))
}

fn is_changed_after(metadata: &Metadata, time: SystemTime) -> bool {
    metadata.modified().is_ok_and(|changed| changed > time)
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
        let places = payload.places.iter().filter_map(|place| place.original.as_ref());
        let decided = places.chain(&payload.accepted).chain(caches).chain([&settings.mount]);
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
        let persons = identity.uids.range(FIRST_PERSON..).filter_map(|uid| accounts.numbered(*uid));
        let started = processes.iter().filter_map(|process| process.started).min();
        Self {
            processes,
            homes: persons.map(|person| person.home.clone()).collect(),
            identity,
            skipped,
            derived: Vec::new(),
            started: started.unwrap_or_else(SystemTime::now),
        }
    }

    /// Looks at the whole machine. `derived` becomes the field of that name. `hints` are the directories that are named
    /// after the application, such as `/var/lib/gitea`.
    pub fn search_machine(mut self, derived: Vec<PathBuf>, hints: &[PathBuf]) -> Undecided {
        self.derived = derived;
        self.search(&[Path::new("/")], hints, &|_| true)
    }

    /// The undecided paths in which the running application has data, which a failover would leave behind. It looks in
    /// [`LASTING_SCRATCH`], and in `watched`: the writable directories that `app add` has found empty.
    pub fn left_behind(&self, watched: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let mut paths =
            self.search(&LASTING_SCRATCH.map(Path::new), &[], &is_lasting_scratch).with_data;
        let has_data = |path: &&PathBuf| {
            self.is_undecided(path)
                && path.metadata().is_ok_and(|metadata| self.has_data(path, &metadata))
        };
        paths.extend(watched.iter().filter(has_data).cloned());
        outermost(paths)
    }

    /// Searches below `tops` for what the application's users can write. It also classifies the `hints` and the
    /// directories that root's processes name, but of these only the ones that pass `is_wanted`.
    fn search(
        &self,
        tops: &[&Path],
        hints: &[PathBuf],
        is_wanted: &dyn Fn(&Path) -> bool,
    ) -> Undecided {
        let mut undecided = Undecided::default();
        // Part 1: users other than root.
        if !self.identity.uids.is_empty() {
            for top in tops {
                self.visit(top, 0, &mut undecided);
            }
        }
        // Part 2: root, and the hints. `is_undecided` goes by the name alone. It comes before `canonicalize`, so that no
        // stuck mount is touched, and again afterwards, because a link may lead into a skipped path.
        let candidates: BTreeSet<_> = self
            .named_by_root()
            .chain(hints.iter().map(PathBuf::as_path))
            .filter(|path| self.is_undecided(path))
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        for directory in candidates {
            if !is_shared_by_programs(&directory)
                && is_wanted(&directory)
                && self.is_undecided(&directory)
                && let Some(metadata) = directory.metadata().ok().filter(Metadata::is_dir)
                // A hinted directory counts even if the application cannot write it, because it may have data that
                // others write, such as the songs of a media server.
                && (hints.contains(&directory) || self.is_mounted_writable(&directory))
            {
                self.classify(&directory, &metadata, &mut undecided);
            }
        }
        undecided.with_data = outermost(undecided.with_data);
        undecided
    }

    /// The working directories of root's processes, the paths in their arguments and variables, and the directories
    /// below [`LASTING_SCRATCH`] in which they are writing.
    fn named_by_root(&self) -> impl Iterator<Item = &Path> {
        self.processes.iter().filter(|process| process.uid == 0).flat_map(|process| {
            let written = process
                .written
                .iter()
                .filter(|file| is_lasting_scratch(file) && !is_runtime_file(file));
            let named = process.named_paths.iter().chain([&process.working_directory]);
            named.map(PathBuf::as_path).chain(written.filter_map(|file| file.parent()))
        })
    }

    /// Whether the user would have to decide about this path. It goes by the name alone. A name with [`ASIDE_SUFFIX`] is
    /// that of the old copy which litefs-py keeps of a replicated directory.
    fn is_undecided(&self, path: &Path) -> bool {
        !is_transient(path)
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
        if depth > DEPTH_MAX || !self.is_undecided(directory) {
            return;
        }
        let Ok(metadata) = directory.symlink_metadata() else { return };
        if !self.identity.can(directory, &metadata, SEARCH) {
            return;
        }
        let is_home = self.homes.iter().any(|home| home == directory);
        // An application that keeps its files right in a home needs that whole home.
        if is_home && self.works_in(directory) {
            undecided.with_data.insert(directory.to_owned());
            return;
        }
        if LASTING_SCRATCH.iter().any(|top| Path::new(top) == directory) || is_home {
            // These directories are shared with other programs. So only the application's own files right in them count,
            // and in a home only its databases.
            let is_kept = |file: &Path, metadata: &Metadata| {
                self.identity.owns(metadata) && (!is_home || is_database(file))
            };
            undecided.with_data.extend(self.files_in(directory, &is_kept));
        } else if self.identity.can(directory, &metadata, WRITE)
            && self.is_mounted_writable(directory)
        {
            let is_own = self.identity.is_granted(directory, &metadata, WRITE);
            let covers_subdirectories = self.classify(directory, &metadata, undecided);
            // If the application can write here only because anybody can, it may have its own directories further down.
            if covers_subdirectories && is_own {
                return;
            }
        }
        for (inner, _) in entries(directory).filter(|(_, kind)| kind.is_dir()) {
            self.visit(&inner, depth + 1, undecided);
        }
    }

    /// Whether a home is the working directory of a process, and has a visible file of the application that has changed
    /// since the start.
    fn works_in(&self, home: &Path) -> bool {
        let is_recent = |file: &Path, metadata: &Metadata| {
            let is_hidden =
                file.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
            !is_hidden && self.identity.owns(metadata) && is_changed_after(metadata, self.started)
        };
        self.processes.iter().any(|process| process.working_directory == home)
            && !self.files_in(home, &is_recent).is_empty()
    }

    /// Adds a writable directory to the right set of `undecided`. Returns whether that covers its subdirectories too. It
    /// does not if a `derived` place is among them, so the caller has to classify them one by one.
    fn classify(&self, directory: &Path, metadata: &Metadata, undecided: &mut Undecided) -> bool {
        let is_recent = |_: &Path, file: &Metadata| {
            self.identity.owns(file) && is_changed_after(file, self.started)
        };
        // For example `~/.config` or `~/.local/share/app`.
        let is_hidden_in_home = self.homes.iter().any(|home| {
            directory.strip_prefix(home).is_ok_and(|it| it.to_string_lossy().starts_with('.'))
        });
        if self.derived.iter().any(|place| place.starts_with(directory)) {
            // The directory contains a place, so only the files right in it are added, and not the directory itself.
            let is_kept =
                |file: &Path, metadata: &Metadata| !is_hidden_in_home || is_recent(file, metadata);
            undecided.with_data.extend(self.files_in(directory, &is_kept));
            return false;
        }
        if directory.starts_with("/etc") || is_hidden_in_home {
            // The files here are settings or belong to other programs, unless the application has changed them since its start.
            if self.has_file(directory, &is_recent) {
                undecided.with_data.insert(directory.to_owned());
            }
        } else if !self.has_data(directory, metadata) {
            undecided.empty.insert(directory.to_owned());
        } else if directory.starts_with(BACKUPS) || self.is_installation(directory, metadata) {
            undecided.unneeded.insert(directory.to_owned());
        } else {
            undecided.with_data.insert(directory.to_owned());
        }
        true
    }

    /// Whether a directory has a file at any depth. If anybody can write there, only the files of the application's own
    /// users count.
    fn has_data(&self, directory: &Path, metadata: &Metadata) -> bool {
        // `WRITE`, not shifted, is the bit for "others".
        let is_public = metadata.mode() & WRITE != 0
            && !self.identity.owns(metadata)
            && !self.identity.uids.is_empty();
        self.has_file(directory, &|_, file| !is_public || self.identity.owns(file))
    }

    /// Whether a directory has the application's program, no database, and nothing that was written after the
    /// installation.
    fn is_installation(&self, directory: &Path, metadata: &Metadata) -> bool {
        let mut programs =
            self.processes.iter().flat_map(|it| it.script.iter().chain([&it.program]));
        let Ok(created) = metadata.created() else { return false };
        // The installation is taken to have ended when the application started, or `INSTALLATION_TIME` after the
        // directory was created, whichever came first.
        let installed = self.started.min(created + INSTALLATION_TIME);
        programs.any(|program| program.starts_with(directory))
            && !self.has_file(directory, &|path, file| {
                is_changed_after(file, installed) || is_database(path)
            })
    }

    /// Whether this is a regular file that needs a decision, is no log or PID file, and passes `is_wanted`.
    fn is_data_file(&self, file: &Path, is_wanted: &dyn Fn(&Path, &Metadata) -> bool) -> bool {
        self.is_undecided(file)
            && !is_runtime_file(file)
            && file
                .symlink_metadata()
                .is_ok_and(|metadata| metadata.is_file() && is_wanted(file, &metadata))
    }

    /// The files right in a directory that are `is_wanted`.
    fn files_in(
        &self,
        directory: &Path,
        is_wanted: &dyn Fn(&Path, &Metadata) -> bool,
    ) -> Vec<PathBuf> {
        let paths = entries(directory).map(|(path, _)| path);
        paths.filter(|path| self.is_data_file(path, is_wanted)).collect()
    }

    /// Whether there is a [data file](Self::is_data_file) at any depth. `__pycache__` is left out, because Python compiles
    /// its modules again where they are missing (PEP 3147).
    fn has_file(&self, directory: &Path, is_wanted: &dyn Fn(&Path, &Metadata) -> bool) -> bool {
        entries(directory).any(|(path, kind)| {
            if kind.is_dir() {
                self.is_undecided(&path)
                    && !path.ends_with("__pycache__")
                    && self.has_file(&path, is_wanted)
            } else {
                self.is_data_file(&path, is_wanted)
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

/// The permission bits for searching and for writing, in each of the three parts of a mode.
pub const SEARCH: u32 = 0o1;
pub const WRITE: u32 = 0o2;

/// The tags of the entries for a named user and a named group (`include/uapi/linux/posix_acl.h`).
const ACL_USER: u16 = 2;
const ACL_GROUP: u16 = 8;

/// The users and the groups of an application. Root is not among them, because what root owns or can write says nothing
/// about an application.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    pub uids: BTreeSet<u32>,
    gids: BTreeSet<u32>,
}

impl Identity {
    /// Collects the ids of the `processes`, and of the `users` that the application's units or options name.
    pub fn new(processes: &[Process], users: &[User]) -> Self {
        let running = processes.iter().map(|it| (it.uid, it.gid, &it.groups));
        let named = users.iter().map(|it| (it.uid, it.gid, &it.groups));
        let mut identity = Self::default();
        for (uid, gid, groups) in running.chain(named).filter(|(uid, ..)| *uid != 0) {
            identity.uids.insert(uid);
            identity.gids.extend(groups.iter().chain([&gid]).filter(|gid| **gid != 0));
        }
        identity
    }

    /// Whether one of its users owns the file.
    pub fn owns(&self, metadata: &Metadata) -> bool {
        self.uids.contains(&metadata.uid())
    }

    /// Whether one of its users has a `right` ([`SEARCH`] or [`WRITE`]) as the owner, through a group or through an access
    /// control list. The mode's bits for "others" do not count.
    pub fn is_granted(&self, path: &Path, metadata: &Metadata, right: u32) -> bool {
        // With an access control list, the bits of the group limit all named entries (`acl(5)`).
        let is_for_groups = (metadata.mode() >> 3) & right != 0;
        (self.owns(metadata) && (metadata.mode() >> 6) & right != 0)
            || (is_for_groups
                && (self.gids.contains(&metadata.gid()) || self.is_listed(path, right)))
    }

    /// Like [`Self::is_granted`], but the mode's bits for "others" count too.
    pub fn can(&self, path: &Path, metadata: &Metadata, right: u32) -> bool {
        metadata.mode() & right != 0 || self.is_granted(path, metadata, right)
    }

    /// Whether the file's access control list gives a right to one of its users or groups. The attribute has a version
    /// of 4 bytes, and then a tag, the rights and a number for each entry (`include/uapi/linux/posix_acl_xattr.h`).
    fn is_listed(&self, path: &Path, right: u32) -> bool {
        let mut list = [0; 1024];
        let len = rustix::fs::getxattr(path, "system.posix_acl_access", &mut list).unwrap_or(0);
        list.get(4..len).unwrap_or_default().as_chunks::<8>().0.iter().any(|entry| {
            let [tag_0, tag_1, rights, _, number @ ..] = *entry;
            let numbers = match u16::from_le_bytes([tag_0, tag_1]) {
                ACL_USER => &self.uids,
                ACL_GROUP => &self.gids,
                _ => return false,
            };
            u32::from(rights) & right != 0 && numbers.contains(&u32::from_le_bytes(number))
        })
    }
}
