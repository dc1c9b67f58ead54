//! Empties and protects the *bare* directory, which is the mount point while nothing is mounted on it.
//!
//! A program that runs while the node is stopped would write into that directory. Its data would never be replicated,
//! and the next mount would hide it. So before each mount, with the built-in engine or with LiteFS, the node calls
//! [`BareDirectory::prepare`], which makes the directory unwritable. Files that have got in nevertheless are *set
//! aside*: they are moved to `MOUNT_POINT.aside/TIME`. Only empty databases are deleted.
//!
//! The node moves files and protects the directory only if it has once found the directory empty. Otherwise the
//! directory is *foreign*: it may hold a user's data, and `mount.path` may be wrong. A [`MountPointState`] in the data
//! directory remembers which it is.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::mount::MountFlags;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::mountpoint::{COVER, MountError, is_covered};
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::durable;
use litefs_py_store::bare::{self, RemainingFiles};

/// The name of the file in the data directory that holds the [`MountPointState`].
const STATE_FILE: &str = "mount-point";
/// A message names at most this many files.
const NAMES_SHOWN_MAX: usize = 5;
/// The write permission bits of the owner, the group and others.
const WRITABLE: u32 = 0o222;

/// What keeps programs from writing into the directory. The node uses the first one that works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protection {
    /// `chattr +i`, which needs `CAP_LINUX_IMMUTABLE` and a file system that has the flag (`ioctl_iflags(2)`).
    Immutable,
    /// An empty read-only tmpfs, the *cover*, is mounted on the directory, beneath the FUSE mount. That needs only the
    /// right to mount, and lasts until the machine restarts.
    Covered,
    /// `chmod a-w`, for a node without root. It does not hold back root.
    ReadOnly,
    None,
}

impl Protection {
    /// Finds out how a mount point is protected. The node must not be mounted on it.
    pub fn detect(path: &Path) -> Self {
        let flags = File::open(path).ok().and_then(|directory| ioctl_getflags(directory).ok());
        if flags.is_some_and(|flags| flags.contains(IFlags::IMMUTABLE)) {
            Self::Immutable
        } else if is_covered(path) {
            Self::Covered
        } else if fs::metadata(path).is_ok_and(|metadata| metadata.mode() & WRITABLE == 0) {
            Self::ReadOnly
        } else {
            Self::None
        }
    }
}

/// The state in which the node last left the bare directory. It is stored because the directory cannot be inspected
/// while the mount hides it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountPointState {
    path: PathBuf,
    pub protection: Protection,
    /// Whether the node has once found the directory empty. If so, whatever is in it was meant for the mount.
    pub was_empty: bool,
    /// The names of the files that the mount hides, formatted for a message. `None` means that there are none.
    pub hidden: Option<String>,
}

impl MountPointState {
    /// Reads the state of the mount point `path` from the data directory `data`. Returns `None` if none can be read, or
    /// if the node has last used another mount point.
    pub fn read(data: &Path, path: &Path) -> Option<Self> {
        let state: Self = serde_json::from_slice(&fs::read(data.join(STATE_FILE)).ok()?).ok()?;
        (state.path == path).then_some(state)
    }
}

/// Returns the directory into which stray files of the mount point `path` are moved. It is beside the mount point, so a
/// move is atomic and needs no space, and a program that still has one of the files open loses no write.
pub fn aside_directory_of(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".aside");
    path.with_file_name(name)
}

/// What to do with a mount point that has files and has never been empty. They may be a user's data under a wrong
/// `mount.path`, so they are never moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfForeign {
    /// Fail, and do not mount.
    Refuse,
    /// Mount over the files with a warning, as LiteFS does.
    Hide,
}

/// A directory that is ready to be mounted on. Keep this value until the mount exists, for two reasons:
///
/// - [`Protection::ReadOnly`] is applied only on drop, because fusermount3 needs write permission on the directory.
/// - LiteFS begins by unmounting whatever is on the path. The open `directory` keeps the tmpfs of
///   [`Protection::Covered`] busy, so that this unmount fails.
#[derive(Debug)]
pub struct BareDirectory {
    directory: File,
    protection: Protection,
}

