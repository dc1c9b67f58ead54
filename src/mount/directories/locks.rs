//! `flock` on any file, and `fcntl` locks on ordinary ones.

use std::time::{Duration, Instant};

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

fn parts(file: FileId, asked: &Lock) -> Result<(Locker, ByteRange, LockKind)> {
    let locker = Locker { file, is_flock: asked.is_flock, owner: asked.owner.0.cast_signed() };
    let kind = kind_of(asked.kind).map_err(|error| FileError::Errno(error.code()))?;
    Ok((locker, ByteRange { start: asked.start, end: asked.end }, kind))
}

impl Call<'_> {
    /// Rule 127: whether another process has locked the file through a handle that it may have closed already. Such a
    /// lock must not keep the next program out.
    fn may_await_release(&self, asking: Locker) -> bool {
        self.files.locks.has_lock(|locker, holder| {
            locker.file == asking.file
                && *locker != asking
                && holder.handle.is_some_and(is_unflushed)
        })
    }

    pub async fn get_lock(&self, file: FileId, asked: &Lock) -> Result<Answer> {
        let (locker, range, kind) = parts(file, asked)?;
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

    pub async fn lock_file(&self, instance: Instance, asked: &Lock) -> Result<Answer> {
        let (_, range, kind) = parts(instance.file, asked)?;
        if life_cycle::Call::of_lock(kind, range) == Some(life_cycle::Call::SqliteLock) {
            let caller = Caller {
                uid: self.request.uid,
                thread: self.request.thread,
                handle: asked.handle.0,
            };
            match self.files.to_database.turn_into_database(instance, caller).await {
                Ok(None) => {}
                Ok(Some(name)) => return Err(FileError::IsDatabase(name)),
                // SQLite's busy timeout waits for a quorum.
                Err(FileError::Cluster(why)) => {
                    return Err(FileError::refused(libc::EAGAIN, why.to_string()));
                }
                Err(error) => return Err(error),
            }
        }
        let answer = self.set_lock(instance.file, asked).await?;
        // Rule 35: a lock that has waited for a conversion is on a file that nobody uses any more.
        if kind != LockKind::Unlock
            && !asked.is_flock
            && let Some(name) = self.files.to_database.database_of(instance.file)?
        {
            self.unlock_owner(instance.file, asked.owner).await?;
            return Err(FileError::IsDatabase(name));
        }
        Ok(answer)
    }

    pub async fn set_lock(&self, file: FileId, asked: &Lock) -> Result<Answer> {
        let (locker, range, kind) = parts(file, asked)?;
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
        let give_up = async {
            if asked.wait {
                self.directories.interrupts.until_raised(self.request.number()).await;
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
