//! The checks of `litefs-py doctor` for the data directory, in which a node stores its Raft log and its databases.
//!
//! [`inspect`] writes and syncs a temporary file there, as the log does. From that and from statfs(2) it makes three
//! checks: whether the file system is suitable, how much space is free, and how fast the disk syncs. The node reserves
//! space with fallocate(2) before it accepts a write, so a file system is unsuitable if such a reservation is missing
//! or unreliable.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, IFlags, Mode, OFlags, fallocate, ioctl_getflags};

use super::super::output::size;
use litefs_py_base::report::doctor::Check;

/// A sync that takes longer is slow: each COMMIT waits for the disks of two nodes.
const SYNC_TIME_MAX: Duration = Duration::from_millis(10);
/// The time that a small COMMIT takes besides its sync (docs/reference/performance.md).
const COMMIT_WORK_TIME: Duration = Duration::from_millis(1);
const SYNC_COUNT: usize = 20;
/// The data of each test write, which is as large as the smallest write of the Raft log.
const WRITTEN: [u8; 4096] = [0x5a; 4096];
/// Less free space than this gets a warning: the log alone may take some hundred MiB.
const FREE_BYTES_LOW: u64 = 1 << 30;
/// With less than this the disk counts as full: files of the log grow by some MiB at a time.
const FREE_BYTES_MIN: u64 = 4 << 20;

