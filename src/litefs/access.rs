//! Which local users may use the databases. The kernel checks that for the mount, and the daemon for LiteFS's port.

use rustix::process::{getegid, geteuid, getgroups};

use litefs_py_base::local_user::{LocalUser, Rights};

/// The permission bits for reading and writing, as they are for "others".
const READ_WRITE: u32 = 0o6;

/// What `mount.owner`, `group`, `mode` and `allow_other` say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub allow_other: bool,
}

impl Access {
    /// A mount that only the node's user may use belongs to that user.
    #[must_use]
    pub fn for_this_process(self) -> Self {
        if self.allow_other { self } else { Self { uid: geteuid().as_raw(), ..self } }
    }

    /// The rights of a user other than root and the node's own.
    #[must_use]
    pub fn rights(self, user: &LocalUser) -> Rights {
        if self.allow_other { user.rights(self.mode, self.uid, self.gid) } else { Rights::None }
    }

    /// Whether the user may use LiteFS's HTTP API, which reads and overwrites any database.
    pub(crate) fn opens_port(self, user: &LocalUser) -> bool {
        [0, geteuid().as_raw()].contains(&user.uid) || (self.allow_other && self.lets_write(user))
    }

    /// Whether the daemon can open the databases, as it has to on a replica.
    #[must_use]
    pub fn admits_this_process(self) -> bool {
        let groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
        let own = LocalUser {
            uid: geteuid().as_raw(),
            groups: groups.map(rustix::process::Gid::as_raw).collect(),
        };
        own.uid == 0 || self.lets_write(&own)
    }

    /// The first class that fits decides (`path_resolution(7)`).
    fn lets_write(self, user: &LocalUser) -> bool {
        let shift = if user.uid == self.uid {
            6
        } else if user.groups.contains(&self.gid) {
            3
        } else {
            0
        };
        (self.mode >> shift) & READ_WRITE == READ_WRITE
    }
}
