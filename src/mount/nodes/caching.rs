//! Decides what the kernel may cache of the files of a database, and invalidates its cache when the daemon changes a file.
//!
//! | File | Data | Reason |
//! |---|---|---|
//! | database | page cache, kept between opens | Readers share it, and the daemon invalidates what it changes. |
//! | WAL | never | Cached writes arrive split, and COMMIT can succeed although one of them failed. |
//! | journal | never | Its deletion commits a transaction, which other processes must see at once. |
//! | shm | passthrough, or page cache | The daemon shares the mapping. |
//! | `-pos`, `.primary`, `.lag` | never | They are generated on each read. |
//!
//! The attributes of these files are never cached. A cached size of a database could be from before the last checkpoint.
//! An outdated size of a shm makes SQLite extend the file, which zeroes a hash table that is in use.
//! `FUSE_WRITEBACK_CACHE` is never used, because a COMMIT would return before the daemon has seen its writes.
//!
//! Changes from other nodes do not go through the mount, so the kernel has to be told of them. The crate `commit` does
//! that through a [`DatabaseCache`], and the crate `files` through [`super::file_cache`] for ordinary files. A database's
//! pages are invalidated before any program can reach the change, or a reader would get a stale page.
//!
//! Never invalidate pages on a FUSE worker, or under a lock that a reader needs. The kernel waits for pages that are
//! being read, and the workers answer those reads, so that would deadlock.

use std::ffi::OsStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;
use std::{io, thread};

use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use litefs_py_base::DatabaseName;
use litefs_py_base::ports::KernelCache;
use litefs_py_fuse::{FopenFlags, INodeNo, Notifier};

/// How long the kernel caches the attributes of the root directory.
pub(crate) const DIRECTORY_TTL: Duration = Duration::from_secs(1);

/// The cache time for the names and attributes of files that other processes or this daemon may change at any time.
/// Reads from the page cache do not ask for attributes, so they stay fast.
pub(crate) const ZERO_TTL: Duration = Duration::ZERO;

/// The flags for a file that is never cached and has no locks, so that it needs no FLUSH. They serve the generated
/// files, and the journal too.
pub(crate) const UNCACHED_NO_FLUSH: FopenFlags =
    FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_NOFLUSH);

/// The flags with which a file is opened, except for a shm in passthrough.
pub(crate) fn open_flags(part: Part) -> FopenFlags {
    match part {
        // Both need FLUSH, because it releases POSIX locks.
        Part::Main | Part::Shm => FopenFlags::FOPEN_KEEP_CACHE,
        // Without the parallel flag, each write would wait for the one before it. The write that completes a
        // transaction is answered only when the cluster has committed that.
        Part::Wal => {
            FopenFlags::FOPEN_DIRECT_IO
                | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
                | FopenFlags::FOPEN_NOFLUSH
        }
        Part::Journal | Part::Position => UNCACHED_NO_FLUSH,
    }
}

/// The flags for the daemon's own open of a shm through the mount, by which it shares the page cache with applications
/// if there is no passthrough. With FLUSH, closing the file would wait for an answer from this very process. A killed
/// daemon cannot give one, and would hang in the kernel forever.
pub(crate) const OWN_SHM_FLAGS: FopenFlags =
    FopenFlags::FOPEN_KEEP_CACHE.union(FopenFlags::FOPEN_NOFLUSH);

/// How long the answer to a refused write waits for the kernel to drop its bytes.
const DROP_TIMEOUT: Duration = Duration::from_millis(100);

/// The kernel's cache of the main file of one database.
pub(crate) struct DatabaseCache {
    pub(crate) notifier: Notifier,
    pub(crate) inode: INodeNo,
    /// The database's number, from which the inode numbers of its files are derived. A later database of the same name
    /// gets another one.
    pub(crate) slot: u64,
    pub(crate) name: DatabaseName,
    pub(crate) name_changes: NameChanges,
}

/// Counts the unanswered requests that add, remove or rename a name. The kernel keeps the directory locked during each
/// one, so a notification that needs the same lock has to be put off.
#[derive(Clone, Default)]
pub(crate) struct NameChanges {
    count: Arc<AtomicUsize>,
}