impl BareDirectory {
    /// Empties the directory, and protects it if `protects` is set. `data` is the data directory.
    ///
    /// # Errors
    /// The directory cannot be read, or is refused because of its content.
    pub fn prepare(
        path: &Path,
        data: &Path,
        protects: bool,
        if_foreign: IfForeign,
    ) -> Result<Self, MountError> {
        let inspect_error = |source| MountError::Look { path: path.to_owned(), source };
        let last_state = MountPointState::read(data, path);
        let was_empty_before = last_state.as_ref().is_some_and(|state| state.was_empty);

        // Empty the directory as far as is allowed. `hidden` names the files that remain.
        let hidden = if is_covered(path) {
            // The tmpfs hides the directory, and nothing can have got into it since the last time.
            last_state.as_ref().and_then(|state| state.hidden.clone())
        } else if was_empty_before {
            clear_own_directory(path).map_err(inspect_error)?
        } else {
            clear_foreign_directory(path, if_foreign)?
        };
        if let Some(found) = &hidden {
            tracing::warn!(
                ?path,
                found,
                "the mount hides files that are not replicated; stop the node and move them away"
            );
        }

        // Protect the directory, unless it is still foreign. Mounting may need the write permission that an earlier
        // `Protection::ReadOnly` has taken away.
        let was_empty = was_empty_before || hidden.is_none();
        if was_empty {
            make_writable_for_owner(path);
        }
        let protection =
            if protects && was_empty { protect(path) } else { Protection::detect(path) };

        // Store the result for the next start.
        let state = MountPointState { path: path.to_owned(), protection, was_empty, hidden };
        if last_state.as_ref() != Some(&state) {
            let bytes = serde_json::to_vec(&state).map_err(io::Error::from);
            if let Err(error) =
                bytes.and_then(|bytes| durable::write(&data.join(STATE_FILE), &bytes))
            {
                tracing::warn!(?data, %error, "cannot record the state of the mount point");
            }
        }
        Ok(Self { directory: File::open(path).map_err(inspect_error)?, protection })
    }
}

impl Drop for BareDirectory {
    fn drop(&mut self) {
        if self.protection == Protection::ReadOnly
            && let Err(error) = change_mode(&self.directory, |mode| mode & !WRITABLE)
        {
            tracing::warn!(%error, "cannot make the directory beneath the mount read-only");
        }
    }
}

/// Applies the first protection that works, and returns it. [`Protection::ReadOnly`] is only chosen here, and is applied
/// when the [`BareDirectory`] is dropped.
fn protect(path: &Path) -> Protection {
    if is_covered(path) {
        return Protection::Covered;
    }
    let Err(error) = set_immutable(path, IFlags::IMMUTABLE) else { return Protection::Immutable };
    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    if rustix::mount::mount(COVER, path, "tmpfs", flags, c"mode=755,size=4k").is_ok() {
        tracing::warn!(
            ?path, %error,
            "cannot make the directory beneath the mount immutable, so a read-only file system covers it until the \
             machine restarts; give a container the capability LINUX_IMMUTABLE"
        );
        return Protection::Covered;
    }
    if fs::metadata(path).is_ok_and(|metadata| metadata.uid() == geteuid().as_raw()) {
        return Protection::ReadOnly;
    }
    tracing::warn!(?path, %error, "programs can write into the mount point while nothing is mounted; let the node's user own it");
    Protection::None
}

/// Sets the immutable flag if `wanted` is [`IFlags::IMMUTABLE`], and clears it if `wanted` is empty.
fn set_immutable(path: &Path, wanted: IFlags) -> io::Result<()> {
    let directory = File::open(path)?;
    let flags = ioctl_getflags(&directory)?;
    if flags & IFlags::IMMUTABLE != wanted {
        ioctl_setflags(&directory, flags ^ IFlags::IMMUTABLE)?;
    }
    Ok(())
}

/// Undoes [`Protection::ReadOnly`]. If that fails, the step that needs the permission reports it.
fn make_writable_for_owner(path: &Path) {
    if !geteuid().is_root() {
        let _ = File::open(path).and_then(|directory| change_mode(&directory, |mode| mode | 0o200));
    }
}

fn change_mode(directory: &File, change: impl FnOnce(u32) -> u32) -> io::Result<()> {
    directory.set_permissions(Permissions::from_mode(change(directory.metadata()?.mode())))
}

/// Deletes the empty databases in a directory that the node has never found empty, provided that it has no other files
/// ([`bare::clear`]). Returns the names of the files that stay, or an error if `if_foreign` refuses them.
fn clear_foreign_directory(
    path: &Path,
    if_foreign: IfForeign,
) -> Result<Option<String>, MountError> {
    let path = path.to_owned();
    match (bare::clear(&path), if_foreign) {
        (Ok(RemainingFiles::Nothing), _) => Ok(None),
        (Ok(RemainingFiles::InUse(found)), IfForeign::Hide) => Ok(Some(format_names(&[found]))),
        (Ok(RemainingFiles::Files(names)), IfForeign::Hide) => Ok(Some(format_names(&names))),
        (Ok(RemainingFiles::InUse(found)), IfForeign::Refuse) => {
            Err(MountError::BareInUse { path, found })
        }
        (Ok(RemainingFiles::Files(names)), IfForeign::Refuse) => {
            Err(MountError::NotEmpty { path, found: format_names(&names) })
        }
        (Err(source), _) => Err(MountError::Look { path, source }),
    }
}

