//! The file system as a cloned command or service sees it.
//!
//! A *clone* is a copy of an application for tests, and runs beside its original with the same settings. So the paths
//! in those settings have to lead to the clone's data. [`View`] is the list of bind mounts that does this:
//!
//! - The replicated mount has only the clone's directory, under its own name and under the original's.
//! - Each path at which the original has replicated data shows the clone's.
//! - The directories for sockets, temporary files, logs and caches are private to the clone.
//!
//! All else is read-only, and unless the clone may connect outwards, it is a [sealed copy](super::sealed), in which no
//! Unix socket works. A command [enters](View::enter) the view in a mount namespace, and a service gets the binds in
//! its unit file.

use std::collections::BTreeMap;
use std::env::set_current_dir;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount_bind, mount_change, mount_remount,
    unmount,
};
use rustix::process::pivot_root;
use serde::{Deserialize, Serialize};

use super::Outbound;
use super::sealed::{SealedTree, read_only_flags};
use crate::places::Place;
use crate::settings::{Settings, Workload};
use crate::systemd::PERMITS;
use crate::tree::remove_directory;
use litefs_py_base::procfs::mounts;

const RUN: &str = "/run";

/// The directories that are private to a clone. Each has the number of levels of the machine's subdirectories that are
/// made in it, because programs expect theirs to be there.
const PRIVATE: [(&str, usize); 6] =
    [(RUN, 2), ("/tmp", 0), ("/var/tmp", 0), ("/dev/shm", 0), ("/var/log", 2), ("/var/cache", 2)];

/// The mounts below these stay writable.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// What a service needs of the machine's `/run` and `/dev`. A missing one is skipped.
const SHARED: [&str; 4] = [PERMITS, "/run/systemd/notify", "/run/systemd/journal", "/dev/pts"];

/// The bind mounts of one clone.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct View {
    /// The clone's private directories are below this one, at the paths that they replace.
    private: PathBuf,
    /// The source that is shown at each path. A path comes before those below it.
    binds: BTreeMap<PathBuf, PathBuf>,
    /// The mount point of the replicated file system.
    node_mount: PathBuf,
}

/// One entry of a [`View`].
pub struct BindMount<'a> {
    pub source: &'a Path,
    /// Where the clone sees the source.
    pub path: &'a Path,
    /// The mount is skipped if the source does not exist.
    pub may_be_missing: bool,
}

/// Makes empty directories with the owners and the modes of `original` and of those up to `levels` below it.
fn copy_skeleton(original: &Path, copy: &Path, levels: usize) -> io::Result<()> {
    // The machine's own may be removed at any time.
    let Ok(metadata) = original.metadata() else { return Ok(()) };
    if !copy.exists() {
        fs::create_dir_all(copy)?;
        // Only root can give it away, and nobody else needs to.
        let _ = chown(copy, Some(metadata.uid()), Some(metadata.gid()));
        fs::set_permissions(copy, metadata.permissions())?;
    }
    let Some(levels) = levels.checked_sub(1) else { return Ok(()) };
    let entries = fs::read_dir(original).into_iter().flatten().flatten();
    let mut below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.try_for_each(|entry| copy_skeleton(&entry.path(), &copy.join(entry.file_name()), levels))
}

/// Remounts a mount point read-only, in this mount namespace only.
fn make_read_only(point: &Path) -> rustix::io::Result<()> {
    match mount_remount(point, MountFlags::BIND | read_only_flags(point), "") {
        // Another mount hides it, or it is another user's FUSE mount, so the clone cannot reach it either.
        Err(Errno::NOENT | Errno::INVAL | Errno::ACCESS) => Ok(()),
        remounted => remounted,
    }
}

/// Returns a function for `map_err` that adds the path to an error.
fn about(path: &Path) -> impl FnOnce(Errno) -> io::Error {
    move |error| io::Error::other(format!("{}: {}", path.display(), io::Error::from(error)))
}

impl View {
    /// The view for these settings. Returns `None` unless they are those of a cloned command or service.
    pub fn from_settings(settings: &Settings) -> Option<Self> {
        let origin = settings.mode.origin()?;
        if matches!(settings.workload, Workload::Compose { .. }) {
            return None;
        }
        let private = settings.installation.as_ref()?.directory.join("private");
        let mut view = Self { private, binds: BTreeMap::new(), node_mount: settings.mount.clone() };
        // Two exceptions: on a `dev` cluster, the nodes and the user's programs may well be in /tmp, and a clone that
        // may connect outwards needs the name servers that are named in /run.
        let is_private = |path: &&str| {
            !settings.shares_machine && (*path != RUN || origin.outbound == Outbound::Blocked)
        };
        let own = PRIVATE.iter().map(|(path, _)| *path).filter(is_private).map(Path::new);
        for path in own.filter(|path| path.is_dir()).chain([&*settings.mount]) {
            view.binds.insert(path.to_owned(), view.own(path));
        }
        let data = settings.data();
        for path in &settings.choices.replicate {
            view.binds.insert(path.clone(), data.join(Place::from_host_path(path).directory));
        }
        view.binds.insert(settings.mount.join(&origin.directory), data.clone());
        view.binds.insert(data.clone(), data);
        if !origin.units.is_empty() {
            view.binds.extend(SHARED.map(|path| (path.into(), path.into())));
        }
        Some(view)
    }

