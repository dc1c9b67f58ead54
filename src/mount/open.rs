//! Answers OPEN, CREATE, FLUSH and RELEASE for the files of a database, and for the generated text files.
//!
//! [`SharedState`] is the state of the FUSE file system, and [`SharedState::answer`] calls these handlers. They assign
//! file handles and report them to the *write path* (crate `commit`), which stores and replicates the databases.
//!
//! An [`Inode`] here is the root directory, a `Special` file (the generated `.primary` and `.lag`), or a [`Part`] of a
//! database: its main file, `-journal`, `-wal`, `-shm`, or the generated `-pos`. A part that is not generated also has
//! a [`FileKind`], the write path's name for it. The inode names its database by a number, the `slot`, and a later
//! database of the same name gets another one. `self.inodes` maps a slot to the [`KnownDatabase`], whose `storage` is
//! the write path's interface to that database.
//!
//! CREATE gets here only for the files beside a database. A main file begins as an ordinary file, which the module
//! `directories` creates. The `-shm` file needs special care, and is opened in [`super::open_shm`].

use std::ffi::OsStr;
use std::sync::Arc;

use super::nodes::special;
use super::shared::SharedState;
use super::{lookup, process};
use crate::nodes::caching::{UNCACHED_NO_FLUSH, ZERO_TTL, open_flags};
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::{GENERATION, Inode};
use crate::nodes::names::{self, Name, Part};
use litefs_py_commit::file_api::{Access, FileKind, Handle, Owner};
use litefs_py_fuse::{Errno, FileHandle, FopenFlags, LockOwner, OpenFlags, Opened, Reply, Request};

/// Whether these flags may come from SQLite, which opens all files with `O_NOFOLLOW` and without `O_NONBLOCK`
/// (`unixOpen`, `os_unix.c`). It is only a hint, because rsync and other programs that copy files do the same.
pub(super) fn is_like_sqlite(flags: OpenFlags) -> bool {
    flags.has(libc::O_NOFOLLOW) && !flags.has(libc::O_NONBLOCK)
}

/// A file that was just created for an application.
struct Created {
    database: Arc<KnownDatabase>,
    part: Part,
    kind: FileKind,
}

impl SharedState {
    /// Answers OPEN. `thread` is the calling thread.
    pub(super) fn open(
        self: &Arc<Self>,
        thread: u32,
        inode: Option<Inode>,
        flags: OpenFlags,
        reply: Reply,
    ) {
        let write = flags.writes();
        if let Some(Inode::Part { slot, part: Part::Shm }) = inode {
            return self.open_shm(thread, slot, write, reply);
        }
        let Some((database, FileKind::Database)) = self.database_file(inode) else {
            return self.answer_open(thread, inode, write, reply);
        };
        // Any program that opens the main file may be about to copy it. So the file first has to show the commits that
        // are only in the WAL, as a closed database on a local disk would.
        let shared = Arc::clone(self);
        database.storage.complete_main_file(Box::new(move |completed| match completed {
            Ok(()) => shared.answer_open(thread, inode, write, reply),
            Err(error) => reply.error(Errno::from_i32(error.0)),
        }));
    }

    /// Answers the OPEN of any file but a `-shm`.
    fn answer_open(&self, thread: u32, inode: Option<Inode>, write: bool, reply: Reply) {
        match self.open_except_shm(thread, inode, write) {
            Ok((handle, flags)) => reply.opened(&Opened::new(handle, flags)),
            Err(error) => reply.error(error),
        }
    }

    /// Opens any file but a `-shm`, and returns its handle and the caching flags for the kernel.
    fn open_except_shm(
        &self,
        thread: u32,
        inode: Option<Inode>,
        write: bool,
    ) -> Result<(FileHandle, FopenFlags), Errno> {
        match inode.ok_or(Errno::ESTALE)? {
            Inode::Directory => Err(Errno::EISDIR),
            Inode::Special(which) => {
                // `.primary` does not exist on the leader.
                special::content(which, self.inodes.databases.as_ref()).ok_or(Errno::ENOENT)?;
                self.open_generated(write)
            }
            Inode::Part { slot, part } => {
                let database = self.current_database(slot)?;
                let Some(kind) = part.stored_kind() else { return self.open_generated(write) };
                // A journal may have been removed since the lookup. After ESTALE the kernel looks it up again, and may
                // create it.
                if !database.storage.exists(kind) {
                    return Err(Errno::ESTALE);
                }
                let handle = self.open_file(&database, kind, write)?;
                // A reader may be `mv`, which copies the database and then removes it. Record the state that it sees, so
                // that the removal can be refused if the copy lacks a commit.
                if !write {
                    let process = process::of_thread(thread);
                    database.copies.note_open(process, (kind, handle), &*database.storage);
                }
                Ok((handle, open_flags(part)))
            }
        }
    }

    fn open_generated(&self, write: bool) -> Result<(FileHandle, FopenFlags), Errno> {
        if write { Err(Errno::EACCES) } else { Ok((self.next_handle(), UNCACHED_NO_FLUSH)) }
    }

    /// Returns the database in this slot, or ESTALE if it was deleted or replaced. After ESTALE the kernel resolves the
    /// path again, and so finds whatever has the name now.
    pub(super) fn current_database(&self, slot: u64) -> Result<Arc<KnownDatabase>, Errno> {
        let database = self.inodes.by_slot(slot).ok_or(Errno::ESTALE)?;
        if self.inodes.is_current(&database) { Ok(database) } else { Err(Errno::ESTALE) }
    }

