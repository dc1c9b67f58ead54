//! Copies an application's *places*, the directories and files that are to be replicated, onto the mount.
//!
//! To keep the downtime short, [`Transfer::begin`] copies most of the data while the application still runs, and
//! [`Transfer::complete`] copies the rest once it has stopped. Each place has a [`Mirror`], which works like `rsync`:
//! each of its *passes* copies what has changed since the one before.
//!
//! An interrupted copy must never be taken for the application's data. There are two protections:
//!
//! - `app add` puts a marker file into the application's directory, which stays until the application first starts
//!   there. `app update` cannot use the marker, because the directory already has live data.
//! - Each copy is made in [`PARTIAL_DIRECTORY`], and renamed to its final path when it is complete. It may be renamed
//!   earlier only while the marker exists.
//!
//! A transfer overwrites its final paths. The caller has checked that they are free, or left by an interrupted `app add`.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::mirror::{Mirror, Progress};
use litefs_py_base::durable;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::incomplete_copy::MARKER;
use litefs_py_guard::observation::{FileId, find_user_of};
use litefs_py_guard::places::Place;
use litefs_py_guard::tree::remove_all;

/// The subdirectory of the application's directory in which the copies are made.
const PARTIAL_DIRECTORY: &str = "partial-copy";

/// Passes are repeated while the application runs, until one takes less than this. An application that writes faster
/// than the cluster replicates never gets there, so the number of passes is limited too.
const LAST_PASS_TIME: Duration = Duration::from_secs(1);
const EARLY_PASSES_MAX: usize = 5;

/// A copy of an application's places that is under way.
pub struct Transfer {
    /// The application's directory on the mount.
    data: PathBuf,
    place_copies: Vec<PlaceCopy>,
}

/// The copy of one place.
struct PlaceCopy {
    mirror: Mirror,
    /// The final path of the copy.
    target: PathBuf,
}

/// Whether the application's directory gets the marker of an incomplete copy.
#[derive(Clone, Copy)]
pub(super) enum TransferKind<'a> {
    /// For `app add`. The marker holds the name of this node.
    WithMarker { node: &'a str },
    /// For `app update`, and for an application without places.
    WithoutMarker,
}

/// Fails if a process other than those in `except` has one of these files open for writing. The copy could be damaged,
/// and that process would keep writing to the original after the application has switched to the copy.
pub(super) fn check_no_other_writer(
    files: &HashSet<FileId>,
    except: &[u32],
) -> Result<(), GuardError> {
    let who_has_which_file =
        find_user_of(except, |file, is_written| is_written && files.contains(&file));
    let Some(who_has_which_file) = who_has_which_file else { return Ok(()) };
    Err(GuardError::Input(format!("{who_has_which_file} for writing; stop it first")))
}

/// Repeats the passes of these mirrors until a round is quick, so that little is left for the pass after the stop.
pub(crate) fn catch_up<'a>(
    mirrors: impl IntoIterator<Item = &'a mut Mirror>,
    progress: Progress<'_>,
) -> Result<(), GuardError> {
    let mut mirrors: Vec<_> = mirrors.into_iter().collect();
    for _ in 0..EARLY_PASSES_MAX {
        let began = Instant::now();
        mirrors.iter_mut().try_for_each(|mirror| mirror.pass(progress).map(drop))?;
        if began.elapsed() < LAST_PASS_TIME {
            break;
        }
    }
    Ok(())
}

impl Transfer {
    /// Copies the places into `data`, the application's directory, while the application may still run.
    pub(super) fn begin(
        data: &Path,
        places: &[&Place],
        kind: TransferKind<'_>,
        progress: Progress<'_>,
    ) -> Result<Self, GuardError> {
        if let TransferKind::WithMarker { node } = kind {
            durable::write(&data.join(MARKER), node.as_bytes())
                .map_err(failed("write to", data))?;
        }
        let partial = data.join(PARTIAL_DIRECTORY);
        let mut place_copies = Vec::new();
        if !places.is_empty() {
            let cannot_create = failed("create", &partial);
            remove_all(&partial).map_err(&cannot_create)?;
            fs::create_dir(&partial).map_err(cannot_create)?;
        }
        for (number, place) in places.iter().enumerate() {
            // `original` is where this machine has the files so far. A place without one has nothing to mirror.
            let Some(original) = &place.usual_path else { continue };
            let target = data.join(&place.path_on_mount);
            remove_all(&target).map_err(failed("remove", &target))?;
            let mirror = Mirror::new(&place.label, original, &partial.join(number.to_string()));
            place_copies.push(PlaceCopy { mirror, target });
        }
        catch_up(place_copies.iter_mut().map(|copy| &mut copy.mirror), progress)?;
        let mut transfer = Self { data: data.to_owned(), place_copies };
        // Converting needs the final paths before the copy is complete, which is safe only while the marker exists.
        if matches!(kind, TransferKind::WithMarker { .. }) {
            transfer.convert_databases(progress)?;
        }
        Ok(transfer)
    }

    /// Makes the mount convert the copies of large SQLite files into replicated databases. It would otherwise do that
    /// when the application first opens them, which would delay the start. A conversion drops the copy of the WAL, so
    /// further passes follow it.
    fn convert_databases(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        let mut needs_more_passes = false;
        for PlaceCopy { mirror, target } in &mut self.place_copies {
            for database in mirror.large_databases() {
                // When a directory is renamed, the mount turns the databases in it back into ordinary files. So the
                // rename comes first. Once the copy is at `target`, further calls of `move_to` do nothing.
                mirror.move_to(target).map_err(failed("create", target))?;
                mirror.convert(&database, progress)?;
                needs_more_passes = true;
            }
        }
        let mirrors = self.place_copies.iter_mut().map(|copy| &mut copy.mirror);
        if needs_more_passes { catch_up(mirrors, progress) } else { Ok(()) }
    }

    /// Where the copies are now, relative to the application's directory.
    pub(super) fn copies(&self) -> Vec<&Path> {
        let copies = self.place_copies.iter().map(|copy| copy.mirror.destination());
        copies.filter_map(|copy| copy.strip_prefix(&self.data).ok()).collect()
    }

    /// The uid and the gid of each original file.
    pub(super) fn owners(&self) -> impl Iterator<Item = (u32, u32)> {
        self.place_copies
            .iter()
            .flat_map(|copy| copy.mirror.entries())
            .map(|metadata| (metadata.uid(), metadata.gid()))
    }

    /// Copies what has changed, and renames the copies to their final paths. The application has to be stopped.
    pub(super) fn complete(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.place_copies.iter_mut().try_for_each(|copy| copy.mirror.final_pass(progress))?;
        // The application has stopped, so no process at all may still be writing to an original.
        let originals = self.place_copies.iter().flat_map(|copy| copy.mirror.entries());
        check_no_other_writer(&originals.map(FileId::from_metadata).collect(), &[])?;
        for PlaceCopy { mirror, target } in &mut self.place_copies {
            mirror.move_to(target).map_err(failed("create", target))?;
        }
        let partial = self.data.join(PARTIAL_DIRECTORY);
        remove_all(&partial).map_err(failed("remove", &partial))
    }
}

/// Removes these `copies`, which are absolute paths, and also the partial copies and the marker in the application's
/// directory `data`.
pub(super) fn discard(data: &Path, copies: &[PathBuf]) -> Result<(), GuardError> {
    let leftovers = [PARTIAL_DIRECTORY, MARKER].map(|name| data.join(name));
    copies
        .iter()
        .chain(&leftovers)
        .try_for_each(|path| remove_all(path).map_err(failed("remove", path)))
}
