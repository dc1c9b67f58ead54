//! Checks that the mount point can be used, and removes mounts from it.
//!
//! A daemon that has died or hangs leaves a *stale* mount, on which every call fails or blocks. [`prepare`] clears such
//! mounts before a new one is made. [`detach`] and [`end_by_force`] end a mount when the node stops or fails. To avoid
//! blocking on a stale mount, these functions read the kernel's mount table wherever they can.
//!
//! Three kinds of mounts can be on the path: that of the built-in engine ("ours"), that of LiteFS if the node uses LiteFS
//! as its engine, and the *cover*. The cover is an empty read-only tmpfs beneath the others, which keeps programs from
//! writing into the directory while the node is stopped.

use std::fs::Metadata;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::mount::{UnmountFlags, unmount};

use litefs_py_base::procfs::{self, Mount};

/// The source that `mount` shows for our mounts. They are recognised by it.
pub(super) const SOURCE: &str = "litefs-py";
/// The source of the read-only file system that may lie beneath the mount. It is never unmounted here.
pub(super) const COVER: &str = "litefs-py-cover";
const DEVICE: &str = "/dev/fuse";
/// The FUSE control file system, through which connections are aborted.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// How long an existing mount may take to answer a `stat`.
const STAT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the mount of a daemon that is exiting. It stays until the daemon's last thread has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of stacked stale mounts that are cleared. More than that points to another problem.
const STALE_MOUNTS_MAX: usize = 16;

/// Why mounting or unmounting failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("the mount point {path:?} does not exist; create the directory")]
    Missing { path: PathBuf },
    #[error("the mount point {path:?} is not a directory")]
    NotADirectory { path: PathBuf },
    #[error(
        "the mount point {path:?} is not empty (it holds {found}); correct mount.path, or move what is in it away: \
         it would be hidden, and databases in it are not replicated"
    )]
    NotEmpty { path: PathBuf, found: String },
    #[error(
        "a program uses {found:?} in the bare mount point {path:?}, where it is not replicated; \
         end that program, or make it reopen the database"
    )]
    BareInUse { path: PathBuf, found: String },
    #[error("another litefs-py is mounted on {path:?}; stop it, or choose another mount point")]
    InUse { path: PathBuf },
    #[error("what is mounted on {path:?} does not answer; unmount it: umount -l {path:?}")]
    Unresponsive { path: PathBuf },
    #[error("cannot inspect the mount point {path:?}: {source}")]
    Look { path: PathBuf, source: io::Error },
    #[error("cannot clear the mount that a dead daemon left on {path:?}: {source}")]
    Stale { path: PathBuf, source: io::Error },
    #[error(
        "cannot open {DEVICE}: {source}; load the kernel module (modprobe fuse), and give a \
         container the device"
    )]
    NoDevice { source: io::Error },
    #[error(
        "cannot mount on {path:?}: {source}; a user other than root needs fusermount3, and \
         user_allow_other in /etc/fuse.conf; litefs-py doctor also checks AppArmor"
    )]
    Mount { path: PathBuf, source: io::Error },
    #[error("cannot unmount {path:?}: {source}")]
    Unmount { path: PathBuf, source: io::Error },
    #[error("{path:?} is unmounted, but programs still hold files of it open; stop those programs")]
    Held { path: PathBuf },
}

