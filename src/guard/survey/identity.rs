//! The users and the groups of an application, and what the kernel lets them do with a directory. All calls block.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::accounts::User;
use crate::observation::Process;

/// The rights in each of the three parts of a mode.
pub const SEARCH: u32 = 0o1;
pub const WRITE: u32 = 0o2;

/// The tags of the entries for a named user and a named group (`include/uapi/linux/posix_acl.h`).
const ACL_USER: u16 = 2;
const ACL_GROUP: u16 = 8;

/// Root is no part of it, because what root owns or can write says nothing about an application.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    pub uids: BTreeSet<u32>,
    gids: BTreeSet<u32>,
}

impl Identity {
    /// `users` are those that its units or its options name.
    pub fn of(processes: &[Process], users: &[User]) -> Self {
        let running = processes.iter().map(|it| (it.uid, it.gid, &it.groups));
        let named = users.iter().map(|it| (it.uid, it.gid, &it.groups));
        let mut identity = Self::default();
        for (uid, gid, groups) in running.chain(named).filter(|(uid, ..)| *uid != 0) {
            identity.uids.insert(uid);
            identity.gids.extend(groups.iter().chain([&gid]).filter(|gid| **gid != 0));
        }
        identity
    }

    pub fn owns(&self, found: &Metadata) -> bool {
        self.uids.contains(&found.uid())
    }

    /// Whether one of its users has a right as the owner or through a group, and not only as anybody.
    pub fn is_granted(&self, path: &Path, found: &Metadata, right: u32) -> bool {
        // With an access control list, the bits of the group limit all named entries (`acl(5)`).
        let is_for_groups = (found.mode() >> 3) & right != 0;
        (self.owns(found) && (found.mode() >> 6) & right != 0)
            || (is_for_groups && (self.gids.contains(&found.gid()) || self.is_listed(path, right)))
    }

    pub fn can(&self, path: &Path, found: &Metadata, right: u32) -> bool {
        found.mode() & right != 0 || self.is_granted(path, found, right)
    }

    /// The attribute has a version of 4 bytes, and then a tag, the rights and a number for each entry
    /// (`include/uapi/linux/posix_acl_xattr.h`).
    fn is_listed(&self, path: &Path, right: u32) -> bool {
        let mut list = [0; 1024];
        let len = rustix::fs::getxattr(path, "system.posix_acl_access", &mut list).unwrap_or(0);
        list.get(4..len).unwrap_or_default().as_chunks::<8>().0.iter().any(|entry| {
            let [tag_0, tag_1, rights, _, number @ ..] = *entry;
            let numbers = match u16::from_le_bytes([tag_0, tag_1]) {
                ACL_USER => &self.uids,
                ACL_GROUP => &self.gids,
                _ => return false,
            };
            u32::from(rights) & right != 0 && numbers.contains(&u32::from_le_bytes(number))
        })
    }
}
