//! The process that has taken a file lock, and the question of which other processes work under that lock.

use serde::{Deserialize, Serialize};

use crate::process::{Lineage, parent_and_start_ticks};

/// A pid with the start time of its process, because a later process can get the same pid.
pub type Process = (u32, Option<u64>);

/// The process that has taken a lock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Holder {
    /// The FUSE file handle through which it asked. `None` means that the lock is from an earlier mount, whose handles
    /// are gone. No unlock can arrive for it, so it stays until the process ends.
    pub handle: Option<u64>,
    /// It is 0 for a process outside the daemon's PID namespace.
    pub(crate) pid: u32,
    /// The start time of the process, which tells it from a later one with the same pid.
    start_ticks: Option<u64>,
    /// The pid of its parent when it took the lock. It is saved in a file of its own.
    #[serde(skip)]
    pub(super) parent: Option<u32>,
}

impl Holder {
    pub fn new(handle: u64, pid: u32) -> Self {
        let (parent, start_ticks) = parent_and_start_ticks(pid).unzip();
        Self { handle: Some(handle), pid, start_ticks, parent }
    }

    pub(super) fn process(&self) -> Process {
        (self.pid, self.start_ticks)
    }

    pub(crate) fn is_alive(&self) -> bool {
        parent_and_start_ticks(self.pid).is_some_and(|(_, ticks)| Some(ticks) == self.start_ticks)
    }

    /// Returns the pid of the process that has the lock in effect: the holder while it lives, and then its parent (see
    /// [`Self::covers`]). `None` means that both are gone.
    pub(crate) fn owner(&self) -> Option<u32> {
        if self.is_alive() {
            return Some(self.pid);
        }
        // A process that is younger than the holder cannot be its parent, and has only got the same pid.
        let is_older = |parent: &u32| {
            parent_and_start_ticks(*parent)
                .is_some_and(|(_, ticks)| Some(ticks) <= self.start_ticks)
        };
        self.parent.filter(is_older)
    }

    /// Whether the lock is from an earlier mount and its process has ended, so that nobody uses it or will release it.
    pub(crate) fn has_ended(&self) -> bool {
        self.handle.is_none() && !self.is_alive()
    }

    /// Whether this is a lock that the process of `other` took on an earlier mount, which has ended.
    pub(crate) fn is_from_earlier_mount_of(&self, other: &Self) -> bool {
        self.handle.is_none() && self.process() == other.process()
    }

    /// Whether a process works under this lock. It does if it is the holder, or descends from it.
    ///
    /// If the holder has ended, its parent takes its place. That is how shell scripts lock: the command `flock 9` locks
    /// a descriptor that it has inherited from the shell, and exits at once.
    pub(crate) fn covers(&self, process: &Lineage) -> bool {
        // All processes outside the daemon's PID namespace look the same, and so count as one.
        if self.pid == 0 {
            return process.is_unknown();
        }
        process.contains(self.pid)
            || (self.parent.is_some_and(|parent| process.contains(parent)) && !self.is_alive())
    }
}
