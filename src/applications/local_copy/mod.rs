//! Saves an application's directory on this machine's disk before an update, if the cluster has no backup.
//!
//! If the update fails, the data have to come back, because the earlier software must not start on data that the newer
//! one has changed. There are two layers:
//!
//! - A [`PlainCopy`] only copies the files from the replicated mount, and back. It copies in passes, each of which
//!   takes what has changed since the last, so that little is left when the application has stopped.
//! - A [`VerifiedCopy`] wraps it, and writes a [`manifest`] beside the copy, with a checksum of each database and each
//!   file. Checksums of the manifest go into the Raft log, as a [`SavedState`]. [`restore`] checks the manifest against
//!   those, and then both the copy and the restored directory against the manifest.
//!
//! Restoring a copy sets the data of the failed release aside, as `<directory>.failed-N`.

mod manifest;

use self::manifest::{Hashes, Manifest, manifest_path, read_manifest};

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::backup::positions_in;
use crate::context::AppContext;
use crate::definition::{Mirror, Progress, catch_up, copy_all};
use crate::error::Error;
use litefs_py_base::durable;
use litefs_py_base::releases::{Before, SavedState};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tree::{TreeSize, remove_all};

/// The copy is made only if this much stays free, or a quarter of a small disk, because the node needs the disk too.
const RESERVE_BYTES: u64 = 1 << 30;

/// The files of a local copy, which a [`Mirror`] brings up to date in each pass. They stay when this is dropped,
/// because another process may have to restore them.
pub struct PlainCopy(Mirror);

/// Whether the disk of `destination`, which need not exist yet, has room for a copy of `data`.
pub fn has_room_for_copy(data: &Path, destination: &Path) -> bool {
    let disk = destination.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    disk.is_some_and(|disk| {
        let reserve = RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 4);
        disk.f_bavail.saturating_mul(disk.f_frsize) > TreeSize::at(data).bytes + reserve
    })
}

/// A free name beside an application's directory, for the data of a release that has failed.
pub fn unused_failed_path(data: &Path) -> PathBuf {
    let mut names =
        (1..u32::MAX).map(|number| data.with_added_extension(format!("failed-{number}")));
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default()
}

/// Renames the directory of a release that has failed, and returns the new path. It is kept because clients may have
/// written to it.
pub(crate) fn set_failed_data_aside(data: &Path) -> Result<PathBuf, GuardError> {
    let kept = unused_failed_path(data);
    fs::rename(data, &kept).map_err(failed("rename", data))?;
    Ok(kept)
}

impl PlainCopy {
    /// Empties the parent of `copy`, which holds only such copies. Then copies most of `data` while the application still runs.
    pub fn begin(data: &Path, copy: &Path, progress: Progress<'_>) -> Result<Self, GuardError> {
        let cannot_create = failed("create", copy);
        if let Some(parent) = copy.parent() {
            remove_all(parent).map_err(&cannot_create)?;
            DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(cannot_create)?;
        }
        let mut mirror = Mirror::new("a copy for undoing the update", data, copy);
        // `catch_up` repeats the passes until one is quick.
        catch_up([&mut mirror], progress).inspect_err(|_| Self::remove(copy))?;
        Ok(Self(mirror))
    }

    /// Copies the rest. The application has to be stopped.
    pub fn complete(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.0.pass(progress).map(drop)
    }

    /// Replaces `data` by a complete copy. It can be repeated after an interruption. Returns where the data of the failed
    /// update are now.
    pub fn restore(copy: &Path, data: &Path) -> Result<Option<PathBuf>, GuardError> {
        // The copy goes to `<data>.restored` first, and then takes the place of `data`. No progress is reported.
        let restored = data.with_added_extension("restored");
        remove_all(&restored).map_err(failed("remove", &restored))?;
        let no_progress: Progress<'_> = &|_, _, _| ();
        copy_all("the data from before the update", copy, &restored, no_progress)?;
        let kept = if data.exists() { Some(set_failed_data_aside(data)?) } else { None };
        fs::rename(&restored, data).map_err(failed("rename", &restored))?;
        Ok(kept)
    }

