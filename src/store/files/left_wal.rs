//! Remembers across starts that programs of this node left WAL mode, though the database file says WAL.

use std::fs;
use std::path::Path;

use super::bytes::remove_if_there;
use crate::error::{StoreError, io_at};

/// This file exists in a database's directory if programs have left WAL mode.
const FILE: &str = "rollback";

pub fn was_left(directory: &Path) -> bool {
    directory.join(FILE).exists()
}

/// Creates or removes the marker. It is not synced: if it is lost, programs find the database in WAL mode again.
pub fn keep(directory: &Path, left: bool) -> Result<(), StoreError> {
    let path = directory.join(FILE);
    if left {
        fs::write(&path, []).map_err(io_at("making", &path))
    } else {
        remove_if_there(&path).map_err(io_at("removing", &path))
    }
}
