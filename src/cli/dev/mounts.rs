//! Mounts that a node left behind.

use std::io;
use std::path::{Path, PathBuf};

use litefs_py_base::procfs::mounts;

use super::messages::say;

/// Ends every mount at or below `path`, and reports those that it cannot end.
///
/// It never looks into a mount: with a daemon that does not answer, this process would hang.
pub fn detach(path: &Path) {
    let points = match at_or_below(path) {
        Ok(points) => points,
        Err(error) => return say(&format!("cannot see what is mounted: {error}")),
    };
    // The most recent mount is on top.
    for point in points.into_iter().rev() {
        if let Err(why) = litefs_py_node::end_by_force(&point) {
            say(&format!("cannot unmount {}: {why}", point.display()));
        }
    }
}

/// The mount points at or below `path`, in the order of mounting.
pub fn at_or_below(path: &Path) -> io::Result<Vec<PathBuf>> {
    let points = mounts()?.into_iter().map(|mount| mount.point);
    Ok(points.filter(|point| point.starts_with(path)).collect())
}
