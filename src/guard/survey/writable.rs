//! Walks the file system for the directories that an application's users, other than root, can write.

use std::fs::Metadata;
use std::path::Path;

use super::contents::Verdict;
use super::{PERSISTENT_SCRATCH, SEARCH, Survey, Undecided, WRITE, entries};
use crate::gaps::is_database;

/// How many levels deep the search goes for writable directories. Within one that it finds, there is no limit.
const DEPTH_MAX: usize = 8;

/// What the walk does with the subdirectories of a directory.
#[derive(PartialEq, Eq)]
enum Subdirectories {
    Visit,
    /// The user's decision about the directory covers them.
    Skip,
}

impl Survey<'_> {
    /// Walks a directory and those below it, and adds those that the application's users can write to `undecided`.
    pub(super) fn visit(&self, directory: &Path, depth: usize, undecided: &mut Undecided) {
        if depth > DEPTH_MAX || !self.needs_decision(directory) {
            return;
        }
        let Ok(metadata) = directory.symlink_metadata() else { return };
        if !self.identity.may(directory, &metadata, SEARCH) {
            return;
        }
        if self.judge(directory, &metadata, undecided) == Subdirectories::Visit {
            for (inner, _) in entries(directory).filter(|(_, kind)| kind.is_dir()) {
                self.visit(&inner, depth + 1, undecided);
            }
        }
    }

    /// Adds a directory, or some files right in it, to `undecided` if they need a decision.
    fn judge(
        &self,
        directory: &Path,
        metadata: &Metadata,
        undecided: &mut Undecided,
    ) -> Subdirectories {
        let is_home = self.homes.iter().any(|home| home == directory);
        // An application that keeps its files right in a home needs that whole home.
        if is_home && self.keeps_files_in_home(directory) {
            undecided.with_data.insert(directory.to_owned());
            return Subdirectories::Skip;
        }
        if PERSISTENT_SCRATCH.iter().any(|top| Path::new(top) == directory) || is_home {
            // These directories are shared with other programs. So only the application's own files right in them count,
            // and in a home only its databases.
            let is_own_data = |file: &Path, metadata: &Metadata| {
                self.identity.owns(metadata) && (!is_home || is_database(file))
            };
            undecided.with_data.extend(self.candidate_files_in(directory, &is_own_data));
            return Subdirectories::Visit;
        }
        if !self.identity.may(directory, metadata, WRITE) || !self.is_mounted_writable(directory) {
            return Subdirectories::Visit;
        }
        // If the application can write here only because anybody can, it may have its own directories further down.
        let has_own_right = self.identity.may_as_owner_or_group(directory, metadata, WRITE);
        let verdict = self.classify(directory, metadata);
        let is_judged_as_whole = !matches!(verdict, Verdict::ContainsPlace { .. });
        undecided.add(directory, verdict);
        if is_judged_as_whole && has_own_right {
            Subdirectories::Skip
        } else {
            Subdirectories::Visit
        }
    }
}
