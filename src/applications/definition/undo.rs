//! A copy of an application's directory on this machine's disk, from which an update that fails is undone. The earlier
//! software must not start on data that the newer one has changed (Rule 125).

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::mirror::{Mirror, Progress, copy_all};
use super::transfer::catch_up;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tree::{Extent, remove_all};

/// The copy is made only if this much stays free beside it, because the node needs the disk too.
const RESERVE_BYTES: u64 = 1 << 30;

/// It stays until it is removed, because another process may have to restore it.
pub struct UndoCopy(Mirror);

/// Whether the disk of `beside` has room for a copy of `data`.
pub fn has_room_to_undo(data: &Path, beside: &Path) -> bool {
    let disk = beside.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    disk.is_some_and(|disk| {
        let reserve = RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 4);
        disk.f_bavail.saturating_mul(disk.f_frsize) > Extent::at(data).bytes + reserve
    })
}

/// A free name beside an application's directory, for the data of a release that has failed.
pub fn failed_name(data: &Path) -> PathBuf {
    let mut names =
        (1..u32::MAX).map(|number| data.with_added_extension(format!("failed-{number}")));
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default()
}

/// Keeps the data of a start that has failed under another name, because clients may have written to it. Returns that.
pub(super) fn keep_failed(data: &Path) -> Result<PathBuf, GuardError> {
    let kept = failed_name(data);
    fs::rename(data, &kept).map_err(failed("rename", data))?;
    Ok(kept)
}

impl UndoCopy {
    /// Copies most of it while the application still runs.
    pub fn begin(data: &Path, copy: &Path, progress: Progress<'_>) -> Result<Self, GuardError> {
        let cannot_create = failed("create", copy);
        if let Some(parent) = copy.parent() {
            remove_all(parent).map_err(&cannot_create)?;
            DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(cannot_create)?;
        }
        let mut mirror = Mirror::new("a copy for undoing the update", data, copy);
        catch_up([&mut mirror], progress).inspect_err(|_| Self::remove(copy))?;
        Ok(Self(mirror))
    }

    /// The application has to be stopped.
    pub fn complete(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.0.pass(progress).map(drop)
    }

    /// Replaces `data` by a complete copy. It can be repeated after an interruption. Returns where the data of the failed
    /// update are now.
    pub fn restore(copy: &Path, data: &Path) -> Result<Option<PathBuf>, GuardError> {
        let restored = data.with_added_extension("restored");
        remove_all(&restored).map_err(failed("remove", &restored))?;
        copy_all("the data from before the update", copy, &restored, &|_, _, _| ())?;
        let kept = data.exists().then(|| keep_failed(data)).transpose()?;
        fs::rename(&restored, data).map_err(failed("rename", &restored))?;
        Ok(kept)
    }

    /// Removes a copy, or the directory of the copies.
    pub fn remove(copy: &Path) {
        // The next update removes what is left.
        let _ = remove_all(copy);
    }
}
