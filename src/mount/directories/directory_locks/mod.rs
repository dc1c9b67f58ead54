//! Makes a `flock` on a directory hold for the whole cluster, although the kernel grants it without asking the daemon.
//!
//! With `flock DIR command` on two machines, both kernels grant the lock, and both commands would write. So before a
//! process finds a name, takes another lock or changes anything, its node takes the same lock in the cluster:
//!
//! 1. [`DirectoryLocks::quick_check`] runs before the request. It looks in `/proc` ([`Descriptors`]) for the locks that
//!    the process *works under*, which are those that it or one of its ancestors holds.
//! 2. If the node lacks one of them, [`DirectoryLocks::acquire_for`] takes it in the cluster's replicated lock table
//!    (`files.locks`). If another node keeps the lock for too long, the program's call fails.
//! 3. A background task [releases](release) the lock in the table when the kernel no longer shows it.
//!
//! Steps 1 and 3 can race: a process may lock the directory again while the task is about to release it. So a request
//! stores a [`Sighting`] of each lock before it reads the table, and the task leaves a lock with a new sighting alone.
//! Either the task sees the sighting, or the request finds the lock released, and takes it again.
//!
//! The daemon cannot see the locks of processes outside its PID namespace, whose requests have the thread id 0. So
//! before such a process changes anything, the node locks each directory that any of them has open, until that
//! directory is closed. Their reads take no lock, and so need no quorum.

mod release;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::descriptors::{Descriptors, ObservedLock};
use super::operations::may_write;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_base::procfs::Flock;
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

/// The range that the kernel gives for the `flock` of a file.
const WHOLE_FILE: ByteRange = ByteRange { start: 0, end: i64::MAX.cast_unsigned() };

/// On which descriptor a lock was last seen, and when a request last relied on it.
#[derive(Clone, Copy)]
struct Sighting {
    lock: ObservedLock,
    relied_on_at: Instant,
}

/// The result of [`DirectoryLocks::quick_check`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The node has all locks that the request needs.
    Ready,
    /// The node lacks a lock, or only a slow search of `/proc` can tell. [`DirectoryLocks::acquire_for`] has to run.
    MustAcquire,
}

/// Mirrors the `flock`s that local processes hold on directories into the cluster's lock table.
pub struct DirectoryLocks {
    /// The replicated store of directories and ordinary files, which has the cluster's lock table.
    files: Arc<Files>,
    /// The minor number of the mount's device.
    minor: u32,
    descriptors: Descriptors,
    /// The last sighting of each lock, by its key in the lock table (a [`Locker`]).
    sightings: Mutex<BTreeMap<Locker, Sighting>>,
    /// Wakes the releasing task when a lock was taken, or may have ended.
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

    /// Returns the key of a kernel lock in the lock table, or `None` if the lock is on another file system.
    ///
    /// The key needs one number for the owner. It is twice the pid that took the lock, plus 1 for an exclusive lock.
    /// That pid is the same for all processes that share the lock. A conversion between shared and exclusive changes
    /// the owner, and so releases one lock and takes another, as in flock(2).
    fn key_of(&self, flock: Flock) -> Option<Locker> {
        if flock.minor != self.minor {
            return None;
        }
        let file = file_of_inode(flock.inode)?;
        let owner = i64::from(flock.pid) * 2 + i64::from(flock.is_exclusive);
        Some(Locker { file, is_flock: true, owner })
    }

    /// Stores the sighting of a lock that a request relies on. Call it before [`Self::was_acquired`].
    fn note_use(&self, key: Locker, lock: ObservedLock) {
        self.sightings.lock().insert(key, Sighting { lock, relied_on_at: Instant::now() });
    }

    /// Whether the node has taken this lock in the cluster, and has not released it.
    ///
    /// The result stays true if the node has lost the lock since, as in a network partition. A lost lock is therefore
    /// not taken again. Each commit first checks for lost locks, so the process's changes fail.
    fn was_acquired(&self, key: Locker) -> bool {
        self.files.locks.has_lock(|other, _| *other == key)
    }

    /// Returns the locks that are assumed for the processes outside the daemon's PID namespace: an exclusive one on each
    /// directory that they have open.
    fn assumed_locks(&self) -> Vec<ObservedLock> {
        let pid = OUTSIDE_NAMESPACE;
        let flock = |inode| Flock { is_exclusive: true, pid, minor: self.minor, inode };
        let inodes = self.descriptors.opened_outside_namespace().into_iter();
        inodes.map(|inode| ObservedLock { flock: flock(inode), pid, descriptor: None }).collect()
    }

    /// Checks whether the node has the locks that this request needs, as far as earlier searches of `/proc` can tell. It
    /// also notes that those locks are in use.
    pub fn quick_check(&self, request: &Request<'_>) -> Readiness {
        let is_ready = if request.thread == OUTSIDE_NAMESPACE {
            // This warns the operator, once.
            self.files.locks.note_unseen_program();
            !may_write(&request.operation) || self.note_use_and_check(self.assumed_locks())
        } else {
            let survey = self.descriptors.known_locks(request.thread);
            // The *survey* lists the locks that the thread is known to work under. It misses those of the processes
            // whose descriptors were not searched yet (`unscanned`), or cannot be read (`hidden`).
            let is_survey_complete = survey.unscanned.is_empty() && survey.hidden.is_empty();
            is_survey_complete && self.note_use_and_check(survey.locks)
        };
        if is_ready { Readiness::Ready } else { Readiness::MustAcquire }
    }

    /// Notes the use of each lock on this mount, and returns false at the first one that the node has still to take.
    fn note_use_and_check(&self, locks: Vec<ObservedLock>) -> bool {
        for lock in locks {
            let Some(key) = self.key_of(lock.flock) else { continue };
            self.note_use(key, lock);
            if !self.was_acquired(key) {
                return false;
            }
        }
        true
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
            let Some(key) = self.key_of(lock.flock) else { continue };
            self.note_use(key, lock);
            if self.was_acquired(key) {
                continue;
            }
            let wanted = LockRequest {
                locker: key,
                // `lock.pid` has the directory open now. It may have inherited that from `lock.flock.pid`.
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
            // Wake the releasing task before the wait, because this node itself may be in the way with a lock that has
            // ended. Wake it afterwards too, so that it begins to poll the new lock.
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
            // All open versions of a file have the same type, so any `number` will do.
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
