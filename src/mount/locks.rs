//! Answers POSIX lock requests (`F_GETLK`, `F_SETLK`, `F_SETLKW`) on the files of a database.
//!
//! The kernel forwards SQLite's locks on the main file and on the `-shm` file to the daemon (`FUSE_POSIX_LOCKS`). These
//! handlers convert them for the *write path* (crate `commit`), which keeps the lock table and lets only one program in
//! the cluster write. A [`Part`] says which of the database's files is meant.
//!
//! Locks also end with a close: FLUSH releases those of its owner, and RELEASE those of the open file description. The
//! module `open` passes both on. flock(2) and the locks on ordinary files go to [`super::directories`].

use super::lock_caches::LOCK_CACHE_REQUEST_BYTE;
use super::shared::SharedState;
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_commit::file_api::life_cycle::is_sqlite_lock;
use litefs_py_commit::file_api::{Handle, LockRequest, Owner};
use litefs_py_fuse::{Errno, Lock, Reply, Request};

/// Converts the kernel's lock request on this part of a database.
fn request_for(lock: &Lock, part: Part) -> Result<LockRequest, Errno> {
    let file = match part {
        Part::Main => LockFile::Database,
        Part::Shm => LockFile::Shm,
        // SQLite locks no other file, and no program may believe that it holds such a lock.
        Part::Journal | Part::Wal | Part::Position => return Err(Errno::ENOLCK),
    };
    let (kind, range) = kind_and_range(lock)?;
    Ok(LockRequest {
        handle: Handle(lock.handle.0),
        owner: Owner(lock.owner.0),
        pid: lock.pid,
        file,
        range,
        kind,
        wait: lock.wait,
    })
}

impl SharedState {
    /// Answers `F_GETLK`. The answer has to be exact: when SQLite opens a `-shm` file, it asks whether anybody has
    /// locked byte 128, and truncates the file if nobody has.
    pub(super) fn get_lock(
        &self,
        inode: Option<Inode>,
        lock: &Lock,
        fuse_request: &Request<'_>,
        reply: Reply,
    ) {
        let (database, request) = match self.database_and_request(inode, lock) {
            Ok(converted) => converted,
            Err(error) => return reply.error(error),
        };
        // This project's client library, which programs may load into SQLite, sends `F_GETLK` for
        // `LOCK_CACHE_REQUEST_BYTE` as a message. It asks for a *lock cache*: a small file that the library and the
        // daemon both map, so that locks can be kept between transactions without requests. Mapping it needs FUSE
        // passthrough. `add` answers with the file's key.
        if request.file == LockFile::Shm
            && lock.start == LOCK_CACHE_REQUEST_BYTE
            && self.passthrough()
            && let Ok(shm_attributes) =
                self.ownership.part_attributes(&database, Part::Shm, &self.inodes)
        {
            let cache_file = database.storage.create_lock_cache(request);
            return self.lock_caches.add(cache_file, shm_attributes, fuse_request, reply);
        }
        match database.storage.get_lock(request) {
            Some(held) => {
                reply.locked(
                    held.range.start,
                    held.range.end,
                    lock_type_from_kind(held.kind),
                    held.pid,
                );
            }
            None => reply.locked(lock.start, lock.end, libc::F_UNLCK, 0),
        }
    }

    /// Answers `F_SETLK` and `F_SETLKW` when the write path has granted or refused the lock. That takes at most the
    /// setting `write.lock_wait`, or `Settings::stall_timeout` for a blocking request. The lock with which SQLite
    /// leaves WAL mode also waits for the daemon's checkpoint.
    pub(super) fn set_lock(&self, inode: Option<Inode>, lock: &Lock, reply: Reply) {
        match self.database_and_request(inode, lock) {
            Ok((database, request)) => {
                if request.is_to_read() && is_sqlite_lock(request.range) {
                    // `mv` to another file system copies a database and then deletes it, which is refused if the copy
                    // lacks a commit. So each reader is listed as a possible copier. This lock shows that it is SQLite,
                    // and takes it off the list.
                    database.copies.take(request.pid);
                }
                database.storage.set_lock(request, Box::new(|result| reply_with(result, reply)));
            }
            // This file cannot be locked, so an unlock has nothing to do.
            Err(Errno::ENOLCK) if lock.kind == libc::F_UNLCK => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    /// Returns the database that the inode belongs to, and the lock request in the write path's form.
    fn database_and_request(
        &self,
        inode: Option<Inode>,
        lock: &Lock,
    ) -> Result<(std::sync::Arc<KnownDatabase>, LockRequest), Errno> {
        match inode {
            Some(Inode::Part { slot, part }) => {
                let database = self.inodes.by_slot(slot).ok_or(Errno::ESTALE)?;
                Ok((database, request_for(lock, part)?))
            }
            Some(_) => Err(Errno::ENOLCK),
            None => Err(Errno::ESTALE),
        }
    }
}

/// Sends an empty answer, or the error.
pub(super) fn reply_with(result: Result<(), litefs_py_commit::file_api::Errno>, reply: Reply) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(Errno::from_i32(error.0)),
    }
}

pub(super) fn kind_and_range(lock: &Lock) -> Result<(LockKind, ByteRange), Errno> {
    if lock.start > lock.end {
        return Err(Errno::EINVAL);
    }
    Ok((lock_kind_from_type(lock.kind)?, ByteRange { start: lock.start, end: lock.end }))
}

/// Converts the `l_type` of a `struct flock`.
pub(super) fn lock_kind_from_type(kind: i32) -> Result<LockKind, Errno> {
    match kind {
        libc::F_RDLCK => Ok(LockKind::Shared),
        libc::F_WRLCK => Ok(LockKind::Exclusive),
        libc::F_UNLCK => Ok(LockKind::Unlock),
        _ => Err(Errno::EINVAL),
    }
}

/// Returns the `l_type` of a `struct flock` for this kind of lock.
pub(super) fn lock_type_from_kind(kind: LockKind) -> i32 {
    match kind {
        LockKind::Shared => libc::F_RDLCK,
        LockKind::Exclusive => libc::F_WRLCK,
        LockKind::Unlock => libc::F_UNLCK,
    }
}