/// Empties a directory that the node has found empty before. If it has only empty databases, they are deleted.
/// Otherwise all its files are set aside, so that no data is lost. Returns the names of those that could not be moved.
fn clear_own_directory(path: &Path) -> io::Result<Option<String>> {
    let Some(found) = names_in(path)? else { return Ok(None) };
    // Lift the protection. An error is ignored here, because if the protection stays, the move below reports that.
    let _ = set_immutable(path, IFlags::empty());
    make_writable_for_owner(path);
    if !matches!(bare::clear(path), Ok(RemainingFiles::Nothing)) {
        match set_aside(path) {
            Ok(kept) => tracing::error!(
                ?path,
                found,
                ?kept,
                "files beneath the mount point were set aside; they are not replicated, so copy what you need \
                 into the mount, and restart the programs that wrote them"
            ),
            Err(error) => {
                tracing::error!(?path, to = ?aside_directory_of(path), %error, "cannot set aside the files beneath the mount point");
            }
        }
    }
    names_in(path)
}

/// Moves all entries of `path` into a new directory that is named after the present time, and returns that directory.
fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let aside = aside_directory_of(path);
    // The mount point's own permissions may have kept the files private.
    DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
    // If the name of this second is taken, the next free number is used.
    let mut candidates = (unix_seconds()..u64::MAX).map(|seconds| aside.join(seconds.to_string()));
    let target = candidates.find(|path| !path.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
    durable::make_directory(&target)?;
    for entry in fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()? {
        if let Err(error) = fs::rename(entry.path(), target.join(entry.file_name())) {
            // These calls remove the two directories only if they are empty.
            let _ = fs::remove_dir(&target).and_then(|()| fs::remove_dir(&aside));
            return Err(error);
        }
    }
    durable::sync_directory(&target)?;
    durable::sync_directory(path)?;
    Ok(target)
}

/// Returns the names in a directory, formatted for a message, or `None` if it is empty.
fn names_in(path: &Path) -> io::Result<Option<String>> {
    let names =
        fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort_unstable();
    Ok((!names.is_empty()).then(|| format_names(&names)))
}

fn format_names(names: &[String]) -> String {
    let mut found: Vec<String> =
        names.iter().take(NAMES_SHOWN_MAX).map(|name| format!("{name:?}")).collect();
    if names.len() > NAMES_SHOWN_MAX {
        found.push(format!("{} more", names.len() - NAMES_SHOWN_MAX));
    }
    found.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An immutable directory could not be removed after the test.
    const PROTECTS: bool = false;

    #[test]
    fn only_a_directory_that_was_empty_once_is_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| directory.path().join(name));
        let prepare =
            |path, foreign| BareDirectory::prepare(path, directory.path(), PROTECTS, foreign);
        fs::create_dir(&own).unwrap();
        prepare(&own, IfForeign::Refuse).unwrap();
        for count in 1..=2 {
            fs::write(own.join("upload"), "stray").unwrap();
            prepare(&own, IfForeign::Refuse).unwrap();
            assert_eq!(names_in(&own).unwrap(), None);
            assert_eq!(fs::read_dir(aside_directory_of(&own)).unwrap().count(), count);
        }
        fs::create_dir_all(other.join("photos")).unwrap();
        for _ in 0..2 {
            assert!(matches!(prepare(&other, IfForeign::Refuse), Err(MountError::NotEmpty { .. })));
            prepare(&other, IfForeign::Hide).unwrap();
            assert!(other.join("photos").exists());
        }
    }

    #[test]
    fn what_cannot_be_moved_stays_and_is_recorded() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let path = directory.path().join("mount");
        fs::create_dir(&path).unwrap();
        BareDirectory::prepare(&path, data, PROTECTS, IfForeign::Refuse).unwrap();
        fs::write(aside_directory_of(&path), "in the way").unwrap();
        fs::write(path.join("upload"), "stray").unwrap();
        BareDirectory::prepare(&path, data, PROTECTS, IfForeign::Refuse).unwrap();
        assert!(path.join("upload").exists());
        assert_eq!(MountPointState::read(data, &path).unwrap().hidden.unwrap(), "\"upload\"");
    }
}
