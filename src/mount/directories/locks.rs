//! Answers `fcntl` locks on ordinary files, and `flock` on ordinary files and databases.
//!
//! These locks hold for the whole cluster, because they are kept in a replicated table (`self.files.locks`). A [`Locker`]
//! there is one owner of locks on one file. A request that waits for a lock ends when its program gets a signal
//! ([`Interrupts`]). SQLite's first lock on an ordinary file is also the moment at which that file becomes a database.
//!
//! # Rules
//!
//! - **A conflicting request waits for a late RELEASE.** In the directory of an application that only this node may write,
//!   readers get *unflushed* handles, for which the kernel does not report `close` with FLUSH. Their record locks end only
//!   with the RELEASE that follows a moment later. A request that conflicts with such a lock waits up to 100 ms for that.
//!   Without the wait, a program closes a file, and the next one finds it locked.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::call::{Answer, Call, Result, is_unflushed};
use crate::locks::{kind_of, type_of};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api::life_cycle;
use litefs_py_files::{Caller, FileError, FileId, Holder, Instance, LockRequest, Locker};
use litefs_py_fuse::{FileHandle, Lock, LockOwner};

/// The kernel releases a `flock`, and the record locks of an unflushed handle, only after `close` has returned. A
/// non-blocking request waits this long for that.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Converts the kernel's lock request into its owner, its range and its kind.
fn decode_lock(file: FileId, asked: &Lock) -> Result<(Locker, ByteRange, LockKind)> {
    let locker = Locker { file, is_flock: asked.is_flock, owner: asked.owner.0.cast_signed() };
    let kind = kind_of(asked.kind).map_err(|error| FileError::Errno(error.code()))?;
    Ok((locker, ByteRange { start: asked.start, end: asked.end }, kind))
}

impl Call<'_> {
    /// Whether another owner has locked the file through an unflushed handle, which it may have closed already. Such a
    /// lock must not keep the next program out.
    fn may_await_release(&self, asking: Locker) -> bool {
        self.files.locks.has_lock(|locker, holder| {
            locker.file == asking.file
                && *locker != asking
                && holder.handle.is_some_and(is_unflushed)
        })
    }

    /// Answers `F_GETLK`.
    pub async fn get_lock(&self, file: FileId, asked: &Lock) -> Result<Answer> {
        let (locker, range, kind) = decode_lock(file, asked)?;
        let may_end = self.may_await_release(locker);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let mut held = self.files.locks.conflict(locker, range, kind)?;
        while held.is_some() && may_end && Instant::now() < deadline {
            tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            held = self.files.locks.conflict(locker, range, kind)?;
        }
        let (range, kind, pid) =
            held.map_or((range, LockKind::Unlock, 0), |held| (held.range, held.kind, held.pid));
        Ok(Answer::Locked { start: range.start, end: range.end, kind: type_of(kind), pid })
    }

    /// Answers a lock request on an ordinary file. If the file is or becomes a database, the result is
    /// [`FileError::IsDatabase`], and the caller routes the request to that database.
    pub async fn lock_file(&self, instance: Instance, asked: &Lock) -> Result<Answer> {
        let (_, range, kind) = decode_lock(instance.file, asked)?;
        if life_cycle::Call::of_lock(kind, range) == Some(life_cycle::Call::SqliteLock) {
            let caller = Caller {
                uid: self.request.uid,
                thread: self.request.thread,
                handle: asked.handle.0,
            };
            match self.files.to_database.turn_into_database(instance, caller).await {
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
        let answer = self.set_lock(instance.file, asked).await?;
        // The file may have become a database while this lock was waiting. A lock on the file would then exclude nobody.
        if kind != LockKind::Unlock
            && !asked.is_flock
            && let Some(name) = self.files.to_database.database_of(instance.file)?
        {
            self.unlock_owner(instance.file, asked.owner).await?;
            return Err(FileError::IsDatabase(name));
        }
        Ok(answer)
    }

    /// Takes or releases a lock in the replicated table.
    pub async fn set_lock(&self, file: FileId, asked: &Lock) -> Result<Answer> {
        let (locker, range, kind) = decode_lock(file, asked)?;
        let thread = self.request.thread;
        if kind == LockKind::Unlock {
            return self
                .files
                .locks
                .unlock_range(locker, range, thread)
                .await
                .map(|()| Answer::Done);
        }
        let awaits_release = asked.is_flock || self.may_await_release(locker);
        // This future ends the wait for the lock, and gives the error number.
        let give_up = async {
            if asked.wait {
                self.context.interrupts.until_raised(self.request.number()).await;
                return libc::EINTR;
            }
            if awaits_release {
                tokio::time::sleep(RELEASE_TIMEOUT).await;
            }
            libc::EAGAIN
        };
        let holder = Holder::new(asked.handle.0, asked.pid);
        let request = LockRequest {
            locker,
            holder,
            range,
            kind,
            waits: asked.wait,
            number: self.request.number(),
            thread,
        };
        self.files.locks.lock(request, give_up).await.map(|()| Answer::Done)
    }

    /// Releases the record locks of a process that has closed the file.
    pub async fn unlock_owner(&self, file: FileId, owner: LockOwner) -> Result<()> {
        let locker = Locker { file, is_flock: false, owner: owner.0.cast_signed() };
        self.files.locks.unlock(|other, _| *other == locker, self.request.thread).await
    }

    /// Releases the locks of a handle that the last process has closed.
    pub async fn unlock_handle(&self, handle: FileHandle) -> Result<()> {
        self.files
            .locks
            .unlock(|_, holder| holder.handle == Some(handle.0), self.request.thread)
            .await
    }
}

/// The maximum number of remembered interrupts that no request waits for. An interrupt may arrive before its request
/// has begun to wait.
const EARLY_MAX: usize = 4096;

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

/// Removes the request with this number from the waiting ones when it is dropped.
struct Registration<'a>(&'a Interrupts, u64);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.lock().waiting.remove(&self.1);
    }
}

impl Interrupts {
    /// Handles the interrupt of the request with this number.
    pub(crate) fn raise(&self, request: u64) {
        let mut state = self.0.lock();
        // The receiver wakes when its sender is dropped.
        if state.waiting.remove(&request).is_none() {
            state.early.push_front(request);
            state.early.truncate(EARLY_MAX);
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
        let _registration = Registration(self, request);
        let _ = raised.await;
    }
}
