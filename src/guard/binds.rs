//! Shows directories of the mount where a service or a command expects them, for as long as its instance runs.
//!
//! The binds are made on the host, so a service keeps its whole sandbox. The machine's own files stay beneath them.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::places::Place;
use litefs_py_base::procfs::mounts;

/// systemd keeps the directories of dynamic users here, and only root may enter it (`systemd.exec(5)`).
pub const PRIVATE_STATE: &str = "/var/lib/private";

pub fn bind(place: &Place, data: &Path) -> io::Result<()> {
    let Some(original) = &place.original else { return Ok(()) };
    let mode = if original.starts_with(PRIVATE_STATE) { 0o700 } else { 0o755 };
    DirBuilder::new().recursive(true).mode(mode).create(original)?;
    mount_bind(data.join(&place.directory), original).map_err(|error| {
        io::Error::other(format!("cannot mount it at {}: {error}", original.display()))
    })
}

/// It never waits for the mount, which may be gone or stuck.
pub fn unbind(place: &Place) {
    let Some(original) = &place.original else { return };
    let point = original.canonicalize().unwrap_or_else(|_| original.clone());
    let is_bound = || {
        let topmost = mounts().ok().and_then(|all| all.into_iter().rfind(|one| one.point == point));
        topmost.is_some_and(|one| one.kind.starts_with("fuse") && one.source.contains("litefs"))
    };
    while is_bound() && unmount(&point, UnmountFlags::DETACH).is_ok() {}
}
