//! The mode and the owner of a file, and the policy for those in the mount's root directory.

use serde::{Deserialize, Serialize};

/// The kind, mode and owner of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// The permission bits with the kind of file, as in `st_mode`.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl Permissions {
    /// Returns the permissions for a directory whose files have these permissions. Whoever may read the files may enter
    /// the directory.
    pub(crate) fn for_directory(self) -> Self {
        let read_and_write = self.mode & 0o666;
        let execute_for_readers = (read_and_write & 0o444) >> 2;
        Self { mode: libc::S_IFDIR | read_and_write | execute_for_readers, ..self }
    }

    /// Returns the permissions of a new database in the root directory, whose file was created with these permissions.
    ///
    /// The database gets the `configured` owner and mode instead, if those let in any user other than root, and the
    /// file still has SQLite's default mode 0644 (`SQLITE_DEFAULT_FILE_PERMISSIONS`, `os_unix.c`).
    pub(crate) fn for_new_database(self, configured: Self) -> Self {
        let allows_others = configured.mode & 0o006 != 0;
        let admits_non_root = configured.uid != 0 || configured.gid != 0 || allows_others;
        let has_default_mode = self.mode & 0o7777 == 0o644;
        if admits_non_root && has_default_mode { configured } else { self }
    }

    /// Whether the user `uid`, who is neither root nor the directory's owner, may remove or rename an entry with these
    /// permissions in the root directory.
    ///
    /// As in a sticky directory, only the entry's owner may. The exception is a file that the group or others may
    /// overwrite anyway. The daemon checks this itself, because a real sticky bit would make the kernel refuse SQLite's
    /// `O_CREAT` on each database of another user (`protected_regular` in `proc_sys_fs(5)`).
    pub(crate) fn allows_removal_by(self, uid: u32) -> bool {
        let is_file = self.mode & libc::S_IFMT == libc::S_IFREG;
        let is_writable_by_group_or_others = self.mode & 0o022 != 0;
        self.uid == uid || (is_file && is_writable_by_group_or_others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_may_read_the_files_may_enter_their_directory() {
        let files = Permissions { mode: libc::S_IFREG | 0o640, uid: 1, gid: 2 };
        assert_eq!(files.for_directory(), Permissions { mode: libc::S_IFDIR | 0o750, ..files });
    }

    #[test]
    fn the_settings_replace_only_sqlites_default_mode_and_only_on_a_shared_mount() {
        let file = |mode, uid, gid| Permissions { mode: libc::S_IFREG | mode, uid, gid };
        let (private, shared) = (file(0o660, 0, 0), file(0o660, 0, 33));
        assert_eq!(file(0o644, 5, 5).for_new_database(shared), shared);
        for (created, settings) in [(0o644, private), (0o600, shared), (0o640, shared)] {
            assert_eq!(file(created, 5, 5).for_new_database(settings), file(created, 5, 5));
        }
    }
}
