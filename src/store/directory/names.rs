//! The names of directories and files in `dbs` and `aside`.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use crate::error::{StoreError, io_at};

/// Prefix of a slot's directory that is not complete yet. The slot's number follows.
pub const NEW: &str = "new-";

/// Prefix of a slot's directory whose database was deleted. The slot's number follows.
pub const DELETED: &str = "deleted-";

/// Prefix of a directory in `aside` that is being filled or removed. No database name begins like this.
pub const INCOMPLETE: &str = ".dropped-";

/// In a directory in `aside`: the file that says why the database was set aside.
pub const WHY: &str = "why";

/// In a directory in `aside`: an empty file that marks a sound database, which made way for a snapshot.
pub const GAVE_WAY: &str = "gave-way";

/// The number after a prefix.
pub fn number(name: Option<&OsStr>, prefix: &str) -> Option<u64> {
    name?.to_str()?.strip_prefix(prefix)?.parse().ok()
}

/// The directories in a directory, sorted by name.
pub fn directories(of: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let listing = |e| io_at("listing", of)(e);
    let mut found = Vec::new();
    for entry in fs::read_dir(of).map_err(listing)? {
        let path = entry.map_err(listing)?.path();
        if path.is_dir() {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
