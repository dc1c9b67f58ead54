//! The FUSE connection of one mount: the descriptors over which the kernel sends its requests to this daemon.
//!
//! A connection can outlive the daemon. Its descriptors are kept in systemd's fd store, a daemon that stops *leaves*
//! the connection ([`Connection::leave`]), and the next one adopts it ([`Connection::inherit`]). Programs with open
//! files only notice a pause.
//!
//! Requests arrive either by reads of `/dev/fuse` (the *devices*), or over `io_uring` with one queue for each core (the
//! *rings*). The connection also registers *backing files* for FUSE passthrough, and owns the *helper*: a child process
//! that makes the daemon's own system calls on the mount. A daemon that made them itself could not be killed while it
//! waited for its own answer.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::fs::{FileType, fstat};

use super::device::Device;
use super::helper::{Helper, HelperCall};
use super::ring::Rings;

/// All descriptors of one mount. The kernel ends the mount when the last copy of them is closed, in whichever
/// process that is.
#[derive(Debug)]
pub struct Connection {
    /// The descriptors of `/dev/fuse`, one for each worker thread that reads them.
    pub(super) devices: Vec<Device>,
    /// The `io_uring` queues, if they are used. Only FORGET and INTERRUPT come from the devices then.
    pub(super) rings: Option<Rings>,
    /// The largest WRITE that was agreed on, in bytes.
    pub(super) max_write: u32,
    /// Whether the connection is left to the next daemon, together with its unanswered requests and its backing files.
    left: AtomicBool,
    helper: OnceLock<Helper>,
    /// How many requests the workers have read from the devices.
    pub(super) requests_read: AtomicU64,
}

impl Connection {
    pub(super) fn new(devices: Vec<Device>, rings: Option<Rings>, max_write: u32) -> Arc<Self> {
        let left = AtomicBool::new(false);
        let requests_read = AtomicU64::new(0);
        Arc::new(Self { devices, rings, max_write, left, helper: OnceLock::new(), requests_read })
    }

    /// Adopts the previous daemon's connection from its descriptors. `max_write` is the value that daemon had
    /// negotiated.
    ///
    /// # Errors
    /// The connection uses `io_uring`, and this process cannot.
    pub fn inherit(descriptors: Vec<OwnedFd>, max_write: u32) -> io::Result<Arc<Self>> {
        let mut devices = Vec::new();
        let mut rings = None;
        for descriptor in descriptors {
            // The only regular file among them is the shared memory of the rings.
            if FileType::from_raw_mode(fstat(&descriptor)?.st_mode).is_file() {
                rings = Some(Rings::inherit(descriptor, max_write)?);
            } else {
                devices.push(Device::from_fd(descriptor));
            }
        }
        Ok(Self::new(devices, rings, max_write))
    }

    pub fn uses_io_uring(&self) -> bool {
        self.rings.is_some()
    }

