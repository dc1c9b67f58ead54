//! Mounts a *sealed* copy of the machine's files: it is read-only, and no Unix socket and no named pipe in it leads
//! anywhere.
//!
//! A *clone* is a copy of an application for tests. It needs the machine's programs and libraries, but must not reach
//! the database or the mail server of its original through a socket. So it sees the machine's files only in this copy.
//!
//! A read-only mount does not stop `connect`. But the kernel finds a listener by the inode of its path (`unix_find_bsd`
//! in `net/unix/af_unix.c`), and `OverlayFS` has inodes of its own. So each mount gets an overlay, which also holds for
//! the sockets that are made later. All functions here block the calling thread.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, StatVfsMountFlags, open, statvfs};
use rustix::mount::{
    MountFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive, mount_remount, unmount,
};
use serde::{Deserialize, Serialize};

use super::Outbound;
use crate::paths::guard_directory;
use crate::settings::{Settings, Workload};
use crate::tree::join;
use litefs_py_base::procfs::mounts;

/// These cannot be below an overlay, and nobody can make a socket in them.
const KERNEL_DIRECTORIES: [&str; 3] = ["/proc", "/sys", "/dev/pts"];

/// An overlay that is mounted deeper than this is taken for the root of a container. It is left out, because a copy
/// would keep it busy.
const OVERLAY_DEPTH_MAX: usize = 2;

/// The location of one clone's sealed copy, whether that is mounted or not.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SealedTree {
    /// A tmpfs is mounted here, which has the copy and the layers of its overlays.
    directory: PathBuf,
}

/// The flags that make a mount read-only, and keep its other restrictions. A mount or a remount has only those that it
/// names (`mount(2)`).
pub fn read_only_flags(point: &Path) -> MountFlags {
    let present = statvfs(point).map_or(StatVfsMountFlags::empty(), |found| found.f_flag);
    let mut flags = MountFlags::RDONLY;
    flags.set(MountFlags::NOSUID, present.contains(StatVfsMountFlags::NOSUID));
    flags.set(MountFlags::NODEV, present.contains(StatVfsMountFlags::NODEV));
    flags.set(MountFlags::NOEXEC, present.contains(StatVfsMountFlags::NOEXEC));
    flags
}

fn is_of_kernel(path: &Path) -> bool {
    KERNEL_DIRECTORIES.iter().any(|top| path.starts_with(top))
}

/// The mount points of the machine that the copy has. With `node_mount`, the path of a litefs-py mount, it lacks all
/// mounts of that file system type.
fn points(node_mount: Option<&Path>) -> io::Result<Vec<PathBuf>> {
    let kinds: BTreeMap<_, _> = mounts()?.into_iter().map(|it| (it.point, it.kind)).collect();
    let is_copied = |(point, kind): &(&PathBuf, &String)| {
        let is_container = *kind == "overlay" && point.iter().skip(1).count() > OVERLAY_DEPTH_MAX;
        let is_of_node =
            kind.starts_with("fuse") && node_mount.and_then(|it| kinds.get(it)) == Some(kind);
        !is_container
            && !is_of_node
            && !is_of_kernel(point)
            && !["autofs", "nsfs"].contains(&&***kind)
    };
    Ok(kinds.iter().filter(is_copied).map(|(point, _)| point.clone()).collect())
}

impl SealedTree {
    /// The copy that the guard of a cloned service or project mounts. Returns `None` for a clone that may connect
    /// outwards, for a command, whose watchdog process makes its own copy, and for all that is no clone.
    pub fn from_settings(settings: &Settings) -> Option<Self> {
        let is_blocked = settings.mode.origin()?.outbound == Outbound::Blocked;
        let is_command = matches!(settings.workload, Workload::Command(_));
        (is_blocked && !is_command).then(|| Self::for_application(&settings.name))
    }

    /// The copy in the runtime directory of this application's guard.
    pub fn for_application(name: &str) -> Self {
        Self::within(&guard_directory(name))
    }