/// Clears stale mounts, and checks that the directory can be mounted on.
pub(super) fn prepare(path: &Path) -> Result<(), MountError> {
    let device = std::fs::File::options().read(true).write(true).open(DEVICE);
    device.map_err(|source| MountError::NoDevice { source })?;
    let deadline = Instant::now() + EXIT_TIMEOUT;
    let mut cleared = 0;
    while cleared < STALE_MOUNTS_MAX {
        // Each round finds one stale mount, and chooses the flags that remove it. The arms for anything else return.
        let flags = match stat_with_timeout(path)? {
            // The directory answers. If another daemon is still mounted on it, that one gets some time to exit.
            Some(Ok(metadata)) if metadata.is_dir() => match check_unused(path) {
                Err(MountError::InUse { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
                checked => return checked,
            },
            Some(Ok(_)) => return Err(MountError::NotADirectory { path: path.to_owned() }),
            // These errors mean that the mount's daemon has ended, before or during the request (fuse(4)).
            Some(Err(error))
                if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) =>
            {
                UnmountFlags::DETACH
            }
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Err(MountError::Missing { path: path.to_owned() });
            }
            Some(Err(source)) => return Err(MountError::Look { path: path.to_owned(), source }),
            // The `stat` has timed out. If the mount is ours, its daemon hangs, perhaps because it was killed and waits
            // for its own answers. `FORCE` aborts the connection, which lets it exit. Other file systems are never
            // aborted.
            None if is_ours(&mounts(path)?, path) => UnmountFlags::FORCE | UnmountFlags::DETACH,
            None => return Err(MountError::Unresponsive { path: path.to_owned() }),
        };
        tracing::warn!(?path, "clearing the mount that a dead daemon left");
        detach(path, flags)
            .map_err(|source| MountError::Stale { path: path.to_owned(), source })?;
        cleared += 1;
    }
    let source = io::Error::other("too many stale mounts are stacked on it");
    Err(MountError::Stale { path: path.to_owned(), source })
}

/// Returns the result of a `stat` of the path, or `None` after [`STAT_TIMEOUT`]. The `stat` runs on its own thread,
/// because a daemon that hangs never answers it. The outer error means that the thread could not be started.
fn stat_with_timeout(path: &Path) -> Result<Option<io::Result<Metadata>>, MountError> {
    let (sender, receiver) = mpsc::channel();
    let owned_path = path.to_owned();
    std::thread::Builder::new()
        .name("mount-point".into())
        .spawn(move || _ = sender.send(std::fs::metadata(owned_path)))
        .map_err(|source| MountError::Look { path: path.to_owned(), source })?;
    Ok(receiver.recv_timeout(STAT_TIMEOUT).ok())
}

/// Reads the kernel's whole mount table. `path` is only for the error.
fn mounts(path: &Path) -> Result<Vec<Mount>, MountError> {
    procfs::mounts().map_err(|source| MountError::Look { path: path.to_owned(), source })
}

/// Fails if a mount of litefs-py is on the path.
fn check_unused(path: &Path) -> Result<(), MountError> {
    if is_ours(&mounts(path)?, &resolve(path)) {
        return Err(MountError::InUse { path: path.to_owned() });
    }
    Ok(())
}

/// Returns the path without symbolic links, as the kernel's mount table has it. Because of `O_PATH`, a mount on the path
/// gets no request (open(2)).
pub(super) fn resolve(path: &Path) -> PathBuf {
    let opened = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    let link =
        opened.and_then(|fd| std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok());
    link.unwrap_or_else(|| path.to_owned())
}

/// Whether the path has a FUSE mount, of the built-in engine or of LiteFS. The mount may be stale.
pub fn is_fuse_mounted(path: &Path) -> bool {
    mounts(path).is_ok_and(|table| is_fuse(&table, &resolve(path)))
}

/// Whether the path has the cover, and no FUSE mount on top of it.
pub(super) fn is_covered(path: &Path) -> bool {
    let path = &resolve(path);
    mounts(path).is_ok_and(|table| {
        mounts_on(&table, path).any(|mount| mount.source == COVER) && !is_fuse(&table, path)
    })
}

fn is_ours(table: &[Mount], path: &Path) -> bool {
    minor_of(table, path).is_some()
}

fn is_fuse(table: &[Mount], path: &Path) -> bool {
    mounts_on(table, path).any(|mount| mount.kind == "fuse" || mount.kind.starts_with("fuse."))
}

/// The mounts on exactly this path, from the top one down.
fn mounts_on<'a>(table: &'a [Mount], path: &Path) -> impl Iterator<Item = &'a Mount> {
    table.iter().rev().filter(move |mount| mount.point.as_os_str() == path.as_os_str())
}

/// Aborts and detaches the mount of a daemon that is dead or hangs, without accessing the mount. Programs that still
/// wait for it get ENOTCONN.
///
/// # Errors
/// It cannot be unmounted.
pub fn end_by_force(path: &Path) -> io::Result<()> {
    detach(path, UnmountFlags::FORCE | UnmountFlags::DETACH)
}

