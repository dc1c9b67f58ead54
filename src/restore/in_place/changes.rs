//! What a restore in place is going to do: the user's options, and the files and databases that it has to write.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use litefs_py_files::Entry;

/// The user's choices for a restore in place.
#[derive(Clone, Copy)]
pub struct Options {
    /// Whether to continue if the present content cannot be backed up.
    pub force: bool,
    /// Whether to remove files that were created after the restored state.
    pub removes_extra_files: bool,
    /// Whether this restores to a new path, which must not exist yet.
    pub is_to_new_path: bool,
}

/// The files and databases that a restore has to write.
#[derive(Default)]
pub struct ChangeSet<'a> {
    /// Each ordinary file or symbolic link, with the paths of its hard links, of which there is at least one.
    pub files: Vec<(&'a Entry, Vec<&'a Path>)>,
    /// Each database with its downloaded copy.
    pub databases: BTreeMap<&'a Path, PathBuf>,
    /// The paths of `-wal` and `-journal` files in the backup whose content goes into one of these databases, so that
    /// they are not restored as files.
    pub absorbed: BTreeSet<PathBuf>,
    pub file_bytes: u64,
    pub database_bytes: u64,
}

impl ChangeSet<'_> {
    pub fn file_paths(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().flat_map(|(_, names)| names).copied()
    }
}
