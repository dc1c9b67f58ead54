//! The file `stat` of a process (`proc_pid_stat(5)`).

use std::fmt::Display;
use std::ops::Deref;

use procfs::FromRead;
use procfs::process::{self, StatFlags};

pub struct Stat(process::Stat);

impl Stat {
    /// `process` is an id, or `"self"`.
    pub fn of(process: impl Display) -> Option<Self> {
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
    /// another one has taken along in its exit. A reader that may not trace the process always gets false.
    pub fn exits_by_signal(&self) -> bool {
        // The lowest seven bits of a status are the signal (wait(2)).
        self.exit_code.is_some_and(|status| status & 0x7f != 0)
    }

    /// `process::Stat::flags` fails on a flag that it does not know.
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
    use std::process::{Command, Stdio};

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn a_killed_process_is_recognised() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let alive = Stat::of(child.id()).unwrap();
        assert_eq!(alive.parent(), std::process::id());
        assert!(!alive.is_exiting() && !alive.is_killed() && !alive.is_zombie());
        child.kill().unwrap();
        let unreaped = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&child)), unreaped).unwrap();
        let killed = Stat::of(child.id()).unwrap();
        assert!(killed.is_exiting() && killed.is_killed() && killed.is_zombie());
        child.wait().unwrap();
        assert!(Stat::of(child.id()).is_none());
    }
}
