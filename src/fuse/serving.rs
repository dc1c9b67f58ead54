//! The worker threads that receive a mount's FUSE requests, and pass them to a [`Filesystem`].
//!
//! [`serve`] starts one thread for each descriptor of `/dev/fuse`. If the connection uses `io_uring` (its *rings*), it
//! also starts one for each core. That thread runs a [`Queue`] with its own [`Uring`], and all share the connection's
//! [`Rings`]. The descriptor then delivers only FORGET and INTERRUPT. The workers run until the mount ends, or until
//! the daemon hands the connection over to its successor.

use std::io;
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};

use super::connection::Connection;
use super::helper::HelperCall;
use super::reply::{Origin, Reply};
use super::request::{self, Operation, Request};
use super::ring::{Queue, Rings, Uring, pin_to_core};
use super::types::{Errno, INodeNo};

/// The space for the headers that precede the data of a WRITE.
const BEFORE_DATA: usize = 4096;

/// The file system that handles the requests of a mount. Several workers call it at the same time.
pub trait Filesystem: Send + Sync + 'static {
    /// Handles one request. It may keep `reply`, and answer later from another thread.
    fn answer(&self, request: &Request<'_>, reply: Reply);

    /// The kernel drops `count` references to an inode.
    fn forget(&self, inode: INodeNo, count: u64);
}

/// The running workers of a mount.
pub struct Workers {
    /// The thread of a queue returns its `io_uring`, which must outlive the thread, because the kernel loses the requests
    /// that arrive while one is being closed.
    threads: Vec<JoinHandle<(io::Result<()>, Option<Uring>)>>,
}

/// Starts the workers of the mount at `path`. They exit when the mount ends, or when the connection is left to the next
/// daemon.
///
/// # Errors
/// No thread can be started.
pub fn serve(
    connection: &Arc<Connection>,
    filesystem: &Arc<impl Filesystem>,
    path: &Path,
) -> io::Result<Workers> {
    let new_worker =
        || Worker { connection: Arc::clone(connection), filesystem: Arc::clone(filesystem) };
    let mut threads = Vec::new();
    for device in 0..connection.devices.len() {
        let worker = new_worker();
        let run = move || {
            let outcome = worker.read_device(device);
            worker.stop_others();
            (outcome, None)
        };
        threads.push(Builder::new().name(format!("fuse-{device}")).spawn(run)?);
    }
    for (core, mut uring) in connection.rings.iter().flat_map(Rings::take_urings).enumerate() {
        let worker = new_worker();
        let path = path.to_owned();
        let run = move || {
            let outcome = worker.serve_queue(core, &mut uring, &path);
            worker.stop_others();
            (outcome, Some(uring))
        };
        threads.push(Builder::new().name(format!("fuse-core-{core}")).spawn(run)?);
    }
    Ok(Workers { threads })
}

impl Workers {
    /// Waits until all have ended.
    ///
    /// # Errors
    /// The error of the first worker that failed.
    pub fn join(self) -> io::Result<()> {
        let joined = self.threads.into_iter().map(|thread| match thread.join() {
            Ok((outcome, _uring)) => outcome,
            Err(_) => Err(io::Error::other("a thread of the mount panicked")),
        });
        // All workers are joined, even after one has failed.
        joined.collect::<Vec<_>>().into_iter().collect()
    }
}

/// What one worker thread needs.
struct Worker<F> {
    connection: Arc<Connection>,
    filesystem: Arc<F>,
}

impl<F: Filesystem> Worker<F> {
    /// Stops the other workers, if the connection has rings. No thread can serve the queue of another, so when one
    /// ends, all have to.
    fn stop_others(&self) {
        self.connection.rings.iter().for_each(Rings::stop);
    }