    /// Assigns a handle, and registers it with the write path.
    pub(super) fn open_file(
        &self,
        database: &KnownDatabase,
        kind: FileKind,
        write: bool,
    ) -> Result<FileHandle, Errno> {
        let handle = self.next_handle();
        database
            .storage
            .open(kind, Handle(handle.0), Access::writing_if(write))
            .map_err(|e| Errno::from_i32(e.0))?;
        Ok(handle)
    }

    /// Handles `open(O_CREAT)` of a file beside a database, which the kernel's lookup did not find.
    pub(super) fn create(
        &self,
        request: &Request<'_>,
        name: &OsStr,
        flags: OpenFlags,
        reply: Reply,
    ) {
        let write = flags.writes();
        let Created { database, part, kind } = match self.create_file(request, name, flags) {
            Ok(created) => created,
            Err(error) => return reply.error(error),
        };
        let attributes = match self.ownership.part_attributes(&database, part, &self.inodes) {
            Ok(attributes) => attributes,
            Err(error) => return reply.error(error),
        };
        let ttl = ZERO_TTL;
        // A `-shm` gets this far only with FUSE passthrough, in which the kernel reads and writes a backing file
        // itself. In both branches, a successful answer gives the kernel a reference to the inode, as a lookup does.
        // `add_reference` counts that.
        if part == Part::Shm {
            match self.open_backed_shm(&database, write, |file| reply.open_backing(file)) {
                Ok((handle, backing)) => {
                    database.add_reference();
                    let flags = FopenFlags::empty();
                    let opened = Opened { handle, flags, backing: Some(&backing) };
                    reply.created(&ttl, &attributes, GENERATION, &opened);
                }
                Err(error) => reply.error(error),
            }
            return;
        }
        match self.open_file(&database, kind, write) {
            Ok(handle) => {
                database.add_reference();
                let opened = Opened::new(handle, open_flags(part));
                reply.created(&ttl, &attributes, GENERATION, &opened);
            }
            Err(error) => reply.error(error),
        }
    }

    /// Checks that the caller may create this file beside a database, and creates it in the write path.
    fn create_file(
        &self,
        request: &Request<'_>,
        name: &OsStr,
        flags: OpenFlags,
    ) -> Result<Created, Errno> {
        let (database_name, part) = match names::parse(name) {
            Ok(Name::File(database_name, part)) => (database_name, part),
            Ok(Name::Special(_)) => return Err(Errno::EACCES),
            Err(why) => {
                self.refusals.log("create", &name, &why);
                return Err(lookup::errno_for_bad_name(&why));
            }
        };
        let Some(kind) = part.stored_kind() else { return Err(Errno::EACCES) };
        let Some(database) = self.inodes.find(&database_name) else {
            let why = "it belongs to a database that does not exist; create the database first";
            self.refusals.log("create beside no database", &name, &why);
            return Err(Errno::ENOENT);
        };
        // Behind the `-shm` name is the daemon's own wal-index, which the daemon keeps even while programs see no such
        // file. A program other than SQLite, such as `cp`, would overwrite it.
        if part == Part::Shm && !database.storage.exists(kind) && !is_like_sqlite(flags) {
            let why = "only SQLite writes the files beside a database that is open; close the database first";
            self.refusals.log("create", &name, &why);
            return Err(Errno::EPERM);
        }
        if part == Part::Shm && !self.passthrough() {
            // Without passthrough, the daemon has to open the `-shm` through its own mount first, so that it shares the
            // file's pages with the applications. That open needs the directory's lock, which the kernel holds during a
            // CREATE. So the answer is ESTALE, after which the kernel retries, finds the name, and sends OPEN.
            return Err(Errno::ESTALE);
        }
        // `O_EXCL` is ignored for a request that the kernel resends after a restart, because the previous daemon may
        // have created the file before it was killed. Nobody else can have: a journal exists only on this node, and the
        // kernel has kept the directory locked since it found the name free.
        if flags.is_exclusive() && database.storage.exists(kind) && !request.is_resent() {
            return Err(Errno::EEXIST);
        }
        let pid = process::of_thread(request.thread);
        database.storage.create_file(kind, pid).map_err(|e| Errno::from_i32(e.0))?;
        Ok(Created { database, part, kind })
    }

    /// Handles each close of a file, which releases the owner's locks on it. The daemon's own handle of a `-shm` is
    /// unknown to the write path, so it is skipped here and in [`Self::release`].
    pub(super) fn flush(
        &self,
        inode: Option<Inode>,
        handle: FileHandle,
        owner: LockOwner,
        reply: Reply,
    ) {
        if let Some((database, kind)) = self.database_file(inode)
            && !database.shm.is_daemon_handle(handle)
        {
            database.copies.note_close(handle);
            database.storage.flush(kind, Handle(handle.0), Owner(owner.0));
        }
        reply.ok();
    }

    /// Handles the last close of an open file.
    pub(super) fn release(
        &self,
        inode: Option<Inode>,
        handle: FileHandle,
        owner: Option<LockOwner>,
        reply: Reply,
    ) {
        match self.database_file(inode) {
            Some((database, _)) if database.shm.is_daemon_handle(handle) => {}
            Some((database, kind)) => {
                let owner = owner.map(|owner| Owner(owner.0));
                let was_open = database.storage.release(kind, Handle(handle.0), owner);
                if was_open && kind == FileKind::Shm {
                    database.shm.release_backing(database.storage.as_ref());
                }
            }
            // For a generated file, drop the text that the handle was reading.
            None => self.texts.close(handle),
        }
        reply.ok();
    }
}
