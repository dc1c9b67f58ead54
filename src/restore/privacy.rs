//! Keeps a copy as private as its original, which the directories above it may have protected.

use std::path::Path;

use super::contents::{Contents, Item};
use litefs_py_files::Permissions;

const GROUP_ENTERS: u32 = 0o010;
const ALL_ENTER: u32 = 0o011;

/// The mode without the rights of those whom a directory may have kept out. `None` is a directory that is not known.
fn behind(directory: Option<Permissions>, own: Permissions) -> u32 {
    match directory {
        Some(it) if it.mode & ALL_ENTER == ALL_ENTER => own.mode,
        Some(it) if it.mode & GROUP_ENTERS != 0 && it.gid == own.gid => own.mode & !0o007,
        _ => own.mode & !0o077,
    }
}

impl Contents {
    /// Prepares a copy outside the mount. `way` has the mount's top directory and those above it, if they are known.
    pub fn keep_private_outside(&mut self, way: Option<Vec<Permissions>>) {
        match way {
            // Only root can give a copy the original's group.
            Some(way) if rustix::process::geteuid().is_root() => {
                for directory in way {
                    self.restrict_root(Some(directory));
                }
            }
            _ => self.restrict_root(None),
        }
        self.keep_private_at(Path::new(""));
    }

    /// Prepares a copy at another path of the mount. The directories that are above both protect the copy too.
    pub fn keep_private_at(&mut self, new_root: &Path) {
        let root = self.root.clone();
        for directory in root.ancestors().skip(1).filter(|it| !new_root.starts_with(it)) {
            self.restrict_root(self.parents.get(directory).map(|entry| entry.permissions));
        }
    }

    /// Restricts the root, and the journals beside it.
    fn restrict_root(&mut self, directory: Option<Permissions>) {
        for (path, item) in &mut self.items {
            if let Item::Entry(entry) | Item::Database(_, _, Some(entry)) = item
                && path.parent() == self.root.parent()
            {
                entry.permissions.mode = behind(directory, entry.permissions);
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
            assert_eq!(behind(Some(directory), own), 0o100_000 | left, "{mode:o}");
        }
        assert_eq!(behind(None, own), 0o100_600);
    }
}
