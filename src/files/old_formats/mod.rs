//! Reads what earlier releases have stored. All other modules know only the newest formats.

pub mod draft;
pub mod tree;

use std::path::Path;

/// Only the daemons that keep a journal of records have this file.
const JOURNAL: &str = "records";
/// The daemons before them kept the names of new files here.
const NEW_NAMES: &str = "new-names";

/// Whether the mount of the daemon that has left this directory can be resumed. One from before the journal cannot: it
/// has told the kernel not to pass on the syncs of directories (`no_fsyncdir`, fs/fuse/dir.c), or has names that only
/// that daemon knew.
pub fn is_resumable(directory: &Path) -> bool {
    directory.join(JOURNAL).exists() && !directory.join(NEW_NAMES).exists()
}

/// Removes what only the mount of an earlier release needed.
pub fn remove_leftovers(directory: &Path) {
    // If it stays, the next daemon mounts again.
    let _ = std::fs::remove_file(directory.join(NEW_NAMES));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_that_had_nothing_but_the_journal_is_resumed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert!(!is_resumable(path));
        for name in [JOURNAL, NEW_NAMES] {
            std::fs::write(path.join(name), "").unwrap();
        }
        assert!(!is_resumable(path));
        remove_leftovers(path);
        assert!(is_resumable(path));
    }
}
