//! The open files of a process (`proc_pid_fdinfo(5)`), and the locks of `flock` that the kernel itself keeps
//! (`proc_locks(5)`). Reading them sends no request to any mount.

use std::fs::{self, File};
use std::io::{self, Read};

/// The first five lines of a descriptor's file fit into this.
const HEAD_BYTES: usize = 256;

/// `O_WRONLY` and `O_RDWR`.
const WRITING_FLAGS: u32 = 0o3;

/// A granted `flock` on a file system without a block device, such as a FUSE mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flock {
    pub is_exclusive: bool,
    /// The process that has taken it, which may have ended since.
    pub pid: u32,
    /// The minor number of the device.
    pub minor: u32,
    pub inode: u64,
}

impl Flock {
    /// All locks of the machine. The kernel waits for a grace period of RCU first (`locks_start`, fs/locks.c), so this
    /// takes milliseconds.
    pub fn all() -> io::Result<Vec<Self>> {
        Ok(fs::read_to_string("/proc/locks")?.lines().filter_map(Self::parse).collect())
    }

    /// `1: FLOCK  ADVISORY  WRITE 4242 00:3a:77 0 EOF`. A waiter has `->` after the number.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, "FLOCK", _, kind, pid, file, ..] = fields[..] else { return None };
        let (minor, inode) = file.strip_prefix("00:")?.split_once(':')?;
        Some(Self {
            is_exclusive: kind == "WRITE",
            pid: pid.parse().ok()?,
            minor: u32::from_str_radix(minor, 16).ok()?,
            inode: inode.parse().ok()?,
        })
    }
}

/// An open file descriptor of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Descriptor {
    pub number: u32,
    pub inode: u64,
    /// Whether the file is open for writing.
    pub writes: bool,
    /// The `flock` that is held through this descriptor.
    pub flock: Option<Flock>,
}

impl Descriptor {
    /// Reads one descriptor of a process.
    pub fn read(pid: u32, number: u32) -> io::Result<Self> {
        let mut head = [0; HEAD_BYTES];
        let len = File::open(format!("/proc/{pid}/fdinfo/{number}"))?.read(&mut head)?;
        // Kernels before 5.14 do not show the inode.
        Self::parse(number, &String::from_utf8_lossy(&head[..len]))
            .ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Reads all descriptors of a process. A process that has ended has none.
    ///
    /// # Errors
    /// The kernel hides those of another user, and of a process with more capabilities, unless the caller has
    /// `CAP_SYS_PTRACE`.
    pub fn all_of(pid: u32) -> io::Result<Vec<Self>> {
        let has_ended = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let listed = match fs::read_dir(format!("/proc/{pid}/fdinfo")) {
            Err(error) if has_ended(&error) => return Ok(Vec::new()),
            listed => listed?,
        };
        let numbers = listed.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let read = numbers.map(|number| Self::read(pid, number));
        read.filter(|descriptor| !descriptor.as_ref().is_err_and(has_ended)).collect()
    }

    fn parse(number: u32, head: &str) -> Option<Self> {
        let values = |name| head.lines().filter_map(move |line| line.strip_prefix::<&str>(name));
        let inode = values("ino:").next()?.trim().parse().ok()?;
        let flags = u32::from_str_radix(values("flags:").next()?.trim(), 8).ok()?;
        let writes = flags & WRITING_FLAGS != 0;
        Some(Self { number, inode, writes, flock: values("lock:").find_map(Flock::parse) })
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn only_a_granted_flock_counts() {
        let head = "pos:\t0\nflags:\t0100000\nmnt_id:\t9\nino:\t77\n";
        let flock = |line| Descriptor::parse(3, &format!("{head}lock:\t{line}\n")).unwrap().flock;
        let shared = Flock { is_exclusive: false, pid: 42, minor: 58, inode: 77 };
        assert_eq!(flock("1: FLOCK  ADVISORY  READ 42 00:3a:77 0 EOF"), Some(shared));
        assert_eq!(flock("1: -> FLOCK  ADVISORY  WRITE 42 00:3a:77 0 EOF"), None);
        assert_eq!(flock("1: POSIX  ADVISORY  WRITE 42 00:3a:77 0 EOF"), None);
        assert_eq!(flock("1: FLOCK  ADVISORY  WRITE 42 fd:3a:77 0 EOF"), None);
    }

    #[test]
    fn a_process_has_the_files_that_it_has_opened() {
        let file = tempfile::tempfile().unwrap();
        let number = file.as_raw_fd().cast_unsigned();
        let opened =
            Descriptor { number, inode: file.metadata().unwrap().ino(), writes: true, flock: None };
        assert!(Descriptor::all_of(std::process::id()).unwrap().contains(&opened));
        assert_eq!(Descriptor::all_of(0).unwrap(), []);
    }
}
