//! The file `stat` of a process (`proc_pid_stat(5)`).

use std::fmt::Display;

/// The kernel's flags of a process, from `include/linux/sched.h`.
const PF_EXITING: u64 = 0x4;
const PF_SIGNALED: u64 = 0x400;

/// The fields from the third one on.
pub struct Stat(String);

impl Stat {
    /// `process` is an id, or `"self"`.
    pub fn of(process: impl Display) -> Option<Self> {
        Self::parse(&std::fs::read(format!("/proc/{process}/stat")).ok()?)
    }

    /// The second field is the program's name in parentheses. It may contain any bytes, also spaces and parentheses.
    fn parse(stat: &[u8]) -> Option<Self> {
        Some(Self(String::from_utf8_lossy(stat).rsplit_once(") ")?.1.to_owned()))
    }

    /// A field by its number in `proc_pid_stat(5)`.
    pub fn field(&self, number: usize) -> Option<u64> {
        self.0.split_whitespace().nth(number.checked_sub(3)?)?.parse().ok()
    }

    pub fn parent(&self) -> Option<u32> {
        self.field(4)?.try_into().ok()
    }

    /// When the process was started, in clock ticks since the boot.
    pub fn start_ticks(&self) -> Option<u64> {
        self.field(22)
    }

    pub fn is_zombie(&self) -> bool {
        self.0.starts_with('Z')
    }

    /// Whether a signal such as SIGSTOP has stopped it.
    pub fn is_stopped(&self) -> bool {
        self.0.starts_with('T')
    }

    pub fn is_exiting(&self) -> bool {
        self.has_flag(PF_EXITING)
    }

    /// Whether a signal has ended the process, which may still wait for its files to be closed.
    pub fn is_killed(&self) -> bool {
        self.has_flag(PF_SIGNALED)
    }

    fn has_flag(&self, flag: u64) -> bool {
        self.field(9).is_some_and(|flags| flags & flag != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exiting_process_is_recognised() {
        assert!(Stat::parse(b"7 (a) name) D 1 7 7 0 -1 4194564 0 0").unwrap().is_exiting());
        assert!(!Stat::parse(b"7 (a) \xff) S 1 7 7 0 -1 4194560 0 0").unwrap().is_exiting());
        assert!(Stat::parse(b"").is_none());
    }
}
