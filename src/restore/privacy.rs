//! Restricts the mode of a restored path, for a restore to a less private place than the original. The path that is
//! restored is called the *root*.

use std::path::Path;

use super::contents::{Contents, Item};
use litefs_py_files::Permissions;

/// The search permission of a directory for its group, and for both its group and others.
const GROUP_ENTERS: u32 = 0o010;
const ALL_ENTER: u32 = 0o011;

/// The mode that gives a file by itself as much protection as it had inside `directory`: whoever could not enter the
/// directory loses their rights to the file. If the directory is unknown, only the owner keeps any rights.
fn mode_behind(directory: Option<Permissions>, file: Permissions) -> u32 {
    let without_others = file.mode & !0o007;
    let owner_only = file.mode & !0o077;
    let Some(directory) = directory else { return owner_only };
    if directory.mode & ALL_ENTER == ALL_ENTER {
        file.mode
    } else if directory.mode & GROUP_ENTERS != 0 && directory.gid == file.gid {
        without_others
    } else {
        owner_only
    }
}

impl Contents {
    /// Restricts the root's mode for a restore to a place outside the mount.
    ///
    /// A file with mode 644 is private while it lies in a directory with mode 700. Its restored copy is not in that
    /// directory, so it gets mode 600 instead. `mount_ancestors` has the permissions of the mount's top directory and of
    /// those above it, if they are known.
    pub fn keep_private_outside(&mut self, mount_ancestors: Option<Vec<Permissions>>) {
        let unknown_directory = None;
        match mount_ancestors {
            // Only root can give the copy the original's group. For any other user, only the owner's rights can stay.
            Some(directories) if rustix::process::geteuid().is_root() => {
                for directory in directories {
                    self.restrict_root(Some(directory));
                }
            }
            _ => self.restrict_root(unknown_directory),
        }
        // The directories between the mount's top and the root have protected the original too.
        let mount_top = Path::new("");
        self.keep_private_at(mount_top);
    }

    /// Like [`Self::keep_private_outside`], for a restore to another path of the mount. A directory that is above both
    /// paths protects the copy as well, so it causes no restriction.
    pub fn keep_private_at(&mut self, new_root: &Path) {
        let root = self.root.clone();
        for directory in
            root.ancestors().skip(1).filter(|directory| !new_root.starts_with(directory))
        {
            self.restrict_root(self.parents.get(directory).map(|entry| entry.permissions));
        }
    }

    /// Applies [`mode_behind`] to the root and to the journals beside it, which are the items with the root's parent.
    fn restrict_root(&mut self, directory: Option<Permissions>) {
        for (path, item) in &mut self.items {
            if let Item::Entry(entry) | Item::Database(_, _, Some(entry)) = item
                && path.parent() == self.root.parent()
            {
                entry.permissions.mode = mode_behind(directory, entry.permissions);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_loses_the_rights_of_those_whom_a_directory_has_kept_out() {
        let own = Permissions { mode: 0o100_664, uid: 1, gid: 2 };
        for (mode, gid, left) in [
            (0o755, 0, 0o664),
            (0o711, 0, 0o664),
            (0o750, 2, 0o660),
            (0o750, 3, 0o600),
            (0o705, 2, 0o600),
            (0o744, 2, 0o600),
        ] {
            let directory = Permissions { mode, uid: 0, gid };
            assert_eq!(mode_behind(Some(directory), own), 0o100_000 | left, "{mode:o}");
        }
        assert_eq!(mode_behind(None, own), 0o100_600);
    }
}
