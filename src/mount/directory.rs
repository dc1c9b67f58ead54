//! The names of the files of databases: lookups, listings and unlinking.

use std::ffi::OsStr;
use std::sync::Arc;

use super::listings::Entry;
use super::locks::done;
use super::nodes::special;
use super::shared::Shared;
use super::{process, reach};
use crate::nodes::caching::NO_CACHING;
use crate::nodes::inodes::{GENERATION, Inode};
use crate::nodes::names::{self, BadName, Name, Part, Special};
use crate::nodes::table::KnownDatabase;
use litefs_py_base::{DatabaseName, NameError};
use litefs_py_fuse::{DirectoryListing, Errno, FileAttr, FileHandle, FileType, Reply, Request};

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

    pub(super) fn new_listing(&self) -> FileHandle {
        let handle = self.next_handle();
        self.listings.0.lock().insert(handle.0, None);
        handle
    }

    /// What only the root directory lists: the generated files, and all files of its databases, as LiteFS does.
    pub(super) fn list_root(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut add = |inode: Inode, name: String| {
            if let Some(inode) = inode.number() {
                entries.push(Entry { inode, kind: FileType::RegularFile, name: name.into() });
            }
        };
        for which in Special::ALL {
            if special::content(which, self.inodes.databases.as_ref()).is_some() {
                add(Inode::Special(which), which.name().to_owned());
            }
        }
        for files in self.inodes.databases.list().into_iter().filter(|files| files.name().is_flat())
        {
            let name = files.name();
            let slot = files.slot();
            for part in Part::ALL {
                if part.file().is_none_or(|kind| part == Part::Database || files.exists(kind)) {
                    add(Inode::Part { slot, part }, format!("{name}{}", part.suffix()));
                }
            }
        }
        entries
    }

    /// `offset` is the number of entries that were already returned. `len` is the size of the kernel's buffer in bytes.
    pub(super) fn read_directory(&self, handle: FileHandle, offset: u64, len: u32, reply: Reply) {
        let Some(listing) = self.listings.0.lock().get(&handle.0).cloned().flatten() else {
            return reply.error(Errno::EBADF);
        };
        let given = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = listing.get(given..).unwrap_or_default();
        let mut listed = DirectoryListing::new(len);
        for (entry, next) in rest.iter().zip(offset.saturating_add(1)..) {
            if !listed.add(entry.inode, next, entry.kind, &entry.name) {
                break;
            }
        }
        reply.data(listed.bytes());
    }

    pub(super) fn close_directory(&self, handle: FileHandle, reply: Reply) {
        self.listings.0.lock().remove(&handle.0);
        reply.ok();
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
