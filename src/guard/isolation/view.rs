//! The file system as a cloned command or service sees it.
//!
//! A *clone* is a copy of an application for tests, and runs beside its original with the same settings. So the paths
//! in those settings have to lead to the clone's data. [`View`] is the list of bind mounts that does this:
//!
//! - The replicated mount has only the clone's directory, under its own name and under the original's.
//! - Each path at which the original has replicated data shows the clone's.
//! - The directories for sockets, temporary files, logs and caches are *private*: the clone has empty ones of its own.
//!
//! A service gets the binds in its unit file. A command [enters](View::enter) the view in a mount namespace. What it
//! sees apart from the binds depends on whether it may connect outwards:
//!
//! | [`Outbound`] | `/run` | The machine's other files |
//! |---|---|---|
//! | `Blocked` | private | a [sealed tree](super::sealed): read-only overlays, in which no Unix socket works |
//! | `Allowed` | the machine's, because `/etc/resolv.conf` often links there | remounted read-only |
//!
//! The nodes of a `litefs-py dev` cluster share one machine, and they and the user's programs may well be in `/tmp`. So
//! there, none of [`PRIVATE_DIRECTORIES`] is private, and the machine's own stay writable. With `Blocked`, the clone's
//! changes of them stay in memory.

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

/// The directories that are private to a clone. The number says how many levels of the machine's subdirectories are
/// recreated in each, empty, because a program expects its own to be there, such as `/var/log/nginx`.
const PRIVATE_DIRECTORIES: [(&str, usize); 6] =
    [(RUN, 2), ("/tmp", 0), ("/var/tmp", 0), ("/dev/shm", 0), ("/var/log", 2), ("/var/cache", 2)];

/// The mounts below these stay writable.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// What a service needs of the machine's `/run` and `/dev`. [`PERMITS`] has the files that allow its unit to start. A
/// missing path is skipped.
const SHARED_WITH_SERVICES: [&str; 4] =
    [PERMITS, "/run/systemd/notify", "/run/systemd/journal", "/dev/pts"];

