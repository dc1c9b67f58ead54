//! Installs the files of an application's Compose project on this machine, which has them twice.
//!
//! The *guard*, the process that supervises the application, runs the *installed* copy, which nobody edits. The
//! *editable* directory is at the path where the user first had the project, and is the input of `app update`.
//!
//! An [`Installation`] is the set of one application's files on this machine. Its `directory` holds the installed copy
//! and the list of conflicts. When a new *definition* (the stored description of the application) arrives,
//! [`Installation::install_project`] takes three steps:
//!
//! 1. It unpacks the definition's project from the [`Store`] into `project.new`.
//! 2. [`merge_project`] brings the differences between the installed copy and `project.new` into the editable
//!    directory.
//! 3. `project.new` becomes the installed copy.

use super::Installation;
use super::paths::create_private_parent;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::definition::mirror::copy_owner_mode_and_time;
use crate::definition::{Definition, Store};
use litefs_py_guard::compose::PROJECT_DIRECTORY;
use litefs_py_guard::compose::frozen::is_same;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::paths::resolve;
use litefs_py_guard::tree::{remove_tree, unless_removed, walk};

/// Lists the files of the user's Compose project that both the user and an update have changed.
const CONFLICTS_FILE: &str = "conflicts.json";

impl Installation {
    /// Replaces the guard's copy of the Compose project, and merges the changes into the user's editable directory.
    pub(super) fn install_project(
        &self,
        definition: &Definition,
        store: &Store,
    ) -> Result<(), GuardError> {
        let installed = self.project_directory();
        let new = self.directory.join("project.new");
        remove_tree(&new)?;
        let Some(project) = &definition.project else { return remove_tree(&installed) };
        store.unpack(project, &new)?;

        let editable = project.directory();
        // Create the directories above the project and its data, with the owners and modes that they have on the machine
        // where the application was added.
        if let Some(recorded) = definition.mode().adopted() {
            recorded.create_parents()?;
        }
        // Only an application that replaces the user's own has an editable directory, so a test copy from `app clone`
        // has none. `places` lists the replicated paths. If the whole project directory is among them, it is up to date
        // without a merge.
        let has_editable_directory = definition.mode().policy().replaces_original;
        let is_replicated =
            definition.places.iter().any(|place| place == Path::new(PROJECT_DIRECTORY));
        if has_editable_directory && !is_replicated {
            // The guard runs its own copy, so a failure here is no error. It counts as a conflict of the whole
            // directory.
            let merged = merge_project(editable, Some(&installed), &new, &self.conflicts());
            let conflicts = merged.unwrap_or_else(|error| {
                tracing::warn!("cannot update the project in {}: {error}", editable.display());
                [PathBuf::from(".")].into()
            });
            self.store_conflicts(&conflicts).map_err(failed("write to", &self.directory))?;
        }

        remove_tree(&installed)?;
        let install = || {
            fs::rename(&new, &installed)?;
            fs::write(self.compose_file(), project.model.to_string())?;
            // Sync each file. `syncfs` would wait for the writes of all other programs, while the application is down.
            for (relative, _) in walk(&installed)?
                .iter()
                .filter(|(_, metadata)| metadata.is_file() || metadata.is_dir())
            {
                fs::File::open(installed.join(relative))?.sync_all()?;
            }
            Ok(())
        };
        install().map_err(failed("write to", &self.directory))
    }

    /// Creates the user's editable directory of the Compose project from the installed copy, if this machine lacks it.
    pub fn create_editable_project(&self) -> Result<(), GuardError> {
        let Some(project) =
            self.definition()?.project.filter(|project| !project.directory().exists())
        else {
            return Ok(());
        };
        merge_project(project.directory(), None, &self.project_directory(), &BTreeSet::new())
            .map(drop)
            .map_err(failed("write to", project.directory()))
    }

