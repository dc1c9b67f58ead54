//! Answers `fcntl` locks on ordinary files, and `flock` on ordinary files and databases.
//!
//! These locks hold for the whole cluster, because they are kept in a replicated table (`self.tree.locks`). A [`Locker`]
//! there is one owner of locks on one file. A request that waits for a lock ends when its program gets a signal
//! ([`Interrupts`]). SQLite's first lock on an ordinary file is also the moment at which that file becomes a database.
//!
//! # Locks that end a moment after `close`
//!
//! The kernel reports each `close` with FLUSH, and waits for the answer. It reports the last close of a handle again
//! with RELEASE, but only after `close` has returned. Two kinds of lock end only with RELEASE:
//!
//! - a `flock`,
//! - an `fcntl` lock through an *unflushed* handle. That is a read-only handle for which the daemon has turned FLUSH off
//!   to save a request, which it does in directories that only this node may write.
//!
//! So one program could close a file, and the next one still find it locked. To prevent that, a non-blocking request
//! that may conflict with such a lock waits up to [`RELEASE_TIMEOUT`] before it fails.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::call::{Answer, Call, Result};
use super::handles::needs_no_flush;
use crate::locks::{lock_kind_from_type, lock_type_from_kind};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api::life_cycle;
use litefs_py_files::{FileError, FileId, FileInstance, Holder, LockRequest, Locker, SqliteCaller};
use litefs_py_fuse::{FileHandle, Lock, LockOwner};

/// How long a non-blocking request waits for a conflicting lock whose RELEASE may be on its way.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Converts the kernel's lock request into its owner, its range and its kind.
fn decode_lock(file: FileId, lock: &Lock) -> Result<(Locker, ByteRange, LockKind)> {
    let locker = Locker { file, is_flock: lock.is_flock, owner: lock.owner.0.cast_signed() };
    let kind = lock_kind_from_type(lock.kind).map_err(|error| FileError::Errno(error.code()))?;
    Ok((locker, ByteRange { start: lock.start, end: lock.end }, kind))
}

