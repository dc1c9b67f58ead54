//! Answers lookups and unlinks for the files of a database.
//!
//! [`SharedState::answer`] calls these handlers. Each `name` is a path from the root of the mount. A [`Part`] is one of
//! a database's files: the main file, `-journal`, `-wal`, `-shm`, or the generated `-pos`. The *write path* (crate
//! `commit`) stores and replicates the databases, and `database.storage` is its interface to one of them.

use std::ffi::OsStr;
use std::sync::Arc;

use super::bind_mounts::note_lookup;
use super::locks::reply_with;
use super::process;
use super::shared::SharedState;
use crate::nodes::caching::ZERO_TTL;
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::GENERATION;
use crate::nodes::names::{self, BadName, Name, Part};
use litefs_py_base::{DatabaseName, NameError};
use litefs_py_fuse::{Errno, FileAttr, Reply, Request};

/// Returns the errno for an invalid name.
pub(super) fn errno_for_bad_name(why: &BadName) -> Errno {
    match why {
        BadName::Name(NameError::TooLong(_)) => Errno::ENAMETOOLONG,
        BadName::Encoding => Errno::EINVAL,
        BadName::SuperJournal | BadName::Name(_) => Errno::EPERM,
    }
}

impl SharedState {
    /// Answers LOOKUP. `thread` is the calling thread. The kernel may not cache the name, because another node may
    /// delete the database at any time.
    pub(super) fn lookup(&self, thread: u32, name: &OsStr, reply: Reply) {
        let attributes = match names::parse(name) {
            // The generated files `.primary` and `.lag`.
            Ok(Name::Special(which)) => self.ownership.special_attributes(which, &self.inodes),
            Ok(Name::File(database_name, part)) => {
                match self.find_part(thread, &database_name, part) {
                    Ok((attributes, database)) => {
                        // The kernel holds the inode from now until its FORGET.
                        database.add_reference();
                        Ok(attributes)
                    }
                    Err(error) => Err(error),
                }
            }
            Err(why @ BadName::Name(NameError::TooLong(_))) => {
                self.refusals.log("a name that is too long", &name, &why);
                Err(errno_for_bad_name(&why))
            }
            Err(_) => Err(Errno::ENOENT),
        };
        match attributes {
            Ok(attributes) => reply.entry(&ZERO_TTL, &attributes, GENERATION),
            Err(error) => reply.error(error),
        }
    }

    /// Returns the attributes of one file of a database, and the database.
    fn find_part(
        &self,
        thread: u32,
        database_name: &DatabaseName,
        part: Part,
    ) -> Result<(FileAttr, Arc<KnownDatabase>), Errno> {
        let database = self.inodes.find(database_name);
        if part != Part::Main
            && let Some(database) = &database
        {
            // This proves that the caller sees the database's directory, and not only a bind mount of its main file.
            note_lookup(database, thread);
        }
        let Some(database) = database.filter(|database| self.is_visible(database, part)) else {
            // The main file is looked up here only after `routing` has found the database, so it must have gone since,
            // perhaps by becoming an ordinary file. After ESTALE the kernel looks the name up again.
            return Err(if part == Part::Main { Errno::ESTALE } else { Errno::ENOENT });
        };
        let mut attributes = self.ownership.part_attributes(&database, part, &self.inodes)?;
        if part == Part::Wal {
            // The kernel locks an inode until its write is answered, which for a commit can take long. So the WAL has two
            // inode numbers, and the caller gets the one that is not being written. It serves both the kernel (`node`)
            // and `st_ino` (`ino`). There is none only if computing it overflows.
            attributes.node = database.idle_wal_inode().ok_or(Errno::EOVERFLOW)?;
            attributes.ino = attributes.node;
        }
        Ok((attributes, database))
    }

    /// Whether a lookup finds this file.
    ///
    /// Without FUSE passthrough, the `-shm` file is found even before it exists, so that the kernel sends OPEN instead
    /// of CREATE. To share the file's pages, the daemon has to open it through its own mount before it answers. That
    /// would deadlock during a CREATE, for which the kernel keeps the directory locked.
    fn is_visible(&self, database: &KnownDatabase, part: Part) -> bool {
        match part.stored_kind() {
            Some(kind) => {
                part == Part::Main
                    || (part == Part::Shm && !self.passthrough())
                    || database.storage.exists(kind)
            }
            // The `-pos` file is generated.
            None => true,
        }
    }

    /// Removes a file beside a database. Unlinking a journal commits a transaction, so the write path answers the
    /// request only once the cluster has committed or refused that.
    pub(super) fn unlink(&self, request: &Request<'_>, name: &OsStr, reply: Reply) {
        let thread = request.thread;
        let stored_file = match names::parse(name) {
            Ok(Name::File(database_name, part)) => {
                part.stored_kind().map(|kind| (database_name, kind))
            }
            _ => None,
        };
        let Some((database_name, kind)) = stored_file else {
            self.refusals.log("unlink", &name, &"the mount generates this file");
            return reply.error(Errno::EPERM);
        };
        let Some(database) =
            self.inodes.find(&database_name).filter(|database| database.storage.exists(kind))
        else {
            // The kernel had found the name. If it is gone when the request is resent after a restart, the previous
            // daemon removed it and was killed before it answered. SQLite would take ENOENT for a failed COMMIT
            // (`unixDelete` in os_unix.c).
            return if request.is_resent() { reply.ok() } else { reply.error(Errno::ENOENT) };
        };
        // The kernel keeps the directory locked until the answer. So the request is counted until then, and the daemon
        // meanwhile sends the kernel no notification that would block on that lock.
        let name_change = self.inodes.name_changes.begin();
        let answer = |result| {
            reply_with(result, reply);
            drop(name_change);
        };
        database.storage.unlink_file(kind, process::of_thread(thread), Box::new(answer));
    }
}