    /// The copy in this directory.
    pub fn within(directory: &Path) -> Self {
        Self { directory: directory.join("sealed") }
    }

    /// The directory that corresponds to `/`.
    pub fn root(&self) -> PathBuf {
        self.directory.join("root")
    }

    /// Where the copy has an absolute path of the machine.
    fn path_of(&self, path: &Path) -> PathBuf {
        join(&self.root(), path.strip_prefix("/").unwrap_or(path))
    }

    /// What to bind in place of a path of the machine. An absolute link would lead out of the copy, so links are
    /// resolved.
    pub fn source_for(&self, path: &Path) -> PathBuf {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if is_of_kernel(&real) { real } else { self.path_of(&real) }
    }

    /// Mounts the copy, in place of an earlier one. The `scratch` directories can be written, and their changes are
    /// kept in memory. `node_mount`, the replicated mount, is left out.
    pub fn mount(&self, node_mount: Option<&Path>, scratch: &[PathBuf]) -> io::Result<()> {
        self.unmount();
        let mut points = points(node_mount)?;
        points.extend(scratch.iter().filter_map(|path| path.canonicalize().ok()));
        points.push("/".into());
        points.sort();
        points.dedup();
        fs::create_dir_all(&self.directory)?;
        mount("tmpfs", &self.directory, "tmpfs", MountFlags::empty(), c"mode=700")?;
        fs::create_dir(self.root())?;
        for (number, point) in points.iter().enumerate() {
            let layers = self.directory.join(number.to_string());
            match self.copy(point, &layers, scratch.contains(point)) {
                Err(error) if number == 0 => {
                    let why = format!("OverlayFS does not take the root file system: {error}");
                    return Err(io::Error::other(why));
                }
                // The clone then sees what is below that mount. OverlayFS takes no FAT, for example.
                Err(error) => tracing::debug!("a clone does not see {}: {error}", point.display()),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Shows one mount point in the copy, as an overlay whose own directories are in `layers`. A single file or device
    /// is bound read-only instead.
    fn copy(&self, point: &Path, layers: &Path, is_scratch: bool) -> io::Result<()> {
        let (found, target) = (point.metadata()?, self.path_of(point));
        let mut flags = read_only_flags(point);
        if found.is_file() || found.file_type().is_char_device() {
            mount_bind(point, &target)?;
            return Ok(mount_remount(&target, flags | MountFlags::BIND, "")?);
        }
        // The options name descriptors, because a path may have commas and colons.
        let opened = |path: &Path| {
            open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        };
        let [upper, other] = ["upper", "other"].map(|name| layers.join(name));
        [&upper, &other].into_iter().try_for_each(fs::create_dir_all)?;
        fs::set_permissions(&upper, found.permissions())?;
        let descriptors = [opened(point)?, opened(&upper)?, opened(&other)?];
        let [lower, upper, other] =
            descriptors.each_ref().map(|it| format!("/proc/self/fd/{}", it.as_raw_fd()));
        flags.set(MountFlags::RDONLY, !is_scratch);
        let options = if is_scratch {
            format!("lowerdir={lower},upperdir={upper},workdir={other}")
        } else {
            // Without an upper layer, an overlay needs two lower ones.
            format!("lowerdir={lower}:{other}")
        };
        Ok(mount("overlay", &target, "overlay", flags, &*CString::new(options)?)?)
    }

    /// Binds `/proc`, `/sys` and `/dev/pts` into the copy, which a process needs that has it as its root.
    pub fn mount_kernel_directories(&self) -> io::Result<()> {
        let mut present = KERNEL_DIRECTORIES.iter().map(Path::new).filter(|path| path.exists());
        Ok(present.try_for_each(|path| mount_bind_recursive(path, self.path_of(path)))?)
    }

    pub fn unmount(&self) {
        // It fails if nothing is mounted.
        let _ = unmount(&self.directory, UnmountFlags::DETACH);
    }
}
