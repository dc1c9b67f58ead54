//! What `/proc` says about the processes that use files.

use litefs_py_base::procfs::{Descriptor, Stat, process_and_parent};

/// A chain of parents is not followed further than this.
const ANCESTORS_MAX: usize = 64;

/// A process with its ancestors, the process first. It is empty if the daemon cannot see the process.
pub struct Lineage(Vec<u32>);

impl Lineage {
    /// Reads the lineage of the process to which this thread belongs.
    pub fn for_thread(thread: u32) -> Self {
        let mut lineage = Vec::new();
        let mut next = thread;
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

    /// Whether one of the processes has a file of this inode number open, as far as the daemon may see that.
    pub fn has_open(&self, inode: u64) -> bool {
        self.0.iter().any(|pid| has_open(*pid, inode))
    }
}

/// Whether the process has a file of this inode number open, as far as the daemon may see that.
pub fn has_open(pid: u32, inode: u64) -> bool {
    Descriptor::all_of(pid).unwrap_or_default().iter().any(|descriptor| descriptor.inode == inode)
}

/// The parent of a process, and when the process was started.
pub fn parent_and_start_ticks(pid: u32) -> Option<(u32, u64)> {
    let stat = Stat::of(pid)?;
    Some((stat.parent(), stat.start_ticks()))
}

/// Whether the process has a descriptor that can write a file of this inode number, as far as the daemon may see that.
pub fn can_write(pid: u32, inode: u64) -> bool {
    let all = Descriptor::all_of(pid).unwrap_or_default();
    all.iter().any(|descriptor| descriptor.inode == inode && descriptor.writes)
}

/// Whether the thread has a shared, writable mapping of a file of this inode number (`proc_pid_maps(5)`). `None`: the
/// daemon may not see its mappings.
pub fn has_mapped(thread: u32, inode: u64) -> Option<bool> {
    let maps = std::fs::read(format!("/proc/{thread}/maps")).ok()?;
    Some(String::from_utf8_lossy(&maps).lines().any(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        matches!(fields[..], [_, "rw-s" | "-w-s", _, _, number, ..] if number.parse() == Ok(inode))
    }))
}

pub fn is_killed(pid: u32) -> bool {
    Stat::of(pid).is_some_and(|stat| stat.is_killed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_descends_from_its_parent() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let lineage = Lineage::for_thread(child.id());
        let stat = parent_and_start_ticks(child.id());
        child.wait().unwrap();
        assert!(lineage.contains(child.id()) && lineage.contains(std::process::id()));
        assert!(!Lineage::for_thread(std::process::id()).contains(child.id()));
        assert_eq!(stat.unwrap().0, std::process::id());
        assert!(Lineage::for_thread(0).is_unknown());
    }
}
