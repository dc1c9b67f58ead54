//! Tells the kernel to drop what it has cached of a database.
//!
//! Rule 16: this happens before any program can reach the daemon's change. It must not run on a FUSE worker, or under a
//! lock that a reader needs. The kernel waits for pages that are being read, and the workers answer those reads.

use std::ffi::OsStr;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use litefs_py_base::DatabaseName;
use litefs_py_base::ports::KernelCache;
use litefs_py_fuse::{INodeNo, Notifier};

/// How long the answer to a refused write waits for the kernel to drop its bytes.
const DROP_TIMEOUT: Duration = Duration::from_millis(100);

/// The kernel's cache of one database file.
pub(crate) struct DatabaseCache {
    pub(crate) notifier: Notifier,
    pub(crate) inode: INodeNo,
    pub(crate) slot: u64,
    pub(crate) name: DatabaseName,
    pub(crate) removals: Removals,
}

/// Counts the unanswered removals in the directory. The kernel keeps the directory locked during each one.
#[derive(Clone, Default)]
pub(crate) struct Removals(Arc<AtomicUsize>);

impl Removals {
    /// Counts one removal until the returned guard is dropped.
    pub(crate) fn begin(&self) -> Removal {
        self.0.fetch_add(1, Ordering::AcqRel);
        Removal(self.clone())
    }
}

pub(crate) struct Removal(Removals);

impl Drop for Removal {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl DatabaseCache {
    /// Drops the bytes of a write that was refused, and then calls `answer`. Returns at once.
    ///
    /// The kernel copies a write into its cache before it asks, and Linux 7.3 keeps it there after an error. It may
    /// hold a page locked until the answer: then the answer goes first, and the page is dropped as soon as it is
    /// unlocked.
    pub(crate) fn drop_refused(
        self,
        offset: u64,
        len: u64,
        answer: impl FnOnce() + Send + 'static,
    ) {
        let (dropping, dropped) = channel::<()>();
        let invalidate = move || {
            self.invalidate(offset, len);
            drop(dropping);
        };
        let wait = move || {
            let _ = dropped.recv_timeout(DROP_TIMEOUT);
            answer();
        };
        if let Err(error) =
            thread::Builder::new().spawn(invalidate).and(thread::Builder::new().spawn(wait))
        {
            tracing::error!(%error, "the kernel may keep the bytes of a write that was refused");
        }
    }
}

impl KernelCache for DatabaseCache {
    fn invalidate(&self, offset: u64, len: u64) {
        self.invalidate_ranges(&[(offset, len)]);
    }

    fn invalidate_ranges(&self, ranges: &[(u64, u64)]) {
        let ranges: Vec<_> =
            ranges.iter().map(|&(offset, len)| (self.inode, offset, len)).collect();
        if let Err(error) = self.notifier.drop_pages(&ranges) {
            report(&error);
        }
    }

    /// Invalidating is not enough when a file grows. A read beyond the known size makes the kernel ask for the size
    /// (GETATTR). If the attributes are invalidated meanwhile, the kernel discards the answer and reads only up to the
    /// old size. SQLite then takes the missing bytes for zeros, and reports a malformed database. Storing the last
    /// byte sets the size at once.
    fn grown(&self, offset: u64, bytes: &[u8]) {
        let Some((last, before)) = bytes.split_last() else { return };
        if let Err(error) = self.notifier.store(self.inode, offset + before.len() as u64, *last) {
            report(&error);
        }
    }

    /// This locks the directory, so it does not start while a removal is in progress (bounded-answer).
    fn deleted(&self) -> bool {
        if self.removals.0.load(Ordering::Acquire) > 0 {
            return false;
        }
        let slot = self.slot;
        for part in Part::ALL {
            let name = format!("{}{}", self.name, part.suffix());
            let Some(inode) = (Inode::Part { slot, part }).number() else { continue };
            // The kernel removes the name only if it still has this inode. Another database may have it by now.
            if let Err(error) = self.notifier.delete(INodeNo::ROOT, inode, OsStr::new(&name)) {
                report(&error);
            }
        }
        true
    }
}

/// Logs a failed notification, unless the mount has ended and has no cache any more.
pub(crate) fn report(error: &io::Error) {
    let ended = matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOTCONN | libc::EPERM));
    if !ended {
        tracing::error!(%error, "the kernel refused a cache notification");
    }
}
