//! Watches the disk of the data directory and the FUSE mount for faults.
//!
//! A node has a *fault* if its disk is slow, fails or lacks room, or if its mount does not answer. The cluster then moves
//! applications and the leadership away from it. On a busy node, the syncs of the Raft log show how fast the disk is. An
//! idle one runs a probe, which writes a file only for a self-test. Reading the result never waits for the disk.
//!
//! [`Traffic`] tells a disk that other programs keep busy from one that is failing.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::traffic::Traffic;
use crate::parts::NodeContext;
use litefs_py_base::engine::DiskCondition;
use litefs_py_base::report::size;
use litefs_py_blocks::{RESERVE_BYTES, reserve_on};
use litefs_py_mount::MountWatch;
use litefs_py_raft::RaftNode;
use litefs_py_store::SyncTimer;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The mount is stuck if one request waits this long for a worker.
const MOUNT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A sync that takes longer is a fault, even on a disk that is busy.
const BUSY_SYNC_TIME_MAX: Duration = Duration::from_mins(2);
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(500);

/// The number of inodes that have to be free. A node makes new files all the time, such as when it opens a database.
const RESERVE_INODES: u64 = 32;

/// The free space that a node needs if LiteFS replicates its databases, in place of the built-in engine. On a small
/// disk, less is demanded.
const LITEFS_RESERVE_BYTES: u64 = 128 << 20;

/// `O_DIRECT` needs an address and a length that are multiples of the disk's sector (open(2)).
#[repr(align(4096))]
struct Sector([u8; 4096]);

/// How thoroughly a node checks itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// It does only what is cheap, or overdue.
    Routine,
    /// It does what it would have to do if another node stopped, such as writing to its disk.
    SelfTest,
}

/// The state of this node's disk and mount, which background tasks keep up to date.
pub struct DiskWatch {
    /// A file of the data directory that is not empty.
    path: PathBuf,
    /// The free space below which the disk has a fault.
    reserve_bytes: u64,
    raft: Arc<RaftNode>,
    /// Measures how long the probes take, as Raft's own timer does for the syncs of the log.
    probe_timer: SyncTimer,
    /// Whether the next probe has to write a file too. A self-test sets it, and it stays set until such a write has
    /// succeeded. The lock is held during a probe, so a disk that hangs blocks only one thread.
    must_write: Arc<tokio::sync::Mutex<bool>>,
    /// The error or the lack of room that the last probe found.
    probe_fault: Mutex<Option<String>>,
    is_mount_stuck: AtomicBool,
    /// Whether other programs are transferring much data.
    is_busy: AtomicBool,
    last_change: Mutex<FaultState>,
}

/// Whether the node had a fault when that was last checked, and since when that has been so.
struct FaultState {
    has_fault: bool,
    since: Instant,
}

impl DiskWatch {
    pub(super) fn new(context: &Arc<NodeContext>) -> Self {
        Self {
            path: context.config.data_dir.join("identity"),
            // The mount has ordinary files with the embedded engine, and not with LiteFS.
            reserve_bytes: if context.config.has_files() {
                RESERVE_BYTES
            } else {
                LITEFS_RESERVE_BYTES
            },
            raft: Arc::clone(&context.raft),
            probe_timer: SyncTimer::default(),
            must_write: Arc::default(),
            probe_fault: Mutex::default(),
            is_mount_stuck: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            last_change: Mutex::new(FaultState { has_fault: false, since: Instant::now() }),
        }
    }

    /// Returns the disk's sync time and its fault. A disk that is slow only because other programs keep it busy has no
    /// fault, because moving the applications would not help.
    pub fn condition(&self) -> DiskCondition {
        let mut condition = self.measured();
        let is_excused = condition.is_slow()
            && self.is_busy.load(Ordering::Relaxed)
            && Duration::from_millis(condition.sync_ms) < BUSY_SYNC_TIME_MAX;
        if is_excused {
            // This replaces the fault "slow" by what the last probe has found, which is usually nothing.
            condition.fault.clone_from(&self.probe_fault.lock());
        }
        condition
    }

    /// Like [`Self::condition`], but a slow disk always has a fault, even a busy one. Programs use the disk through the
    /// mount, so a stuck mount counts as a fault of the disk.
    fn measured(&self) -> DiskCondition {
        let latency = self.probe_timer.latency().max(self.raft.sync_timer().latency());
        let sync_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
        let slowness =
            || format!("its disk takes {:.1} s or more for a sync", latency.as_secs_f64());
        let mut condition = DiskCondition { sync_ms, fault: self.probe_fault.lock().clone() };
        if condition.is_slow() {
            condition.fault = Some(slowness());
        }
        if self.is_mount_stuck.load(Ordering::Relaxed) {
            condition.fault.get_or_insert_with(|| "its mount does not answer".to_owned());
        }
        condition
    }