/// The magic number of tmpfs (statfs(2), linux/magic.h). Those of ZFS and bcachefs below are from their sources.
const TMPFS: u32 = 0x0102_1994;
/// The magic numbers and the names of the copy-on-write file systems.
const COPY_ON_WRITE: [(u32, &str); 3] =
    [(0x9123_683e, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs")];

/// Checks the data directory `data`, or its nearest ancestor if it does not exist yet.
pub fn inspect(data: &Path) -> Vec<Check> {
    let name = "data directory";
    let Some(directory) = nearest_existing(data) else {
        let found = format!("{}: none of its parent directories exists", data.display());
        return vec![Check::wrong(name, found, "see data_dir in the configuration")];
    };
    let description = if directory == data {
        data.display().to_string()
    } else {
        format!("{} will be made in {}", data.display(), directory.display())
    };
    match measure(&directory) {
        Ok(WriteMeasurement { sync, reserves }) => {
            vec![
                check_file_system(&directory, description, reserves),
                check_space(&directory),
                check_speed(sync),
            ]
        }
        Err(error) if is_full(&error) => {
            vec![
                check_file_system(&directory, description, Fallocate::Untested),
                report_full(&directory),
            ]
        }
        Err(error) => {
            let found = format!("{}: {error}", directory.display());
            vec![Check::wrong(name, found, "the node's user has to be able to write there")]
        }
    }
}

/// Returns the directory, or its nearest existing ancestor.
fn nearest_existing(data: &Path) -> Option<PathBuf> {
    data.ancestors().find(|directory| directory.is_dir()).map(Path::to_owned)
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a file system can reserve space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallocate {
    Works,
    Unsupported,
    /// The disk is too full to try.
    Untested,
}

/// Checks the type of the file system. `description` names the directory in the message.
fn check_file_system(directory: &Path, description: String, reserves: Fallocate) -> Check {
    // The file system's magic number is 32 bits wide, in a field that is wider on most machines. 0 stands for unknown.
    let number =
        rustix::fs::statfs(directory).map_or(0, |stat| u32::try_from(stat.f_type).unwrap_or(0));
    judge_file_system(number, is_nocow(directory), description, reserves)
}

/// Returns whether copy-on-write is turned off for this directory (`chattr +C`).
fn is_nocow(directory: &Path) -> bool {
    let opened = rustix::fs::open(directory, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    opened.and_then(ioctl_getflags).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Judges a file system by its magic `number`, and by whether it can reserve space. `shown` names the directory.
pub fn judge_file_system(number: u32, is_nocow: bool, shown: String, reserves: Fallocate) -> Check {
    let name = "data directory";
    if number == TMPFS {
        return Check::warning(
            name,
            format!("{shown} is in memory (tmpfs)"),
            "its data is lost when the machine stops: choose a directory on a disk",
        );
    }
    if !is_nocow && let Some((_, system)) = COPY_ON_WRITE.iter().find(|(known, _)| *known == number)
    {
        return Check::warning(
            name,
            format!("{shown} is on {system}, which copies what is overwritten"),
            "space that was reserved can be refused there: when the disk is full, programs that use a \
             database may be ended (SIGBUS). Keep a tenth of the disk free, or choose ext4 or XFS; on btrfs, \
             chattr +C on the empty directory helps, too",
        );
    }
    if reserves == Fallocate::Unsupported {
        return Check::warning(
            name,
            format!("{shown} is on a file system that cannot reserve space (fallocate)"),
            "the node may refuse to start, and a full disk is noticed in the middle of a write: choose ext4 or \
             XFS; NFS has it from version 4.2 on",
        );
    }
    Check::fine(name, shown)
}

/// The name of the check for free space.
const SPACE: &str = "disk space";
const SPACE_UNKNOWN: &str = "not known";

/// The free and the total space of a file system.
#[derive(Clone, Copy)]
struct Space {
    free_bytes: u64,
    all_bytes: u64,
    lacks_inodes: bool,
}

impl Space {
    fn for_directory(directory: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(directory).ok()?;
        Some(Self {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            all_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            // Some file systems do not count files, and say 0 of 0.
            lacks_inodes: stat.f_files > 0 && stat.f_favail == 0,
        })
    }

    fn describe(self) -> String {
        let found = format!("{} of {} free", size(self.free_bytes), size(self.all_bytes));
        if self.lacks_inodes { format!("{found}, but no file can be made (df -i)") } else { found }
    }
}

fn check_space(directory: &Path) -> Check {
    match Space::for_directory(directory) {
        Some(space) => judge_space(space.free_bytes, space.all_bytes, space.lacks_inodes),
        None => Check::warning(SPACE, SPACE_UNKNOWN, "check it with df"),
    }
}

/// Judges `free` of `all` bytes. The disk counts as full without inodes, and gets a warning below 1 GiB or 5 %.
pub fn judge_space(free: u64, all: u64, lacks_inodes: bool) -> Check {
    let found = Space { free_bytes: free, all_bytes: all, lacks_inodes }.describe();
    if free < FREE_BYTES_MIN || lacks_inodes {
        return full_disk(&found);
    }
    if free < FREE_BYTES_LOW || free < all / 20 {
        return Check::warning(SPACE, found, FULL_DISK_ADVICE);
    }
    Check::fine(SPACE, found)
}

const FULL_DISK_ADVICE: &str = "a full disk takes the node out of the cluster, until there is space again; then it comes back by \
                    itself";

/// Reports a full disk after the test write has failed. Space may still seem free, because of a quota or root's reserve.
fn report_full(directory: &Path) -> Check {
    let space = Space::for_directory(directory);
    full_disk(&space.map_or_else(|| SPACE_UNKNOWN.to_owned(), Space::describe))
}

fn full_disk(found: &str) -> Check {
    Check::wrong(SPACE, format!("the disk is full: {found}"), FULL_DISK_ADVICE)
}

/// Judges the time of one sync, and estimates the rate of commits from it.
fn check_speed(sync: Duration) -> Check {
    let name = "disk speed";
    // A COMMIT waits for one sync, which the nodes make at the same time.
    let commits = 1.0 / (sync + COMMIT_WORK_TIME).as_secs_f64();
    let found = format!(
        "a sync takes {:.2} ms, so one writer gets about {commits:.0} commits a second, or fewer over a slow network",
        sync.as_secs_f64() * 1e3
    );
    if sync > SYNC_TIME_MAX {
        let advice = "each COMMIT waits for the disks of a quorum: an SSD with power-loss \
                      protection syncs in well below a millisecond";
        return Check::warning(name, found, advice);
    }
    Check::fine(name, found)
}

/// The results of the test writes.
struct WriteMeasurement {
    /// The median time of a write with its sync.
    sync: Duration,
    reserves: Fallocate,
}

/// Measures with a file that is used like those of the Raft log: its space is reserved first, and then written.
fn measure(directory: &Path) -> io::Result<WriteMeasurement> {
    let path = directory.join(format!(".doctor-{}", std::process::id()));
    let mut file = File::options().create_new(true).write(true).open(&path)?;
    // The file is unlinked at once, so that nothing is left if this fails.
    std::fs::remove_file(&path)?;
    let len = (SYNC_COUNT * WRITTEN.len()) as u64;
    let reserves = match fallocate(&file, FallocateFlags::empty(), 0, len) {
        Ok(()) => Fallocate::Works,
        Err(rustix::io::Errno::NOSPC | rustix::io::Errno::DQUOT) => {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Err(_) => Fallocate::Unsupported,
    };
    let mut times = Vec::with_capacity(SYNC_COUNT);
    for _ in 0..SYNC_COUNT {
        let begun = Instant::now();
        file.write_all(&WRITTEN)?;
        file.sync_data()?;
        times.push(begun.elapsed());
    }
    times.sort_unstable();
    Ok(WriteMeasurement { sync: times.get(SYNC_COUNT / 2).copied().unwrap_or_default(), reserves })
}
