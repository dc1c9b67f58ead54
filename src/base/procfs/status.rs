//! The file `status` of a process (`proc_pid_status(5)`).

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Read;

use procfs::FromBufRead;
use procfs::process::Status;

/// The first seven lines of a status file fit into this. The longest one has a name of at most 64 escaped bytes.
const HEAD_BYTES: usize = 512;

/// The status of a process or a thread. `process` is its directory in `/proc`.
pub fn status_of(process: impl Display) -> Option<Status> {
    let bytes = fs::read(format!("/proc/{process}/status")).ok()?;
    // The parser refuses what is not UTF-8, and the kernel may have cut the program's name within a character.
    Status::from_buf_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()
}

/// The process that a thread belongs to, and the parent of that process. Many calls on the mount need this, so it reads and
/// parses only the first lines.
pub fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    // The kernel gives the file no size, so `fs::read` would read it in many small steps.
    let mut head = [0; HEAD_BYTES];
    let len = File::open(format!("/proc/{thread}/status")).ok()?.read(&mut head).ok()?;
    let head = String::from_utf8_lossy(&head[..len]);
    let id = |name| head.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok();
    id("Tgid:").zip(id("PPid:"))
}

/// The supplementary groups of a thread.
pub fn groups_of(thread: u32) -> Vec<u32> {
    status_of(thread).map_or_default(|status| status.groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_may_have_any_name() {
        rustix::thread::set_name(c"a: \xff) b").unwrap();
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        assert_eq!(status_of(thread).unwrap().tgid.cast_unsigned(), std::process::id());
        assert_eq!(process_and_parent(thread).unwrap().0, std::process::id());
        assert!(!super::super::Stat::of(thread).unwrap().is_exiting());
    }
}
