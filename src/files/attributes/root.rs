//! The permissions of the mount's root directory.
//!
//! They come from the node's settings, until a program sets the directory's owner or mode. From then on the root has
//! permissions of its own, which alone decide.
//!
//! # Rules
//!
//! - **Only owners remove names in the root directory.** While the root has the default permissions, a directory in it
//!   is removed or renamed only by that directory's owner. The same holds for a file that no other user may write.
//!   Otherwise one member of `mount.group` could replace another application's data.

use super::Attributes;
use crate::error::{FileError, Result};
use crate::finding::{Found, find_at};
use crate::tables::{Entry, FileId, Permissions, ROOT};

/// The root directory has this value in [`Entry::stamp`] once it has permissions of its own.
const HAS_OWN_PERMISSIONS: i64 = 1;

/// Whether this is the root directory, and no program has set its owner or mode.
pub fn is_root_with_default_permissions(entry: &Entry) -> bool {
    entry.id == ROOT && entry.stamp != HAS_OWN_PERMISSIONS
}

/// Gives the root directory permissions of its own, which start as those of the settings.
pub fn give_own_permissions(root: &mut Entry, defaults: Permissions) {
    root.permissions = defaults.for_directory();
    root.stamp = HAS_OWN_PERMISSIONS;
}

impl Attributes {
    /// Fails with EPERM if the user `uid` must not remove or rename this name of the root directory, because it belongs
    /// to another user.
    pub fn check_removal(&self, (directory, name): (FileId, &[u8]), uid: u32) -> Result<()> {
        // Root and the mount's owner may remove anything.
        if directory != ROOT || [0, self.context.tree.defaults.uid].contains(&uid) {
            return Ok(());
        }
        let root_has_own_permissions =
            self.context.tree.entry(ROOT)?.is_some_and(|root| root.stamp == HAS_OWN_PERMISSIONS);
        let entry = match find_at(&self.context.tree, name, || self.context.tree.child(ROOT, name))?
        {
            // A database's entry also decides for its companions, such as its `-wal` file.
            Found::Database(database) | Found::Companion(database, _) => {
                self.context.tree.entry_at(database.as_str().as_bytes())?
            }
            Found::Entry(entry) => Some(entry),
            Found::Nothing => None,
        };
        if root_has_own_permissions
            || entry.is_none_or(|entry| entry.permissions.allows_removal_by(uid))
        {
            return Ok(());
        }
        Err(FileError::refused(
            libc::EPERM,
            "this name in the root directory belongs to another user",
        ))
    }
}
