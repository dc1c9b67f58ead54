//! A descriptor of `/dev/fuse`, with the system calls that the daemon and its helper process make on it: reading
//! requests, writing answers and notifications, polling, and the ioctls for cloning and for passthrough.
//!
//! `unsafe` is needed for three ioctl(2) calls that take a pointer, and for owning inherited descriptors.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};

pub(super) const PATH: &str = "/dev/fuse";

/// `FUSE_DEV_IOC_CLONE`, `_BACKING_OPEN` and `_BACKING_CLOSE`: `_IOR(229, 0, uint32_t)`,
/// `_IOW(229, 1, struct fuse_backing_map)` and `_IOW(229, 2, uint32_t)`.
const CLONE: libc::Ioctl = 0x8004_e500_u32 as libc::Ioctl;
const BACKING_OPEN: libc::Ioctl = 0x4010_e501_u32 as libc::Ioctl;
const BACKING_CLOSE: libc::Ioctl = 0x4004_e502_u32 as libc::Ioctl;

/// `struct fuse_backing_map`.
#[repr(C)]
struct BackingMap {
    fd: i32,
    flags: u32,
    padding: u64,
}

/// An open `/dev/fuse`. Each read returns one request, whose answer must be written to the same descriptor.
#[derive(Debug)]
pub(super) struct Device(File);

impl Device {
    pub fn open() -> io::Result<Self> {
        File::options().read(true).write(true).open(PATH).map(Self)
    }

    pub fn from_fd(descriptor: OwnedFd) -> Self {
        Self(File::from(descriptor))
    }

    /// Opens another descriptor of the same connection, so that another thread can read requests.
    pub fn clone_connection(&self) -> io::Result<Self> {
        let new = Self::open()?;
        let source = self.0.as_raw_fd().cast_unsigned();
        // SAFETY: the kernel reads one u32 from the pointer.
        ioctl_result(unsafe { libc::ioctl(new.0.as_raw_fd(), CLONE, &raw const source) })?;
        Ok(new)
    }

    /// Blocks until the next request arrives.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(&self.0, buffer)?)
    }

    /// Makes [`Self::read`] fail with EAGAIN instead of blocking.
    pub fn set_nonblocking(&self) -> io::Result<()> {
        Ok(fcntl_setfl(self, OFlags::NONBLOCK)?)
    }

    /// Blocks until there is a request, or until `stop` is readable.
    pub fn wait(&self, stop: BorrowedFd<'_>) {
        let mut polled = [PollFd::new(self, PollFlags::IN), PollFd::new(&stop, PollFlags::IN)];
        // After a signal, the caller tries again.
        let _ = poll(&mut polled, None);
    }

    /// Writes an answer or a notification. The kernel takes all of it or nothing.
    pub fn write(&self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        rustix::io::writev(&self.0, parts)?;
        Ok(())
    }

    /// Sends a notification.
    pub fn notify(&self, message: &[u8]) -> io::Result<()> {
        match self.write(&[IoSlice::new(message)]) {
            // The kernel does not know the inode, so it has nothing cached.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            sent => sent,
        }
    }

    /// Whether the connection has ended: nothing is mounted any more.
    pub fn has_ended(&self) -> bool {
        wait_for_input(self, Some(Duration::ZERO))
            .intersects(PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL)
    }

    /// Whether a request can be read. All descriptors of a connection share one queue (`fuse_dev_poll`, fs/fuse/dev.c).
    pub fn has_request(&self) -> bool {
        wait_for_input(self, Some(Duration::ZERO)).contains(PollFlags::IN)
    }

    /// Registers a file for passthrough, in which the kernel accesses it without asking the daemon. Returns its id.
    pub fn open_backing(&self, file: BorrowedFd<'_>) -> io::Result<u32> {
        let map = BackingMap { fd: file.as_raw_fd(), flags: 0, padding: 0 };
        // SAFETY: the kernel reads one `fuse_backing_map` from the pointer.
        ioctl_result(unsafe { libc::ioctl(self.0.as_raw_fd(), BACKING_OPEN, &raw const map) })
    }

    /// Unregisters a file that [`Self::open_backing`] has registered.
    pub fn close_backing(&self, id: u32) -> io::Result<()> {
        // SAFETY: the kernel reads one u32 from the pointer.
        ioctl_result(unsafe { libc::ioctl(self.0.as_raw_fd(), BACKING_CLOSE, &raw const id) })
            .map(drop)
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Waits with poll(2) until one descriptor is readable, and returns its events. There are none after a timeout or a
/// signal.
pub(super) fn wait_for_input(file: impl AsFd, timeout: Option<Duration>) -> PollFlags {
    let mut polled = [PollFd::new(&file, PollFlags::IN)];
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    poll(&mut polled, timeout.as_ref()).map_or(PollFlags::empty(), |_| polled[0].revents())
}

/// Takes ownership of inherited descriptors (`sd_listen_fds(3)`). Numbers that are not open are skipped.
pub fn inherited_descriptors(numbers: &[RawFd]) -> Vec<OwnedFd> {
    let is_open =
        |number: &RawFd| std::path::Path::new("/proc/self/fd").join(number.to_string()).exists();
    // SAFETY: they are open, and whoever started this process has passed them to it. No other code in it uses them.
    numbers.iter().filter(|n| is_open(n)).map(|n| unsafe { OwnedFd::from_raw_fd(*n) }).collect()
}

/// Converts the return value of ioctl(2), which is -1 after an error.
fn ioctl_result(returned: i32) -> io::Result<u32> {
    u32::try_from(returned).map_err(|_| io::Error::last_os_error())
}
