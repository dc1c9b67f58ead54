//! Readers of the files in `/proc` (proc(5)).
//!
//! A process is missing there if it has ended, or if it is in another PID namespace.

mod descriptors;
mod mounts;
mod stat;
mod status;

use std::path::PathBuf;
use std::{fs, io};

pub use descriptors::{Descriptor, Flock};
pub use mounts::{MOUNT_TABLE, Mount, mounts, parse_mounts};
pub use stat::Stat;
pub use status::{
    groups_of, has_signal, ignores_hangup, is_process_ending, is_thread_ending, process_and_parent,
};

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
    fn a_program_has_a_name_while_it_runs() {
        assert!(program_of(std::process::id()).is_some_and(|name| !name.is_empty()));
        assert_eq!(program_of(0), None);
    }
}
