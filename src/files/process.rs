//! What `/proc` says about the processes that use files.

use std::fs::{self, File};
use std::io::Read;

/// A chain of parents is not followed further than this.
const ANCESTORS_MAX: usize = 64;

/// The first seven lines of a status file fit into this. The longest one has a name of at most 64 escaped bytes.
const STATUS_HEAD_BYTES: usize = 512;

/// A process with its ancestors, the process first. It is empty if the daemon cannot see the process.
pub struct Lineage(Vec<u32>);

impl Lineage {
    /// `thread`: any thread of the process.
    pub fn of(thread: u32) -> Self {
        let (mut lineage, mut next) = (Vec::new(), thread);
        // The first process is everybody's ancestor.
        while (next > 1 || lineage.is_empty()) && lineage.len() < ANCESTORS_MAX {
            let Some((process, parent)) = process_and_parent(next) else { break };
            lineage.push(process);
            next = parent;
        }
        Self(lineage)
    }

    pub fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, pid: u32) -> bool {
        self.0.contains(&pid)
    }
}

/// The process that a thread belongs to.
pub fn process_of(thread: u32) -> Option<u32> {
    process_and_parent(thread).map(|(process, _)| process)
}

/// `proc_pid_status(5)`. The kernel gives the file no size, so `fs::read` would read it in many small steps.
fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    let mut status = [0; STATUS_HEAD_BYTES];
    let len = File::open(format!("/proc/{thread}/status")).ok()?.read(&mut status).ok()?;
    let status = String::from_utf8_lossy(&status[..len]);
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok();
    field("Tgid:").zip(field("PPid:"))
}

/// A field of `proc_pid_stat(5)` after the second one, which is the program's name in parentheses.
fn field(stat: &[u8], number: usize) -> Option<u64> {
    String::from_utf8_lossy(stat)
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(number - 3)?
        .parse()
        .ok()
}

/// The parent of a process, and when the process was started.
pub fn parent_and_start_ticks(pid: u32) -> Option<(u32, u64)> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    Some((field(&stat, 4)? as u32, field(&stat, 22)?))
}

/// Whether a signal has ended the process, which still waits for its files to be closed (`PF_SIGNALED`,
/// `linux/sched.h`).
pub fn is_killed(pid: u32) -> bool {
    let flags = fs::read(format!("/proc/{pid}/stat")).ok().and_then(|stat| field(&stat, 9));
    flags.is_some_and(|flags| flags & 0x400 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_descends_from_its_parent() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let (lineage, stat) = (Lineage::of(child.id()), parent_and_start_ticks(child.id()));
        child.wait().unwrap();
        assert!(lineage.contains(child.id()) && lineage.contains(std::process::id()));
        assert!(!Lineage::of(std::process::id()).contains(child.id()));
        assert_eq!(stat.unwrap().0, std::process::id());
        assert!(Lineage::of(0).is_unknown());
    }
}