    /// Where a path in one of the clone's private directories really is on the machine.
    pub fn own(&self, path: &Path) -> PathBuf {
        self.private.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Whether the path is one of the clone's private directories.
    fn is_own(&self, path: &Path) -> bool {
        self.binds.get(path) == Some(&self.own(path))
    }

    /// The bind mounts, in the order in which they have to be made.
    pub fn binds(&self) -> impl Iterator<Item = BindMount<'_>> {
        self.binds.iter().map(|(path, source)| BindMount {
            source,
            path,
            may_be_missing: SHARED.iter().any(|shared| path == Path::new(shared)),
        })
    }

    /// Creates the clone's private directories, and the mount points in them. This call blocks.
    pub fn prepare(&self) -> io::Result<()> {
        // As after a boot, no socket and no process id of an earlier instance is left.
        remove_directory(&self.own(RUN.as_ref()))?;
        for (path, source) in &self.binds {
            let own = self.own(path);
            if self.is_own(path) {
                let levels = PRIVATE.iter().find(|(its, _)| path == Path::new(its));
                copy_skeleton(path, &own, levels.map_or(0, |(_, levels)| *levels))?;
            } else if path.ancestors().any(|above| self.is_own(above)) && source.exists() {
                if source.is_dir() {
                    fs::create_dir_all(own)?;
                } else {
                    own.parent().iter().try_for_each(fs::create_dir_all)?;
                    fs::write(own, "")?;
                }
            }
        }
        Ok(())
    }

    /// Mounts the view for this process, which has to have a mount namespace of its own.
    pub fn enter(&self, outbound: Outbound) -> io::Result<()> {
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        let directory = std::env::current_dir();
        // All sources are opened beforehand, because the first binds hide the sources of later ones.
        let opened = self.binds.values().map(|source| {
            open(source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(about(source))
        });
        let sources = opened.collect::<io::Result<Vec<_>>>()?;
        let bind_all = || {
            self.binds.keys().zip(&sources).try_for_each(|(path, source)| {
                let source = format!("/proc/self/fd/{}", source.as_raw_fd());
                mount_bind(source, path).map_err(about(path))
            })
        };
        match outbound {
            Outbound::Blocked => self.change_root(bind_all)?,
            Outbound::Allowed => bind_all().and_then(|()| self.close_others())?,
        }
        // The earlier working directory would lead out of the view.
        directory.and_then(set_current_dir).or_else(|_| set_current_dir("/"))
    }

    /// Makes a sealed copy the root. `bind_all` runs while the machine's mounts are still in the namespace, on top of the
    /// new root, where no path leads to them (`pivot_root(2)`).
    fn change_root(&self, bind_all: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let tree = SealedTree::within(&self.private);
        // On a `dev` cluster, these are not private. The clone sees the machine's files there, and its changes stay in
        // memory.
        let shared = PRIVATE.iter().map(|(path, _)| PathBuf::from(path));
        tree.mount(Some(&self.node_mount), &Vec::from_iter(shared.filter(|it| !self.is_own(it))))?;
        tree.mount_kernel_directories()?;
        set_current_dir(tree.root())?;
        pivot_root(".", ".")?;
        bind_all()?;
        Ok(unmount(".", UnmountFlags::DETACH)?)
    }

    /// Makes all other mounts read-only. Landlock would refuse these writes too, but a kernel may lack it.
    fn close_others(&self) -> io::Result<()> {
        // On a `dev` cluster, the clone shares /tmp, which may be on any mount.
        if !self.is_own(Path::new("/tmp")) {
            return Ok(());
        }
        let is_open = |point: &Path| {
            self.binds.keys().any(|path| point.starts_with(path))
                || KERNEL_DIRECTORIES.iter().any(|path| point.starts_with(path))
        };
        let points = mounts()?.into_iter().map(|mount| mount.point);
        points
            .filter(|point| !is_open(point))
            .try_for_each(|point| make_read_only(&point).map_err(about(&point)))
    }
}
