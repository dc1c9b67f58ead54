//! Writes the files in an export or a backup of the mount to a plain directory, without any node.
//!
//! The source is a [`TreeCopy`]: a copy of the *tree*, the SQLite database of all directories and ordinary files,
//! together with a source for the *blocks* that hold large content. [`unpack`] writes all of it. Restores also use the
//! other functions one by one, to give an existing file the owner, mode, time and extended attributes of an [`Entry`].

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink,
};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr,
    utimensat,
};
use rustix::io::Errno;
use rustix::process::{Gid, getegid, geteuid, getgroups};

use super::error::Result;
use super::tables::{Entry, Permissions};
use super::tree_copy::{BlockSource, TreeCopy};
use super::xattrs::is_stored_xattr;

/// The longest list of the names of extended attributes (listxattr(2)).
const XATTR_LIST_BYTES_MAX: usize = 64 << 10;

/// Unpacks the copy of the tree at the path `tree` into the new directory `into`, which must not exist. Returns how
/// many names it has written.
pub fn unpack(tree: &Path, source: BlockSource, into: &Path) -> Result<usize> {
    let tree = TreeCopy::open(tree, source)?;
    let entries = tree.below(Path::new(""))?;
    DirBuilder::new().mode(0o700).create(into)?;
    // For each file with hard links, this has the path at which it was written first.
    let mut first_names = BTreeMap::new();
    for (path, entry) in &entries {
        let mut link_to = None;
        if entry.extra_names > 0 {
            let first_name = *first_names.entry(entry.id).or_insert(path);
            if first_name != path {
                link_to = Some(into.join(first_name));
            }
        }
        unpack_entry(&tree, entry, &into.join(path), link_to.as_deref())?;
    }
    // Directories get their attributes last, the inner ones first. Writing into a directory would change its time, and
    // its final mode may forbid that.
    for (path, entry) in entries.iter().rev().filter(|(_, entry)| entry.is_directory()) {
        set_attributes(entry, &into.join(path))?;
    }
    Ok(entries.len())
}

/// Makes a file, a symbolic link or an empty directory at `path`, which must be free. A directory gets its attributes
/// later, after its content. `link_to` is another name of the same file that exists already, and becomes a hard link. A
/// file system without hard links gets a copy.
fn unpack_entry(tree: &TreeCopy, entry: &Entry, path: &Path, link_to: Option<&Path>) -> Result<()> {
    if let Some(first_name) = link_to
        && fs::hard_link(first_name, path).is_ok()
    {
        return Ok(());
    }
    if entry.is_directory() {
        DirBuilder::new().mode(0o700).create(path)?;
        return set_xattrs(tree, entry, path);
    }
    if entry.kind() == libc::S_IFLNK {
        symlink(tree.link_target(entry)?, path)?;
    } else {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        tree.write(entry, &file)?;
        // Dropping the file would hide an error of `close`. That matters if `path` is on a litefs-py mount, which
        // commits the content only at `close` or `fsync`.
        file.sync_all()?;
    }
    set_xattrs(tree, entry, path)?;
    Ok(set_attributes(entry, path)?)
}

/// Gives a file the extended attributes of an entry. It skips, with a warning, those that the file system does not
/// store or this user may not set.
pub fn set_xattrs(tree: &TreeCopy, entry: &Entry, path: &Path) -> Result<()> {
    for (name, value) in tree.xattrs(entry)? {
        // Skip an attribute that has this value already.
        let mut present = vec![0; value.len()];
        if lgetxattr(path, &name[..], &mut present[..]) == Ok(value.len()) && present == value {
            continue;
        }
        match lsetxattr(path, &name[..], &value, XattrFlags::empty()) {
            Ok(()) => {}
            Err(
                error @ (Errno::OPNOTSUPP
                | Errno::PERM
                | Errno::ACCESS
                | Errno::NOSPC
                | Errno::TOOBIG),
            ) => {
                let path = path.display();
                let name = String::from_utf8_lossy(&name);
                eprintln!("warning: {path} does not get its extended attribute {name:?}: {error}");
            }
            Err(error) => return Err(io::Error::from(error).into()),
        }
    }
    Ok(())
}

