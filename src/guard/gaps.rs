//! Finds the SQLite databases that an application writes outside the replicated mount. Each is a *gap* in its
//! protection: data that a failover would leave behind. All functions here block the calling thread.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::observation::{FileId, written_files};
use litefs_py_base::SQLITE_MAGIC;

/// Whether the path is a regular file that begins with SQLite's header.
pub fn is_database(path: &Path) -> bool {
    let mut head = [0; SQLITE_MAGIC.len()];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut head)).is_ok()
        && head == *SQLITE_MAGIC
}

/// The databases that these processes have open for writing outside the mount, except those below `accepted`. It asks
/// the mount nothing, because that may be stuck.
pub fn databases_outside(pids: &[u32], mount: &Path, accepted: &[PathBuf]) -> BTreeSet<PathBuf> {
    let Some(mount) = FileId::at(mount) else { return BTreeSet::new() };
    let is_outside = |(link, path): &(PathBuf, PathBuf)| {
        !accepted.iter().any(|directory| path.starts_with(directory))
            // SQLite removes a temporary database as soon as it has opened it.
            && FileId::at(link).is_some_and(|file| !file.is_on_device_of(mount))
            && is_database(link)
    };
    let written = pids.iter().flat_map(|pid| written_files(*pid));
    written.filter(is_outside).map(|(_, path)| path).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;

    #[test]
    fn only_a_written_database_outside_the_mount_is_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let create = |name: &str, content: &[u8]| {
            let mut file = File::create(directory.path().join(name)).unwrap();
            file.write_all(content).map(|()| file).unwrap()
        };
        let _open = ["app.db", "cache.db", "gone.db"].map(|name| create(name, SQLITE_MAGIC));
        let _log = create("app.log", b"this is no database");
        drop(create("read.db", SQLITE_MAGIC));
        let _read = File::open(directory.path().join("read.db")).unwrap();
        fs::remove_file(directory.path().join("gone.db")).unwrap();
        let own_pids = [std::process::id()];
        let accepted = [directory.path().join("cache.db")];
        let mut found = databases_outside(&own_pids, "/proc".as_ref(), &accepted);
        found.retain(|path| path.starts_with(&directory));
        assert_eq!(found, BTreeSet::from([directory.path().join("app.db")]));
        assert!(
            !databases_outside(&own_pids, directory.path(), &[])
                .iter()
                .any(|it| it.starts_with(&directory))
        );
    }
}
