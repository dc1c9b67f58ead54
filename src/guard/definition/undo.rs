//! A copy of an application's directory on this machine's disk, from which an update that fails is undone. The earlier
//! software must not start on data that the newer one has changed (Rule 125).

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::mirror::{Mirror, Progress, copy_all};
use super::transfer::catch_up;
use crate::error::{GuardError, failed};
use crate::tree::{Extent, remove_all};

/// The copy is made only if this much stays free beside it, because the node needs the disk too.
const RESERVE_BYTES: u64 = 1 << 30;

/// It is removed when this is dropped.
pub struct UndoCopy {
    data: PathBuf,
    mirror: Mirror,
}

/// Whether the disk of `beside` has room for a copy of `data`.
pub fn has_room_to_undo(data: &Path, beside: &Path) -> bool {
    let disk = beside.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    disk.is_some_and(|disk| {
        let reserve = RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 4);
        disk.f_bavail.saturating_mul(disk.f_frsize) > Extent::at(data).bytes + reserve
    })
}

/// Keeps the data of a start that has failed under another name, because clients may have written to it. Returns that.
pub fn keep_failed(data: &Path) -> Result<PathBuf, GuardError> {
    let mut names =
        (1..u32::MAX).map(|number| data.with_added_extension(format!("failed-{number}")));
    let kept = names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default();
    fs::rename(data, &kept).map_err(failed("rename", data))?;
    Ok(kept)
}

impl UndoCopy {
    /// Copies most of it while the application still runs.
    pub fn begin(data: &Path, copy: &Path, progress: Progress<'_>) -> Result<Self, GuardError> {
        let cannot_create = failed("create", copy);
        remove_all(copy).map_err(&cannot_create)?;
        if let Some(parent) = copy.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(cannot_create)?;
        }
        let mut undo = Self {
            data: data.to_owned(),
            mirror: Mirror::new("a copy for undoing the update", data, copy),
        };
        catch_up([&mut undo.mirror], progress)?;
        Ok(undo)
    }

    /// The application has to be stopped.
    pub fn complete(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.mirror.pass(progress).map(drop)
    }

    /// Returns where the data of the failed update is now.
    pub fn restore(&self, progress: Progress<'_>) -> Result<PathBuf, GuardError> {
        let restored = self.data.with_added_extension("restored");
        remove_all(&restored).map_err(failed("remove", &restored))?;
        copy_all("the data from before the update", self.mirror.copy(), &restored, progress)?;
        let kept = keep_failed(&self.data)?;
        fs::rename(&restored, &self.data).map_err(failed("rename", &restored))?;
        Ok(kept)
    }
}

impl Drop for UndoCopy {
    fn drop(&mut self) {
        // The next update removes what is left.
        let _ = remove_all(self.mirror.copy());
    }
}
