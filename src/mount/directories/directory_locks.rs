//! Makes a `flock` on a directory hold for the whole cluster, although the kernel grants it without asking the daemon.
//!
//! With `flock DIR command` on two machines, both kernels grant the lock, and both commands would write. So before a
//! process finds a name, takes another lock or changes anything, its node takes the same lock in the cluster:
//!
//! 1. The module `routing` asks [`DirectoryLocks::has_needed_locks`]. That looks in `/proc` ([`Descriptors`]) for the locks
//!    that the process *works under*, which are those that it or one of its ancestors holds.
//! 2. If the node lacks one of them, [`DirectoryLocks::acquire_for`] takes it in the cluster's replicated lock table
//!    (`files.locks`). If another node keeps the lock for too long, the program's call fails.
//! 3. The background task [`DirectoryLocks::watch`] releases the lock in the table when the kernel no longer shows it.
//!
//! A lock is a [`Flock`] as the kernel shows it, an [`ObservedLock`] together with the descriptor that it was found on,
//! and a [`Locker`] as the key in the cluster's table.
//!
//! The daemon cannot see the locks of processes outside its PID namespace, whose requests have the thread id 0. So
//! before such a process changes anything, the node locks each directory that any of them has open, until that
//! directory is closed. Their reads take no lock, and so need no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::descriptors::{Descriptors, ObservedLock};
use super::operations::may_write;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_base::procfs::{Descriptor, Flock};
use litefs_py_files::{FileError, FileInstance, Files, Holder, LockRequest, Locker, file_of_inode};
use litefs_py_fuse::{FileHandle, Operation, Request};

/// The file handle under which all locks of directories are entered in the lock table. No open file has it.
const DIRECTORY_LOCK_HANDLE: u64 = 1 << 60;

/// The thread id that FUSE reports for any process outside the daemon's PID namespace.
const OUTSIDE_NAMESPACE: u32 = 0;

/// How long a call waits for another node to release the lock. The wait is short, because the kernel may keep a
/// directory's inode locked until the call is answered.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for a call that is itself a non-blocking lock request. SQLite repeats those until its busy timeout.
const NONBLOCKING_ACQUIRE_TIMEOUT: Duration = Duration::from_millis(100);

/// How often the daemon checks whether its locks are still held, because `LOCK_UN` causes no request.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// For how long a [`Sighting`] is kept of a lock that the node does not have. A call may still be acquiring it.
const SIGHTING_TIME: Duration = Duration::from_mins(1);

/// The range that the kernel gives for the `flock` of a file.
const WHOLE_FILE: ByteRange = ByteRange { start: 0, end: i64::MAX.cast_unsigned() };

/// Where a lock was last seen, and when a call last relied on it.
#[derive(Clone, Copy)]
struct Sighting {
    lock: ObservedLock,
    relied_on_at: Instant,
}

/// Mirrors the `flock`s that local processes hold on directories into the cluster's lock table.
pub struct DirectoryLocks {
    /// The replicated store of directories and ordinary files, which has the cluster's lock table.
    files: Arc<Files>,
    /// The minor number of the mount's device.
    minor: u32,
    descriptors: Descriptors,
    /// The last sighting of each lock. It tells the task that releases locks where to look, and which ones are in use.
    sightings: Mutex<BTreeMap<Locker, Sighting>>,
    /// Wakes [`Self::watch`] when a lock was taken, or may have ended.
    changed: Notify,
}

impl DirectoryLocks {
    pub fn new(files: Arc<Files>, minor: u32) -> Self {
        let sightings = Mutex::default();
        Self {
            files,
            minor,
            descriptors: Descriptors::default(),
            sightings,
            changed: Notify::new(),
        }
    }

    pub fn note_opened(&self, handle: FileHandle, inode: u64, thread: u32) {
        self.descriptors.note_opened(handle, inode, thread);
    }

    pub fn note_closed(&self, handle: FileHandle) {
        self.descriptors.note_closed(handle);
        if !self.sightings.lock().is_empty() {
            self.changed.notify_one();
        }
    }

    /// Returns the identity of a kernel lock in the lock table, or `None` if the lock is not on an entry of this mount.
    ///
    /// The table needs one number for the owner. It is twice the pid that took the lock, plus 1 for an exclusive lock.
    /// That pid is the same for all descriptors that share the lock. A conversion between shared and exclusive changes
    /// the owner, and so releases one lock and takes another, as in flock(2).
    fn locker_of(&self, flock: Flock) -> Option<Locker> {
        if flock.minor != self.minor {
            return None;
        }
        let file = file_of_inode(flock.inode)?;
        let owner = i64::from(flock.pid) * 2 + i64::from(flock.is_exclusive);
        Some(Locker { file, is_flock: true, owner })
    }

