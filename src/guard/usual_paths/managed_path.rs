//! One *usual path*, at which an application expects its data, after litefs-py has taken it over on this machine.
//!
//! The machine's own files are *set aside* by renaming them. While the application runs elsewhere, the path has a
//! *cover*, a mount that makes every access fail. While it runs here, [`UsualPaths`](super::UsualPaths) bind-mounts the
//! replicated data on top of that. For an ordinary directory or file, both mounts are at the path itself. A Docker volume
//! has two mount points instead:
//!
//! ```text
//! /var/lib/litefs-py-volumes/NAME            the data, or a cover
//! /var/lib/docker/volumes/NAME/_data         the usual path, which becomes a link to the line above
//! /var/lib/docker/volumes/NAME/replicated    the data again, read-only, or a cover
//! ```
//!
//! All functions here block the calling thread.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::mounting::{create_mount_point, is_bind, is_cover, mount_cover, topmost, unmount_all};
use super::{ASIDE_SUFFIX, VOLUMES};
use crate::paths::resolve;
use crate::places::Place;
use crate::tree::unless_removed;
use litefs_py_base::durable;

/// The name of a second, read-only mount of a volume's data, beside the link `_data`. A backup of Docker's whole
/// directory does not follow the link, but finds the data here.
const BESIDE_VOLUME: &str = "replicated";

/// A usual path that litefs-py has taken over on this machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ManagedPath {
    /// Where the data is on the mount, relative to the application's directory.
    #[serde(rename = "directory")]
    pub path_on_mount: PathBuf,
    /// The path as the application names it.
    #[serde(rename = "original")]
    pub usual_path: PathBuf,
    /// `usual_path` with its symbolic links resolved. This is what gets renamed and covered.
    #[serde(rename = "path")]
    pub resolved: PathBuf,
    pub is_file: bool,
    /// The name of the Docker volume whose directory it is.
    pub volume: Option<String>,
    /// Where the machine's own files are set aside. It is `None` if there were none, or if they cannot be renamed, as
    /// at a mount point. They then stay beneath the cover.
    #[serde(rename = "aside")]
    pub set_aside_at: Option<PathBuf>,
    /// The caller sets this when [`Self::set_aside`] has finished. The entry is stored with false first, so that an
    /// interrupted attempt is repeated.
    pub is_complete: bool,
}

/// One path at which the data is mounted.
pub struct MountPoint {
    pub point: PathBuf,
    pub is_read_only: bool,
}

impl ManagedPath {
    /// Whether this entry describes that [`Place`], a replicated directory or file of the application.
    pub fn is_for(&self, place: &Place) -> bool {
        self.path_on_mount == place.path_on_mount
            && place.usual_path.as_ref() == Some(&self.usual_path)
    }

    /// The mount points at which the data is shown.
    pub fn points(&self) -> Vec<MountPoint> {
        match &self.volume {
            Some(name) => vec![
                MountPoint { point: Path::new(VOLUMES).join(name), is_read_only: false },
                MountPoint {
                    point: self.resolved.with_file_name(BESIDE_VOLUME),
                    is_read_only: true,
                },
            ],
            None => vec![MountPoint { point: self.resolved.clone(), is_read_only: false }],
        }
    }

    /// Renames the machine's own files, and leaves an empty mount point with their owner and mode. It can be repeated
    /// after an interruption.
    pub fn set_aside(&mut self) -> io::Result<()> {
        // If the new name exists, an interrupted attempt has done the rename already.
        if let Some(aside) = self.set_aside_at.as_ref().filter(|aside| !aside.exists()) {
            match fs::rename(&self.resolved, aside) {
                // overlayfs cannot rename a directory of its lower layer (`Documentation/filesystems/overlayfs.rst`).
                Err(error)
                    if error.kind() == io::ErrorKind::CrossesDevices && self.volume.is_none() =>
                {
                    self.set_aside_at = None;
                }
                Err(error) => return Err(error),
                Ok(()) => durable::sync_parent(aside)?,
            }
        }
        if self.volume.is_none()
            && let Some(aside) = &self.set_aside_at
            && let Ok(metadata) = aside.metadata()
        {
            // The cover is lifted while dpkg runs. A package's scripts then see this empty mount point, and expect the
            // usual owner and mode. A Docker volume needs none, because `cover` puts a link there.
            create_mount_point(&self.resolved, self.is_file)?;
            chown(&self.resolved, Some(metadata.uid()), Some(metadata.gid()))?;
            fs::set_permissions(&self.resolved, metadata.permissions())?;
        }
        Ok(())
    }

    /// Mounts the covers, and replaces the directory of a Docker volume by a link into [`VOLUMES`].
    pub fn cover(&self) -> io::Result<()> {
        for MountPoint { point, .. } in self.points() {
            mount_cover(&point, self.is_file)?;
        }
        if let Some(name) = &self.volume
            && !self.resolved.is_symlink()
        {
            unless_removed(fs::remove_dir(&self.resolved))?;
            symlink(Path::new(VOLUMES).join(name), &self.resolved)?;
        }
        Ok(())
    }

    /// Undoes [`Self::cover`], and also unmounts the data.
    pub fn uncover(&self) -> io::Result<()> {
        for MountPoint { point, .. } in self.points() {
            unmount_all(&point, |it| is_bind(it) || is_cover(it));
            if self.volume.is_some() {
                unless_removed(fs::remove_dir(point))?;
            }
        }
        if self.volume.is_some() && self.resolved.is_symlink() {
            fs::remove_file(&self.resolved)?;
            fs::create_dir(&self.resolved)?;
        }
        Ok(())
    }

    /// Undoes [`Self::set_aside`]. What has appeared at the path meanwhile is set aside in turn.
    pub fn put_back(&self) -> io::Result<()> {
        let Some(aside) = self.set_aside_at.as_ref().filter(|aside| aside.exists()) else {
            return Ok(());
        };
        if has_content(&self.resolved) {
            fs::rename(&self.resolved, free_name_beside(&self.resolved))?;
        }
        durable::move_file(aside, &self.resolved)
    }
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
pub(super) fn choose_aside_path(path: &Path) -> Option<PathBuf> {
    let path = resolve(path)?;
    (has_content(&path) && topmost(&path).is_none()).then(|| free_name_beside(&path))
}
