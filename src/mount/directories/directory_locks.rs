//! Makes a `flock` on a directory hold for the whole cluster, although the kernel grants it without asking the daemon.
//!
//! The daemon finds such locks in `/proc` ([`Descriptors`]). A process *works under* a lock if it or one of its ancestors
//! holds it. Before a request that relies on locks, the module `routing` asks [`DirectoryLocks::has_all_of`], and calls
//! [`DirectoryLocks::acquire_for`] if the answer is no. That takes the lock in the cluster's replicated lock table
//! (`files.locks`), where a [`Locker`] identifies one owner's lock on one file. If another node has the lock, the
//! program's call fails. A background task releases the lock when the kernel no longer shows it.
//!
//! The daemon cannot see the locks of processes outside its PID namespace, whose requests have the thread id 0. Before one
//! of them changes anything, it takes the lock of each directory that they have open, and keeps it until that is closed.
//! Their reads take no lock, and so need no quorum.
//!
//! # Rules
//!
//! - **A directory's lock is taken before it is relied on.** Before a process that works under `flock` on a directory
//!   finds a name, takes another lock or changes anything, its node takes that lock in the cluster. Without that, the
//!   kernels of two machines grant the lock, and both programs write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::descriptors::{Descriptors, ObservedLock};
use super::routing::may_write;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_base::procfs::{Descriptor, Flock};
use litefs_py_files::{FileError, Files, Holder, Instance, LockRequest, Locker, file_of_inode};
use litefs_py_fuse::{FileHandle, Operation, Request};

/// The file handle under which all locks of directories are entered in the lock table. No open file has it.
const HANDLE: u64 = 1 << 60;

/// How long a call waits for another node to release the lock. The kernel may keep a directory locked meanwhile.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for a request that must not block. SQLite repeats that for as long as its program wants to wait.
const NONBLOCKING_ACQUIRE_TIMEOUT: Duration = Duration::from_millis(100);

/// How often the daemon checks whether its locks are still held, because `LOCK_UN` causes no request.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// For how long a [`Sighting`] is kept of a lock that the node does not have. A call may still be acquiring it.
const SIGHTING_TIME: Duration = Duration::from_mins(1);

/// The range that the kernel gives for the `flock` of a file.
const WHOLE: ByteRange = ByteRange { start: 0, end: i64::MAX.cast_unsigned() };

/// Where a lock was last seen, and when a call last relied on it.
#[derive(Clone, Copy)]
struct Sighting {
    lock: ObservedLock,
    relied_on_at: Instant,
}

/// Mirrors the `flock`s that local processes hold on directories into the cluster's lock table.
pub struct DirectoryLocks {
    files: Arc<Files>,
    /// The minor number of the mount's device.
    minor: u32,
    descriptors: Descriptors,
    seen: Mutex<BTreeMap<Locker, Sighting>>,
    /// Wakes [`Self::watch`] when a lock was taken, or may have ended.
    changed: Notify,
}

impl DirectoryLocks {
    pub fn new(files: Arc<Files>, minor: u32) -> Self {
        let seen = Mutex::default();
        Self { files, minor, descriptors: Descriptors::default(), seen, changed: Notify::new() }
    }

    pub fn note_opened(&self, handle: FileHandle, inode: u64, thread: u32) {
        self.descriptors.note_opened(handle, inode, thread);
    }

    pub fn note_closed(&self, handle: FileHandle) {
        self.descriptors.note_closed(handle);
        if !self.seen.lock().is_empty() {
            self.changed.notify_one();
        }
    }

    /// Returns the identity of a kernel lock in the lock table, or `None` if the lock is not on an entry of this mount.
    ///
    /// The owner is made of the pid, which is the same for all descriptors that share a lock, and of the kind of lock. So
    /// a conversion between shared and exclusive makes a new lock, as in flock(2).
    fn locker_of(&self, flock: Flock) -> Option<Locker> {
        if flock.minor != self.minor {
            return None;
        }
        let file = file_of_inode(flock.inode)?;
        let owner = i64::from(flock.pid) * 2 + i64::from(flock.is_exclusive);
        Some(Locker { file, is_flock: true, owner })
    }

    /// Records that a call relies on this lock, and returns its locker if the node has not taken it yet. A lock that the
    /// node has taken and then lost still counts as taken.
    fn locker_if_missing(&self, seen: ObservedLock) -> Option<Locker> {
        let locker = self.locker_of(seen.flock)?;
        // The sighting is stored before the table is read. So a concurrent release either sees that a call relies on the
        // lock, or has already happened, in which case the lock is taken again.
        self.seen.lock().insert(locker, Sighting { lock: seen, relied_on_at: Instant::now() });
        (!self.files.locks.has_lock(|other, _| *other == locker)).then_some(locker)
    }

    /// Returns the locks that are assumed for the processes outside the daemon's PID namespace: an exclusive one on each
    /// directory that they have open.
    fn assumed_locks(&self) -> Vec<ObservedLock> {
        let flock = |inode| Flock { is_exclusive: true, pid: 0, minor: self.minor, inode };
        let inodes = self.descriptors.opened_outside_namespace().into_iter();
        inodes.map(|inode| ObservedLock { flock: flock(inode), pid: 0, descriptor: None }).collect()
    }

    /// Whether the node certainly has all locks of directories that this request needs. It is false if a process would
    /// have to be scanned first.
    pub fn has_all_of(&self, request: &Request<'_>) -> bool {
        let is_taken = |seen| self.locker_if_missing(seen).is_none();
        if request.thread == 0 {
            self.files.locks.note_unseen_program();
            return !may_write(&request.operation)
                || self.assumed_locks().into_iter().all(is_taken);
        }
        let survey = self.descriptors.survey(request.thread);
        survey.unscanned.is_empty()
            && survey.hidden.is_empty()
            && survey.locks.into_iter().all(is_taken)
    }