impl NameChanges {
    /// Counts one request until the returned guard is dropped.
    pub(crate) fn begin(&self) -> NameChangeGuard {
        self.count.fetch_add(1, Ordering::AcqRel);
        NameChangeGuard(self.clone())
    }

    fn is_any_unanswered(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }
}

/// The guard that [`NameChanges::begin`] returns.
pub(crate) struct NameChangeGuard(NameChanges);

impl Drop for NameChangeGuard {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::AcqRel);
    }
}

impl DatabaseCache {
    /// Drops the bytes of a refused write from the kernel's cache, and calls `answer`, which sends the error. Both
    /// happen on other threads, so this returns at once.
    ///
    /// The kernel copies a write into its cache before it sends the request, and Linux 7.3 keeps it there after an
    /// error. So the bytes should be gone before the program gets the answer. But the kernel may keep the page locked
    /// until that answer, and the invalidation then blocks. So a second thread answers when the invalidation has
    /// finished, or else after [`DROP_TIMEOUT`], which unlocks the page and lets the invalidation finish.
    pub(crate) fn drop_refused_write(
        self,
        offset: u64,
        len: u64,
        answer: impl FnOnce() + Send + 'static,
    ) {
        // No message is ever sent. Dropping the sender ends the receiver's wait.
        let (done_sender, done_receiver) = channel::<()>();
        let invalidate = move || {
            self.invalidate(offset, len);
            drop(done_sender);
        };
        let wait_and_answer = move || {
            let _ = done_receiver.recv_timeout(DROP_TIMEOUT);
            answer();
        };
        let invalidating_thread = thread::Builder::new().spawn(invalidate);
        let answering_thread = thread::Builder::new().spawn(wait_and_answer);
        if let Err(error) = invalidating_thread.and(answering_thread) {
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
            log_failed_notification(&error);
        }
    }

    /// Tells the kernel the new size of a file that has grown, and now ends with `bytes` at `offset`.
    ///
    /// Invalidating is not enough for that. A read beyond the known size makes the kernel ask for the size (GETATTR). If
    /// the attributes are invalidated meanwhile, the kernel discards the answer and reads only up to the old size.
    /// SQLite then takes the missing bytes for zeros, and reports a malformed database. Storing the last byte sets the
    /// size at once.
    fn announce_growth(&self, offset: u64, bytes: &[u8]) {
        let Some(&last_byte) = bytes.last() else { return };
        let last_offset = offset + (bytes.len() - 1) as u64;
        if let Err(error) = self.notifier.store(self.inode, last_offset, last_byte) {
            log_failed_notification(&error);
        }
    }

    /// Tells the kernel that the database's files are gone, so that it frees their inodes. Returns whether that was
    /// done.
    ///
    /// The notification needs the directory's lock, and could block while a request that changes a name is unanswered.
    /// So it is not sent then, and the caller tries again later.
    fn invalidate_names(&self) -> bool {
        if self.name_changes.is_any_unanswered() {
            return false;
        }
        let slot = self.slot;
        for part in Part::ALL {
            let name = format!("{}{}", self.name, part.suffix());
            let Some(inode) = (Inode::Part { slot, part }).number() else { continue };
            // The kernel removes the name only if it still has this inode. Another database may have it by now.
            if let Err(error) = self.notifier.delete(INodeNo::ROOT, inode, OsStr::new(&name)) {
                log_failed_notification(&error);
            }
        }
        true
    }
}

/// Logs a failed notification, unless the mount has ended and has no cache any more.
pub(crate) fn log_failed_notification(error: &io::Error) {
    let ended = matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOTCONN | libc::EPERM));
    if !ended {
        tracing::error!(%error, "the kernel refused a cache notification");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_until_committed_neither_wal_nor_journal_is_cached() {
        for part in [Part::Wal, Part::Journal] {
            assert!(open_flags(part).contains(FopenFlags::FOPEN_DIRECT_IO));
            assert!(!open_flags(part).contains(FopenFlags::FOPEN_KEEP_CACHE));
        }
    }

    #[test]
    fn files_with_posix_locks_are_flushed() {
        for part in [Part::Main, Part::Shm] {
            assert!(!open_flags(part).contains(FopenFlags::FOPEN_NOFLUSH));
        }
    }
}
