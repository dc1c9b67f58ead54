//! Measures the disk of the data directory. The syncs of the Raft log do that on a busy node, and a probe that writes
//! nothing does it on an idle one. Reading the result never waits for the disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use litefs_py_base::engine::DiskCondition;
use litefs_py_base::report::size;
use litefs_py_blocks::{RESERVE_BYTES, reserve_on};
use litefs_py_raft::RaftNode;
use litefs_py_store::SyncTimer;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What a node without files needs for its log and its databases. A small disk needs less.
const FLAT_RESERVE_BYTES: u64 = 128 << 20;

/// `O_DIRECT` needs an address and a length that are multiples of the disk's sector (open(2)).
#[repr(align(4096))]
struct Sector([u8; 4096]);

pub struct DiskWatch {
    /// A file of the data directory that is not empty.
    path: PathBuf,
    reserve_bytes: u64,
    raft: Arc<RaftNode>,
    probe_timer: SyncTimer,
    /// The error or the lack of room that the last probe found.
    fault: Mutex<Option<String>>,
}

impl DiskWatch {
    pub fn new(path: PathBuf, has_files: bool, raft: Arc<RaftNode>) -> Self {
        let reserve_bytes = if has_files { RESERVE_BYTES } else { FLAT_RESERVE_BYTES };
        Self {
            path,
            reserve_bytes,
            raft,
            probe_timer: SyncTimer::default(),
            fault: Mutex::default(),
        }
    }

    pub fn condition(&self) -> DiskCondition {
        let latency = self.probe_timer.latency().max(self.raft.sync_timer().latency());
        let sync_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
        let slowness =
            || format!("its disk takes {:.1} s or more for a sync", latency.as_secs_f64());
        let mut condition = DiskCondition { sync_ms, fault: self.fault.lock().clone() };
        if condition.is_slow() {
            condition.fault = Some(slowness());
        }
        condition
    }

    /// Runs until the node stops. If the disk hangs, this keeps one thread waiting.
    pub async fn run(self: Arc<Self>) {
        loop {
            let watch = Arc::clone(&self);
            let Ok(fault) = tokio::task::spawn_blocking(move || watch.inspect()).await else {
                return;
            };
            *self.fault.lock() =
                fault.unwrap_or_else(|error| Some(format!("its disk fails: {error}")));
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    fn inspect(&self) -> io::Result<Option<String>> {
        if self.raft.sync_timer().idle() > PROBE_INTERVAL {
            self.probe_timer.measure(|| probe(&self.path))?;
        }
        let disk = rustix::fs::statvfs(&self.path)?;
        let [bytes, free] = [disk.f_blocks, disk.f_bavail].map(|n| n.saturating_mul(disk.f_frsize));
        let reserve = reserve_on(bytes, self.reserve_bytes);
        Ok((free < reserve).then(|| format!("its disk has less than {} free", size(reserve))))
    }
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
