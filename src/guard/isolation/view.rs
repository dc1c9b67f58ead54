//! The files as a cloned command or service sees them. The mount has only its own data, under both names, and so have the
//! original's usual paths. The directories for sockets, temporary files, logs and caches are its own too. All else is
//! read-only.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, StatVfsMountFlags, open, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, mount_bind, mount_change, mount_remount};
use serde::{Deserialize, Serialize};

use super::origin::Outbound;
use crate::places::Place;
use crate::settings::{Settings, Workload};
use crate::systemd::PERMITS;
use crate::tree::remove_directory;
use litefs_py_base::procfs::mounts;

const RUN: &str = "/run";

/// Each with the number of levels of directories that are made in it, because programs expect theirs to be there.
const PRIVATE: [(&str, usize); 6] =
    [(RUN, 2), ("/tmp", 0), ("/var/tmp", 0), ("/dev/shm", 0), ("/var/log", 2), ("/var/cache", 2)];

const OF_THE_KERNEL: [&str; 3] = ["/dev", "/proc", "/sys"];

/// What a service needs of the machine's `/run`. A missing one is skipped.
const SHARED: [&str; 3] = [PERMITS, "/run/systemd/notify", "/run/systemd/journal"];

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct View {
    /// The clone's own directories are below this one, at the paths that they replace.
    private: PathBuf,
    /// What is shown at each path. A path comes before those below it.
    binds: BTreeMap<PathBuf, PathBuf>,
}

/// Makes empty directories with the owners and the modes of those at and below `original`.
fn make_like(original: &Path, copy: &Path, levels: usize) -> io::Result<()> {
    // The machine's own may be removed at any time.
    let Ok(found) = original.metadata() else { return Ok(()) };
    if !copy.exists() {
        fs::create_dir_all(copy)?;
        // Only root can give it away, and nobody else needs to.
        let _ = chown(copy, Some(found.uid()), Some(found.gid()));
        fs::set_permissions(copy, found.permissions())?;
    }
    let Some(levels) = levels.checked_sub(1) else { return Ok(()) };
    let entries = fs::read_dir(original).into_iter().flatten().flatten();
    let mut below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.try_for_each(|entry| make_like(&entry.path(), &copy.join(entry.file_name()), levels))
}

/// It changes only this namespace's mount. A remount clears the restrictions that it does not name (`mount(2)`).
fn make_read_only(point: &Path) -> rustix::io::Result<()> {
    let present = statvfs(point).map_or(StatVfsMountFlags::empty(), |found| found.f_flag);
    let mut flags = MountFlags::BIND | MountFlags::RDONLY;
    flags.set(MountFlags::NOSUID, present.contains(StatVfsMountFlags::NOSUID));
    flags.set(MountFlags::NODEV, present.contains(StatVfsMountFlags::NODEV));
    flags.set(MountFlags::NOEXEC, present.contains(StatVfsMountFlags::NOEXEC));
    match mount_remount(point, flags, "") {
        // Another mount hides it, or it is another user's FUSE mount, so the clone cannot reach it either.
        Err(Errno::NOENT | Errno::INVAL | Errno::ACCESS) => Ok(()),
        remounted => remounted,
    }
}

impl View {
    /// Returns `None` unless it is the guard of a cloned command or service.
    pub fn of(settings: &Settings) -> Option<Self> {
        let origin = settings.mode.origin()?;
        if matches!(settings.workload, Workload::Compose { .. }) {
            return None;
        }
        let private = settings.installation.as_ref()?.directory.join("private");
        let mut view = Self { private, binds: BTreeMap::new() };
        // The nodes of a `dev` cluster and the user's programs may well be in /tmp, and the name servers are named in /run.
        let is_private = |path: &&str| {
            !settings.shares_machine && (*path != RUN || origin.outbound == Outbound::Blocked)
        };
        let own = PRIVATE.iter().map(|(path, _)| *path).filter(is_private).map(Path::new);
        for path in own.filter(|path| path.is_dir()).chain([&*settings.mount]) {
            view.binds.insert(path.to_owned(), view.own(path));
        }
        let data = settings.data();
        for path in &settings.choices.replicate {
            view.binds.insert(path.clone(), data.join(Place::of_host(path).directory));
        }
        view.binds.insert(settings.mount.join(&origin.directory), data.clone());
        view.binds.insert(data.clone(), data);
        if !origin.units.is_empty() {
            view.binds.extend(SHARED.map(|path| (path.into(), path.into())));
        }
        Some(view)
    }

    /// Where the clone has what it sees at a path of one of its own directories.
    pub fn own(&self, path: &Path) -> PathBuf {
        self.private.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn is_own(&self, path: &Path) -> bool {
        self.binds.get(path) == Some(&self.own(path))
    }

    /// Each source, with the path at which it is shown, and whether it may be missing.
    pub fn binds(&self) -> impl Iterator<Item = (&Path, &Path, bool)> {
        self.binds.iter().map(|(path, source)| {
            (&**source, &**path, SHARED.iter().any(|shared| path == Path::new(shared)))
        })
    }

    /// Creates the clone's own directories, and the mount points in them. Blocks.
    pub fn prepare(&self) -> io::Result<()> {
        // As after a boot, no socket and no process id of an earlier instance is left.
        remove_directory(&self.own(RUN.as_ref()))?;
        for (path, source) in &self.binds {
            let own = self.own(path);
            if self.is_own(path) {
                let levels = PRIVATE.iter().find(|(its, _)| path == Path::new(its));
                make_like(path, &own, levels.map_or(0, |(_, levels)| *levels))?;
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

    /// This process has to have a mount namespace of its own.
    pub fn enter(&self) -> io::Result<()> {
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        let about = |path: &Path| {
            let path = path.display().to_string();
            move |error| io::Error::other(format!("{path}: {}", io::Error::from(error)))
        };
        // The first binds hide the sources of later ones.
        let opened = self.binds.values().map(|source| {
            open(source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(about(source))
        });
        let sources = opened.collect::<io::Result<Vec<_>>>()?;
        self.binds.keys().zip(&sources).try_for_each(|(path, source)| {
            mount_bind(format!("/proc/self/fd/{}", source.as_raw_fd()), path).map_err(about(path))
        })?;
        // On a `dev` cluster, the clone shares /tmp, which may be on any mount.
        if !self.is_own(Path::new("/tmp")) {
            return Ok(());
        }
        // Landlock would refuse these writes too, but a kernel may lack it.
        let is_open = |point: &Path| {
            self.binds.keys().any(|path| point.starts_with(path))
                || OF_THE_KERNEL.iter().any(|path| point.starts_with(path))
        };
        let points = mounts()?.into_iter().map(|mount| mount.point);
        points
            .filter(|point| !is_open(point))
            .try_for_each(|point| make_read_only(&point).map_err(about(&point)))
    }
}
