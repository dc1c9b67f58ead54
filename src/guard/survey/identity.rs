//! Tells whether an application's users may search or write a file, by its mode and its access control list.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::accounts::User;
use crate::observation::Process;

/// The permission bits for searching and for writing, in each of the three parts of a mode.
pub const SEARCH: u32 = 0o1;
pub const WRITE: u32 = 0o2;

/// The tags of the entries for a named user and a named group (`include/uapi/linux/posix_acl.h`).
const ACL_USER: u16 = 2;
const ACL_GROUP: u16 = 8;

/// The users and the groups of an application. Root is not among them, because what root owns or can write says nothing
/// about an application.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    pub non_root_uids: BTreeSet<u32>,
    gids: BTreeSet<u32>,
}

impl Identity {
    /// Collects the ids of the `processes`, and of the `users` that the application's units or options name.
    pub fn new(processes: &[Process], users: &[User]) -> Self {
        let running = processes.iter().map(|it| (it.uid, it.gid, &it.groups));
        let named = users.iter().map(|it| (it.uid, it.gid, &it.groups));
        let mut identity = Self::default();
        for (uid, gid, groups) in running.chain(named).filter(|(uid, ..)| *uid != 0) {
            identity.non_root_uids.insert(uid);
            identity.gids.extend(groups.iter().chain([&gid]).filter(|gid| **gid != 0));
        }
        identity
    }

    /// Whether one of its users owns the file.
    pub fn owns(&self, metadata: &Metadata) -> bool {
        self.non_root_uids.contains(&metadata.uid())
    }

    /// Whether one of its users has a `right` ([`SEARCH`] or [`WRITE`]) as the owner, through a group or through an access
    /// control list. The mode's bits for "others" do not count.
    pub fn may_as_owner_or_group(&self, path: &Path, metadata: &Metadata, right: u32) -> bool {
        // With an access control list, the bits of the group limit all named entries (`acl(5)`).
        let is_for_groups = (metadata.mode() >> 3) & right != 0;
        (self.owns(metadata) && (metadata.mode() >> 6) & right != 0)
            || (is_for_groups
                && (self.gids.contains(&metadata.gid()) || self.acl_allows(path, right)))
    }

    /// Like [`Self::may_as_owner_or_group`], but the mode's bits for "others" count too.
    pub fn may(&self, path: &Path, metadata: &Metadata, right: u32) -> bool {
        metadata.mode() & right != 0 || self.may_as_owner_or_group(path, metadata, right)
    }

    /// Whether the file's access control list gives a right to one of its users or groups. The attribute has a version
    /// of 4 bytes, and then a tag, the rights and a number for each entry (`include/uapi/linux/posix_acl_xattr.h`).
    fn acl_allows(&self, path: &Path, right: u32) -> bool {
        let mut list = [0; 1024];
        let len = rustix::fs::getxattr(path, "system.posix_acl_access", &mut list).unwrap_or(0);
        list.get(4..len).unwrap_or_default().as_chunks::<8>().0.iter().any(|entry| {
            let [tag_0, tag_1, rights, _, number @ ..] = *entry;
            let numbers = match u16::from_le_bytes([tag_0, tag_1]) {
                ACL_USER => &self.non_root_uids,
                ACL_GROUP => &self.gids,
                _ => return false,
            };
            u32::from(rights) & right != 0 && numbers.contains(&u32::from_le_bytes(number))
        })
    }
}
