//! Finds the directories that may have an application's data because its processes of root name them, or because they
//! are named after the application.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::path::{Path, PathBuf};

use super::{PERSISTENT_SCRATCH, Survey, Undecided, is_persistent_scratch};
use crate::places::{is_runtime_file, is_system_directory};

/// Whether a directory cannot belong to one application, as `/srv`, a whole home or anything in `/usr` cannot.
fn is_shared_by_programs(directory: &Path) -> bool {
    // The leading `/` is a component too, so `/srv` has two.
    let is_top_level = directory.iter().count() < 3;
    is_system_directory(directory)
        || is_top_level
        || directory.parent() == Some(Path::new("/home"))
        || PERSISTENT_SCRATCH.iter().any(|top| Path::new(top) == directory)
        || ["/etc", "/usr", "/nix"].iter().any(|top| directory.starts_with(top))
}

impl Survey<'_> {
    /// Judges the `hints` and the directories that root's processes name, as far as they are at or below `tops`.
    pub(super) fn add_named_directories(
        &self,
        tops: &[&Path],
        hints: &[PathBuf],
        undecided: &mut Undecided,
    ) {
        // `needs_decision` comes before `canonicalize`, so that no stuck mount is touched, and again afterwards, because a
        // link may lead into a skipped path.
        let candidates: BTreeSet<_> = self
            .named_by_root()
            .chain(hints.iter().map(PathBuf::as_path))
            .filter(|path| self.needs_decision(path))
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        for directory in candidates {
            if !is_shared_by_programs(&directory)
                && tops.iter().any(|top| directory.starts_with(top))
                && self.needs_decision(&directory)
                && let Some(metadata) = directory.metadata().ok().filter(Metadata::is_dir)
                // A hinted directory counts even if the application cannot write it, because it may have data that
                // others write, such as the songs of a media server.
                && (hints.contains(&directory) || self.is_mounted_writable(&directory))
            {
                undecided.add(&directory, self.classify(&directory, &metadata));
            }
        }
    }

    /// The working directories of root's processes, the paths in their arguments and variables, and the directories
    /// below [`PERSISTENT_SCRATCH`] in which they are writing.
    fn named_by_root(&self) -> impl Iterator<Item = &Path> {
        self.processes.iter().filter(|process| process.uid == 0).flat_map(|process| {
            let written = process
                .written
                .iter()
                .filter(|file| is_persistent_scratch(file) && !is_runtime_file(file));
            let named = process.named_paths.iter().chain([&process.working_directory]);
            named.map(PathBuf::as_path).chain(written.filter_map(|file| file.parent()))
        })
    }
}
