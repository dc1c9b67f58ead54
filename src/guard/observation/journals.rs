//! Finds the databases that a program writes with `journal_mode` OFF or MEMORY, which the mount refuses.
//!
//! The mode is not stored in the file. But in the other modes of a rollback journal, a commit either leaves the
//! journal, or removes it after its last write to the database, which changes the directory (`pager_end_transaction` in
//! SQLite's `pager.c`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::process::{FileId, start_time, written_files};
use litefs_py_base::SQLITE_MAGIC;

/// The byte of a database's header that is 1 with a rollback journal, and 2 in WAL mode.
const WRITE_VERSION_AT: usize = 18;

/// When a database with a rollback journal was last written. Returns `None` for any other file, and if that was not
/// after `since`.
fn last_rollback_write(database: &Path, since: SystemTime) -> Option<SystemTime> {
    let metadata = database.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let written = metadata.modified().ok().filter(|written| *written > since)?;
    let mut header = [0; WRITE_VERSION_AT + 1];
    File::open(database).ok()?.read_exact(&mut header).ok()?;
    (header.starts_with(SQLITE_MAGIC) && header[WRITE_VERSION_AT] == 1).then_some(written)
}

/// Whether the last write after `since` has used no journal file. The order of the three checks keeps a commit that is
/// under way from being taken for one without a journal.
fn is_written_without_journal(database: &Path, since: SystemTime) -> bool {
    let Some(written) = last_rollback_write(database, since) else { return false };
    let mut journal = database.as_os_str().to_owned();
    journal.push("-journal");
    let directory_changed = || database.parent()?.metadata().ok()?.modified().ok();
    !Path::new(&journal).exists() && directory_changed().is_some_and(|changed| changed < written)
}

/// The databases that pass `is_candidate`, that one of these processes has open, and that were written without a
/// journal file while it ran. This call blocks.
pub fn unjournaled_databases(
    pids: &[u32],
    is_candidate: impl Fn(FileId) -> bool,
) -> BTreeSet<FileId> {
    let of_process = |pid: u32| {
        let is_candidate = &is_candidate;
        written_files(pid).filter_map(move |(link, path)| {
            let file = FileId::at(&link).filter(|file| is_candidate(*file))?;
            let seen =
                PathBuf::from(format!("/proc/{pid}/root")).join(path.strip_prefix("/").ok()?);
            is_written_without_journal(&seen, start_time(pid)?).then_some(file)
        })
    };
    pids.iter().copied().flat_map(of_process).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_commit_without_a_journal_is_found() {
        for mode in ["delete", "truncate", "persist", "wal", "memory", "off"] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("app.db");
            let database = rusqlite::Connection::open(&path).unwrap();
            database
                .execute_batch(&format!("pragma journal_mode = {mode}; create table t(x)"))
                .unwrap();
            // The next commit may otherwise fall into the same tick of the clock.
            let earlier = SystemTime::now() - Duration::from_mins(1);
            File::open(directory.path()).unwrap().set_modified(earlier).unwrap();
            database.execute_batch("insert into t values (1)").unwrap();
            let is_found = is_written_without_journal(&path, earlier);
            assert_eq!(is_found, ["memory", "off"].contains(&mode), "{mode}");
            assert!(!is_written_without_journal(&path, SystemTime::now() + Duration::from_mins(1)));
        }
    }
}