    /// Reads and dispatches the requests from the descriptor with this index.
    fn read_device(&self, number: usize) -> io::Result<()> {
        let Some(device) = self.connection.devices.get(number) else { return Ok(()) };
        let rings = self.connection.rings.as_ref();
        // With rings, this thread waits in poll(2) and not in the read, so that it can be stopped with the others.
        if rings.is_some() {
            device.set_nonblocking()?;
        }
        let mut buffer = vec![0; self.connection.max_write as usize + BEFORE_DATA];
        while !self.connection.is_handed_over() && !rings.is_some_and(Rings::is_stopped) {
            if let Some(rings) = rings {
                device.wait(rings.stop_signal());
            }
            let len = match device.read(&mut buffer) {
                Ok(len) => len,
                Err(error) => match error.raw_os_error() {
                    // ENOENT means that the request was interrupted while it was being read.
                    Some(libc::ENOENT | libc::EINTR | libc::EAGAIN) => continue,
                    // The mount has ended.
                    Some(libc::ENODEV) => return Ok(()),
                    _ => return Err(error),
                },
            };
            self.connection.requests_read.fetch_add(1, Ordering::Relaxed);
            let message = buffer.get(..len).unwrap_or_default();
            let expects_more = self.dispatch(message, Origin::Device(number));
            if !expects_more {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Pins this thread to a core, and dispatches the requests of that core's queue.
    fn serve_queue(&self, core: usize, uring: &mut Uring, path: &Path) -> io::Result<()> {
        let Connection { devices, rings, .. } = &*self.connection;
        let Some((device, rings)) = devices.first().zip(rings.as_ref()) else { return Ok(()) };
        if let Err(error) = pin_to_core(core) {
            tracing::debug!(core, %error, "the core is offline");
        }
        uring.enable()?;
        let handle =
            |slot, message: &[u8]| _ = self.dispatch(message, Origin::Ring { queue: core, slot });
        Queue::new(rings, core, device.as_fd(), uring)
            .run(handle, |is_prodding| self.prod(core, path, is_prodding))
    }

    /// Unblocks a core's queue. A request that found no free buffer there waits in the kernel, which delivers it only when
    /// another request is answered. So this causes a harmless one (statfs) in the background, unless `is_prodding` says that
    /// one is under way. A child process makes the call, so that a killed daemon never waits for its own answer.
    ///
    /// Nothing can run on a core that is offline, so this does nothing then. The daemon's watchdog wakes the thread of
    /// each online core periodically, so the thread gets here again when its core is back.
    fn prod(&self, core: usize, path: &Path, is_prodding: &Arc<AtomicBool>) {
        if pin_to_core(core).is_err() || is_prodding.swap(true, Ordering::SeqCst) {
            return;
        }
        let connection = Arc::clone(&self.connection);
        let call = HelperCall::Prod { path: path.into(), core };
        let flag = Arc::clone(is_prodding);
        let started = Builder::new().name("fuse-prod".into()).spawn(move || {
            let outcome = connection.call(&call);
            flag.store(false, Ordering::SeqCst);
            if outcome.is_ok() {
                connection.rings.iter().for_each(|rings| rings.wake(core));
            }
        });
        if started.is_err() {
            is_prodding.store(false, Ordering::SeqCst);
        }
    }

    /// Parses a request and hands it to the file system. Returns false after DESTROY, the last request.
    fn dispatch(&self, message: &[u8], origin: Origin) -> bool {
        let reply = |unique| Reply::new(&self.connection, origin, unique);
        let Some(request) = request::parse(message) else {
            tracing::error!(bytes = message.len(), "a request of the kernel cannot be read");
            if let Some(unique) = request::unique_of(message) {
                reply(unique).error(Errno::EIO);
            }
            return true;
        };
        match &request.operation {
            Operation::Forget(nodes) => {
                for (node, count) in nodes {
                    catch_panic(|| self.filesystem.forget(*node, *count));
                }
            }
            Operation::Destroy => {
                reply(request.unique).ok();
                return false;
            }
            _ => catch_panic(|| self.filesystem.answer(&request, reply(request.unique))),
        }
        true
    }
}

/// Runs a handler so that a panic does not end the worker. The dropped reply answers EIO, and the panic is already on
/// stderr.
fn catch_panic(handle: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(handle)).is_err() {
        tracing::error!("a FUSE handler panicked; its request was answered EIO");
    }
}
