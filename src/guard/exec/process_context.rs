//! Starts a program in the context of a running process: as its user, in its directory and its control group, with its
//! variables, and in its namespaces, except those for PIDs and control groups (`proc(5)`, `setns(2)`). Its
//! capabilities and seccomp filters are not taken over.
//!
//! `litefs-py app exec` uses this to run a command as if it were a part of a service or of a plain command, much as
//! `nsenter` would. [`ProcessContext::from_pid`] opens all that is needed, and [`ProcessContext::apply`] makes the
//! child enter it between `fork` and `exec`.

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

/// The namespaces that are entered, in this order. A caller without root has to enter the user namespace first, to be
/// allowed into the others. Root skips that one.
const NAMESPACES: [&str; 5] = ["user", "ipc", "uts", "net", "mnt"];

/// These variables name descriptors that only the main process has, so they are left out (`sd_listen_fds(3)`).
const MAIN_PROCESS_VARIABLES: [&str; 3] = ["LISTEN_FDS", "LISTEN_PID", "LISTEN_FDNAMES"];

/// The ids that a process runs with.
struct Credentials {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

/// The context of a running process, the *target*, ready to be entered.
pub struct ProcessContext {
    /// The content of the target's file `environ`.
    environment: Vec<u8>,
    /// The file `cgroup.procs` of the target's control group. It is `None` if this process is in the same group.
    cgroup_procs: Option<File>,
    /// The target's namespaces that differ from this process's.
    namespaces: Vec<File>,
    root_directory: OwnedFd,
    working_directory: OwnedFd,
    /// It is `None` unless this process runs as root, because nobody else can change the user or the root directory.
    user: Option<Credentials>,
    umask: Mode,
    has_no_new_privileges: bool,
}

/// The numbers in the line of the file `status` that begins with `name`.
fn numbers(status: &str, name: &str, radix: u32) -> Vec<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.split_whitespace().filter_map(|word| u32::from_str_radix(word, radix).ok()).collect()
}

/// The control group of the process with this directory in `/proc`. Returns `None` without cgroup v2.
fn control_group(process: &Path) -> io::Result<Option<String>> {
    let groups = fs::read_to_string(process.join("cgroup"))?;
    Ok(groups.lines().find_map(|line| line.strip_prefix("0::/")).map(str::to_owned))
}

/// The variables in the content of `environ` that a command should inherit. A server that sets its process title, as
/// nginx does, overwrites that content. So only the entries that look like `NAME=value` are taken.
fn variables(environment: &[u8]) -> impl Iterator<Item = (&str, &OsStr)> {
    environment.split(|byte| *byte == 0).filter_map(|entry| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        let name = str::from_utf8(name).ok()?;
        let is_name = !name.is_empty() && name.chars().all(|one| one.is_ascii_graphic());
        let is_inherited =
            !NOT_INHERITED.contains(&name) && !MAIN_PROCESS_VARIABLES.contains(&name);
        (is_name && is_inherited).then(|| (name, OsStr::from_bytes(&value[1..])))
    })
}

impl ProcessContext {
    /// Reads the context of a process, and opens its namespaces and directories.
    pub fn from_pid(pid: u32) -> io::Result<Self> {
        let own_process = Path::new("/proc/self");
        let process = Path::new("/proc").join(pid.to_string());
        let is_root = geteuid().is_root();

        // Only the namespaces and the control group that differ from this process's have to be entered.
        let wanted_namespaces = if is_root { &NAMESPACES[1..] } else { &NAMESPACES[..] };
        let mut namespaces = Vec::new();
        for name in wanted_namespaces {
            let link = process.join("ns").join(name);
            if fs::read_link(&link)? != fs::read_link(own_process.join("ns").join(name))? {
                namespaces.push(File::open(link)?);
            }
        }
        let other_group = control_group(&process)?
            .filter(|group| control_group(own_process).ok().flatten().as_ref() != Some(group));
        let open_cgroup_procs = |group| {
            File::options()
                .write(true)
                .open(Path::new(cgroup::ROOT).join(group).join("cgroup.procs"))
        };

        let status = String::from_utf8_lossy(&fs::read(process.join("status"))?).into_owned();
        let status_number = |name, position: usize, radix| {
            numbers(&status, name, radix).get(position).copied().ok_or(io::ErrorKind::InvalidData)
        };
        // The lines `Uid:` and `Gid:` have the real id at position 0, and the effective one at position 1.
        let user = Credentials {
            uid: Uid::from_raw(status_number("Uid:", 1, 10)?),
            gid: Gid::from_raw(status_number("Gid:", 1, 10)?),
            groups: numbers(&status, "Groups:", 10).into_iter().map(Gid::from_raw).collect(),
        };
        let open_directory =
            |name| open(process.join(name), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Ok(Self {
            environment: fs::read(process.join("environ"))?,
            cgroup_procs: other_group.map(open_cgroup_procs).transpose()?,
            namespaces,
            root_directory: open_directory("root")?,
            working_directory: open_directory("cwd")?,
            user: is_root.then_some(user),
            umask: Mode::from_raw_mode(status_number("Umask:", 0, 8)?),
            has_no_new_privileges: status_number("NoNewPrivs:", 0, 10) == Ok(1),
        })
    }

    /// Moves the calling process into the context. The user changes after all that needs privileges.
    fn enter(&self) -> io::Result<()> {
        if let Some(mut cgroup_procs) = self.cgroup_procs.as_ref() {
            // The process id 0 stands for the writer.
            cgroup_procs.write_all(b"0")?;
        }
        for namespace in &self.namespaces {
            move_into_link_name_space(namespace.as_fd(), None)?;
        }
        let is_root = self.user.is_some();
        if is_root {
            fchdir(&self.root_directory)?;
            chroot(c".")?;
        }
        fchdir(&self.working_directory)?;
        if let Some(Credentials { uid, gid, groups }) = &self.user {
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

    /// Makes a command start in this context. The target's variables replace those of the same names that the command
    /// has.
    #[expect(unsafe_code, reason = "std cannot enter a namespace between fork and exec")]
    pub fn apply(self, command: &mut Command) {
        command.envs(variables(&self.environment));
        // SAFETY: `enter` only makes system calls on what has been opened before. It takes no lock and allocates nothing.
        unsafe { command.pre_exec(move || self.enter()) };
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
