//! Threads that read requests.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use super::connection::Connection;
use super::reply::Reply;
use super::request::{self, Operation, Request};
use super::types::{Errno, INodeNo};

/// The space for the headers that precede the data of a WRITE.
const BEFORE_DATA: usize = 4096;

pub trait Filesystem: Send + Sync + 'static {
    /// May give the answer later, on another thread.
    fn answer(&self, request: &Request<'_>, reply: Reply);

    /// The kernel drops `count` references to an inode.
    fn forget(&self, inode: INodeNo, count: u64);
}

/// The threads, one for each descriptor of the connection.
#[derive(Debug)]
pub struct Workers {
    threads: Vec<JoinHandle<io::Result<()>>>,
}

/// Starts the workers. They exit when the mount ends, or when the connection is left to the next daemon.
///
/// # Errors
/// No thread can be started.
pub fn serve(
    connection: &Arc<Connection>,
    filesystem: &Arc<impl Filesystem>,
) -> io::Result<Workers> {
    let threads = (0..connection.devices.len()).map(|device| {
        let worker = Worker {
            connection: Arc::clone(connection),
            device,
            filesystem: Arc::clone(filesystem),
        };
        std::thread::Builder::new().name(format!("fuse-{device}")).spawn(move || worker.run())
    });
    Ok(Workers { threads: threads.collect::<io::Result<_>>()? })
}

impl Workers {
    /// Waits until all have ended.
    ///
    /// # Errors
    /// The error of the first worker that failed.
    pub fn join(self) -> io::Result<()> {
        let joined = self.threads.into_iter().map(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a thread of the mount panicked")))
        });
        // All workers are joined, even after one has failed.
        joined.collect::<Vec<_>>().into_iter().collect()
    }
}

struct Worker<F> {
    connection: Arc<Connection>,
    device: usize,
    filesystem: Arc<F>,
}

impl<F: Filesystem> Worker<F> {
    fn run(&self) -> io::Result<()> {
        let Some(device) = self.connection.devices.get(self.device) else { return Ok(()) };
        let mut buffer = vec![0; self.connection.max_write as usize + BEFORE_DATA];
        while !self.connection.is_left() {
            let len = match device.read(&mut buffer) {
                Ok(len) => len,
                Err(error) => match error.raw_os_error() {
                    // ENOENT means that the request was interrupted while it was being read.
                    Some(libc::ENOENT | libc::EINTR | libc::EAGAIN) => continue,
                    Some(libc::ENODEV) => return Ok(()),
                    _ => return Err(error),
                },
            };
            self.connection.requests_read.fetch_add(1, Ordering::Relaxed);
            let message = buffer.get(..len).unwrap_or_default();
            if !self.take(message) {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns whether more requests follow.
    fn take(&self, message: &[u8]) -> bool {
        let reply = |unique| Reply::new(&self.connection, self.device, unique);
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
                    self.guarded(|| self.filesystem.forget(*node, *count));
                }
            }
            Operation::Destroy => {
                reply(request.unique).ok();
                return false;
            }
            _ => self.guarded(|| self.filesystem.answer(&request, reply(request.unique))),
        }
        true
    }

    /// A panic in one request does not end the worker. The dropped reply answers EIO, and the panic is already on
    /// stderr.
    fn guarded(&self, handle: impl FnOnce()) {
        if catch_unwind(AssertUnwindSafe(handle)).is_err() {
            tracing::error!(
                device = self.device,
                "a FUSE handler panicked; its request was answered EIO"
            );
        }
    }
}
