//! Readers of the files in `/proc` (proc(5)).
//!
//! The daemon learns there who calls its FUSE mount and whether that caller is dying (`status`, `signals`), which files
//! and locks processes have ([`Descriptor`], [`Flock`]), and what is mounted ([`Mount`]). A process is missing there if
//! it has ended, or if it is in another PID namespace.
//!
//! The crate `procfs` parses the files, except for the mounts and the locks. It leaves a mount point escaped, does not
//! tell a lock from a waiter, and does not know `fdinfo`.

mod descriptors;
mod mounts;
mod signals;
mod status;

use std::path::PathBuf;
use std::{fs, io};

use procfs::process::Process;

pub use descriptors::{Descriptor, Flock};
pub use mounts::{MOUNT_TABLE, Mount, mounts, parse_mounts};
pub use procfs::boot_time_secs;
pub use signals::{
    Interruption, has_unblocked_signal, ignores_hangup, interruption_of, is_process_ending,
    may_have_signal,
};
pub use status::{Stat, groups_of, process_and_parent, status_of};

/// Returns the id that the kernel draws anew at each boot (`random(4)`).
///
/// # Errors
/// `/proc` is not mounted.
pub fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// The ids of all processes.
pub fn pids() -> impl Iterator<Item = u32> {
    let listed = fs::read_dir("/proc").into_iter().flatten().flatten();
    listed.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The name of the program of a process or a thread (`proc_pid_comm(5)`: the first 15 bytes).
pub fn program_of(pid: u32) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim_end().to_owned())
}

/// The service of systemd in whose control group this process is (`cgroups(7)`).
pub fn own_service() -> Option<String> {
    let groups = Process::myself().ok()?.cgroups().ok()?;
    groups.into_iter().find_map(|group| service_of(&group.pathname))
}

fn service_of(group: &str) -> Option<String> {
    group.rsplit('/').find(|name| name.ends_with(".service")).map(str::to_owned)
}

/// How many bytes this process has read from disks and written to them (`proc_pid_io(5)`).
pub fn own_disk_bytes() -> Option<u64> {
    let io = Process::myself().ok()?.io().ok()?;
    Some(io.read_bytes + io.write_bytes)
}

/// The path of this program. After an upgrade, the kernel marks it as deleted (`proc_pid_exe(5)`), and the path leads to
/// the new version.
pub fn own_program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let replaced = path.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
    Ok(replaced.map_or_else(|| path.clone(), Into::into))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_service_of_a_control_group_counts() {
        let nested = service_of("/user.slice/user@0.service/app.slice/litefs-py.service/child");
        assert_eq!(nested.as_deref(), Some("litefs-py.service"));
        assert_eq!(service_of("/init.scope"), None);
    }

    #[test]
    fn a_program_has_a_name_while_it_runs() {
        assert!(program_of(std::process::id()).is_some_and(|name| !name.is_empty()));
        assert_eq!(program_of(0), None);
    }
}
