//! Measures the disk of the data directory, and the mount. The syncs of the Raft log do that on a busy node, and a probe
//! that writes nothing does it on an idle one. Reading the result never waits for the disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::traffic::Traffic;
use crate::parts::Parts;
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

/// A node makes new files all the time, such as when it opens a database.
const RESERVE_INODES: u64 = 32;

/// What a node with LiteFS needs for its log and its databases. A small disk needs less.
const LITEFS_RESERVE_BYTES: u64 = 128 << 20;

/// `O_DIRECT` needs an address and a length that are multiples of the disk's sector (open(2)).
#[repr(align(4096))]
struct Sector([u8; 4096]);

/// How far a node goes to learn its condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// It does only what is cheap, or overdue.
    Routine,
    /// It does what the stop of another node would demand of it (Rule 113).
    Exercise,
}

pub struct DiskWatch {
    /// A file of the data directory that is not empty.
    path: PathBuf,
    reserve_bytes: u64,
    raft: Arc<RaftNode>,
    probe_timer: SyncTimer,
    /// Whether the next probe has to write, because that was asked for or has failed. It is locked during a probe.
    must_write: Arc<tokio::sync::Mutex<bool>>,
    /// The error or the lack of room that the last probe found.
    fault: Mutex<Option<String>>,
    is_mount_stuck: AtomicBool,
    /// Other programs are transferring much data.
    is_busy: AtomicBool,
    /// Whether this node was unfit when that was last checked, and since when.
    last_check: Mutex<(bool, Instant)>,
}

impl DiskWatch {
    pub(super) fn new(parts: &Parts) -> Self {
        Self {
            path: parts.directory.part("identity"),
            reserve_bytes: if parts.config.has_files() {
                RESERVE_BYTES
            } else {
                LITEFS_RESERVE_BYTES
            },
            raft: Arc::clone(&parts.raft),
            probe_timer: SyncTimer::default(),
            must_write: Arc::default(),
            fault: Mutex::default(),
            is_mount_stuck: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            last_check: Mutex::new((false, Instant::now())),
        }
    }

    /// Rule 122: a disk that is slow only because other programs keep it busy has no fault, because moving the
    /// applications would not help.
    pub fn condition(&self) -> DiskCondition {
        let mut condition = self.measured();
        let is_excused = condition.is_slow()
            && self.is_busy.load(Ordering::Relaxed)
            && Duration::from_millis(condition.sync_ms) < BUSY_SYNC_TIME_MAX;
        if is_excused {
            condition.fault.clone_from(&self.fault.lock());
        }
        condition
    }

    /// Programs use the disk through the mount, so a stuck mount counts as a fault of the disk.
    fn measured(&self) -> DiskCondition {
        let latency = self.probe_timer.latency().max(self.raft.sync_timer().latency());
        let sync_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
        let slowness =
            || format!("its disk takes {:.1} s or more for a sync", latency.as_secs_f64());
        let mut condition = DiskCondition { sync_ms, fault: self.fault.lock().clone() };
        if condition.is_slow() {
            condition.fault = Some(slowness());
        }
        if self.is_mount_stuck.load(Ordering::Relaxed) {
            condition.fault.get_or_insert_with(|| "its mount does not answer".to_owned());
        }
        condition
    }

    /// This node's fault, and for how long it has had one, or has had none. [`super::Handover`] asks twice a second.
    pub fn steady_fault(&self) -> (Option<String>, Duration) {
        let mut last = self.last_check.lock();
        let fault = self.condition().fault;
        if last.0 != fault.is_some() {
            *last = (fault.is_some(), Instant::now());
        }
        (fault, last.1.elapsed())
    }

    /// The fault, if it is one that makes programs and threads wait.
    pub fn blocking_fault(&self) -> Option<String> {
        let disk = self.measured();
        let blocks = disk.is_slow() || self.is_mount_stuck.load(Ordering::Relaxed);
        disk.fault.filter(|_| blocks)
    }

    /// Runs until the node stops.
    pub async fn watch_mount(self: Arc<Self>, mount: MountWatch) {
        let mut last = None;
        loop {
            tokio::time::sleep(MOUNT_POLL_INTERVAL).await;
            let waiting = mount.waiting_request();
            self.is_mount_stuck.store(waiting.is_some() && waiting == last, Ordering::Relaxed);
            last = waiting;
        }
    }

    /// Runs until the node stops. It is apart from [`Self::run`], which waits for the disk.
    pub(super) async fn watch_traffic(self: Arc<Self>) {
        let mut traffic = Traffic::of(&self.path);
        loop {
            self.is_busy.store(traffic.sample(), Ordering::Relaxed);
            tokio::time::sleep(TRAFFIC_INTERVAL).await;
        }
    }

    /// Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.inspect(Effort::Routine).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Updates the condition. If the disk hangs, this keeps one thread waiting.
    pub(super) async fn inspect(self: &Arc<Self>, effort: Effort) {
        let mut must_write = Arc::clone(&self.must_write).lock_owned().await;
        *must_write |= effort == Effort::Exercise;
        let this = Arc::clone(self);
        let inspect = move || {
            let fault = this.find_fault(&mut must_write);
            *this.fault.lock() =
                fault.unwrap_or_else(|error| Some(format!("its disk fails: {error}")));
        };
        // It fails only when the node stops.
        let _ = tokio::task::spawn_blocking(inspect).await;
    }

    fn find_fault(&self, must_write: &mut bool) -> io::Result<Option<String>> {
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

/// The read reaches the device, and so does the sync on ext4 and XFS. The empty write changes nothing, but waits while the
/// file system is frozen (`file_start_write` in `vfs_write`, `fs/read_write.c`).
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