    /// Records that a call relies on this lock. Returns its locker if the node has still to take it in the cluster, and
    /// `None` if the node has it or it is on another file system.
    ///
    /// A lock that the node has taken and then lost, as in a network partition, still counts for `has_lock`, and so is
    /// not taken again. The changes of its process fail instead.
    fn note_use_and_find_missing(&self, lock: ObservedLock) -> Option<Locker> {
        let locker = self.locker_of(lock.flock)?;
        // The sighting is stored before the table is read. So a concurrent release either sees that a call relies on the
        // lock, or has already happened, in which case the lock is taken again.
        self.sightings.lock().insert(locker, Sighting { lock, relied_on_at: Instant::now() });
        let is_taken = self.files.locks.has_lock(|other, _| *other == locker);
        if is_taken { None } else { Some(locker) }
    }

    /// Returns the locks that are assumed for the processes outside the daemon's PID namespace: an exclusive one on each
    /// directory that they have open.
    fn assumed_locks(&self) -> Vec<ObservedLock> {
        let pid = OUTSIDE_NAMESPACE;
        let flock = |inode| Flock { is_exclusive: true, pid, minor: self.minor, inode };
        let inodes = self.descriptors.opened_outside_namespace().into_iter();
        inodes.map(|inode| ObservedLock { flock: flock(inode), pid, descriptor: None }).collect()
    }

    /// Whether the node certainly has all locks of directories that this request needs. This is the quick check: it is
    /// false whenever the answer needs a slow search of `/proc`. It also marks the locks that it checks as in use.
    pub fn has_needed_locks(&self, request: &Request<'_>) -> bool {
        let is_taken = |lock| self.note_use_and_find_missing(lock).is_none();
        if request.thread == OUTSIDE_NAMESPACE {
            // This warns the operator, once.
            self.files.locks.note_unseen_program();
            return !may_write(&request.operation)
                || self.assumed_locks().into_iter().all(is_taken);
        }
        let survey = self.descriptors.known_locks(request.thread);
        // It lacks the processes whose descriptors were not searched yet, or cannot be read.
        let is_survey_complete = survey.unscanned.is_empty() && survey.hidden.is_empty();
        is_survey_complete && survey.locks.into_iter().all(is_taken)
    }

    /// Takes in the cluster all locks of directories that the caller works under. Fails with ENOLCK if another node does
    /// not release one in time.
    pub async fn acquire_for(self: &Arc<Self>, request: &Request<'_>) -> Result<(), FileError> {
        let thread = request.thread;
        let is_nonblocking = matches!(&request.operation, Operation::SetLock(lock) if !lock.wait);
        let timeout = if is_nonblocking { NONBLOCKING_ACQUIRE_TIMEOUT } else { ACQUIRE_TIMEOUT };
        // Reading `/proc` blocks, so it runs on the threads that also read directory listings.
        let this = Arc::clone(self);
        let observed = self.files.listing_pool.try_run(move || this.find_all_locks(thread)).await?;
        for lock in observed {
            let Some(locker) = self.note_use_and_find_missing(lock) else { continue };
            let wanted = LockRequest {
                locker,
                holder: Holder::new(DIRECTORY_LOCK_HANDLE, lock.pid),
                range: WHOLE_FILE,
                kind: if lock.flock.is_exclusive { LockKind::Exclusive } else { LockKind::Shared },
                is_blocking: !is_nonblocking,
                number: request.number(),
                thread,
            };
            // The wait for the lock fails with the errno that this future yields. So EINTR below means the timeout.
            let give_up = async {
                tokio::time::sleep(timeout).await;
                libc::EINTR
            };
            // Wake `watch` before the wait, because this node itself may be in the way with a lock whose process has
            // released it. Wake it afterwards too, so that it begins to poll the new lock.
            self.changed.notify_one();
            let taken = self.files.locks.lock_directory(wanted, give_up).await;
            self.changed.notify_one();
            match taken {
                Err(error) if error.errno() == libc::EINTR => {
                    return Err(locked_elsewhere_error(thread));
                }
                taken => taken?,
            }
        }
        Ok(())
    }

