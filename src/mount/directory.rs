//! The directory of a flat mount: lookups, listings, unlinking, and the operations that it refuses.

use std::ffi::OsStr;
use std::sync::Arc;

use super::listings::Entry;
use super::locks::done;
use super::nodes::special;
use super::shared::Shared;
use super::{process, reach};
use crate::nodes::caching::NO_CACHING;
use crate::nodes::inodes::{GENERATION, Inode};
use crate::nodes::names::{BadName, Name, Part, Special};
use crate::nodes::table::KnownDatabase;
use litefs_py_base::{DatabaseName, NameError, Position};
use litefs_py_fuse::{
    DirectoryListing, Errno, FileAttr, FileHandle, FileType, FopenFlags, INodeNo, Opened, Reply,
    Request,
};

/// The errno for an invalid name.
pub(super) fn refusal(why: &BadName) -> Errno {
    match why {
        BadName::Name(NameError::TooLong(_)) => Errno::ENAMETOOLONG,
        BadName::Encoding => Errno::EINVAL,
        BadName::SuperJournal | BadName::Name(_) => Errno::EPERM,
    }
}

const COPIED: &str = "a copy of the main file alone may be incomplete, and removing it would delete the database on all \
                      nodes; use SQLite's .backup, .restore or VACUUM INTO, and rm to delete it";

impl Shared {
    /// `thread` is the calling thread.
    pub(super) fn lookup(&self, thread: u32, name: &OsStr, reply: Reply) {
        let found = match self.parse(name) {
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
            // With `mount.files`, the database that was just found may be an ordinary file by now.
            let may_be_file = part == Part::Database && self.inodes.files.is_some();
            return Err(if may_be_file { Errno::ESTALE } else { Errno::ENOENT });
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

    pub(super) fn open_directory(&self, reply: Reply) {
        reply.opened(&Opened::new(self.new_listing(), FopenFlags::empty()));
    }

    pub(super) fn new_listing(&self) -> FileHandle {
        let handle = self.next_handle();
        self.listings.0.lock().insert(handle.0, None);
        handle
    }

    pub(super) fn list(&self) -> Vec<Entry> {
        let directory = |name: &str| Entry {
            inode: INodeNo::ROOT,
            kind: FileType::Directory,
            name: name.into(),
        };
        let mut entries = vec![directory("."), directory("..")];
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
        let listings = || self.listings.0.lock();
        let known = listings().get(&handle.0).cloned();
        let listing = match known {
            None => return reply.error(Errno::EBADF),
            Some(Some(listing)) => listing,
            Some(None) => {
                let listing = Arc::new(self.list());
                listings().insert(handle.0, Some(Arc::clone(&listing)));
                listing
            }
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

    /// Unlinking a journal is a commit point, so the write path answers the request.
    pub(super) fn unlink(&self, request: &Request<'_>, name: &OsStr, reply: Reply) {
        let thread = request.thread;
        // The kernel had found the name. If it is gone when the request is sent again, the previous daemon removed it
        // and was killed before it answered. SQLite would take ENOENT for a failed COMMIT (`unixDelete` in os_unix.c).
        let missing = |reply: Reply| {
            if request.is_resent() { reply.ok() } else { reply.error(Errno::ENOENT) }
        };
        let Ok(Name::File(base, part)) = self.parse(name) else {
            return self.refuse("unlink", &name, "the mount generates this file", reply);
        };
        let Some(known) = self.inodes.find(&base) else { return missing(reply) };
        match (part, part.file()) {
            (Part::Database, _)
                if known.copies.take(process::of_thread(thread)).is_some()
                    && known.files.position() != Position::EMPTY =>
            {
                self.refuse("unlink after a copy", &name, COPIED, reply);
            }
            (Part::Database, _) => {
                let removal = self.inodes.removals.begin();
                let answer = |result| {
                    done(result, reply);
                    drop(removal);
                };
                self.inodes.databases.unlink(&base, thread, Box::new(answer));
            }
            (Part::Journal | Part::Wal | Part::Shm, Some(kind)) if known.files.exists(kind) => {
                let process = process::of_thread(thread);
                let removal = self.inodes.removals.begin();
                let answer = |result| {
                    done(result, reply);
                    drop(removal);
                };
                known.files.unlink_file(kind, process, Box::new(answer));
            }
            (Part::Journal | Part::Wal | Part::Shm, _) => missing(reply),
            (Part::Position, _) => {
                self.refuse("unlink", &name, "the mount generates this file", reply);
            }
        }
    }

    /// Logs the reason for the refusal, and answers EPERM.
    pub(super) fn refuse(
        &self,
        what: &'static str,
        on: &dyn std::fmt::Debug,
        why: &str,
        reply: Reply,
    ) {
        self.refusals.log(what, on, &why);
        reply.error(Errno::EPERM);
    }
}
