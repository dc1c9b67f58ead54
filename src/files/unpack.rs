//! Writes the files of a tree to a plain folder, without any node.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink,
};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use super::error::Result;
use super::tables::{Entry, Permissions};
use super::tree_copy::TreeCopy;

/// `tree`: an export or a restore of it. `into` is made, and must not exist. Returns how many names it has then.
pub fn unpack(tree: &Path, into: &Path) -> Result<usize> {
    let tree = TreeCopy::open(tree)?;
    let entries = tree.below(Path::new(""))?;
    DirBuilder::new().mode(0o700).create(into)?;
    for (path, entry) in &entries {
        unpack_entry(&tree, entry, &into.join(path))?;
    }
    for (path, entry) in entries.iter().rev().filter(|(_, entry)| entry.is_folder()) {
        set_attributes(entry, &into.join(path))?;
    }
    Ok(entries.len())
}

/// Makes a file, a link or an empty folder under a name that is free. A folder gets its attributes after its content.
pub fn unpack_entry(tree: &TreeCopy, entry: &Entry, path: &Path) -> Result<()> {
    if entry.is_folder() {
        return Ok(DirBuilder::new().mode(0o700).create(path)?);
    }
    if entry.kind() == libc::S_IFLNK {
        symlink(tree.link_target(entry)?, path)?;
    } else {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        tree.write(entry, &file)?;
        // Dropping the file would hide an error of its close, and on the mount that is what publishes it.
        file.sync_all()?;
    }
    Ok(set_attributes(entry, path)?)
}

/// Gives a file the owner, the mode and the time of an entry.
pub fn set_attributes(entry: &Entry, path: &Path) -> io::Result<()> {
    set_permissions(entry.permissions, path)?;
    let time = Timespec {
        tv_sec: entry.mtime_ns.div_euclid(1_000_000_000),
        tv_nsec: entry.mtime_ns.rem_euclid(1_000_000_000),
    };
    let found = path.symlink_metadata()?;
    if (found.mtime(), found.mtime_nsec()) == (time.tv_sec, time.tv_nsec) {
        return Ok(());
    }
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Changes only what differs. Only root sets the owner.
pub fn set_permissions(Permissions { mode, uid, gid }: Permissions, path: &Path) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    let changes_owner =
        (found.uid(), found.gid()) != (uid, gid) && rustix::process::geteuid().is_root();
    if changes_owner {
        lchown(path, Some(uid), Some(gid))?;
    }
    // A new owner clears the set-user-ID bit (chown(2)).
    if !found.is_symlink() && (changes_owner || (found.mode() ^ mode) & 0o7777 != 0) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o7777))?;
    }
    Ok(())
}