/// Removes the extended attributes that an entry does not have, except those that this user may not remove.
pub fn remove_other_xattrs(tree: &TreeCopy, entry: &Entry, path: &Path) -> Result<()> {
    let wanted = tree.xattrs(entry)?;
    let mut names = vec![0_u8; XATTR_LIST_BYTES_MAX];
    let len = match llistxattr(path, &mut names[..]) {
        Err(Errno::OPNOTSUPP) => 0,
        len => len.map_err(io::Error::from)?,
    };
    // Only the kinds of attribute that the mount stores are removed, because the entry says nothing about the others.
    let is_other = |name: &&[u8]| {
        is_stored_xattr(name) && wanted.iter().all(|(wanted_name, _)| wanted_name != name)
    };
    for name in names[..len].split(|byte| *byte == 0).filter(is_other) {
        match lremovexattr(path, name) {
            Ok(()) | Err(Errno::NODATA) => {}
            Err(error @ (Errno::PERM | Errno::ACCESS)) => {
                let path = path.display();
                let name = String::from_utf8_lossy(name);
                eprintln!("warning: {path} keeps its extended attribute {name:?}: {error}");
            }
            Err(error) => return Err(io::Error::from(error).into()),
        }
    }
    Ok(())
}

/// Gives a file the owner, the mode and the time of an entry.
pub fn set_attributes(entry: &Entry, path: &Path) -> io::Result<()> {
    set_permissions(entry.permissions, path)?;
    let time = Timespec {
        tv_sec: entry.mtime_ns.div_euclid(1_000_000_000),
        tv_nsec: entry.mtime_ns.rem_euclid(1_000_000_000),
    };
    let present = path.symlink_metadata()?;
    if (present.mtime(), present.mtime_nsec()) == (time.tv_sec, time.tv_nsec) {
        return Ok(());
    }
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Whether this process can give a file of its own this owner and group (chown(2)).
pub fn can_set_owner(Permissions { uid, gid, .. }: Permissions) -> bool {
    let is_member = || {
        let groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
        groups.map(Gid::as_raw).any(|own| own == gid)
    };
    geteuid().is_root() || (geteuid().as_raw() == uid && is_member())
}

/// Sets the owner, the group and the mode of a file, where they differ. It skips an owner and a group that this process
/// cannot set, and then also their set-user-ID or set-group-ID bit, as `cp -p` does.
pub fn set_permissions(permissions: Permissions, path: &Path) -> io::Result<()> {
    let Permissions { mode, uid, gid } = permissions;
    let present = path.symlink_metadata()?;
    let changes_owner = (present.uid(), present.gid()) != (uid, gid) && can_set_owner(permissions);
    if changes_owner {
        lchown(path, Some(uid), Some(gid))?;
    }
    let mode = if changes_owner {
        mode
    } else {
        mode_for_owner(permissions, present.uid(), present.gid())
    };
    // A change of the owner clears the set-user-ID bit (chown(2)), so the mode is then set in any case.
    let has_other_mode = (present.mode() ^ mode) & 0o7777 != 0;
    if !present.is_symlink() && (changes_owner || has_other_mode) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o7777))?;
    }
    Ok(())
}

/// Returns the mode for a file that keeps this owner and group. A program must not run as somebody else than it did.
fn mode_for_owner(wanted: Permissions, uid: u32, gid: u32) -> u32 {
    let mut mode = wanted.mode;
    // On a directory, these bits give no rights.
    if mode & libc::S_IFMT == libc::S_IFDIR {
        return mode;
    }
    if uid != wanted.uid {
        mode &= !libc::S_ISUID;
    }
    if gid != wanted.gid {
        mode &= !libc::S_ISGID;
    }
    mode
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_with_another_owner_does_not_run_as_that_owner() {
        let bits = |kind, (uid, gid)| {
            mode_for_owner(Permissions { mode: kind | 0o6755, uid: 1, gid: 1 }, uid, gid) & 0o7777
        };
        let owners = [(1, 1), (2, 1), (1, 2), (2, 2)];
        assert_eq!(owners.map(|owner| bits(libc::S_IFREG, owner)), [0o6755, 0o2755, 0o4755, 0o755]);
        assert_eq!(bits(libc::S_IFDIR, (2, 2)), 0o6755);
    }
}
