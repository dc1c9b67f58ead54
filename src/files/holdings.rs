//! Which locks programs on this node have. The tree follows this list, and the next daemon reads it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::tables::{FileId, Locker};

/// Rule 37: a node's locks hold for so long after it began its last renewal that succeeded.
pub const LEASE: Duration = Duration::from_secs(15);

const NAME: &str = "locks";

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Holder {
    /// `None`: the mount has ended. The lock then stays until the process does.
    pub handle: Option<u64>,
    pub(super) pid: u32,
    start_ticks: Option<u64>,
}

impl Holder {
    pub fn new(handle: u64, pid: u32) -> Self {
        Self { handle: Some(handle), pid, start_ticks: start_ticks(pid) }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.handle.is_none()
            && (self.start_ticks.is_none() || start_ticks(self.pid) != self.start_ticks)
    }
}

/// `proc_pid_stat(5)`, field 22. The second one is the program's name, in parentheses.
fn start_ticks(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// This clock also runs while the machine is suspended.
pub fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

#[derive(Default, Serialize, Deserialize)]
pub struct Holdings {
    pub holders: BTreeMap<Locker, Holder>,
    /// By [`since_boot`].
    pub renewed: Duration,
}

impl Holdings {
    pub fn load(folder: &Path) -> Self {
        fs::read(folder.join(NAME))
            .ok()
            .and_then(|bytes| postcard::from_bytes(&bytes).ok())
            .unwrap_or_default()
    }

    /// In place, so that a full disk rarely matters. The end of a longer list is not read.
    pub fn save(&self, folder: &Path) {
        let write = || {
            let bytes = postcard::to_allocvec(self).map_err(io::Error::other)?;
            fs::File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(folder.join(NAME))?
                .write_all_at(&bytes, 0)
        };
        if let Err(error) = write() {
            tracing::error!(%error, "the next daemon will not know which locks programs have");
        }
    }

    /// Whether a program has locked this file, and other nodes may have ended that.
    pub fn has_lapsed(&self, file: FileId) -> bool {
        since_boot() > self.renewed + LEASE
            && self
                .holders
                .iter()
                .any(|(locker, holder)| locker.file == file && holder.handle.is_some())
    }
}
