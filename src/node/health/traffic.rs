//! Measures how much other programs read and write on the disk of the data directory.

use std::collections::VecDeque;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_py_base::procfs::{mounts, own_disk_bytes};

/// Even a slow SD card transfers this much, and a failing disk does not.
const BUSY_BYTES_PER_SECOND: u128 = 1 << 20;

/// The traffic is averaged over this time, because a card pauses while it erases.
const WINDOW: Duration = Duration::from_secs(4);

/// The kernel counts in this unit on every device (`Documentation/block/stat.rst`).
const SECTOR_BYTES: u64 = 512;

/// Tells a disk that is busy with the work of other programs from one that is failing, by how much it transfers.
pub struct Traffic {
    /// The statistics of the whole device. There are none for a file system such as tmpfs or ZFS.
    statistics: Option<PathBuf>,
    /// The samples of the last [`WINDOW`], oldest first.
    samples: VecDeque<Sample>,
}

/// The bytes transferred so far by the whole device, and by this process.
struct Sample {
    at: Instant,
    device_bytes: u64,
    own_bytes: u64,
}

/// Finds the sysfs file with the statistics of the block device that holds `path`.
fn statistics_of(path: &Path) -> Option<PathBuf> {
    let by_number = |device: u64| {
        let name = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        Path::new("/sys/dev/block").join(name).canonicalize().ok()
    };
    // The files of btrfs have no real device number.
    let by_source = || {
        let path = path.canonicalize().ok()?;
        let above = mounts().ok()?.into_iter().filter(|mount| path.starts_with(&mount.point));
        let mount = above.max_by_key(|mount| mount.point.as_os_str().len())?;
        by_number(fs::metadata(mount.source).ok()?.rdev())
    };
    // Other programs may use other partitions, so a partition is replaced by its whole device.
    let device = by_number(path.metadata().ok()?.dev()).or_else(by_source)?;
    let whole = if device.join("partition").exists() { device.parent()? } else { &device };
    Some(whole.join("stat"))
}

/// Reads how many bytes a device has transferred. The third field of its statistics has the sectors that were read, and
/// the seventh those that were written.
fn device_bytes(statistics: &Path) -> Option<u64> {
    let text = fs::read_to_string(statistics).ok()?;
    let sectors = |field: usize| text.split_whitespace().nth(field)?.parse::<u64>().ok();
    Some((sectors(2)? + sectors(6)?) * SECTOR_BYTES)
}

impl Traffic {
    pub fn for_path(path: &Path) -> Self {
        Self { statistics: statistics_of(path), samples: VecDeque::new() }
    }

    /// Takes a sample, and returns whether other programs keep the disk busy. It never waits for the disk.
    pub fn sample(&mut self) -> bool {
        let Some(device_bytes) = self.statistics.as_deref().and_then(device_bytes) else {
            return false;
        };
        self.add(Sample {
            at: Instant::now(),
            device_bytes,
            own_bytes: own_disk_bytes().unwrap_or_default(),
        })
    }

    /// Stores a sample, and returns whether other programs have transferred more than [`BUSY_BYTES_PER_SECOND`] since
    /// the start of the window. The newest sample that is at least [`WINDOW`] old is kept as that start.
    fn add(&mut self, now: Sample) -> bool {
        while self.samples.get(1).is_some_and(|next| now.at - next.at >= WINDOW) {
            self.samples.pop_front();
        }
        let is_busy = self.samples.front().is_some_and(|first| {
            let all = now.device_bytes.saturating_sub(first.device_bytes);
            let others = all.saturating_sub(now.own_bytes.saturating_sub(first.own_bytes));
            u128::from(others) * 1000 > BUSY_BYTES_PER_SECOND * (now.at - first.at).as_millis()
        });
        self.samples.push_back(now);
        is_busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recent_traffic_of_other_programs_makes_a_disk_busy() {
        let mut traffic = Traffic { statistics: None, samples: VecDeque::new() };
        let began = Instant::now();
        let mut is_busy = |second: u64, device_mib: u64, own_mib: u64| {
            let at = began + Duration::from_secs(second);
            traffic.add(Sample { at, device_bytes: device_mib << 20, own_bytes: own_mib << 20 })
        };
        assert!(!is_busy(0, 0, 0));
        assert!(!is_busy(1, 15, 15), "the node itself has written that");
        assert!(is_busy(2, 30, 15));
        assert!(is_busy(4, 30, 15), "the card may be erasing");
        assert!(!is_busy(7, 30, 15));
    }
}
