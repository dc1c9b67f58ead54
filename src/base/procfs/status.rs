//! Reads the files `status` and `stat` of a process or a thread (`proc_pid_status(5)`, `proc_pid_stat(5)`).
//!
//! The daemon needs them for the callers of its FUSE mount, of which the kernel gives it only the thread's id. The
//! functions return `None` or nothing if the process has ended, or is in another PID namespace.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Read;
use std::ops::Deref;

use procfs::process::{self, StatFlags, Status};
use procfs::{FromBufRead, FromRead};

/// The first seven lines of a status file fit into this. The longest one has a name of at most 64 escaped bytes.
const HEAD_BYTES: usize = 512;

/// The status of a process or a thread. `process` is its directory in `/proc`.
pub fn status_of(process: impl Display) -> Option<Status> {
    let bytes = fs::read(format!("/proc/{process}/status")).ok()?;
    // The parser refuses what is not UTF-8, and the kernel may have cut the program's name within a character.
    Status::from_buf_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()
}

/// Returns the ids of the process that a thread belongs to, and of the parent of that process. Many calls on the mount
/// need this, so it reads and parses only the first lines.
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

/// The file `stat` of a process.
pub struct Stat(process::Stat);

impl Stat {
    /// Reads the file. `process` is an id, or `"self"`. Returns `None` if the process is not there.
    pub fn read(process: impl Display) -> Option<Self> {
        process::Stat::from_file(format!("/proc/{process}/stat")).ok().map(Self)
    }

    pub fn parent(&self) -> u32 {
        self.ppid.cast_unsigned()
    }

    /// When the process was started, in clock ticks since the boot.
    pub fn start_ticks(&self) -> u64 {
        self.starttime
    }

    pub fn is_zombie(&self) -> bool {
        self.state == 'Z'
    }

    /// Whether a signal such as SIGSTOP has stopped it.
    pub fn is_stopped(&self) -> bool {
        self.state == 'T'
    }

    pub fn is_exiting(&self) -> bool {
        self.has_flag(StatFlags::PF_EXITING)
    }

    /// Whether a signal has ended the process, which may still wait for its files to be closed.
    pub fn is_killed(&self) -> bool {
        self.has_flag(StatFlags::PF_SIGNALED)
    }

    /// Whether the parent will learn that a signal has ended the process. [`Self::is_killed`] also holds for a thread that
    /// the kernel kills because another one has called `exit_group`. A reader that may not trace the process always gets false.
    pub fn exits_by_signal(&self) -> bool {
        // The lowest seven bits of a status are the signal (wait(2)).
        self.exit_code.is_some_and(|status| status & 0x7f != 0)
    }

    /// Tests a flag in the raw bits, because `process::Stat::flags` fails on a flag that it does not know.
    fn has_flag(&self, flag: StatFlags) -> bool {
        self.flags & flag.bits() != 0
    }
}

impl Deref for Stat {
    type Target = process::Stat;

    fn deref(&self) -> &process::Stat {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
    use std::process::{Command, Stdio};

    #[test]
    fn a_thread_may_have_any_name() {
        rustix::thread::set_name(c"a: \xff) b").unwrap();
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        assert_eq!(status_of(thread).unwrap().tgid.cast_unsigned(), std::process::id());
        assert_eq!(process_and_parent(thread).unwrap().0, std::process::id());
        assert!(!Stat::read(thread).unwrap().is_exiting());
    }

    #[test]
    fn a_killed_process_is_recognised() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let alive = Stat::read(child.id()).unwrap();
        assert_eq!(alive.parent(), std::process::id());
        assert!(!alive.is_exiting() && !alive.is_killed() && !alive.is_zombie());
        child.kill().unwrap();
        let unreaped = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&child)), unreaped).unwrap();
        let killed = Stat::read(child.id()).unwrap();
        assert!(killed.is_exiting() && killed.is_killed() && killed.is_zombie());
        child.wait().unwrap();
        assert!(Stat::read(child.id()).is_none());
    }
}
