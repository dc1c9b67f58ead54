//! Mounts a *sealed tree*: it shows the machine's files read-only, and no Unix socket and no named pipe in it leads
//! anywhere.
//!
//! A *clone* is a copy of an application for tests. It needs the machine's programs and libraries, but must not reach
//! the database or the mail server of its original through a socket. So it sees the machine's files only in this tree.
//!
//! A read-only mount does not stop `connect`. But the kernel finds a listener by the inode of its path (`unix_find_bsd`
//! in `net/unix/af_unix.c`), and `OverlayFS` has inodes of its own. So each mount of the
//! machine gets an overlay, which also seals the sockets that are made later. All functions here block the calling
//! thread.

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

/// These get no overlay. `OverlayFS` cannot have them as a layer, and nobody can make a socket in them.
const KERNEL_DIRECTORIES: [&str; 3] = ["/proc", "/sys", "/dev/pts"];

/// An overlay whose mount point has more path components than this is taken for the root of a container. It is left
/// out, because an overlay on it would keep it busy.
const OVERLAY_DEPTH_MAX: usize = 2;

/// The location of one clone's sealed tree, whether that is mounted or not.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SealedTree {
    /// A tmpfs is mounted here. It has the tree in `root`, and for each overlay a numbered directory with its layers.
    directory: PathBuf,
}

/// The flags that make a mount read-only, and keep its other restrictions. A mount or a remount has only those that it
/// names (`mount(2)`).
pub fn read_only_flags(point: &Path) -> MountFlags {
    let present = statvfs(point).map_or(StatVfsMountFlags::empty(), |disk| disk.f_flag);
    let mut flags = MountFlags::RDONLY;
    flags.set(MountFlags::NOSUID, present.contains(StatVfsMountFlags::NOSUID));
    flags.set(MountFlags::NODEV, present.contains(StatVfsMountFlags::NODEV));
    flags.set(MountFlags::NOEXEC, present.contains(StatVfsMountFlags::NOEXEC));
    flags
}

fn is_in_kernel_directory(path: &Path) -> bool {
    KERNEL_DIRECTORIES.iter().any(|top| path.starts_with(top))
}

/// The mount points of the machine that the tree has. `hidden_mount` is the path of litefs-py's own FUSE mount, if that
/// is to be left out. All other mounts of its file system type are then left out too.
fn mount_points_to_overlay(hidden_mount: Option<&Path>) -> io::Result<Vec<PathBuf>> {
    let type_by_point: BTreeMap<_, _> =
        mounts()?.into_iter().map(|mount| (mount.point, mount.kind)).collect();
    let hidden_type = hidden_mount.and_then(|point| type_by_point.get(point));
    let gets_overlay = |(point, fs_type): &(&PathBuf, &String)| {
        let is_container =
            *fs_type == "overlay" && point.iter().skip(1).count() > OVERLAY_DEPTH_MAX;
        let is_hidden = fs_type.starts_with("fuse") && hidden_type == Some(fs_type);
        // These are the triggers of automounts and the handles of namespaces.
        let has_no_files = matches!(fs_type.as_str(), "autofs" | "nsfs");
        !is_container && !is_hidden && !is_in_kernel_directory(point) && !has_no_files
    };
    Ok(type_by_point.iter().filter(gets_overlay).map(|(point, _)| point.clone()).collect())
}

impl SealedTree {
    /// The tree that the supervising process (the *guard*) mounts for a cloned service or Compose project. Returns `None`
    /// in three cases: the application is no clone, the clone may connect outwards, or it is a command. A command's tree is
    /// made inside its own mount namespace.
    pub fn from_settings(settings: &Settings) -> Option<Self> {
        let clone_spec = settings.mode.clone_spec()?;
        let is_blocked = clone_spec.outbound == Outbound::Blocked;
        let is_command = matches!(settings.workload, Workload::Command(_));
        (is_blocked && !is_command).then(|| Self::for_application(&settings.name))
    }

    /// The tree in the runtime directory of this application's guard.
    pub fn for_application(name: &str) -> Self {
        Self::within(&guard_directory(name))
    }

    /// The tree in this directory.
    pub fn within(directory: &Path) -> Self {
        Self { directory: directory.join("sealed") }
    }