    /// Returns all locks that a thread works under. Where the descriptors of its process or an ancestor are not known
    /// yet, it reads all of them. It blocks.
    fn find_all_locks(&self, thread: u32) -> Result<Vec<ObservedLock>, FileError> {
        if thread == OUTSIDE_NAMESPACE {
            return Ok(self.assumed_locks());
        }
        let may_be_directory = |file| {
            // `number` tells the open versions of a file apart, which all have the same type.
            match self.files.attributes.mode(FileInstance { file, number: 0 }) {
                Ok(mode) => mode & libc::S_IFMT == libc::S_IFDIR,
                Err(_) => true,
            }
        };
        for pid in self.descriptors.known_locks(thread).unscanned {
            self.descriptors.scan(pid, |inode| file_of_inode(inode).is_some_and(may_be_directory));
        }
        // The second survey includes the descriptors that the scans have found.
        let mut survey = self.descriptors.known_locks(thread);
        if !survey.hidden.is_empty() {
            // The descriptors of these processes cannot be read. If one has opened a directory that `/proc/locks` shows as
            // locked, it counts as the holder of that lock.
            let flocks = Flock::all()?;
            for (pid, inode) in survey.hidden {
                for &flock in flocks.iter().filter(|flock| flock.inode == inode) {
                    survey.locks.push(ObservedLock { flock, pid, descriptor: None });
                }
            }
        }
        Ok(survey.locks)
    }

    /// Runs forever, and releases each lock when the kernel no longer shows it. That includes the locks that the previous
    /// daemon has taken.
    pub async fn watch(self: Arc<Self>) {
        loop {
            let held =
                self.files.locks.lockers(|holder| holder.handle == Some(DIRECTORY_LOCK_HANDLE));
            self.sightings.lock().retain(|locker, sighting| {
                held.contains(locker) || sighting.relied_on_at.elapsed() < SIGHTING_TIME
            });
            if held.is_empty() {
                self.changed.notified().await;
                continue;
            }
            if let Err(error) = self.release_ended(held).await {
                tracing::debug!(%error, "the lock of a directory is not released yet");
            }
            let _ended_by_time = tokio::time::timeout(POLL_INTERVAL, self.changed.notified()).await;
        }
    }

    /// Releases those of the node's locks that no local process holds any more. `candidates` begins as all of them, and
    /// each check removes those that are still held, with the cheap checks first.
    async fn release_ended(&self, mut candidates: BTreeSet<Locker>) -> Result<(), FileError> {
        let check_began = Instant::now();
        for lock in self.assumed_locks() {
            if let Some(locker) = self.locker_of(lock.flock) {
                candidates.remove(&locker);
            }
        }
        candidates.retain(|locker| !self.is_where_it_was_seen(*locker));
        if candidates.is_empty() {
            return Ok(());
        }
        // Another process may have inherited a lock, so read all locks of the machine from `/proc/locks`.
        let flocks = self.files.listing_pool.run(Flock::all).await??;
        for locker in flocks.into_iter().filter_map(|flock| self.locker_of(flock)) {
            candidates.remove(&locker);
        }
        // A process may have locked the directory again during these checks, and a call may already rely on that.
        let is_unused = |locker: &Locker| {
            self.sightings
                .lock()
                .get(locker)
                .is_none_or(|sighting| sighting.relied_on_at < check_began)
        };
        let has_ended =
            |locker: &Locker, _: &Holder| candidates.contains(locker) && is_unused(locker);
        // The release is not made on behalf of any program's thread.
        let no_thread = 0;
        self.files.locks.unlock(has_ended, no_thread).await
    }

    /// Whether the descriptor on which the lock was last seen still holds it.
    fn is_where_it_was_seen(&self, locker: Locker) -> bool {
        let sighting = self.sightings.lock().get(&locker).copied();
        let Some(Sighting { lock, .. }) = sighting else { return false };
        let Some(number) = lock.descriptor else { return false };
        let flock = Descriptor::read(lock.pid, number).ok().and_then(|descriptor| descriptor.flock);
        flock.is_some_and(|flock| self.locker_of(flock) == Some(locker))
    }
}

/// Returns the error for a call whose directory is locked by another node.
fn locked_elsewhere_error(thread: u32) -> FileError {
    let why = if thread == OUTSIDE_NAMESPACE {
        "the program may have a flock on a directory that another node has locked, and is outside this node's PID \
         namespace; give the node's container the host's, with pid: host or --pid host"
    } else {
        "the program has a flock on a directory, and a program on another node has it too; end one of them"
    };
    // The error is not EAGAIN, after which some programs would wait for the file to become ready.
    FileError::refused(libc::ENOLCK, why)
}
