//! The names of directories and files in `dbs`, where each database has a numbered directory (its *slot*), and in
//! `aside`, where the node keeps data that it does not serve any more.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::{StoreError, io_at};
use crate::metadata::DatabaseMetadata;

/// The largest part of a database's name, in bytes, that goes into the name of its directory in `aside`.
const NAME_BYTES_MAX: usize = 180;

/// Prefix of a slot's directory that is not complete yet. The slot's number follows.
pub const NEW: &str = "new-";

/// Prefix of a slot's directory whose database was deleted. The slot's number follows.
pub const DELETED: &str = "deleted-";

/// Prefix of a directory in `aside` that is being filled or removed. No database name begins like this.
pub const INCOMPLETE: &str = ".dropped-";

/// The file in a directory of `aside` that says why the database was set aside.
pub const REASON_FILE: &str = "why";

/// An empty file in a directory of `aside`. It marks an intact database that was set aside only for a snapshot.
pub const INTACT_MARKER: &str = "gave-way";

/// An empty file in a slot. It says that the WAL is synced, and has commits that no quorum has accepted.
pub const OVERDUE_MARKER: &str = "overdue";

/// Parses the number that follows `prefix` in a file name.
pub fn number_after(name: Option<&OsStr>, prefix: &str) -> Option<u64> {
    name?.to_str()?.strip_prefix(prefix)?.parse().ok()
}

/// The directories in a directory, sorted by name.
pub fn directories(parent: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let listing = |e| io_at("listing", parent)(e);
    let mut found = Vec::new();
    for entry in fs::read_dir(parent).map_err(listing)? {
        let path = entry.map_err(listing)?.path();
        if path.is_dir() {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Makes an empty directory with an unused name in `aside`, for the database in `slot`. A rename can replace it.
pub fn make_aside_directory(
    aside: &Path,
    slot: &Path,
    now: SystemTime,
) -> Result<PathBuf, StoreError> {
    let seconds = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let base = match DatabaseMetadata::read(&slot.join("record")).ok().flatten() {
        Some(metadata) => {
            let name = metadata.name.split().1.trim_start_matches('.');
            let name = name.get(..name.floor_char_boundary(NAME_BYTES_MAX)).unwrap_or_default();
            format!("{name}-{}-{seconds}", metadata.incarnation.unwrap_or_default())
        }
        None => format!("unknown-0-{seconds}"),
    };
    let mut target = aside.join(&base);
    let mut more = 1_u64;
    loop {
        match fs::create_dir(&target) {
            Ok(()) => return Ok(target),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                more += 1;
                target = aside.join(format!("{base}-{more}"));
            }
            Err(e) => return Err(io_at("setting aside", &target)(e)),
        }
    }
}
