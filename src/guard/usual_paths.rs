//! Shows an application's replicated data at its *usual paths*, such as `/var/lib/gitea`, while it runs on this machine.
//!
//! Each directory or file that is kept on the replicated mount is a [`Place`]. Before a start, the process that
//! supervises the application (its *guard*) bind-mounts the place at its usual path on the host. So a service keeps its
//! whole sandbox, and other programs see the data too. For an application that was started by hand, [`bind`] is all.
//!
//! For an application that `litefs-py app add` has taken over, [`UsualPaths`] does more, on each machine:
//!
//! 1. [`UsualPaths::take`] *sets aside* the machine's own files, by renaming them to `/var/lib/gitea.before-litefs-py`.
//!    It then mounts a *cover* at `/var/lib/gitea`, which makes reading and writing fail.
//! 2. While the application runs here, [`UsualPaths::bind`] mounts the data on top of the cover.
//! 3. When it stops, [`UsualPaths::unbind`] removes that mount, and the cover shows again.
//! 4. [`UsualPaths::release`] removes the cover, and can rename the machine's own files back.
//!
//! A cover is a read-only file system with one entry, whose name says why the data is not here. That entry is a FUSE
//! mount of another user, which the kernel lets nobody look at, not even root (`fuse_allow_current_process`,
//! `fs/fuse/dir.c`). It needs no process, and makes tar and rsync fail instead of saving an empty directory. All
//! functions here block the calling thread.
//!
//! # Rules
//!
//! - **A usual path has the live data, or fails.** An application's usual paths show its live data while it runs on
//!   that machine, and fail otherwise. Without this, the nightly backup saves the files from before `app add` for a
//!   year, and reports success.

use std::ffi::CString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};
use serde::{Deserialize, Serialize};

use super::error::GuardError;
use super::paths::resolve;
use super::places::Place;
use super::tree::{join, unless_removed};
use litefs_py_base::durable;
use litefs_py_base::procfs::{Mount, mounts};

/// systemd keeps the directories of dynamic users here, and only root may enter it (`systemd.exec(5)`).
pub const PRIVATE_STATE: &str = "/var/lib/private";

/// What a machine had at a path before the application was added gets this suffix.
pub const ASIDE_SUFFIX: &str = ".before-litefs-py";

/// The data of a Docker volume is mounted in here, and the volume's own directory `_data` becomes a link to that mount.
/// Docker refuses to remove such a volume. If the data were mounted at `_data` itself, `docker volume rm` would delete
/// all replicated files (`Remove` in moby's `volume/local/local.go`).
const VOLUMES: &str = "/var/lib/litefs-py-volumes";

/// The name of a second, read-only mount of a volume's data, beside the link `_data`. A backup of Docker's whole
/// directory does not follow the link, but finds the data here.
const BESIDE_VOLUME: &str = "replicated";

/// This file lists the managed paths of one application.
const STATE_FILE: &str = "usual-paths.json";
/// The source by which a cover is recognised in the table of mounts.
const COVER_SOURCE: &str = "litefs-py-elsewhere";
/// The name of the one entry in a cover.
const COVER_ENTRY: &str = "this-machine-does-not-run-the-application";
/// The user who owns that entry's FUSE mount.
const NOBODY: u32 = 65_534;

/// A usual path that the guard has taken over on this machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ManagedPath {
    /// Where the data is on the mount, relative to the application's directory.
    directory: PathBuf,
    /// The path as the application names it.
    original: PathBuf,
    /// `original` with its symbolic links resolved. This is what gets renamed and covered.
    path: PathBuf,
    is_file: bool,
    /// The name of the Docker volume whose directory it is.
    volume: Option<String>,
    /// Where the machine's own files are set aside. It is `None` if there were none, or if they cannot be renamed, as
    /// at a mount point. They then stay beneath the cover.
    aside: Option<PathBuf>,
    /// Whether [`Self::set_aside`] has finished. The entry is stored with false first, so that an interrupted attempt
    /// is repeated.
    is_complete: bool,
}

/// The usual paths that one application has taken over on this machine.
pub struct UsualPaths {
    /// The application's directory on this machine's own disk, which has its description and the [`STATE_FILE`].
    installation: PathBuf,
    taken: Vec<ManagedPath>,
}

