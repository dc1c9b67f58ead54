//! Copies an application's *places*, the directories and files that are to be replicated, onto the mount.
//!
//! To keep the downtime short, [`Transfer::begin`] copies most of the data while the application still runs, and
//! [`Transfer::complete`] copies the rest once it has stopped. Each place has a [`Mirror`], whose *passes* copy what
//! has changed.
//!
//! During `app add`, a marker file in the application's directory says that the copy is incomplete. A repeated command
//! overwrites a directory with that marker, and never any other.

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

/// The subdirectory in which the copies are made. Each is renamed to its place when it is complete, because
/// `app update` has no marker. During `app add`, a copy with large databases is renamed earlier, before they are
/// converted to replicated ones.
const PARTIAL_DIRECTORY: &str = "partial-copy";

/// Passes are repeated while the application runs, until one takes less than this. An application that writes faster
/// than the cluster replicates never gets there, so the number of passes is limited too.
const LAST_PASS_TIME: Duration = Duration::from_secs(1);
const EARLY_PASSES_MAX: usize = 5;

/// A copy of an application's places that is under way.
pub struct Transfer {
    /// The application's directory on the mount.
    data: PathBuf,
    mirrors: Vec<PlaceCopy>,
}

/// The copy of one place.
struct PlaceCopy {
    mirror: Mirror,
    /// The final path of the copy.
    target: PathBuf,
}

/// Fails if a process other than those in `except` has one of these files open for writing. The copy could be damaged,
/// and the writer would go on with the original.
pub(super) fn check_unwritten(files: &HashSet<FileId>, except: &[u32]) -> Result<(), GuardError> {
    let writer = find_user_of(except, |file, is_written| is_written && files.contains(&file));
    let Some(writer) = writer else { return Ok(()) };
    Err(GuardError::Input(format!("{writer} for writing; stop it first")))
}

/// Repeats the passes of these mirrors until little is left.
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
    /// Copies the places while the application may still run. `marker` is the content of the marker file: this node's
    /// name for an addition, and `None` for an update.
    pub(super) fn begin(
        data: &Path,
        places: &[&Place],
        marker: Option<&str>,
        progress: Progress<'_>,
    ) -> Result<Self, GuardError> {
        if let Some(node) = marker {
            durable::write(&data.join(MARKER), node.as_bytes())
                .map_err(failed("write to", data))?;
        }
        let partial = data.join(PARTIAL_DIRECTORY);
        let mut mirrors = Vec::new();
        if !places.is_empty() {
            let cannot_create = failed("create", &partial);
            remove_all(&partial).map_err(&cannot_create)?;
            fs::create_dir(&partial).map_err(cannot_create)?;
        }
        for (number, place) in places.iter().enumerate() {
            let Some(original) = &place.original else { continue };
            let target = data.join(&place.directory);
            remove_all(&target).map_err(failed("remove", &target))?;
            let mirror = Mirror::new(&place.label, original, &partial.join(number.to_string()));
            mirrors.push(PlaceCopy { mirror, target });
        }
        catch_up(mirrors.iter_mut().map(|place| &mut place.mirror), progress)?;
        let mut transfer = Self { data: data.to_owned(), mirrors };
        if marker.is_some() {
            transfer.convert_databases(progress)?;
        }
        Ok(transfer)
    }

    /// Makes the mount convert the copies of large SQLite databases to replicated ones, which would otherwise delay the
    /// start.
    fn convert_databases(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        let mut is_behind = false;
        for PlaceCopy { mirror, target } in &mut self.mirrors {
            for database in mirror.large_databases() {
                mirror.move_to(target).map_err(failed("create", target))?;
                mirror.convert(&database, progress)?;
                is_behind = true;
            }
        }
        let mirrors = self.mirrors.iter_mut().map(|place| &mut place.mirror);
        if is_behind { catch_up(mirrors, progress) } else { Ok(()) }
    }

    /// Where the copies are now, within the application's directory.
    pub(super) fn copies(&self) -> Vec<&Path> {
        let copies = self.mirrors.iter().map(|place| place.mirror.destination());
        copies.filter_map(|copy| copy.strip_prefix(&self.data).ok()).collect()
    }

    /// The uid and the gid of each file.
    pub(super) fn owners(&self) -> impl Iterator<Item = (u32, u32)> {
        self.mirrors
            .iter()
            .flat_map(|place| place.mirror.entries())
            .map(|metadata| (metadata.uid(), metadata.gid()))
    }

    /// Copies what has changed, and gives the places their names. The application has to be stopped.
    pub(super) fn complete(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.mirrors.iter_mut().try_for_each(|place| place.mirror.last_pass(progress))?;
        check_unwritten(
            &self
                .mirrors
                .iter()
                .flat_map(|place| place.mirror.entries())
                .map(FileId::from_metadata)
                .collect(),
            &[],
        )?;
        for PlaceCopy { mirror, target } in &mut self.mirrors {
            mirror.move_to(target).map_err(failed("create", target))?;
        }
        let partial = self.data.join(PARTIAL_DIRECTORY);
        remove_all(&partial).map_err(failed("remove", &partial))
    }
}

/// Removes these copies from an application's directory, with all that a transfer leaves there.
pub(super) fn discard(data: &Path, copies: &[PathBuf]) -> Result<(), GuardError> {
    let own = [PARTIAL_DIRECTORY, MARKER].map(|name| data.join(name));
    copies.iter().chain(&own).try_for_each(|path| remove_all(path).map_err(failed("remove", path)))
}
