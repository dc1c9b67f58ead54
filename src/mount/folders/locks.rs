//! `flock` on any file, and `fcntl` locks on ordinary ones.

use std::time::{Duration, Instant};

use super::call::{Answer, Call, Result, errno};
use crate::commit::door::is_of_sqlite;
use crate::core::ports::{ByteRange, LockKind};
use crate::files::{FileError, FileId, Holder, Instance, Locker};
use crate::fuse::{FileHandle, Lock, LockOwner};
use crate::mount::locks::{kind_of, type_of};

/// The kernel releases a `flock` after `close` has returned. One who does not want to wait gives it this much time.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// The end of a lock "to the end of the file" (`OFFSET_MAX`).
const LAST_BYTE: u64 = i64::MAX.cast_unsigned();

fn parts(file: FileId, asked: &Lock) -> Result<(Locker, ByteRange, LockKind)> {
    let locker = Locker { file, is_flock: asked.is_flock, owner: asked.owner.0.cast_signed() };
    let kind = kind_of(asked.kind).map_err(|error| FileError::Errno(error.code()))?;
    Ok((locker, ByteRange { start: asked.start, end: asked.end }, kind))
}

impl Call<'_> {
    pub fn get_lock(&self, file: FileId, asked: &Lock) -> Result<Answer> {
        let (locker, range, kind) = parts(file, asked)?;
        let held = self.files.conflict(locker, range, kind)?;
        let (range, kind, pid) =
            held.map_or((range, LockKind::Unlock, 0), |held| (held.range, held.kind, held.pid));
        Ok(Answer::Locked { start: range.start, end: range.end, kind: type_of(kind), pid })
    }

    /// As on NFS, a lock shows its holder the newest version, and its release publishes what the holder wrote.
    pub fn lock_file(&self, instance: Instance, asked: &Lock) -> Result<Answer> {
        self.waits()?;
        let (locker, range, kind) = parts(instance.file, asked)?;
        if kind != LockKind::Unlock && is_of_sqlite(range) {
            // SQLite's busy timeout waits for a majority.
            return match self.files.turn_into_database(instance) {
                Err(FileError::Cluster(why)) => {
                    Err(FileError::refused(libc::EAGAIN, why.to_string()))
                }
                name => Err(FileError::IsDatabase(name?)),
            };
        }
        let lets_go = kind != LockKind::Exclusive && self.files.has_lock(locker);
        let published = if lets_go { self.files.sync(instance) } else { Ok(()) };
        if kind == LockKind::Unlock {
            return published.and(self.set_lock(instance.file, asked));
        }
        published?;
        self.set_lock(instance.file, asked)?;
        self.files.refresh(instance).map(|()| Answer::Done)
    }

    pub fn set_lock(&self, file: FileId, asked: &Lock) -> Result<Answer> {
        self.waits()?;
        let ((locker, range, kind), began) = (parts(file, asked)?, Instant::now());
        if kind == LockKind::Unlock && range == (ByteRange { start: 0, end: LAST_BYTE }) {
            return self.files.unlock(|other, _| *other == locker, true).map(|()| Answer::Done);
        }
        let keep_waiting = || match asked.wait {
            true if self.folders.interrupted.lock().contains(&self.request.number()) => {
                errno(libc::EINTR)
            }
            false if !asked.is_flock || began.elapsed() >= RELEASE_TIMEOUT => errno(libc::EAGAIN),
            _ => Ok(()),
        };
        self.files
            .lock(locker, Holder::new(asked.handle.0, asked.pid), range, kind, keep_waiting)
            .map(|()| Answer::Done)
    }

    /// A process has closed the file.
    pub fn unlock_owner(&self, file: FileId, owner: LockOwner) -> Result<()> {
        let locker = Locker { file, is_flock: false, owner: owner.0.cast_signed() };
        self.files.unlock(|other, _| *other == locker, self.may_wait)
    }

    /// The last process has.
    pub fn unlock_handle(&self, handle: FileHandle) -> Result<()> {
        self.files.unlock(|_, holder| holder.handle == Some(handle.0), self.may_wait)
    }
}
