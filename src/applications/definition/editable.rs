//! Keeps the user's own directory of a project on each machine, at the same path. So Compose's commands and
//! `litefs-py app update` work everywhere, and the project outlives its first machine.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::mirror::copy_attributes;
use litefs_py_guard::compose::frozen::is_same;
use litefs_py_guard::paths::resolve;
use litefs_py_guard::tree::{unless_removed, walk};

fn files_in(directory: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut entries = unless_removed(walk(directory))?.unwrap_or_default();
    entries.retain(|(_, found)| found.is_file() || found.is_dir());
    Ok(entries)
}

/// Changes the files of `editable` that are as in the `last` version into those of the `new` one. Returns the files that the
/// user has changed too, which it leaves alone. `known` has those from the last time.
pub(super) fn refresh(
    editable: &Path,
    last: &Path,
    new: &Path,
    known: &BTreeSet<PathBuf>,
) -> io::Result<BTreeSet<PathBuf>> {
    let entries = files_in(new)?;
    let is_conflict = |within: &Path| {
        let own = editable.join(within);
        let last = last.join(within);
        let new = new.join(within);
        own.symlink_metadata().is_ok()
            && !is_same(&own, &new)
            && !is_same(&own, &last)
            && (known.contains(within) || !is_same(&last, &new))
    };
    let files = entries.iter().filter(|(_, found)| found.is_file()).map(|(within, _)| within);
    let conflicts: BTreeSet<_> = files.filter(|within| is_conflict(within)).cloned().collect();
    // It may be another project.
    if !conflicts.is_empty() && !last.exists() {
        return Ok(conflicts);
    }
    // What is above it may be all that keeps other users from its secrets.
    editable
        .parent()
        .iter()
        .try_for_each(|parent| DirBuilder::new().recursive(true).mode(0o700).create(parent))?;
    let real = resolve(editable).unwrap_or_default();
    let is_inside = |path: &Path| {
        path.parent().and_then(resolve).is_some_and(|parent| parent.starts_with(&real))
    };
    for (within, found) in &entries {
        let own = litefs_py_guard::tree::join(editable, within);
        let is_missing = own.symlink_metadata().is_err();
        if found.is_dir() && is_missing {
            fs::create_dir(&own)?;
            copy_attributes(found, &own)?;
        } else if found.is_file()
            && is_inside(&own)
            && (is_missing
                || (is_same(&own, &last.join(within)) && !is_same(&own, &new.join(within))))
        {
            unless_removed(fs::remove_file(&own))?;
            fs::copy(new.join(within), &own)?;
            copy_attributes(found, &own)?;
        }
    }
    Ok(conflicts)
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
        assert!(refresh(&editable, "/none".as_ref(), &first, &[].into()).unwrap().is_empty());
        for name in ["both", "edited"] {
            fs::write(editable.join(name), "mine").unwrap();
        }
        let conflicts = refresh(&editable, &first, &second, &[].into()).unwrap();
        assert_eq!(conflicts, ["both".into()].into());
        let texts = ["updated", "both", "edited"]
            .map(|name| fs::read_to_string(editable.join(name)).unwrap());
        assert_eq!(texts, ["2", "mine", "mine"]);
        assert_eq!(refresh(&editable, &second, &second, &conflicts).unwrap(), conflicts);
        let frozen = ["updated", "edited"].map(PathBuf::from).into();
        let changed = litefs_py_guard::compose::frozen::first_changed(&frozen, &editable, &second);
        assert_eq!(changed, Some(&"edited".into()));
    }
}