    /// Removes a copy, or the directory of the copies.
    pub fn remove(copy: &Path) {
        // The next update removes what is left.
        let _ = remove_all(copy);
    }
}

/// How often [`VerifiedCopy::complete`] tries its pass. A pass fails if the node checkpoints a database between the
/// copying of its main file and of its WAL.
const LAST_PASSES_MAX: usize = 4;

/// A local copy that is being made, and that gets a manifest when it is complete.
pub struct VerifiedCopy {
    files: PlainCopy,
    path: PathBuf,
    hashes: Hashes,
}

impl VerifiedCopy {
    /// Copies most of the data while the application still runs.
    pub fn begin(context: &AppContext<'_>, directory: &str, release: u64) -> Result<Self, Error> {
        let path = context.installation().undo_copy(release);
        let data = context.config.mount.path.join(directory);
        let begun = PlainCopy::begin(&data, &path, &context.copy_progress());
        context.observer.clear_progress();
        let mut copy = Self { files: begun?, path, hashes: Hashes::default() };
        // This fills the cache, so that only changed files have to be hashed while the application is stopped.
        Manifest::read(&copy.path, [].into_iter(), &mut copy.hashes)?;
        Ok(copy)
    }

    /// Copies the rest of a stopped application's data, until its databases have the checksums of those on the mount.
    /// Writes the manifest. Returns what the Raft log records: that the data are in a local copy, and their checksums.
    pub fn complete(
        &mut self,
        context: &AppContext<'_>,
        directory: &str,
    ) -> Result<(Before, SavedState), Error> {
        for _ in 0..LAST_PASSES_MAX {
            // The barrier waits until this node has all commits, and returns the index of the last log entry.
            let entry = context.barrier()?;
            self.files.complete(&context.copy_progress())?;
            // The node knows the checksum of each database on the mount. The copy has to have the same.
            let mut on_mount = BTreeMap::new();
            for (path, position) in positions_in(directory, context.node.mount()?.databases) {
                let relative = path.strip_prefix(directory).unwrap_or(&path).to_string_lossy();
                on_mount.insert(relative.into_owned(), format!("{:016x}", position.checksum.0));
            }
            let manifest = Manifest::read(&self.path, on_mount.keys(), &mut self.hashes)?;
            if manifest.databases != on_mount {
                continue;
            }
            let path = manifest_path(&self.path);
            durable::write(&path, &serde_json::to_vec(&manifest).unwrap_or_default())
                .map_err(failed("write", &path))?;
            let (databases_checksum, files_checksum) = manifest.checksums();
            // The cluster sets `until_entry` when the stop ends, and the caller sets `is_code_replaced`.
            let state = SavedState {
                entry,
                until_entry: None,
                databases_checksum,
                files_checksum,
                is_code_replaced: false,
            };
            return Ok((Before::Copy, state));
        }
        Err(Error::TryAgain(format!(
            "the databases of {} cannot be copied exactly; stop whatever else writes to them",
            context.app_name
        )))
    }
}

/// Replaces the application's directory `data` by a copy, and returns where the replaced data are kept. Fails unless
/// the copy and the result have the `saved` state. A copy that version 0.5 has made has no such state, and is not
/// verified.
pub fn restore(
    copy: &Path,
    data: &Path,
    saved: Option<&SavedState>,
) -> Result<Option<PathBuf>, Error> {
    let Some(saved) = saved else { return Ok(PlainCopy::restore(copy, data)?) };
    let manifest = read_manifest(copy, saved)?;
    manifest.compare(copy)?;
    let kept = PlainCopy::restore(copy, data)?;
    manifest.compare(data)?;
    Ok(kept)
}
