//! The names of the files of databases: lookups and unlinking.

use std::ffi::OsStr;
use std::sync::Arc;

use super::locks::done;
use super::shared::Shared;
use super::{process, reach};
use crate::nodes::caching::NO_CACHING;
use crate::nodes::inodes::GENERATION;
use crate::nodes::names::{self, BadName, Name, Part};
use crate::nodes::table::KnownDatabase;
use litefs_py_base::{DatabaseName, NameError};
use litefs_py_fuse::{Errno, FileAttr, Reply, Request};

/// The errno for an invalid name.
pub(super) fn refusal(why: &BadName) -> Errno {
    match why {
        BadName::Name(NameError::TooLong(_)) => Errno::ENAMETOOLONG,
        BadName::Encoding => Errno::EINVAL,
        BadName::SuperJournal | BadName::Name(_) => Errno::EPERM,
    }
}

impl Shared {
    /// `thread` is the calling thread.
    pub(super) fn lookup(&self, thread: u32, name: &OsStr, reply: Reply) {
        let found = match names::parse(name) {
            Ok(Name::Special(which)) => self
                .ownership
                .special(which, &self.inodes)
                .map(|attributes| (attributes, NO_CACHING, None)),
            // Another node may have deleted the name: it is looked up each time.
            Ok(Name::File(base, part)) => self
                .find_part(thread, &base, part)
                .map(|(attributes, known)| (attributes, NO_CACHING, Some(known))),
            Err(why @ BadName::Name(NameError::TooLong(_))) => {
                self.refusals.log("a name that is too long", &name, &why);
                Err(refusal(&why))
            }
            Err(_) => Err(Errno::ENOENT),
        };
        match found {
            Ok((attributes, ttl, known)) => {
                if let Some(known) = known {
                    known.add_reference();
                }
                reply.entry(&ttl, &attributes, GENERATION);
            }
            Err(error) => reply.error(error),
        }
    }

    fn find_part(
        &self,
        thread: u32,
        database: &DatabaseName,
        part: Part,
    ) -> Result<(FileAttr, Arc<KnownDatabase>), Errno> {
        let known = self.inodes.find(database);
        if let Some(known) = known.as_ref().filter(|_| part != Part::Database) {
            reach::note_lookup(known, thread);
        }
        let Some(known) = known.filter(|known| self.is_there(known, part)) else {
            // The database that was just found may be an ordinary file by now.
            return Err(if part == Part::Database { Errno::ESTALE } else { Errno::ENOENT });
        };
        let mut attributes = self.ownership.part(&known, part, &self.inodes)?;
        if part == Part::Wal {
            attributes.node = known.wal_number().ok_or(Errno::EOVERFLOW)?;
            attributes.ino = attributes.node;
        }
        Ok((attributes, known))
    }

    /// Without passthrough, the shm exists as soon as its database does. [`shm`](crate::nodes::shm) explains
    /// why.
    fn is_there(&self, known: &KnownDatabase, part: Part) -> bool {
        match part.file() {
            Some(kind) => {
                part == Part::Database
                    || (part == Part::Shm && !self.passthrough())
                    || known.files.exists(kind)
            }
            None => true,
        }
    }

    /// Removes a file beside a database. Unlinking a journal is a commit point, so the write path answers the request.
    pub(super) fn unlink(&self, request: &Request<'_>, name: &OsStr, reply: Reply) {
        let thread = request.thread;
        // The kernel had found the name. If it is gone when the request is sent again, the previous daemon removed it
        // and was killed before it answered. SQLite would take ENOENT for a failed COMMIT (`unixDelete` in os_unix.c).
        let missing = |reply: Reply| {
            if request.is_resent() { reply.ok() } else { reply.error(Errno::ENOENT) }
        };
        let found = match names::parse(name) {
            Ok(Name::File(base, part)) => part.file().map(|kind| (base, kind)),
            _ => None,
        };
        let Some((base, kind)) = found else {
            self.refusals.log("unlink", &name, &"the mount generates this file");
            return reply.error(Errno::EPERM);
        };
        let Some(known) = self.inodes.find(&base).filter(|known| known.files.exists(kind)) else {
            return missing(reply);
        };
        let removal = self.inodes.removals.begin();
        let answer = |result| {
            done(result, reply);
            drop(removal);
        };
        known.files.unlink_file(kind, process::of_thread(thread), Box::new(answer));
    }
}