/// The bind mounts of one clone.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct View {
    /// The clone's private directories are below this one. The clone's `/tmp` is its subdirectory `tmp`, for example.
    #[serde(rename = "private")]
    private_root: PathBuf,
    /// For each path that the clone sees, the source on the machine. The order puts a path before those below it.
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
    // The machine's directory may be removed at any time, which is no error.
    let Ok(metadata) = original.metadata() else { return Ok(()) };
    if !copy.exists() {
        fs::create_dir_all(copy)?;
        // This fails without root. The clone then runs as the present user, so it needs no other owner.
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
fn with_path(path: &Path) -> impl FnOnce(Errno) -> io::Error {
    move |error| io::Error::other(format!("{}: {}", path.display(), io::Error::from(error)))
}

impl View {
    /// The view for these settings. Returns `None` unless they are those of a cloned command or service.
    pub fn from_settings(settings: &Settings) -> Option<Self> {
        // Only a clone has a spec, which names its original and has the clone's own `outbound` setting.
        let spec = settings.mode.clone_spec()?;
        if matches!(settings.workload, Workload::Compose { .. }) {
            return None;
        }
        let private_root = settings.installation.as_ref()?.directory.join("private");
        let mut view =
            Self { private_root, binds: BTreeMap::new(), node_mount: settings.mount.clone() };

        // The replicated mount becomes a private, empty directory too.
        for path in private_directories(settings, spec.outbound).chain([&*settings.mount]) {
            view.binds.insert(path.to_owned(), view.backing_path(path));
        }

        // Each path of `--replicate` shows the matching subdirectory of the clone's directory on the mount.
        let clone_directory = settings.app_directory();
        for path in &settings.path_choices.replicate {
            view.binds.insert(
                path.clone(),
                clone_directory.join(Place::from_host_path(path).path_on_mount),
            );
        }
        // The whole of that directory appears under the original's name, and under its own.
        view.binds.insert(settings.mount.join(&spec.directory), clone_directory.clone());
        view.binds.insert(clone_directory.clone(), clone_directory);

        let is_service = !spec.units.is_empty();
        if is_service {
            view.binds.extend(SHARED_WITH_SERVICES.map(|path| (path.into(), path.into())));
        }
        Some(view)
    }

    /// Where a path in one of the clone's private directories really is on the machine.
    pub fn backing_path(&self, path: &Path) -> PathBuf {
        self.private_root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Whether the path is one of the clone's private directories itself.
    fn is_private_directory(&self, path: &Path) -> bool {
        self.binds.get(path) == Some(&self.backing_path(path))
    }

    /// Whether this is a view in a `dev` cluster. Everywhere else, `/tmp` is private.
    fn is_in_dev_cluster(&self) -> bool {
        !self.is_private_directory(Path::new("/tmp"))
    }

    /// The bind mounts, in the order in which they have to be made.
    pub fn binds(&self) -> impl Iterator<Item = BindMount<'_>> {
        self.binds.iter().map(|(path, source)| BindMount {
            source,
            path,
            may_be_missing: SHARED_WITH_SERVICES.iter().any(|shared| path == Path::new(shared)),
        })
    }

    /// Creates the clone's private directories, and the mount points in them. This call blocks.
    pub fn prepare(&self) -> io::Result<()> {
        // `/run` begins empty, as after a boot, so that no socket and no PID file of an earlier run is left.
        remove_directory(&self.backing_path(RUN.as_ref()))?;
        for (path, source) in &self.binds {
            let backing_path = self.backing_path(path);
            if self.is_private_directory(path) {
                let entry =
                    PRIVATE_DIRECTORIES.iter().find(|(directory, _)| path == Path::new(directory));
                copy_skeleton(path, &backing_path, entry.map_or(0, |(_, levels)| *levels))?;
            } else if path.ancestors().any(|above| self.is_private_directory(above))
                && source.exists()
            {
                // A private directory begins empty, so a bind within it needs a mount point, unless its source is missing.
                create_mount_point(&backing_path, source)?;
            }
        }
        Ok(())
    }

    /// Mounts a command's view, none of whose sources is optional. This process needs a mount namespace of its own.
    pub fn enter(&self, outbound: Outbound) -> io::Result<()> {
        // `DOWNSTREAM` is `MS_SLAVE`: the mounts below must not propagate to the machine.
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        let working_directory = std::env::current_dir();
        // All sources are opened beforehand, because the first binds hide the sources of later ones.
        let opened = self.binds.values().map(|source| {
            open(source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(with_path(source))
        });
        let sources = opened.collect::<io::Result<Vec<_>>>()?;
        let bind_all = || {
            self.binds.keys().zip(&sources).try_for_each(|(path, source)| {
                let source = format!("/proc/self/fd/{}", source.as_raw_fd());
                mount_bind(source, path).map_err(with_path(path))
            })
        };
        match outbound {
            Outbound::Blocked => self.change_root(bind_all)?,
            Outbound::Allowed => {
                bind_all()?;
                self.make_other_mounts_read_only()?;
            }
        }
        // The working directory is still the machine's, and would lead out of the view. So its path is entered again.
        working_directory.and_then(set_current_dir).or_else(|_| set_current_dir("/"))
    }

    /// Makes a sealed tree the root, and calls `bind_all` to mount the view on it.
    fn change_root(&self, bind_all: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let tree = SealedTree::within(&self.private_root);
        // Where these directories are not private, the clone sees the machine's files, and its changes stay in memory.
        let candidates = PRIVATE_DIRECTORIES.iter().map(|(path, _)| PathBuf::from(path));
        let writable_in_memory: Vec<_> =
            candidates.filter(|path| !self.is_private_directory(path)).collect();
        let hidden_mount = Some(&*self.node_mount);
        tree.mount(hidden_mount, &writable_in_memory)?;
        tree.mount_kernel_directories()?;
        // `pivot_root(".", ".")` stacks the old root on top of the new one, where no path leads to it (`pivot_root(2)`).
        // The sources of the binds are in the old root, so that is detached only after them. Unmounting "." takes the top
        // of the stack, which is the old root.
        set_current_dir(tree.root())?;
        pivot_root(".", ".")?;
        bind_all()?;
        Ok(unmount(".", UnmountFlags::DETACH)?)
    }

    /// Makes all mounts outside the view's binds read-only. A command also runs under Landlock, which would refuse these
    /// writes too, but a kernel may lack that.
    fn make_other_mounts_read_only(&self) -> io::Result<()> {
        // In a `dev` cluster, the clone has to write to the machine's `/tmp`, which may be on any mount.
        if self.is_in_dev_cluster() {
            return Ok(());
        }
        let stays_writable = |point: &Path| {
            self.binds.keys().any(|path| point.starts_with(path))
                || KERNEL_DIRECTORIES.iter().any(|path| point.starts_with(path))
        };
        let points = mounts()?.into_iter().map(|mount| mount.point);
        points
            .filter(|point| !stays_writable(point))
            .try_for_each(|point| make_read_only(&point).map_err(with_path(&point)))
    }
}

/// Those of the [`PRIVATE_DIRECTORIES`] that exist, and that are private to this clone.
fn private_directories<'a>(
    settings: &Settings,
    outbound: Outbound,
) -> impl Iterator<Item = &'a Path> {
    let is_dev_cluster = settings.shares_machine;
    let should_be_private =
        move |path: &&str| !is_dev_cluster && (*path != RUN || outbound == Outbound::Blocked);
    let candidates = PRIVATE_DIRECTORIES.iter().map(|(path, _)| *path);
    candidates.filter(should_be_private).map(Path::new).filter(|path| path.is_dir())
}

/// Creates a directory or an empty file at `point`, whichever `source` can be bound to.
fn create_mount_point(point: &Path, source: &Path) -> io::Result<()> {
    if source.is_dir() {
        return fs::create_dir_all(point);
    }
    if let Some(parent) = point.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::write(point, "")
}
