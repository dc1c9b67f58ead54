//! Looks up the Unix user that an application runs as, and starts commands as that user. All functions here block the
//! calling thread.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Gid, Uid, getegid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::tool;
use litefs_py_base::accounts::Accounts;

/// A user account of this machine.
#[derive(Debug, Clone)]
pub struct User {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    /// The numbers of all its groups.
    pub(crate) groups: Vec<u32>,
    pub home: Option<PathBuf>,
}

fn home_of(uid: u32) -> Option<PathBuf> {
    Accounts::users().home_of(uid).cloned()
}

impl User {
    /// Looks up a user by name or number. It runs `id`, which also knows the users of a directory service such as LDAP,
    /// whereas a statically linked program cannot ask that.
    pub fn named(name: &str) -> io::Result<Self> {
        let id = |option: &str| tool::output(tool::command("id").args([option, "--", name]));
        let number = |text: &str| text.parse::<u32>().map_err(io::Error::other);
        let uid = number(&id("-u")?)?;
        let groups = id("-G")?.split(' ').map(number).collect::<io::Result<_>>()?;
        Ok(Self { name: id("-nu")?, uid, gid: number(&id("-g")?)?, groups, home: home_of(uid) })
    }

    /// The user of this process, who may have no name.
    pub fn current() -> Self {
        let uid = geteuid().as_raw();
        let home = std::env::home_dir().or_else(|| home_of(uid));
        Self { name: uid.to_string(), uid, gid: getegid().as_raw(), groups: Vec::new(), home }
    }

    /// Whether this process runs as this user.
    pub fn is_current(&self) -> bool {
        self.uid == geteuid().as_raw()
    }

    /// The user's cache directory (XDG Base Directory Specification). Returns `None` without a home.
    pub fn cache(&self) -> Option<PathBuf> {
        self.home.as_ref().filter(|home| home.is_absolute()).map(|home| home.join(".cache"))
    }

    /// Whether the mode bits of a directory let this user reach what is in there.
    pub fn can_search(&self, directory: &Path) -> bool {
        directory.metadata().is_ok_and(|metadata| {
            let shift = if metadata.uid() == self.uid {
                6
            } else {
                3 * u32::from(self.groups.contains(&metadata.gid()))
            };
            self.uid == 0 || (metadata.mode() >> shift) & 1 != 0
        })
    }

    /// Makes a command run as this user, with its groups and its home.
    #[expect(unsafe_code, reason = "std cannot set the supplementary groups")]
    pub fn run(&self, command: &mut Command) {
        if self.is_current() {
            return;
        }
        command.env("USER", &self.name).env("LOGNAME", &self.name).env_remove("XDG_CACHE_HOME");
        command.env("HOME", self.home.as_deref().unwrap_or(Path::new("/")));
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        let switch = move || {
            set_thread_groups(&groups)?;
            set_thread_gid(gid)?;
            Ok(set_thread_uid(uid)?)
        };
        // SAFETY: the child has one thread, in which this makes three system calls and allocates nothing.
        unsafe { command.pre_exec(switch) };
    }
}
