//! The checks of `litefs-py doctor` for the operating system: FUSE passthrough, the limit of open files, the kernel's
//! timeout for FUSE requests, and the clock. Each gives one [`Check`], which is a row of the command's table.

use std::path::Path;

use rustix::process::{Resource, geteuid, getrlimit};

use litefs_py_base::procfs::{pids, program_of};
use litefs_py_base::report::doctor::Check;
use litefs_py_config::{Config, Passthrough};

/// The first version of Linux with FUSE passthrough.
const PASSTHROUGH_KERNEL_VERSION: (u32, u32) = (6, 9);
/// How many open files a node needs for some hundred databases and their connections.
const FILES_MIN: u64 = 4096;
/// Where the kernel's settings for FUSE are.
const FUSE_SETTINGS: &str = "/proc/sys/fs/fuse";
/// systemd-timesyncd's mark that it has set the clock (systemd-timesyncd.service(8)).
const TIMESYNCD: &str = "/run/systemd/timesync/synchronized";

const WITHOUT_PASSTHROUGH: &str = "without it, databases are slower, the native library has no effect, and a restart \
    of the daemon closes open files and restarts guarded applications";

/// Checks that the node can use FUSE passthrough, with which the kernel accesses local files without asking the daemon.
pub fn passthrough(config: &Config) -> Check {
    let name = "passthrough";
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    if config.mount.passthrough == Passthrough::Off {
        return Check::fine(name, "turned off by mount.passthrough");
    }
    match version(&release) {
        Some(version) if version < PASSTHROUGH_KERNEL_VERSION => Check::warning(
            name,
            format!("Linux {release} has none"),
            format!("it needs Linux 6.9 or later; {WITHOUT_PASSTHROUGH}"),
        ),
        _ if !geteuid().is_root() => Check::warning(
            name,
            format!("Linux {release}, but this user is not root"),
            format!("the kernel requires CAP_SYS_ADMIN for it; {WITHOUT_PASSTHROUGH}"),
        ),
        _ => Check::fine(name, format!("Linux {release}")),
    }
}

/// Returns the major and the minor number of a kernel's release.
pub fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(['.', '-']).map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => Some((major, minor)),
        _ => None,
    }
}

/// Checks the limit of open files. `node` is the number that a running node has open, and its limit. That is preferred,
/// because the node's service may have another limit than this process.
pub fn open_files(node: Option<(u64, u64)>) -> Check {
    let name = "open files";
    let advice =
        format!("LimitNOFILE={FILES_MIN} or more in the service; a database needs about ten");
    if let Some((open, most)) = node {
        let found = format!("the node has {open} open, and may have {most}");
        let is_nearly_used_up = open > most / 5 * 4;
        return if most < FILES_MIN || is_nearly_used_up {
            Check::warning(name, found, advice)
        } else {
            Check::fine(name, found)
        };
    }
    // A node raises the soft limit to the hard one when it starts.
    let limit = getrlimit(Resource::Nofile);
    let shown =
        |limit: Option<u64>| limit.map_or("any number".to_owned(), |limit| limit.to_string());
    let found = format!("{} at first; a node takes {}", shown(limit.current), shown(limit.maximum));
    match limit.maximum {
        Some(most) if most < FILES_MIN => Check::warning(name, found, advice),
        _ => Check::fine(name, found),
    }
}

/// Checks the kernel's timeout for FUSE requests, after which it aborts the whole connection
/// (Documentation/admin-guide/sysctl/fs.rst, "/proc/sys/fs/fuse").
pub fn request_timeout() -> Check {
    let read = |name: &str| std::fs::read_to_string(Path::new(FUSE_SETTINGS).join(name)).ok();
    let seconds = |name| read(name)?.trim().parse::<u64>().ok();
    let limit = request_limit(seconds("default_request_timeout"), seconds("max_request_timeout"));
    check_request_timeout(limit)
}

/// Returns the effective timeout in seconds, from the kernel's default and maximum (`most`). A setting of 0 means none.
/// The maximum limits the default, and also applies if there is no default.
pub fn request_limit(default: Option<u64>, most: Option<u64>) -> Option<u64> {
    let nonzero = |limit: Option<u64>| limit.filter(|limit| *limit > 0);
    match (nonzero(default), nonzero(most)) {
        (Some(default), Some(most)) => Some(default.min(most)),
        (default, most) => default.or(most),
    }
}

/// Warns of any timeout, because a COMMIT may wait for a quorum without limit.
pub fn check_request_timeout(limit: Option<u64>) -> Check {
    let name = "fuse timeout";
    let Some(limit) = limit else { return Check::fine(name, "none") };
    Check::warning(
        name,
        format!("the kernel ends a mount that does not answer for {limit} s"),
        "a COMMIT waits until there is a quorum, and would take the mount down: sysctl -w \
         fs.fuse.default_request_timeout=0 fs.fuse.max_request_timeout=0, and the same in /etc/sysctl.d",
    )
}

/// Checks that some daemon sets the clock. Replication does not depend on clocks, but certificates have dates and people
/// compare logs.
pub fn clock() -> Check {
    let name = "clock";
    let daemons = ["chronyd", "ntpd", "ntpd-rs", "systemd-timesyncd"];
    if Path::new(TIMESYNCD).exists() {
        return Check::fine(name, "set by systemd-timesyncd");
    }
    match daemons.into_iter().find(|daemon| is_running(daemon)) {
        Some(daemon) => Check::fine(name, format!("{daemon} runs")),
        None => Check::warning(
            name,
            "no program that sets it was found",
            "certificates have dates, and logs are compared by time: run chrony or systemd-timesyncd \
             (a virtual machine may get its time from the host)",
        ),
    }
}

/// Returns whether a process of that name runs. The kernel keeps only 15 bytes of a name (`proc_pid_comm(5)`).
fn is_running(name: &str) -> bool {
    let name = name.get(..15).unwrap_or(name);
    pids().filter_map(program_of).any(|program| program.trim() == name)
}
