//! Answers POSIX lock requests (`F_GETLK`, `F_SETLK`, `F_SETLKW`) on the files of a database.
//!
//! The kernel forwards SQLite's locks on the main file and on the `-shm` file to the daemon (`FUSE_POSIX_LOCKS`). These
//! handlers convert them for the *write path* (crate `commit`), which keeps the lock table and lets only one program in
//! the cluster write. A [`Part`] says which of the database's files is meant.
//!
//! Locks also end with a close: FLUSH releases those of its owner, and RELEASE those of the open file description. The
//! module `open` passes both on. flock(2) and the locks on ordinary files go to [`super::directories`].

use super::lock_caches::ASK_BYTE;
use super::shared::SharedState;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::table::KnownDatabase;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_commit::file_api::life_cycle::is_of_sqlite;
use litefs_py_commit::file_api::{Handle, LockRequest, Owner};
use litefs_py_fuse::{Errno, Lock, Reply, Request};

/// Converts the kernel's lock request on this part of a database.
fn request_for(asked: &Lock, part: Part) -> Result<LockRequest, Errno> {
    let file = match part {
        Part::Database => LockFile::Database,
        Part::Shm => LockFile::Shm,
        // SQLite locks no other file, and no program may believe that it holds such a lock.
        Part::Journal | Part::Wal | Part::Position => return Err(Errno::ENOLCK),
    };
    let (kind, range) = kind_and_range(asked)?;
    Ok(LockRequest {
        handle: Handle(asked.handle.0),
        owner: Owner(asked.owner.0),
        pid: asked.pid,
        file,
        range,
        kind,
        wait: asked.wait,
    })
}

impl SharedState {
    /// Answers `F_GETLK`. The answer has to be exact: when SQLite opens a `-shm` file, it asks whether byte 128 is free,
    /// and truncates the file if it is.
    pub(super) fn get_lock(
        &self,
        inode: Option<Inode>,
        asked: &Lock,
        from: &Request<'_>,
        reply: Reply,
    ) {
        let (known, request) = match self.lockable(inode, asked) {
            Ok(found) => found,
            Err(error) => return reply.error(error),
        };
        // The project's native library uses this byte to ask for shared memory in which it can cache its locks.
        if request.file == LockFile::Shm
            && asked.start == ASK_BYTE
            && self.passthrough()
            && let Ok(index) = self.ownership.part(&known, Part::Shm, &self.inodes)
        {
            return self.lock_caches.add(known.files.lock_cache(request), index, from, reply);
        }
        match known.files.get_lock(request) {
            Some(held) => {
                reply.locked(held.range.start, held.range.end, type_of(held.kind), held.pid);
            }
            None => reply.locked(asked.start, asked.end, libc::F_UNLCK, 0),
        }
    }

    /// Answers `F_SETLK` and `F_SETLKW` when the lock is granted or refused. That takes at most the setting `lock_wait`,
    /// or `Settings::stall_timeout` for a blocking request. A lock that ends a WAL also waits for the daemon's checkpoint.
    pub(super) fn set_lock(&self, inode: Option<Inode>, asked: &Lock, reply: Reply) {
        match self.lockable(inode, asked) {
            Ok((known, request)) => {
                if request.is_to_read() && is_of_sqlite(request.range) {
                    // The process reads the database with SQLite, so stop suspecting it of copying the file.
                    known.copies.take(request.pid);
                }
                known.files.set_lock(request, Box::new(|r| done(r, reply)));
            }
            // Nothing is held that could be released.
            Err(Errno::ENOLCK) if asked.kind == libc::F_UNLCK => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    /// Returns the database that the inode belongs to, and the lock request in the write path's form.
    fn lockable(
        &self,
        inode: Option<Inode>,
        asked: &Lock,
    ) -> Result<(std::sync::Arc<KnownDatabase>, LockRequest), Errno> {
        match inode {
            Some(Inode::Part { slot, part }) => {
                let known = self.inodes.by_slot(slot).ok_or(Errno::ESTALE)?;
                Ok((known, request_for(asked, part)?))
            }
            Some(_) => Err(Errno::ENOLCK),
            None => Err(Errno::ESTALE),
        }
    }
}

/// Sends an empty answer, or the error.
pub(super) fn done(result: Result<(), litefs_py_commit::file_api::Errno>, reply: Reply) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(Errno::from_i32(error.0)),
    }
}

pub(super) fn kind_and_range(asked: &Lock) -> Result<(LockKind, ByteRange), Errno> {
    if asked.start > asked.end {
        return Err(Errno::EINVAL);
    }
    Ok((kind_of(asked.kind)?, ByteRange { start: asked.start, end: asked.end }))
}

/// Converts the `l_type` of a `struct flock`.
pub(super) fn kind_of(kind: i32) -> Result<LockKind, Errno> {
    match kind {
        libc::F_RDLCK => Ok(LockKind::Shared),
        libc::F_WRLCK => Ok(LockKind::Exclusive),
        libc::F_UNLCK => Ok(LockKind::Unlock),
        _ => Err(Errno::EINVAL),
    }
}

/// Returns the `l_type` of a `struct flock` for this kind of lock.
pub(super) fn type_of(kind: LockKind) -> i32 {
    match kind {
        LockKind::Shared => libc::F_RDLCK,
        LockKind::Exclusive => libc::F_WRLCK,
        LockKind::Unlock => libc::F_UNLCK,
    }
}