    /// Takes in the cluster all locks of directories that the caller works under. Fails with ENOLCK if another node does
    /// not release one in time.
    pub async fn acquire_for(self: &Arc<Self>, request: &Request<'_>) -> Result<(), FileError> {
        let thread = request.thread;
        let waits = !matches!(&request.operation, Operation::SetLock(asked) if !asked.wait);
        let locks = Arc::clone(self);
        for seen in self.files.listing_pool.try_run(move || locks.search(thread)).await? {
            let Some(locker) = self.locker_if_missing(seen) else { continue };
            let wanted = LockRequest {
                locker,
                holder: Holder::new(HANDLE, seen.pid),
                range: WHOLE,
                kind: if seen.flock.is_exclusive { LockKind::Exclusive } else { LockKind::Shared },
                waits,
                number: request.number(),
                thread,
            };
            let give_up = async {
                tokio::time::sleep(if waits {
                    ACQUIRE_TIMEOUT
                } else {
                    NONBLOCKING_ACQUIRE_TIMEOUT
                })
                .await;
                libc::EINTR
            };
            // The node may still have the lock for a process that has released it, so wake the task that checks that.
            self.changed.notify_one();
            let taken = self.files.locks.lock_directory(wanted, give_up).await;
            self.changed.notify_one();
            taken.map_err(
                |error| if error.errno() == libc::EINTR { refusal(thread) } else { error },
            )?;
        }
        Ok(())
    }

    /// Returns all locks that a thread works under, and scans its processes if necessary. It blocks.
    fn search(&self, thread: u32) -> Result<Vec<ObservedLock>, FileError> {
        if thread == 0 {
            return Ok(self.assumed_locks());
        }
        let is_directory = |file| {
            let mode = self.files.attributes.mode(Instance { file, number: 0 });
            // When in doubt, the descriptor is watched.
            mode.map_or(true, |mode| mode & libc::S_IFMT == libc::S_IFDIR)
        };
        for pid in self.descriptors.survey(thread).unscanned {
            self.descriptors.scan(pid, |inode| file_of_inode(inode).is_some_and(is_directory));
        }
        let mut survey = self.descriptors.survey(thread);
        if !survey.hidden.is_empty() {
            // The descriptors of these processes cannot be read. If one has opened a directory that `/proc/locks` shows as
            // locked, it counts as the holder of that lock.
            let flocks = Flock::all()?;
            for (pid, inode) in survey.hidden {
                let of_directory = flocks.iter().filter(|flock| flock.inode == inode);
                survey.locks.extend(of_directory.map(|&flock| ObservedLock {
                    flock,
                    pid,
                    descriptor: None,
                }));
            }
        }
        Ok(survey.locks)
    }

    /// Runs forever, and releases each lock when the kernel no longer shows it. That includes the locks that the previous
    /// daemon has taken.
    pub async fn watch(self: Arc<Self>) {
        loop {
            let lockers = self.files.locks.lockers(|holder| holder.handle == Some(HANDLE));
            self.seen.lock().retain(|locker, sighting| {
                lockers.contains(locker) || sighting.relied_on_at.elapsed() < SIGHTING_TIME
            });
            if lockers.is_empty() {
                self.changed.notified().await;
                continue;
            }
            if let Err(error) = self.release_ended(lockers).await {
                tracing::debug!(%error, "the lock of a directory is not released yet");
            }
            let _ended_by_time = tokio::time::timeout(POLL_INTERVAL, self.changed.notified()).await;
        }
    }

    /// Releases those of `lockers` that no local process holds any more.
    async fn release_ended(&self, mut lockers: BTreeSet<Locker>) -> Result<(), FileError> {
        let began = Instant::now();
        for locker in self.assumed_locks().into_iter().filter_map(|seen| self.locker_of(seen.flock))
        {
            lockers.remove(&locker);
        }
        lockers.retain(|locker| !self.is_where_it_was_seen(*locker));
        if lockers.is_empty() {
            return Ok(());
        }
        // Another process may have inherited the lock.
        let flocks = self.files.listing_pool.run(Flock::all).await??;
        for locker in flocks.into_iter().filter_map(|flock| self.locker_of(flock)) {
            lockers.remove(&locker);
        }
        // The process may have locked the directory again meanwhile.
        let is_unused = |locker: &Locker| {
            self.seen.lock().get(locker).is_none_or(|sighting| sighting.relied_on_at < began)
        };
        self.files.locks.unlock(|locker, _| lockers.contains(locker) && is_unused(locker), 0).await
    }

    /// Whether the descriptor on which the lock was last seen still holds it.
    fn is_where_it_was_seen(&self, locker: Locker) -> bool {
        let sighting = self.seen.lock().get(&locker).copied();
        let Some(Sighting { lock, .. }) = sighting else { return false };
        let Some(number) = lock.descriptor else { return false };
        let flock = Descriptor::of(lock.pid, number).ok().and_then(|descriptor| descriptor.flock);
        flock.is_some_and(|flock| self.locker_of(flock) == Some(locker))
    }
}

/// Returns the error for a call whose directory is locked by another node.
fn refusal(thread: u32) -> FileError {
    let why = if thread == 0 {
        "the program may have a flock on a directory that another node has locked, and is outside this node's PID \
         namespace; give the node's container the host's, with pid: host or --pid host"
    } else {
        "the program has a flock on a directory, and a program on another node has it too; end one of them"
    };
    // The error is not EAGAIN, after which some programs would wait for the file to become ready.
    FileError::refused(libc::ENOLCK, why)
}
