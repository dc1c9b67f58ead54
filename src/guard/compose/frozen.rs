//! Finds edits of a project's files that its containers do not see. An added project runs from a copy of its directory,
//! so the paths that the containers only read are *frozen* until the next `litefs-py app update`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::tree::walk;

/// Whether both files can be read, and have the same content.
pub fn is_same(one: &Path, other: &Path) -> bool {
    fs::read(one).is_ok_and(|bytes| fs::read(other).is_ok_and(|its| bytes == its))
}

/// The first of the relative `frozen` paths that has a file which differs between the user's directory `editable` and
/// the guard's `copy`.
pub fn first_changed<'a>(
    frozen: &'a BTreeSet<PathBuf>,
    editable: &Path,
    copy: &Path,
) -> Option<&'a PathBuf> {
    let has_changed = |within: &&PathBuf| {
        let own = editable.join(within);
        let copy = copy.join(within);
        let differs = |(below, metadata): &(PathBuf, fs::Metadata)| {
            let own = crate::tree::join(&own, below);
            let copy = crate::tree::join(&copy, below);
            let stamp = |path: &Path| {
                path.metadata()
                    .ok()
                    .map(|it| (it.len(), std::os::unix::fs::MetadataExt::mtime(&it)))
            };
            !metadata.is_dir()
                && own.is_file()
                && stamp(&own) != stamp(&copy)
                && !is_same(&own, &copy)
        };
        walk(&own).unwrap_or_default().iter().any(differs)
    };
    frozen.iter().find(has_changed)
}
