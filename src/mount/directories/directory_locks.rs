//! Rule 143: a `flock` on a directory holds for the whole cluster, although the kernel grants it without asking.
//!
//! When a process that works under such a lock finds a name, takes another lock or changes anything, the daemon first
//! takes the lock in the cluster. If another node has it, that call fails. The daemon releases the lock when the kernel
//! no longer shows it.
//!
//! The daemon cannot see the locks of processes outside its PID namespace. Before one of them changes anything, it takes the
//! lock of each directory that they have open, and keeps it until that is closed. So their reads need no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::descriptors::{Descriptors, Seen};
use super::operations::may_write;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_base::procfs::{Descriptor, Flock};
use litefs_py_files::{FileError, Files, Holder, Instance, LockRequest, Locker, file_of_inode};
use litefs_py_fuse::{FileHandle, Operation, Request};

/// It stands for the handle of all holders of such locks. No file has it.
const HANDLE: u64 = 1 << 60;

/// How long a call waits for another node to release the lock. The kernel may keep a directory locked meanwhile.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for a request that must not block. SQLite repeats that for as long as its program wants to wait.
const BRIEF_CLAIM_TIMEOUT: Duration = Duration::from_millis(100);

/// How often the locks are looked at, because `LOCK_UN` causes no request.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// For how long it is remembered where a lock was seen that the node does not have. A call may still be taking it.
const UNCLAIMED_TIME: Duration = Duration::from_mins(1);

/// The range that the kernel gives for the `flock` of a file.
const WHOLE: ByteRange = ByteRange { start: 0, end: i64::MAX.cast_unsigned() };

pub struct DirectoryLocks {
    files: Arc<Files>,
    /// The minor number of the mount's device.
    minor: u32,
    descriptors: Descriptors,
    /// Where each lock was last seen, and when a call last relied on it.
    seen: Mutex<BTreeMap<Locker, (Seen, Instant)>>,
    /// Notified when a lock was taken, or may have ended.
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

    /// All descriptors that share a lock show the same pid. A conversion makes a new lock, as in flock(2).
    fn locker_of(&self, flock: Flock) -> Option<Locker> {
        let file = file_of_inode(flock.inode).filter(|_| flock.minor == self.minor)?;
        let owner = i64::from(flock.pid) * 2 + i64::from(flock.is_exclusive);
        Some(Locker { file, is_flock: true, owner })
    }

    /// Returns the locker if the node does not have this lock yet. One that it has lost is not taken again.
    fn unclaimed(&self, seen: Seen) -> Option<Locker> {
        let locker = self.locker_of(seen.flock)?;
        // In this order, a release either finds that a call relies on the lock, or is found here.
        self.seen.lock().insert(locker, (seen, Instant::now()));
        (!self.files.locks.has_lock(|other, _| *other == locker)).then_some(locker)
    }

    /// The locks that the processes outside the daemon's PID namespace may have.
    fn of_unseen(&self) -> Vec<Seen> {
        let flock = |inode| Flock { is_exclusive: true, pid: 0, minor: self.minor, inode };
        let inodes = self.descriptors.opened_unseen().into_iter();
        inodes.map(|inode| Seen { flock: flock(inode), pid: 0, descriptor: None }).collect()
    }

    /// Whether it is known that the node has all locks of directories that this request needs.
    pub fn has_all_of(&self, request: &Request<'_>) -> bool {
        let is_claimed = |seen| self.unclaimed(seen).is_none();
        if request.thread == 0 {
            self.files.locks.note_unseen_program();
            return !may_write(&request.operation) || self.of_unseen().into_iter().all(is_claimed);
        }
        let survey = self.descriptors.survey(request.thread);
        survey.unlisted.is_empty()
            && survey.hidden.is_empty()
            && survey.locks.into_iter().all(is_claimed)
    }

    /// Takes the locks of directories that the caller works under.
    pub async fn claim(self: &Arc<Self>, request: &Request<'_>) -> Result<(), FileError> {
        let thread = request.thread;
        let waits = !matches!(&request.operation, Operation::SetLock(asked) if !asked.wait);
        let me = Arc::clone(self);
        for seen in self.files.listing_pool.try_run(move || me.search(thread)).await? {
            let Some(locker) = self.unclaimed(seen) else { continue };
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
                tokio::time::sleep(if waits { CLAIM_TIMEOUT } else { BRIEF_CLAIM_TIMEOUT }).await;
                libc::EINTR
            };
            // The node may still have the lock for the previous process.
            self.changed.notify_one();
            let taken = self.files.locks.lock_directory(wanted, give_up).await;
            self.changed.notify_one();
            taken.map_err(|it| if it.errno() == libc::EINTR { refusal(thread) } else { it })?;
        }
        Ok(())
    }

    /// All locks that a thread works under. Blocks.
    fn search(&self, thread: u32) -> Result<Vec<Seen>, FileError> {
        if thread == 0 {
            return Ok(self.of_unseen());
        }
        let is_directory = |file| {
            let mode = self.files.attributes.mode(Instance { file, number: 0 });
            // When in doubt, the descriptor is watched.
            mode.map_or(true, |mode| mode & libc::S_IFMT == libc::S_IFDIR)
        };
        for pid in self.descriptors.survey(thread).unlisted {
            self.descriptors.list(pid, |inode| file_of_inode(inode).is_some_and(is_directory));
        }
        let mut survey = self.descriptors.survey(thread);
        if !survey.hidden.is_empty() {
            // Whoever has opened a locked directory counts as the holder of its lock.
            let flocks = Flock::all()?;
            for (pid, inode) in survey.hidden {
                let of_directory = flocks.iter().filter(|flock| flock.inode == inode);
                survey.locks.extend(of_directory.map(|&flock| Seen {
                    flock,
                    pid,
                    descriptor: None,
                }));
            }
        }
        Ok(survey.locks)
    }

    /// Releases each lock when the kernel no longer shows it, also those that the previous daemon has taken.
    pub async fn watch(self: Arc<Self>) {
        loop {
            let lockers = self.files.locks.lockers(|holder| holder.handle == Some(HANDLE));
            self.seen.lock().retain(|locker, (_, at)| {
                lockers.contains(locker) || at.elapsed() < UNCLAIMED_TIME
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

    async fn release_ended(&self, mut lockers: BTreeSet<Locker>) -> Result<(), FileError> {
        let began = Instant::now();
        for locker in self.of_unseen().into_iter().filter_map(|seen| self.locker_of(seen.flock)) {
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
        let is_unused =
            |locker: &Locker| self.seen.lock().get(locker).is_none_or(|(_, at)| *at < began);
        self.files.locks.unlock(|locker, _| lockers.contains(locker) && is_unused(locker), 0).await
    }

    fn is_where_it_was_seen(&self, locker: Locker) -> bool {
        let seen = self.seen.lock().get(&locker).copied();
        seen.and_then(|(seen, _)| Descriptor::of(seen.pid, seen.descriptor?).ok()?.flock)
            .is_some_and(|flock| self.locker_of(flock) == Some(locker))
    }
}

fn refusal(thread: u32) -> FileError {
    let why = if thread == 0 {
        "the program may have a flock on a directory that another node has locked, and is outside this node's PID \
         namespace; give the node's container the host's, with pid: host or --pid host"
    } else {
        "the program has a flock on a directory, and a program on another node has it too; end one of them"
    };
    // After EAGAIN, some programs would wait for the file to become ready.
    FileError::refused(libc::ENOLCK, why)
}
