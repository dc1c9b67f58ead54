//! Restores a path to a new file or directory, which gets its final name only when it is complete.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::contents::{Contents, Item, JOURNALS, journal_suffix};
use super::source::Source;
use crate::backup::check_room;
use crate::cli::export::NewFile;
use crate::cli::output::show_progress;
use crate::cli::{Exit, Failure, file_failure};
use crate::files::{set_attributes, set_permissions, set_xattrs, unpack_entry};
use crate::store::{beside, durable};

/// Returns how many bytes an earlier attempt had restored. `force` replaces a file, but never a directory.
pub fn copy_out(
    source: &Source,
    contents: &Contents,
    to: &Path,
    force: bool,
) -> Result<u64, Failure> {
    // This removes a trailing slash.
    let to: PathBuf = to.components().collect();
    if let Some(Item::Database(name, plan, entry)) = contents.items.get(&contents.root) {
        NewFile::check_name(&to, force)?;
        let partial = beside(&to, ".part");
        let resumed_bytes = source.download(name, plan, &partial)?;
        let file = NewFile::adopt(partial.clone(), &to, force)?;
        if let Some(entry) = entry {
            set_permissions(entry.permissions, &partial)
                .map_err(|error| file_failure("set the owner and the mode of", &partial, &error))?;
        }
        return file.finish().map(|()| resumed_bytes);
    }
    if !contents.is_folder() {
        NewFile::check_name(&to, force)?;
    } else if to.symlink_metadata().is_ok()
        && !fs::read_dir(&to).is_ok_and(|mut names| names.next().is_none())
    {
        let why = format!("{} is there already; name a new or an empty directory", to.display());
        return Err(Failure::new(Exit::CannotCreate, why));
    }
    let parent =
        to.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    check_room(parent, contents.items.values().map(Item::bytes).sum())?;
    let staging = parent.join(format!(".litefs-restore-{}", std::process::id()));
    DirBuilder::new()
        .mode(0o700)
        .create(&staging)
        .map_err(|error| file_failure("make", &staging, &error))?;
    let copy = staging.join("copy");
    let written = write_all(source, contents, &copy).and_then(|()| give_name(contents, &copy, &to));
    show_progress("");
    // Errors are ignored, because the restore is already complete or reported as failed.
    let _ = fs::remove_dir_all(&staging);
    written.map(|()| 0)
}

fn write_all(source: &Source, contents: &Contents, copy: &Path) -> Result<(), Failure> {
    let place = |path: &Path| match path.strip_prefix(&contents.root) {
        Ok(within) => copy.iter().chain(within).collect(),
        Err(_) => beside(copy, journal_suffix(path)),
    };
    if contents.root.as_os_str().is_empty() {
        DirBuilder::new()
            .mode(0o700)
            .create(copy)
            .map_err(|error| file_failure("make", copy, &error))?;
    }
    let hard_links = contents.hard_links();
    for (path, item) in &contents.items {
        show_progress(&path.to_string_lossy());
        let link_to: Option<PathBuf> = hard_links.get(path.as_path()).map(|first| place(first));
        let path: PathBuf = place(path);
        let failed = |error: &dyn std::fmt::Display| file_failure("write", &path, error);
        match item {
            Item::ImpliedFolder => fs::create_dir(&path).map_err(|error| failed(&error))?,
            Item::Entry(entry) => {
                unpack_entry(contents.tree_copy()?, entry, &path, link_to.as_deref())
                    .map_err(|error| failed(&error))?;
            }
            Item::Database(name, plan, entry) => {
                source.download(name, plan, &path)?;
                File::open(&path)
                    .and_then(|file| file.sync_all())
                    .map_err(|error| failed(&error))?;
                if let Some(entry) = entry {
                    set_xattrs(contents.tree_copy()?, entry, &path)
                        .map_err(|error| failed(&error))?;
                }
                let owned = entry.as_ref().map(|entry| set_permissions(entry.permissions, &path));
                owned.transpose().map_err(|error| failed(&error))?;
            }
        }
    }
    // A read-only directory can be neither filled nor moved. So modes are set last, and the root's after its rename.
    for (path, item) in contents.items.iter().rev().filter(|(path, _)| **path != contents.root) {
        finish_folder(item, &place(path))?;
    }
    Ok(())
}

fn give_name(contents: &Contents, copy: &Path, to: &Path) -> Result<(), Failure> {
    for suffix in JOURNALS.into_iter().chain([""]) {
        let (from, to) = (beside(copy, suffix), beside(to, suffix));
        if from.symlink_metadata().is_ok() {
            let named = fs::rename(&from, &to).and_then(|()| durable::sync_parent(&to));
            named.map_err(|error| file_failure("make", &to, &error))?;
        }
    }
    contents.items.get(&contents.root).map_or(Ok(()), |item| finish_folder(item, to))
}

fn finish_folder(item: &Item, path: &Path) -> Result<(), Failure> {
    let Some(entry) = item.entry().filter(|entry| entry.is_folder()) else { return Ok(()) };
    let synced = File::open(path).and_then(|folder| folder.sync_all());
    synced
        .and_then(|()| set_attributes(entry, path))
        .map_err(|error| file_failure("write", path, &error))
}