/// The mount that is visible at a mount point. Returns `None` if nothing is mounted there.
fn topmost(point: &Path) -> Option<Mount> {
    mounts().ok()?.into_iter().rfind(|one| one.point == point)
}

fn is_cover(mount: &Mount) -> bool {
    mount.source == COVER_SOURCE
}

/// Whether this mount shows data of the replicated mount.
fn is_bind(mount: &Mount) -> bool {
    mount.kind.starts_with("fuse") && mount.source.contains("litefs") && !is_cover(mount)
}

/// Removes the topmost mount at `point` for as long as `is_ours` accepts it. It detaches lazily, so it never waits for
/// the daemon behind the replicated mount, which may be gone or stuck.
fn unmount_all(point: &Path, is_ours: impl Fn(&Mount) -> bool) {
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
fn mount_cover(point: &Path, is_file: bool) -> io::Result<()> {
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
fn create_mount_point(point: &Path, is_file: bool) -> io::Result<()> {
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
fn bind_at(source: &Path, point: &Path, is_file: bool) -> io::Result<()> {
    if topmost(point).is_none() {
        create_mount_point(point, is_file)?;
    }
    mount_bind(source, point).map_err(|error| {
        io::Error::other(format!("cannot mount it at {}: {error}", point.display()))
    })
}

/// Shows a place from the application's directory `data` at its usual path, and hides what the machine has there. This
/// is all that happens to the paths of an application that has no [`UsualPaths`].
pub fn bind(place: &Place, data: &Path) -> io::Result<()> {
    let Some(point) = place.original.as_deref().and_then(resolve) else { return Ok(()) };
    bind_at(&join(data, &place.directory), &point, place.is_file)
}

/// Undoes [`bind`].
pub fn unbind(place: &Place) {
    if let Some(point) = place.original.as_deref().and_then(resolve) {
        unmount_all(&point, is_bind);
    }
}

/// What becomes of the machine's own files, which were set aside, when it gets a path back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnFiles {
    PutBack,
    LeaveAside,
}

/// Removes the covers and binds of the application whose local directory is `installation`, so that the paths are the
/// machine's again.
pub fn give_back(installation: &Path, own_files: OwnFiles) -> Result<(), GuardError> {
    let failed = GuardError::system("give the usual paths back");
    let mut paths = UsualPaths::load(installation).map_err(&failed)?;
    paths.release(own_files).map_err(failed)
}

/// Whether the path is a directory with entries, or a file that is not empty.
fn has_content(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => path.metadata().is_ok_and(|metadata| metadata.len() > 0),
    }
}

/// An unused name beside `path`, with [`ASIDE_SUFFIX`] and a number if that is needed.
pub fn free_name_beside(path: &Path) -> PathBuf {
    let mut first = path.as_os_str().to_owned();
    first.push(ASIDE_SUFFIX);
    let first = PathBuf::from(first);
    let later = (2..u32::MAX).map(|number| first.with_added_extension(number.to_string()));
    let mut names = std::iter::once(first.clone()).chain(later);
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default()
}

/// Chooses the name under which the files at a usual path will be set aside. Returns `None` if there are no files, or if
/// the path is a mount point, which cannot be renamed. Its files then stay beneath the cover.
fn choose_aside_path(path: &Path) -> Option<PathBuf> {
    let path = resolve(path)?;
    (has_content(&path) && topmost(&path).is_none()).then(|| free_name_beside(&path))
}

/// One path at which a place is shown.
struct MountPoint {
    point: PathBuf,
    is_read_only: bool,
}

impl ManagedPath {
    /// Whether this is the usual path of that place.
    fn is(&self, place: &Place) -> bool {
        self.directory == place.directory && place.original.as_ref() == Some(&self.original)
    }

    /// The mount points at which the data is shown.
    fn points(&self) -> Vec<MountPoint> {
        match &self.volume {
            Some(name) => vec![
                MountPoint { point: Path::new(VOLUMES).join(name), is_read_only: false },
                MountPoint { point: self.path.with_file_name(BESIDE_VOLUME), is_read_only: true },
            ],
            None => vec![MountPoint { point: self.path.clone(), is_read_only: false }],
        }
    }

    /// Renames the machine's own files, and leaves an empty mount point with their owner and mode. It can be repeated
    /// after an interruption.
    fn set_aside(&mut self) -> io::Result<()> {
        // If `aside` exists, an interrupted attempt has done the rename already.
        if let Some(aside) = self.aside.as_ref().filter(|aside| !aside.exists()) {
            match fs::rename(&self.path, aside) {
                // An overlay cannot rename a directory of its lower layer (`Documentation/filesystems/overlayfs.rst`).
                Err(error)
                    if error.kind() == io::ErrorKind::CrossesDevices && self.volume.is_none() =>
                {
                    self.aside = None;
                }
                Err(error) => return Err(error),
                Ok(()) => durable::sync_parent(aside)?,
            }
        }
        if self.volume.is_none()
            && let Some(aside) = &self.aside
            && let Ok(original) = aside.metadata()
        {
            // A package's scripts see this empty mount point while the cover is lifted, and expect the usual owner and
            // mode. A Docker volume needs none, because `cover` puts a link there.
            create_mount_point(&self.path, self.is_file)?;
            chown(&self.path, Some(original.uid()), Some(original.gid()))?;
            fs::set_permissions(&self.path, original.permissions())?;
        }
        Ok(())
    }

    /// Mounts the covers, and replaces the directory of a Docker volume by a link into [`VOLUMES`].
    fn cover(&self) -> io::Result<()> {
        for MountPoint { point, .. } in self.points() {
            mount_cover(&point, self.is_file)?;
        }
        if let Some(name) = &self.volume
            && !self.path.is_symlink()
        {
            unless_removed(fs::remove_dir(&self.path))?;
            symlink(Path::new(VOLUMES).join(name), &self.path)?;
        }
        Ok(())
    }

    /// Undoes [`Self::cover`], and also removes the binds.
    fn uncover(&self) -> io::Result<()> {
        for MountPoint { point, .. } in self.points() {
            unmount_all(&point, |it| is_bind(it) || is_cover(it));
            if self.volume.is_some() {
                unless_removed(fs::remove_dir(point))?;
            }
        }
        if self.volume.is_some() && self.path.is_symlink() {
            fs::remove_file(&self.path)?;
            fs::create_dir(&self.path)?;
        }
        Ok(())
    }

    /// Undoes [`Self::set_aside`]. What has appeared at the path meanwhile is set aside in turn.
    fn put_back(&self) -> io::Result<()> {
        let Some(aside) = self.aside.as_ref().filter(|aside| aside.exists()) else { return Ok(()) };
        if has_content(&self.path) {
            fs::rename(&self.path, free_name_beside(&self.path))?;
        }
        durable::move_file(aside, &self.path)
    }
}

impl UsualPaths {
    /// Reads the list of managed paths from the application's local directory. It is empty if no path was taken yet.
    pub fn load(installation: &Path) -> io::Result<Self> {
        let bytes = unless_removed(fs::read(installation.join(STATE_FILE)))?;
        let taken = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?;
        Ok(Self { installation: installation.to_owned(), taken: taken.unwrap_or_default() })
    }

    fn store(&self) -> io::Result<()> {
        durable::write_with_mode(
            &self.installation,
            STATE_FILE,
            0o600,
            &serde_json::to_vec(&self.taken)?,
        )
    }

    /// Where this machine's own files of a place were set aside. Returns `None` if there were none, or if they are
    /// beneath the cover.
    pub fn aside(&self, place: &Place) -> Option<&PathBuf> {
        self.taken.iter().find(|one| one.directory == place.directory)?.aside.as_ref()
    }

    /// Takes over the usual paths of these places, and gives all others back. It sets the machine's files aside and
    /// mounts the covers. Nothing may be running on those files.
    pub fn take(&mut self, places: &[Place]) -> io::Result<()> {
        // Give back the paths that are no longer among the places.
        self.release_where(|one| !places.iter().any(|place| one.is(place)), OwnFiles::PutBack)?;
        // Record each new path before anything is renamed, so that a crash cannot leave renamed files that no list names.
        for place in places {
            let Some(original) = &place.original else { continue };
            if !self.taken.iter().any(|one| one.is(place)) {
                self.taken.push(ManagedPath {
                    directory: place.directory.clone(),
                    original: original.clone(),
                    path: resolve(original).unwrap_or_else(|| original.clone()),
                    is_file: place.is_file,
                    volume: place.volume.clone(),
                    aside: choose_aside_path(original),
                    is_complete: false,
                });
                self.store()?;
            }
        }
        // Set the files aside, also those of an earlier call that was interrupted.
        while let Some(incomplete) = self.taken.iter_mut().find(|one| !one.is_complete) {
            incomplete.set_aside()?;
            incomplete.is_complete = true;
            self.store()?;
        }
        self.cover()
    }

    /// Gives all paths back to the machine.
    pub fn release(&mut self, own_files: OwnFiles) -> io::Result<()> {
        self.release_where(|_| true, own_files)
    }

    /// Gives back the paths for which `is_released` is true, and stores the list after each one.
    fn release_where(
        &mut self,
        is_released: impl Fn(&ManagedPath) -> bool,
        own_files: OwnFiles,
    ) -> io::Result<()> {
        while let Some(index) = self.taken.iter().position(&is_released) {
            let released = self.taken.remove(index);
            released.uncover()?;
            if own_files == OwnFiles::PutBack {
                released.put_back()?;
            }
            self.store()?;
        }
        Ok(())
    }

    /// Mounts the covers that are missing, for example after a boot.
    pub fn cover(&self) -> io::Result<()> {
        let failed = |one: &ManagedPath, error| {
            io::Error::other(format!("cannot cover {}: {error}", one.path.display()))
        };
        let mut complete = self.taken.iter().filter(|one| one.is_complete);
        complete.try_for_each(|one| one.cover().map_err(|error| failed(one, error)))
    }

    /// Removes the covers until the next [`Self::cover`], which shows the mount points beneath them. The scripts of
    /// packages would fail on a cover, so this is done while dpkg runs.
    pub fn lift_covers(&self) {
        for one in &self.taken {
            unmount_all(&one.path, is_cover);
        }
    }

    /// Shows the data from the application's directory `data` on top of the covers.
    pub fn bind(&self, data: &Path) -> io::Result<()> {
        for one in &self.taken {
            for MountPoint { point, is_read_only } in one.points() {
                bind_at(&join(data, &one.directory), &point, one.is_file)?;
                if is_read_only {
                    mount_remount(
                        &point,
                        MountFlags::BIND
                            | MountFlags::RDONLY
                            | MountFlags::NOSUID
                            | MountFlags::NODEV,
                        "",
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Undoes [`Self::bind`], so that the covers show again.
    pub fn unbind(&self) -> io::Result<()> {
        for MountPoint { point, .. } in self.taken.iter().flat_map(ManagedPath::points) {
            unmount_all(&point, is_bind);
        }
        self.cover()
    }
}

/// The test mounts, so it needs root.
#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a backup saves the files from before `app add`, and reports success.
    #[test]
    fn a_backup_fails_instead_of_saving_the_original_until_that_is_put_back() {
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("data");
        let file = top.path().join("acme.json");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("rows"), "old").unwrap();
        fs::write(&file, "old").unwrap();
        let place = |path: &PathBuf| Place {
            original: Some(path.clone()),
            is_file: path.is_file(),
            ..Place::new(String::new(), path.file_name().unwrap().into())
        };
        let places = [place(&directory), place(&file)];
        let is_saved = |path: &PathBuf| {
            let tar = std::process::Command::new("tar").arg("--create").arg(path).output();
            tar.unwrap().status.success()
        };

        UsualPaths::load(top.path()).unwrap().take(&places).unwrap();
        let saved = [&directory, &file].map(is_saved);
        let is_written = fs::write(directory.join("new"), "").is_ok();
        let aside = fs::read_to_string(top.path().join("data.before-litefs-py/rows"));
        UsualPaths::load(top.path()).unwrap().release(OwnFiles::PutBack).unwrap();

        assert_eq!(saved, [false, false]);
        assert!(!is_written);
        assert_eq!(aside.unwrap(), "old");
        assert_eq!(fs::read_to_string(directory.join("rows")).unwrap(), "old");
        assert_eq!(fs::read_to_string(&file).unwrap(), "old");
    }
}
