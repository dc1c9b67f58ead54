//! The marker that `app add` keeps in an application's directory until its copy is complete and has been started.

use std::fs;
use std::io;
use std::path::Path;

use super::error::GuardError;
use super::tree::unless_removed;

/// The marker's name. It contains the name of the node that makes the copy.
pub const MARKER: &str = "litefs-py-app-add-is-incomplete";

/// The node on which a copy into this directory has begun, if no start has followed it.
pub fn begun_on(data: &Path) -> Option<String> {
    fs::read_to_string(data.join(MARKER)).ok()
}

/// Fails if this directory has a copy that no approval has followed. The original may have run since.
pub fn check_complete(data: &Path) -> Result<(), GuardError> {
    let Some(node) = begun_on(data) else { return Ok(()) };
    Err(GuardError::Input(format!(
        "{} has an unfinished copy; repeat litefs-py app add on {}, or remove that directory",
        data.display(),
        node.escape_debug()
    )))
}

/// Removes the marker, before the first start of the application on the mount.
pub(crate) fn finish(data: &Path) -> io::Result<()> {
    unless_removed(fs::remove_file(data.join(MARKER))).map(drop)
}
