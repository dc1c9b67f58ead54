//! Finds and removes the FUSE mounts that a node has left behind.

use std::io;
use std::path::{Path, PathBuf};

use super::print_message;
use litefs_py_base::procfs::{Mount, mounts};

/// Unmounts by force every mount at or below `path`, and reports those for which that fails.
///
/// It never looks into a mount: with a daemon that does not answer, this process would hang.
pub fn detach(path: &Path) {
    let points = match at_or_below(path) {
        Ok(points) => points,
        Err(error) => return print_message(&format!("cannot see what is mounted: {error}")),
    };
    // The most recent mount is on top.
    for point in points.into_iter().rev() {
        if let Err(why) = litefs_py_node::end_by_force(&point) {
            print_message(&format!("cannot unmount {}: {why}", point.display()));
        }
    }
}

/// Returns the mount points at or below `path`, in the order of mounting.
pub fn at_or_below(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(below(mounts()?, path))
}

fn below(table: Vec<Mount>, path: &Path) -> Vec<PathBuf> {
    table.into_iter().map(|mount| mount.point).filter(|point| point.starts_with(path)).collect()
}

#[cfg(test)]
mod tests {
    use litefs_py_base::procfs::parse_mounts;

    use super::*;

    #[test]
    fn mount_points_are_found_by_their_directory() {
        let table = b"36 35 98:0 / / rw - ext4 /dev/a rw\n\
            40 36 0:50 / /tmp/my\\040dev/n1/mount rw - fuse a rw\n\
            41 36 0:51 / /tmp/my\\040dev2/n1/mount rw - fuse a rw\n\
            42 40 0:52 / /tmp/my\\040dev/n1/mount rw - fuse a rw\n\
            43 36 0:53 / /tmp/back\\134slash rw - fuse a rw\n\nshort line\n";
        let point = PathBuf::from("/tmp/my dev/n1/mount");
        assert_eq!(below(parse_mounts(table), Path::new("/tmp/my dev")), [point.clone(), point]);
        assert_eq!(below(parse_mounts(table), Path::new("/tmp/back\\slash")).len(), 1);
        assert!(below(parse_mounts(table), Path::new("/tmp/my")).is_empty());
    }
}