    /// The directory that corresponds to `/`.
    pub fn root(&self) -> PathBuf {
        self.directory.join("root")
    }

    /// Where the tree has an absolute path of the machine.
    fn path_of(&self, path: &Path) -> PathBuf {
        join(&self.root(), path.strip_prefix("/").unwrap_or(path))
    }

    /// The source for a bind mount that shows a path of the machine to the clone: that path within the tree, or the path
    /// itself in a kernel directory. Symbolic links are resolved first, because an absolute one would lead out of the tree.
    pub fn sealed_path_of(&self, path: &Path) -> PathBuf {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if is_in_kernel_directory(&real) { real } else { self.path_of(&real) }
    }

    /// Mounts the tree, in place of an earlier one. The `scratch` directories, such as `/tmp`, can be written, and
    /// their changes are kept in memory. `hidden_mount`, litefs-py's replicated mount, is left out.
    pub fn mount(&self, hidden_mount: Option<&Path>, scratch: &[PathBuf]) -> io::Result<()> {
        self.unmount();
        let mut points = mount_points_to_overlay(hidden_mount)?;
        points.extend(scratch.iter().filter_map(|path| path.canonicalize().ok()));
        points.push("/".into());
        // In this order, `/` is the first, and each mount point comes before those below it.
        points.sort();
        points.dedup();
        fs::create_dir_all(&self.directory)?;
        mount("tmpfs", &self.directory, "tmpfs", MountFlags::empty(), c"mode=700")?;
        fs::create_dir(self.root())?;
        for (number, point) in points.iter().enumerate() {
            let layers = self.directory.join(number.to_string());
            let is_root = number == 0;
            match self.mount_overlay(point, &layers, scratch.contains(point)) {
                Err(error) if is_root => {
                    let why = format!("OverlayFS does not take the root file system: {error}");
                    return Err(io::Error::other(why));
                }
                // `OverlayFS` takes no FAT, for example. The clone then sees the directory that this mount covers.
                Err(error) => tracing::debug!("a clone does not see {}: {error}", point.display()),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Shows one mount point in the tree, as an overlay whose own directories are in `layers`. A single file or device
    /// is bound read-only instead.
    fn mount_overlay(&self, point: &Path, layers: &Path, is_scratch: bool) -> io::Result<()> {
        let (metadata, target) = (point.metadata()?, self.path_of(point));
        let mut flags = read_only_flags(point);
        if metadata.is_file() || metadata.file_type().is_char_device() {
            mount_bind(point, &target)?;
            return Ok(mount_remount(&target, flags | MountFlags::BIND, "")?);
        }

        let [upper, work_or_empty] = ["upper", "other"].map(|name| layers.join(name));
        [&upper, &work_or_empty].into_iter().try_for_each(fs::create_dir_all)?;
        fs::set_permissions(&upper, metadata.permissions())?;

        // The mount options name the directories by descriptors, because a path may have commas and colons.
        let open_directory = |path: &Path| {
            open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        };
        let descriptors =
            [open_directory(point)?, open_directory(&upper)?, open_directory(&work_or_empty)?];
        let [lower_fd, upper_fd, work_or_empty_fd] = descriptors
            .each_ref()
            .map(|descriptor| format!("/proc/self/fd/{}", descriptor.as_raw_fd()));
        flags.set(MountFlags::RDONLY, !is_scratch);
        let options = if is_scratch {
            format!("lowerdir={lower_fd},upperdir={upper_fd},workdir={work_or_empty_fd}")
        } else {
            // Without an upper layer, OverlayFS needs two lower ones. The second is empty.
            format!("lowerdir={lower_fd}:{work_or_empty_fd}")
        };
        Ok(mount("overlay", &target, "overlay", flags, &*CString::new(options)?)?)
    }

    /// Binds `/proc`, `/sys` and `/dev/pts` into the tree. A process needs those if the tree is its root directory.
    pub fn mount_kernel_directories(&self) -> io::Result<()> {
        let mut present = KERNEL_DIRECTORIES.iter().map(Path::new).filter(|path| path.exists());
        Ok(present.try_for_each(|path| mount_bind_recursive(path, self.path_of(path)))?)
    }

    pub fn unmount(&self) {
        // It fails if nothing is mounted.
        let _ = unmount(&self.directory, UnmountFlags::DETACH);
    }
}