    /// The files of the user's Compose project that an update has left alone, because the user has changed them too.
    pub fn conflicts(&self) -> BTreeSet<PathBuf> {
        serde_json::from_slice(&fs::read(self.directory.join(CONFLICTS_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    fn store_conflicts(&self, conflicts: &BTreeSet<PathBuf>) -> io::Result<()> {
        fs::write(self.directory.join(CONFLICTS_FILE), serde_json::to_vec(conflicts)?)
    }
}

/// The regular files and the directories in `directory`, by relative path. The empty path is `directory` itself. There
/// are none if that is missing.
fn files_in(directory: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut entries = unless_removed(walk(directory))?.unwrap_or_default();
    entries.retain(|(_, metadata)| metadata.is_file() || metadata.is_dir());
    Ok(entries)
}

/// Merges a new version of a Compose project into the user's `editable` directory. Each machine has that at the same
/// path, so that Compose's commands and `app update` work everywhere, and the project outlives its first machine.
///
/// This is a three-way merge of whole files, between the directories `editable`, `old` and `new`. Missing files are
/// created, and files that the user has not edited since `old` get the content of `new`. Returns the *conflicts*, the
/// files that both the user and the new version have changed, and leaves those alone. One of the `earlier_conflicts`
/// stays a conflict until the user's file equals the old or the new version. Files that `new` lacks stay.
/// `old` is `None`, or missing, at the first installation.
fn merge_project(
    editable: &Path,
    old: Option<&Path>,
    new: &Path,
    earlier_conflicts: &BTreeSet<PathBuf>,
) -> io::Result<BTreeSet<PathBuf>> {
    let entries = files_in(new)?;
    let versions = Versions { editable, old, new };
    let files =
        entries.iter().filter(|(_, metadata)| metadata.is_file()).map(|(relative, _)| relative);
    let conflicts: BTreeSet<_> = files
        .filter(|relative| versions.is_conflict(relative, earlier_conflicts))
        .cloned()
        .collect();
    // A conflict at the first installation suggests that the directory belongs to another project, so nothing is
    // written.
    if !conflicts.is_empty() && !old.is_some_and(Path::exists) {
        return Ok(conflicts);
    }
    versions.apply_changes(&entries)?;
    Ok(conflicts)
}

/// The three directories of [`merge_project`].
struct Versions<'a> {
    editable: &'a Path,
    old: Option<&'a Path>,
    new: &'a Path,
}

impl Versions<'_> {
    /// Whether `file` has the content of the old version's file at `relative`. It is false if either is missing.
    fn equals_old(&self, file: &Path, relative: &Path) -> bool {
        self.old.is_some_and(|old| is_same(file, &old.join(relative)))
    }

    /// Whether the user's file differs from both versions, while the new version changes it too or it was a conflict
    /// before.
    fn is_conflict(&self, relative: &Path, earlier_conflicts: &BTreeSet<PathBuf>) -> bool {
        let user_file = self.editable.join(relative);
        let new_file = self.new.join(relative);
        let is_edited = user_file.symlink_metadata().is_ok()
            && !is_same(&user_file, &new_file)
            && !self.equals_old(&user_file, relative);
        is_edited && (earlier_conflicts.contains(relative) || !self.equals_old(&new_file, relative))
    }

    /// Writes those `entries` of the new version that the user's directory lacks, or has unedited in their old version.
    fn apply_changes(&self, entries: &[(PathBuf, fs::Metadata)]) -> io::Result<()> {
        let Self { editable, new, .. } = *self;
        // Where the project was added, the parents' modes may be all that keeps other users from its secrets.
        create_private_parent(editable)?;
        // A symbolic link in the user's directory must not lead a write out of it.
        let real_editable = resolve(editable).unwrap_or_default();
        let is_inside = |path: &Path| {
            path.parent().and_then(resolve).is_some_and(|parent| parent.starts_with(&real_editable))
        };
        for (relative, metadata) in entries {
            let user_path = litefs_py_guard::tree::join(editable, relative);
            let is_missing = user_path.symlink_metadata().is_err();
            let is_unedited_and_outdated = || {
                self.equals_old(&user_path, relative) && !is_same(&user_path, &new.join(relative))
            };
            let is_top = relative.as_os_str().is_empty();
            if metadata.is_dir() && is_missing && (is_top || is_inside(&user_path)) {
                fs::create_dir(&user_path)?;
                copy_owner_mode_and_time(metadata, &user_path)?;
            } else if metadata.is_file()
                && is_inside(&user_path)
                && (is_missing || is_unedited_and_outdated())
            {
                unless_removed(fs::remove_file(&user_path))?;
                fs::copy(new.join(relative), &user_path)?;
                copy_owner_mode_and_time(metadata, &user_path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_version_arrives_except_where_the_user_has_edited() {
        let top = tempfile::tempdir().unwrap();
        let [editable, first, second] =
            ["home/shop", "first", "second"].map(|name| top.path().join(name));
        for (version, texts) in [(&first, ["1", "1", "1"]), (&second, ["2", "2", "1"])] {
            fs::create_dir(version).unwrap();
            for (name, text) in ["updated", "both", "edited"].iter().zip(texts) {
                fs::write(version.join(name), text).unwrap();
            }
        }
        assert!(merge_project(&editable, None, &first, &[].into()).unwrap().is_empty());
        for name in ["both", "edited"] {
            fs::write(editable.join(name), "mine").unwrap();
        }
        let conflicts = merge_project(&editable, Some(&first), &second, &[].into()).unwrap();
        assert_eq!(conflicts, ["both".into()].into());
        let texts = ["updated", "both", "edited"]
            .map(|name| fs::read_to_string(editable.join(name)).unwrap());
        assert_eq!(texts, ["2", "mine", "mine"]);
        assert_eq!(
            merge_project(&editable, Some(&second), &second, &conflicts).unwrap(),
            conflicts
        );
        let frozen = ["updated", "edited"].map(PathBuf::from).into();
        let changed = litefs_py_guard::compose::frozen::first_changed(&frozen, &editable, &second);
        assert_eq!(changed, Some(&"edited".into()));
    }

    #[test]
    fn no_directory_is_created_through_a_link_that_leads_outside() {
        let top = tempfile::tempdir().unwrap();
        let [editable, new, outside] = ["shop", "new", "outside"].map(|name| top.path().join(name));
        for directory in [&editable, &outside, &new.join("link/sub"), &new.join("plain/sub")] {
            fs::create_dir_all(directory).unwrap();
        }
        std::os::unix::fs::symlink(&outside, editable.join("link")).unwrap();
        merge_project(&editable, None, &new, &[].into()).unwrap();
        assert!(editable.join("plain/sub").is_dir());
        assert!(!outside.join("sub").exists());
    }
}