/// Removes a mount of litefs-py like [`end_by_force`], and leaves other file systems alone. Returns whether there was
/// one.
///
/// # Errors
/// It cannot be unmounted.
pub fn clear(path: &Path) -> Result<bool, MountError> {
    clear_if(path, is_ours(&mounts(path)?, path))
}

/// Like [`clear`], for LiteFS: it removes any FUSE mount on the path. LiteFS leaves its mount behind if it is killed,
/// or if a program still has a file open.
///
/// # Errors
/// It cannot be unmounted.
pub fn clear_litefs(path: &Path) -> Result<bool, MountError> {
    clear_if(path, is_fuse(&mounts(path)?, path))
}

fn clear_if(path: &Path, is_mounted: bool) -> Result<bool, MountError> {
    if is_mounted {
        let stale = |source| MountError::Stale { path: path.to_owned(), source };
        end_by_force(path).map_err(stale)?;
    }
    Ok(is_mounted)
}

/// Unmounts with umount(2), or with fusermount3 if that is not permitted. It never removes the cover.
pub(super) fn detach(path: &Path, flags: UnmountFlags) -> io::Result<()> {
    if is_covered(path) {
        // This is the error for a directory on which nothing is mounted.
        return Err(rustix::io::Errno::INVAL.into());
    }
    match unmount(path, flags) {
        Err(rustix::io::Errno::PERM) => {
            // fusermount3 cannot unmount by force.
            if flags.contains(UnmountFlags::FORCE)
                && let Err(error) = abort_connection(path)
            {
                tracing::debug!(?path, %error, "cannot abort the mount's connection; it ends with its daemon");
            }
            fusermount(path, flags.contains(UnmountFlags::DETACH))
        }
        result => Ok(result?),
    }
}

/// Aborts the mount's connection. The kernel's "FUSE control filesystem" has a directory for each connection, named
/// after the minor number of the mount's device. Its files belong to the user who mounted, so this needs no root.
fn abort_connection(path: &Path) -> io::Result<()> {
    let minor = device_of(path)?.ok_or_else(|| io::Error::other("it is not mounted"))?;
    std::fs::write(format!("{CONNECTIONS}/{minor}/abort"), "1")
}

/// Finds the topmost of our mounts on the path, and returns the minor number of its device.
fn minor_of(table: &[Mount], path: &Path) -> Option<u32> {
    mounts_on(table, path).find(|mount| mount.source == SOURCE).map(|mount| mount.minor)
}

/// The minor device number of our mount on `path`, if there is one.
pub(super) fn device_of(path: &Path) -> io::Result<Option<u32>> {
    Ok(minor_of(&procfs::mounts()?, path))
}

/// Unmounts with fusermount3. `lazily` detaches the mount even if it is busy.
fn fusermount(path: &Path, lazily: bool) -> io::Result<()> {
    let mut command = Command::new("fusermount3");
    command.arg("-u").args(lazily.then_some("-z")).arg("--").arg(path);
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    // Its exit status does not say why it has failed. A mount that is still there may be busy.
    let kind = if !lazily && device_of(path)?.is_some() {
        io::ErrorKind::ResourceBusy
    } else {
        io::ErrorKind::PermissionDenied
    };
    Err(io::Error::new(kind, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_mount_is_recognised_by_its_mount_point_and_source() {
        let table = "22 27 0:21 / /proc rw,relatime - proc proc rw\n\
                     90 27 0:50 / /my\\040litefs rw,nosuid shared:1 - fuse.litefs-py litefs-py rw\n\
                     91 27 0:51 / /other rw - fuse.sshfs host: rw\n\
                     92 27 0:51";
        let table = &procfs::parse_mounts(table.as_bytes());
        assert!(is_ours(table, Path::new("/my litefs")));
        assert_eq!(minor_of(table, Path::new("/my litefs")), Some(50));
        assert_eq!(minor_of(table, Path::new("/other")), None);
        assert!(!is_ours(table, Path::new("/other")));
        assert!(!is_ours(table, Path::new("/proc")));
        // Any FUSE mount on the mount point may be that of LiteFS.
        assert!(is_fuse(table, Path::new("/other")));
        assert!(!is_fuse(table, Path::new("/proc")));
        assert!(!is_fuse(table, Path::new("/elsewhere")));
    }
}
