//! Checks, clears and locks the directories of a conversion.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::{ConvertError, io_error};
use crate::data_directory::CONVERTING;

/// The temporary name of LiteFS's `dbs` directory while it is being filled.
pub(super) const DBS_CONVERTING: &str = "dbs.converting";

/// A directory that is being filled. Dropping this removes the directory, unless [`Self::keep`] was called.
pub(super) struct WorkDirectory {
    pub(super) path: PathBuf,
    is_kept: bool,
}

impl WorkDirectory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, is_kept: false }
    }

    pub(super) fn keep(&mut self) {
        self.is_kept = true;
    }
}

impl Drop for WorkDirectory {
    fn drop(&mut self) {
        if !self.is_kept && self.path.exists() {
            // Best effort: the next try removes it, and a node refuses to start with it.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Checks that neither directory lies within the other.
pub(super) fn check_apart(from: &Path, into: &Path) -> Result<(), ConvertError> {
    let canonical = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let source = canonical(from);
    let destination = canonical(into);
    if source.starts_with(&destination) || destination.starts_with(&source) {
        return Err(ConvertError::Nested { from: from.to_owned(), into: into.to_owned() });
    }
    Ok(())
}

/// Removes what an earlier, interrupted conversion has left in the directory. Fails if it has anything else, apart from
/// the `allowed` names.
pub(super) fn make_room_in(into: &Path, allowed: &[&str]) -> Result<(), ConvertError> {
    let failed = io_error("look into", into);
    let listing = match fs::read_dir(into) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listing => listing.map_err(failed)?,
    };
    // While `converting` exists, `dbs` and `raft` are also leftovers of an interrupted conversion.
    let was_interrupted = into.join(CONVERTING).exists();
    for entry in listing {
        let path = entry.map_err(io_error("look into", into))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_leftover =
            name == DBS_CONVERTING || (was_interrupted && (name == "dbs" || name == "raft"));
        let is_empty = || fs::read_dir(&path).is_ok_and(|mut within| within.next().is_none());
        if is_leftover || (name == "dbs" && is_empty()) {
            fs::remove_dir_all(&path).map_err(io_error("remove", &path))?;
        } else if name != CONVERTING && name != "lost+found" && !allowed.contains(&name.as_str()) {
            return Err(ConvertError::NotEmpty { path: into.to_owned(), what: name });
        }
    }
    if was_interrupted {
        let mark = into.join(CONVERTING);
        fs::remove_dir_all(&mark).map_err(io_error("remove", &mark))?;
    }
    Ok(())
}

/// Locks the directories, which keeps daemons out of them until the returned files are dropped.
pub(super) fn lock_directories(directories: &[&Path]) -> Result<Vec<File>, ConvertError> {
    let mut locks = Vec::new();
    let mut locked_paths = Vec::new();
    for directory in directories {
        let path = directory.join("lock");
        // A directory without a lock file was never used by a daemon. Two paths may also lead to the same file, and a
        // second `flock` of it would fail.
        let Ok(canonical) = fs::canonicalize(&path) else { continue };
        if locked_paths.contains(&canonical) {
            continue;
        }
        let file = File::open(&path).map_err(io_error("lock", &path))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| ConvertError::InUse((*directory).to_owned()))?;
        locked_paths.push(canonical);
        locks.push(file);
    }
    Ok(locks)
}