    /// The descriptors to put into the fd store.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.devices.iter().map(AsFd::as_fd).chain(self.rings.iter().map(Rings::memory))
    }

    /// Whether the mount has ended.
    pub fn has_ended(&self) -> bool {
        self.devices.first().is_none_or(Device::has_ended)
    }

    /// Lets a watchdog see whether the workers are stuck. Returns `None` if nothing waits for a worker. Otherwise it
    /// returns a number that stays the same until the workers make progress, so the same number twice means that they
    /// are stuck.
    ///
    /// With devices, the number is the count of requests read. With rings, the kernel does not say whether a request
    /// waits. So each call sends a numbered ping to the workers, and the result is the oldest ping that one of them has
    /// not seen.
    pub fn probe_progress(&self) -> Option<u64> {
        if let Some(rings) = &self.rings {
            return rings.ping();
        }
        let number = self.requests_read.load(Ordering::Relaxed);
        self.devices.first().is_some_and(Device::has_request).then_some(number)
    }

    /// Leaves the connection to the next daemon, and makes the workers end. A worker that is blocked in a read of
    /// `/dev/fuse` ends only after one more request. The next daemon gets all requests that this one does not answer
    /// before it exits.
    pub fn leave(&self) {
        self.left.store(true, Ordering::Release);
        self.rings.iter().for_each(Rings::stop);
    }

    /// Whether [`Self::leave`] was called.
    pub fn is_handed_over(&self) -> bool {
        self.left.load(Ordering::Acquire)
    }

    /// The largest WRITE that was agreed on, in bytes.
    pub fn max_write(&self) -> u32 {
        self.max_write
    }

    /// Registers a file for passthrough. The kernel then reads, writes and maps it without sending requests.
    ///
    /// # Errors
    /// The kernel has no passthrough, or not for this process or this file system.
    pub fn open_backing(self: &Arc<Self>, file: impl AsFd) -> io::Result<BackingId> {
        let id = self.first_device()?.open_backing(file.as_fd())?;
        Ok(BackingId { connection: Arc::clone(self), id })
    }

    /// Takes ownership of a backing file that the previous daemon registered under this id.
    pub fn adopt_backing(self: &Arc<Self>, id: u32) -> BackingId {
        BackingId { connection: Arc::clone(self), id }
    }

    /// Starts the [helper](super::helper) of the mount at `path`. If this process dies, the helper gives the next
    /// daemon `resume_timeout` to take the mount over.
    ///
    /// `maps_own_files` says that this process maps files of its own mount. It can then wait for the mount in a page
    /// fault, so the helper watches it, and fails all requests as soon as it is dying.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_helper(
        &self,
        path: &Path,
        resume_timeout: Duration,
        maps_own_files: bool,
    ) -> io::Result<()> {
        let helper = Helper::start(path, resume_timeout, self.uses_io_uring())?;
        if maps_own_files {
            helper.watch(&self.devices)?;
        }
        self.helper.get_or_init(|| helper);
        Ok(())
    }

    /// Whether `pid` is this daemon or its helper, so that a request from it is one of the daemon's own.
    pub fn is_own_process(&self, pid: u32) -> bool {
        pid == std::process::id() || self.helper.get().is_some_and(|helper| helper.pid == pid)
    }

    /// Makes the kernel write back the dirty pages of the mount at `path`. They stay in its cache.
    pub fn write_back(&self, path: &Path) -> io::Result<()> {
        self.call(&HelperCall::WriteBack(path.into()))
    }

    /// Causes a request about a file of the mount, and waits for its answer.
    pub fn stat(&self, path: &Path) -> io::Result<()> {
        self.call(&HelperCall::Stat(path.into()))
    }

    /// Makes a system call that may wait for the mount. The helper makes it, so that a killed daemon never waits for
    /// its own answer. If there is no working helper, this process takes that risk rather than fail the call.
    pub(super) fn call(&self, call: &HelperCall) -> io::Result<()> {
        let result = match self.helper.get().and_then(|helper| helper.call(call, &self.devices)) {
            Some(helpers_result) => helpers_result,
            None => call.make(&self.devices),
        };
        result.map_err(|error| self.normalize_error(error))
    }

    /// Sends a notification without the helper. Use it only for one that never makes the kernel wait for a request.
    pub(super) fn notify(&self, message: &[u8]) -> io::Result<()> {
        self.first_device()?.notify(message).map_err(|error| self.normalize_error(error))
    }

    /// Turns EINVAL into ENODEV if the connection has ended. Newer kernels refuse a notification with EINVAL then
    /// (`fuse_notify`, fs/fuse/dev.c).
    fn normalize_error(&self, error: io::Error) -> io::Error {
        let is_late = error.raw_os_error() == Some(libc::EINVAL) && self.has_ended();
        if is_late { io::Error::from_raw_os_error(libc::ENODEV) } else { error }
    }

    fn first_device(&self) -> io::Result<&Device> {
        self.devices.first().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))
    }
}

/// The kernel's id of a backing file for passthrough. Dropping it unregisters the file.
#[derive(Debug)]
pub struct BackingId {
    connection: Arc<Connection>,
    pub id: u32,
}

impl Drop for BackingId {
    fn drop(&mut self) {
        // The next daemon takes the registration over.
        if self.connection.is_handed_over() {
            return;
        }
        if let Ok(device) = self.connection.first_device()
            && let Err(error) = device.close_backing(self.id)
        {
            tracing::debug!(%error, id = self.id, "cannot unregister a backing file");
        }
    }
}
