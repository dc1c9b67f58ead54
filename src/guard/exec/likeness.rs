//! Starts a program like a running process: as its user, in its directory, with its variables, and with its view of the
//! files and the network, which has its sandbox (`proc(5)`, `setns(2)`).

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Gid, Uid, chroot, fchdir, geteuid, umask};
use rustix::thread::{
    move_into_link_name_space, set_no_new_privs, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};

use crate::cgroup;
use crate::tool::NOT_INHERITED;

/// Root needs no user namespace to enter the others. For anybody else, it has to come first.
const NAMESPACES: [&str; 5] = ["user", "ipc", "uts", "net", "mnt"];

/// These name descriptors that only the main process has (`sd_listen_fds(3)`).
const OF_THE_PROCESS: [&str; 3] = ["LISTEN_FDS", "LISTEN_PID", "LISTEN_FDNAMES"];

pub struct Likeness {
    environment: Vec<u8>,
    /// The file `cgroup.procs` of its control group, if that is another.
    group: Option<File>,
    /// Those that are not this process's own.
    namespaces: Vec<File>,
    root: OwnedFd,
    directory: OwnedFd,
    /// Only root changes these.
    user: Option<(Uid, Gid, Vec<Gid>)>,
    umask: Mode,
    has_no_new_privileges: bool,
}

/// The numbers in a line of the file `status`.
fn numbers(status: &str, name: &str, radix: u32) -> Vec<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.split_whitespace().filter_map(|word| u32::from_str_radix(word, radix).ok()).collect()
}

fn control_group(process: &Path) -> io::Result<Option<String>> {
    let groups = fs::read_to_string(process.join("cgroup"))?;
    Ok(groups.lines().find_map(|line| line.strip_prefix("0::/")).map(str::to_owned))
}

/// A server that sets its title overwrites the variables that the kernel shows, so only what looks like one is taken.
fn variables(environment: &[u8]) -> impl Iterator<Item = (&str, &OsStr)> {
    environment.split(|byte| *byte == 0).filter_map(|entry| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        let name = str::from_utf8(name).ok()?;
        let is_name = !name.is_empty() && name.chars().all(|one| one.is_ascii_graphic());
        let is_inherited = !NOT_INHERITED.contains(&name) && !OF_THE_PROCESS.contains(&name);
        (is_name && is_inherited).then(|| (name, OsStr::from_bytes(&value[1..])))
    })
}

impl Likeness {
    pub fn of(pid: u32) -> io::Result<Self> {
        let own = Path::new("/proc/self");
        let process = Path::new("/proc").join(pid.to_string());
        let is_root = geteuid().is_root();
        let mut namespaces = Vec::new();
        for name in NAMESPACES.iter().skip(usize::from(is_root)) {
            let link = process.join("ns").join(name);
            if fs::read_link(&link)? != fs::read_link(own.join("ns").join(name))? {
                namespaces.push(File::open(link)?);
            }
        }
        let group = control_group(&process)?
            .filter(|its| control_group(own).ok().flatten().as_ref() != Some(its));
        let join = |group| {
            File::options()
                .write(true)
                .open(Path::new(cgroup::ROOT).join(group).join("cgroup.procs"))
        };
        let status = String::from_utf8_lossy(&fs::read(process.join("status"))?).into_owned();
        let number = |name, position: usize, radix| {
            numbers(&status, name, radix).get(position).copied().ok_or(io::ErrorKind::InvalidData)
        };
        // The second ids are the effective ones.
        let user = (
            Uid::from_raw(number("Uid:", 1, 10)?),
            Gid::from_raw(number("Gid:", 1, 10)?),
            numbers(&status, "Groups:", 10).into_iter().map(Gid::from_raw).collect(),
        );
        let directory =
            |name| open(process.join(name), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Ok(Self {
            environment: fs::read(process.join("environ"))?,
            group: group.map(join).transpose()?,
            namespaces,
            root: directory("root")?,
            directory: directory("cwd")?,
            user: is_root.then_some(user),
            umask: Mode::from_raw_mode(number("Umask:", 0, 8)?),
            has_no_new_privileges: number("NoNewPrivs:", 0, 10) == Ok(1),
        })
    }

    fn assume(&self) -> io::Result<()> {
        if let Some(mut group) = self.group.as_ref() {
            group.write_all(b"0")?;
        }
        for namespace in &self.namespaces {
            move_into_link_name_space(namespace.as_fd(), None)?;
        }
        if self.user.is_some() {
            fchdir(&self.root)?;
            chroot(c".")?;
        }
        fchdir(&self.directory)?;
        if let Some((uid, gid, groups)) = &self.user {
            set_thread_groups(groups)?;
            set_thread_res_gid(*gid, *gid, *gid)?;
            set_thread_res_uid(*uid, *uid, *uid)?;
        }
        umask(self.umask);
        if self.has_no_new_privileges {
            set_no_new_privs(true)?;
        }
        Ok(())
    }

    /// The process's variables replace those of the same names that the command has.
    #[expect(unsafe_code, reason = "std cannot enter a namespace between fork and exec")]
    pub fn apply(self, command: &mut Command) {
        command.envs(variables(&self.environment));
        // SAFETY: `assume` only makes system calls on what has been opened before. It takes no lock and allocates nothing.
        unsafe { command.pre_exec(move || self.assume()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_and_the_sockets_of_the_main_process_are_no_variables() {
        let found: Vec<_> = variables(b"nginx: -g a=b\0\0LISTEN_FDS=1\0=x\0A=b=c\0").collect();
        assert_eq!(found, [("A", OsStr::new("b=c"))]);
    }
}
