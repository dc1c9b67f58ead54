//! Mounts and unmounts the replicated data and the covers at an application's usual paths. All functions here block.
//!
//! A cover is a read-only file system with one entry, whose name says why the data is not here. That entry is a FUSE
//! mount of another user, which the kernel lets nobody look at, not even root (`fuse_allow_current_process`,
//! `fs/fuse/dir.c`). It needs no process, and makes tar and rsync fail instead of saving an empty directory.

use std::ffi::CString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};

use super::{PRIVATE_STATE, VOLUMES};
use litefs_py_base::procfs::{Mount, mounts};

/// The source by which a cover is recognised in the table of mounts.
const COVER_SOURCE: &str = "litefs-py-elsewhere";
/// The name of the one entry in a cover.
const COVER_ENTRY: &str = "this-machine-does-not-run-the-application";
/// The user who owns that entry's FUSE mount.
const NOBODY: u32 = 65_534;

/// The mount that is visible at a mount point. Returns `None` if nothing is mounted there.
pub(super) fn topmost(point: &Path) -> Option<Mount> {
    mounts().ok()?.into_iter().rfind(|one| one.point == point)
}

pub(super) fn is_cover(mount: &Mount) -> bool {
    mount.source == COVER_SOURCE
}

/// Whether this mount shows data of the replicated mount.
pub(super) fn is_bind(mount: &Mount) -> bool {
    mount.kind.starts_with("fuse") && mount.source.contains("litefs") && !is_cover(mount)
}

/// Removes the topmost mount at `point` for as long as `is_ours` accepts it. It detaches lazily, so it never waits for
/// the daemon behind the replicated mount, which may be gone or stuck.
pub(super) fn unmount_all(point: &Path, is_ours: impl Fn(&Mount) -> bool) {
    while topmost(point).is_some_and(|mount| is_ours(&mount)) {
        if unmount(point, UnmountFlags::DETACH).is_err() {
            break;
        }
    }
}

/// Mounts a FUSE file system without a server, which nobody can access. `kind` is the file type of its root.
fn mount_inaccessible(point: &Path, kind: u32) -> io::Result<()> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options =
        format!("fd={},rootmode={kind:o},user_id={NOBODY},group_id={NOBODY}", device.as_raw_fd());
    Ok(mount(COVER_SOURCE, point, "fuse", MountFlags::RDONLY, CString::new(options)?.as_c_str())?)
}

/// Mounts a cover, unless a cover or the data is there already. A file is covered by the inaccessible mount alone.
pub(super) fn mount_cover(point: &Path, is_file: bool) -> io::Result<()> {
    if topmost(point).is_some_and(|mount| is_cover(&mount) || is_bind(&mount)) {
        return Ok(());
    }
    create_mount_point(point, is_file)?;
    if is_file {
        return mount_inaccessible(point, libc::S_IFREG);
    }
    mount(COVER_SOURCE, point, "ramfs", MountFlags::empty(), c"mode=755")?;
    fs::create_dir(point.join(COVER_ENTRY))?;
    mount_inaccessible(&point.join(COVER_ENTRY), libc::S_IFDIR)?;
    Ok(mount_remount(point, MountFlags::RDONLY, "")?)
}

/// Creates an empty directory or file, and the directories above it, as far as they are missing.
pub(super) fn create_mount_point(point: &Path, is_file: bool) -> io::Result<()> {
    // In these directories, the data itself may be readable by all, and rely on a parent with mode 0700 for protection.
    let is_private = [PRIVATE_STATE, VOLUMES, "/root"].iter().any(|top| point.starts_with(top));
    let mut directories = DirBuilder::new();
    directories.recursive(true).mode(if is_private { 0o700 } else { 0o755 });
    if !is_file {
        return directories.create(point);
    }
    if let Some(parent) = point.parent() {
        directories.create(parent)?;
    }
    File::options().append(true).create(true).open(point).map(drop)
}

/// Bind-mounts `source` at `point`, and creates that if necessary.
pub(super) fn bind_at(source: &Path, point: &Path, is_file: bool) -> io::Result<()> {
    if topmost(point).is_none() {
        create_mount_point(point, is_file)?;
    }
    mount_bind(source, point).map_err(|error| {
        io::Error::other(format!("cannot mount it at {}: {error}", point.display()))
    })
}