impl Call<'_> {
    /// Whether an owner other than `requester` has a lock on the same file through an unflushed handle. Its program may
    /// have closed the file already.
    fn has_unflushed_rival(&self, requester: Locker) -> bool {
        self.tree.locks.has_lock(|locker, holder| {
            locker.file == requester.file
                && *locker != requester
                && holder.handle.is_some_and(needs_no_flush)
        })
    }

    /// Answers `F_GETLK`.
    pub async fn get_lock(&self, file: FileId, lock: &Lock) -> Result<Answer> {
        let (locker, range, kind) = decode_lock(file, lock)?;
        let awaits_release = self.has_unflushed_rival(locker);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let mut conflict = self.tree.locks.conflict(locker, range, kind)?;
        while conflict.is_some() && awaits_release && Instant::now() < deadline {
            tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            conflict = self.tree.locks.conflict(locker, range, kind)?;
        }
        let (range, kind, pid) = match conflict {
            Some(held) => (held.range, held.kind, held.pid),
            None => (range, LockKind::Unlock, 0),
        };
        Ok(Answer::LockStatus {
            start: range.start,
            end: range.end,
            kind: lock_type_from_kind(kind),
            pid,
        })
    }

    /// Answers a lock request on an ordinary file. If the file is or becomes a database, the result is
    /// [`FileError::IsDatabase`], and the caller routes the request to that database.
    pub async fn lock_file(&self, instance: FileInstance, lock: &Lock) -> Result<Answer> {
        let (_, range, kind) = decode_lock(instance.file, lock)?;
        // SQLite is recognised by the bytes that it locks.
        let is_from_sqlite =
            life_cycle::Call::from_lock(kind, range) == Some(life_cycle::Call::SqliteLock);
        if is_from_sqlite {
            let caller = SqliteCaller {
                uid: self.request.uid,
                thread: self.request.thread,
                handle: lock.handle.0,
            };
            match self.tree.to_database.turn_into_database(instance, caller).await {
                // The file stays an ordinary one.
                Ok(None) => {}
                Ok(Some(name)) => return Err(FileError::IsDatabase(name)),
                // The cluster is unavailable. After EAGAIN, SQLite retries for its busy timeout, and so waits for a quorum.
                Err(FileError::Cluster(why)) => {
                    return Err(FileError::refused(libc::EAGAIN, why.to_string()));
                }
                Err(error) => return Err(error),
            }
        }
        let answer = self.set_lock(instance.file, lock).await?;
        // The file may have become a database while this request was waiting. A database keeps its `fcntl` locks in a
        // table of its own, so the lock on the file would exclude nobody. Give it back, and let the database handle the
        // request.
        if kind != LockKind::Unlock
            && !lock.is_flock
            && let Some(name) = self.tree.to_database.database_of(instance.file)?
        {
            self.unlock_owner(instance.file, lock.owner).await?;
            return Err(FileError::IsDatabase(name));
        }
        Ok(answer)
    }

    /// Takes or releases a lock in the replicated table.
    pub async fn set_lock(&self, file: FileId, lock: &Lock) -> Result<Answer> {
        let (locker, range, kind) = decode_lock(file, lock)?;
        let thread = self.request.thread;
        if kind == LockKind::Unlock {
            self.tree.locks.unlock_range(locker, range, thread).await?;
            return Ok(Answer::Done);
        }
        let awaits_release = lock.is_flock || self.has_unflushed_rival(locker);
        // If the lock is not free, the table waits for it until this future completes, and then fails with the errno
        // that the future yields. For most non-blocking requests, the future is complete at once.
        let give_up = async {
            if lock.wait {
                self.context.interrupts.until_raised(self.request.number()).await;
                return libc::EINTR;
            }
            if awaits_release {
                tokio::time::sleep(RELEASE_TIMEOUT).await;
            }
            libc::EAGAIN
        };
        let holder = Holder::new(lock.handle.0, lock.pid);
        let request = LockRequest {
            locker,
            holder,
            range,
            kind,
            is_blocking: lock.wait,
            // The kernel's request numbers rise, so they give the order of the waiting requests.
            number: self.request.number(),
            thread,
        };
        self.tree.locks.lock(request, give_up).await.map(|()| Answer::Done)
    }

    /// Releases the `fcntl` locks of a process that has closed the file.
    pub async fn unlock_owner(&self, file: FileId, owner: LockOwner) -> Result<()> {
        let locker = Locker { file, is_flock: false, owner: owner.0.cast_signed() };
        self.tree.locks.unlock_matching(|other, _| *other == locker, self.request.thread).await
    }

    /// Releases the locks of a handle that the last process has closed.
    pub async fn unlock_handle(&self, handle: FileHandle) -> Result<()> {
        self.tree
            .locks
            .unlock_matching(|_, holder| holder.handle == Some(handle.0), self.request.thread)
            .await
    }
}

/// The maximum number of remembered interrupts that no request waits for. An interrupt may arrive before its request
/// has begun to wait.
const EARLY_INTERRUPTS_MAX: usize = 4096;

/// Passes FUSE interrupts, which the kernel sends when a program gets a signal, to the requests that wait for a lock.
#[derive(Default)]
pub(crate) struct Interrupts(Mutex<InterruptState>);

#[derive(Default)]
struct InterruptState {
    /// The waiting requests, by their numbers.
    waiting: HashMap<u64, oneshot::Sender<()>>,
    /// The numbers of interrupted requests that were not waiting, with the newest first.
    early: VecDeque<u64>,
}

/// Removes a request from the waiting ones when it is dropped.
struct Registration<'a> {
    interrupts: &'a Interrupts,
    request: u64,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.interrupts.0.lock().waiting.remove(&self.request);
    }
}

impl Interrupts {
    /// Handles the interrupt of the request with this number.
    pub(crate) fn raise(&self, request: u64) {
        let mut state = self.0.lock();
        // Removing the sender drops it, which wakes the waiting request.
        let was_waiting = state.waiting.remove(&request).is_some();
        if !was_waiting {
            state.early.push_front(request);
            state.early.truncate(EARLY_INTERRUPTS_MAX);
        }
    }

    /// Returns when the request with this number is interrupted, or at once if it already was.
    pub(super) async fn until_raised(&self, request: u64) {
        let (sender, raised) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.early.contains(&request) {
                return;
            }
            state.waiting.insert(request, sender);
        }
        let _registration = Registration { interrupts: self, request };
        let _ = raised.await;
    }
}