    /// Returns this node's fault or `None`, and the time since a fault last appeared or ended. Such a change is noticed
    /// only in this call, which the task that gives up the leadership ([`super::Handover`]) makes twice a second.
    pub fn fault_with_age(&self) -> (Option<String>, Duration) {
        let mut last = self.last_change.lock();
        let fault = self.condition().fault;
        if last.has_fault != fault.is_some() {
            *last = FaultState { has_fault: fault.is_some(), since: Instant::now() };
        }
        (fault, last.since.elapsed())
    }

    /// The fault, if it is one that makes programs and threads wait.
    pub fn blocking_fault(&self) -> Option<String> {
        let disk = self.measured();
        let blocks = disk.is_slow() || self.is_mount_stuck.load(Ordering::Relaxed);
        if blocks { disk.fault } else { None }
    }

    /// Marks the mount as stuck while two polls in a row find the same request waiting. Runs until the node stops.
    pub async fn watch_mount(self: Arc<Self>, mount: MountWatch) {
        let mut last = None;
        loop {
            tokio::time::sleep(MOUNT_POLL_INTERVAL).await;
            let waiting = mount.waiting_request();
            self.is_mount_stuck.store(waiting.is_some() && waiting == last, Ordering::Relaxed);
            last = waiting;
        }
    }

    /// Samples the disk's traffic until the node stops. This is a task of its own, because [`Self::probe_periodically`] waits for the
    /// disk.
    pub(super) async fn watch_traffic(self: Arc<Self>) {
        let mut traffic = Traffic::for_path(&self.path);
        loop {
            self.is_busy.store(traffic.sample(), Ordering::Relaxed);
            tokio::time::sleep(TRAFFIC_INTERVAL).await;
        }
    }

    /// Probes the disk at intervals, until the node stops.
    pub(super) async fn probe_periodically(self: Arc<Self>) {
        loop {
            self.probe_once(CheckDepth::Routine).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Updates the condition. If the disk hangs, this keeps one thread waiting.
    pub(super) async fn probe_once(self: &Arc<Self>, depth: CheckDepth) {
        let mut must_write = Arc::clone(&self.must_write).lock_owned().await;
        *must_write |= depth == CheckDepth::SelfTest;
        let this = Arc::clone(self);
        let inspect = move || {
            let fault = this.find_fault(&mut must_write);
            *this.probe_fault.lock() =
                fault.unwrap_or_else(|error| Some(format!("its disk fails: {error}")));
        };
        // It fails only when the node stops.
        let _ = tokio::task::spawn_blocking(inspect).await;
    }

    /// Probes the disk, and describes a lack of space or inodes. An error means that the disk fails. This call blocks.
    fn find_fault(&self, must_write: &mut bool) -> io::Result<Option<String>> {
        // Recent syncs of the log make a probe unnecessary.
        if self.raft.sync_timer().idle() > PROBE_INTERVAL {
            self.probe_timer.measure(|| probe(&self.path))?;
        }
        let disk = rustix::fs::statvfs(&self.path)?;
        let [bytes, free] = [disk.f_blocks, disk.f_bavail].map(|n| n.saturating_mul(disk.f_frsize));
        let reserve = reserve_on(bytes, self.reserve_bytes);
        if free < reserve {
            return Ok(Some(format!("its disk has less than {} free", size(reserve))));
        }
        // btrfs has no fixed number of inodes, and reports 0.
        if disk.f_files > 0 && disk.f_favail < RESERVE_INODES {
            return Ok(Some(format!("its disk has fewer than {RESERVE_INODES} free inodes")));
        }
        if *must_write {
            self.probe_timer
                .measure(|| write_and_remove(&self.path.with_file_name("disk-probe")))?;
            *must_write = false;
        }
        Ok(None)
    }
}

/// Finds what [`probe`] cannot, such as a quota, or a device that reads but takes no writes.
fn write_and_remove(path: &Path) -> io::Result<()> {
    let file = File::create(path)?;
    let written = file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data());
    written.and(std::fs::remove_file(path))
}

/// Accesses the disk without changing it. The read reaches the device, and so does the sync on ext4 and XFS. The empty
/// write waits while the file system is frozen (`file_start_write` in `vfs_write`, `fs/read_write.c`).
fn probe(path: &Path) -> io::Result<()> {
    let open = |flags| OpenOptions::new().read(true).write(true).custom_flags(flags).open(path);
    let read = |file: File| file.read_at(&mut Sector([0; 4096]).0, 0).map(|_| file);
    let file = match open(libc::O_DIRECT).and_then(read) {
        // The file system has no direct I/O.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => open(0)?,
        file => file?,
    };
    file.write_at(&[], 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_leaves_the_file_as_it_is() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "identity").unwrap();
        file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        probe(file.path()).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"identity");
        assert_eq!(file.path().metadata().unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
    }
}
