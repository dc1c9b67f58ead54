//! Answers lookups, `stat` and unlinking for the files of a database, and refuses connections that would bypass the mount.
//!
//! [`SharedState::answer`] calls these handlers. Each `name` is a path from the root of the mount. A [`Part`] is one of
//! a database's files: the main file, `-journal`, `-wal`, `-shm`, or the generated `-pos`. The *write path* (crate
//! `commit`) stores and replicates the databases.
//!
//! # A database file that is bound into a container alone
//!
//! A SQLite connection that sees the main file but not its directory would create a WAL inside its container, and its
//! commits would reach no node. After SQLite has locked the file, it looks for a journal and a WAL, and then asks for the
//! file's size. So a process that has locked a database in WAL mode counts as *unproven* until the mount has seen it look
//! up a file beside the database, and its `fstat` is refused meanwhile. Refusing its reads would not be enough: the
//! kernel may answer those from the page cache, whereas it never caches the attributes of a database.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use super::locks::done;
use super::process;
use super::shared::SharedState;
use crate::nodes::caching::NO_CACHING;
use crate::nodes::inodes::{GENERATION, Inode};
use crate::nodes::names::{self, BadName, Name, Part};
use crate::nodes::table::KnownDatabase;
use litefs_py_base::procfs::{Stat, process_and_parent};
use litefs_py_base::{DatabaseName, NameError};
use litefs_py_fuse::{Errno, FileAttr, Reply, Request};

/// Returns the errno for an invalid name.
pub(super) fn refusal(why: &BadName) -> Errno {
    match why {
        BadName::Name(NameError::TooLong(_)) => Errno::ENAMETOOLONG,
        BadName::Encoding => Errno::EINVAL,
        BadName::SuperJournal | BadName::Name(_) => Errno::EPERM,
    }
}

impl SharedState {
    /// Answers LOOKUP. `thread` is the calling thread.
    pub(super) fn lookup(&self, thread: u32, name: &OsStr, reply: Reply) {
        let found = match names::parse(name) {
            Ok(Name::Special(which)) => self
                .ownership
                .special(which, &self.inodes)
                .map(|attributes| (attributes, NO_CACHING, None)),
            // The name is not cached, because another node may delete the database.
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

    /// Returns the attributes of one file of a database, and the database.
    fn find_part(
        &self,
        thread: u32,
        database: &DatabaseName,
        part: Part,
    ) -> Result<(FileAttr, Arc<KnownDatabase>), Errno> {
        let known = self.inodes.find(database);
        if part != Part::Database
            && let Some(known) = &known
        {
            note_lookup(known, thread);
        }
        let Some(known) = known.filter(|known| self.is_visible(known, part)) else {
            // The caller has just found the database, which may have become an ordinary file since. After ESTALE the kernel
            // looks the name up again.
            return Err(if part == Part::Database { Errno::ESTALE } else { Errno::ENOENT });
        };
        let mut attributes = self.ownership.part(&known, part, &self.inodes)?;
        if part == Part::Wal {
            attributes.node = known.wal_number().ok_or(Errno::EOVERFLOW)?;
            attributes.ino = attributes.node;
        }
        Ok((attributes, known))
    }

    /// Whether a lookup finds this file. Without passthrough, the `-shm` file is found as soon as its database exists,
    /// so that the kernel sends OPEN instead of CREATE. [`shm`](crate::nodes::shm) explains why.
    fn is_visible(&self, known: &KnownDatabase, part: Part) -> bool {
        match part.file() {
            Some(kind) => {
                part == Part::Database
                    || (part == Part::Shm && !self.passthrough())
                    || known.files.exists(kind)
            }
            None => true,
        }
    }

    /// Removes a file beside a database. Unlinking a journal commits a transaction, so the write path answers the
    /// request once the cluster has decided on that.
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

/// How long a thread waits for the lookup that another thread of its process is about to make.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the process of this thread if it is unproven for this database. All processes that `/proc` does not show
/// count as one.
fn unproven_process(known: &KnownDatabase, thread: u32) -> Option<u32> {
    let process_of = |thread| process_and_parent(thread).map(|(process, _)| process);
    let mut unproven = known.files.unproven_processes().into_iter();
    unproven.find(|process| *process == thread || process_of(*process) == process_of(thread))
}

/// Records that a thread has looked up a file beside the database, which proves that its process sees the directory.
/// The file need not exist.
pub(super) fn note_lookup(known: &KnownDatabase, thread: u32) {
    if let Some(process) = unproven_process(known, thread) {
        known.files.prove_reach(process);
    }
}

impl SharedState {
    /// Answers `stat` and `fstat`. An unproven process gets EIO for the main file: at once if it has one thread, and
    /// otherwise if no other thread makes the lookup within [`LOOKUP_TIMEOUT`].
    ///
    /// All requests from outside the daemon's PID namespace have the thread id 0 and cannot be told apart, so a
    /// connection there is only refused when it reads.
    pub(super) fn get_attributes(
        self: &Arc<Self>,
        thread: u32,
        inode: Option<Inode>,
        reply: Reply,
    ) {
        let known = match inode {
            Some(Inode::Part { slot, part: Part::Database }) if thread != 0 => {
                self.inodes.by_slot(slot)
            }
            _ => None,
        };
        let unproven = known.and_then(|known| Some((unproven_process(&known, thread)?, known)));
        let Some((process, known)) = unproven else { return self.answer_attributes(inode, reply) };
        let is_single_threaded = Stat::of(process).is_some_and(|stat| stat.num_threads == 1);
        let shared = Arc::clone(self);
        known.files.await_proof(
            process,
            if is_single_threaded { Duration::ZERO } else { LOOKUP_TIMEOUT },
            Box::new(move |proven| match proven {
                Ok(()) => shared.answer_attributes(inode, reply),
                Err(error) => reply.error(Errno::from_i32(error.0)),
            }),
        );
    }
}
