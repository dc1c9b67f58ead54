//! Answers OPEN, CREATE, FLUSH and RELEASE for the files of a database, and for the generated text files.
//!
//! [`SharedState::answer`] calls these handlers. They assign file handles and report them to the *write path* (crate
//! `commit`), which stores and replicates the databases. A [`Part`] is one of a database's files: the main file,
//! `-journal`, `-wal`, `-shm`, or the generated `-pos`. A `slot` identifies one *incarnation* of a database, from its
//! creation to its deletion. An [`Inode::Special`] is one of the generated files `.primary` and `.lag`.
//!
//! The `-shm` file needs special care, because the daemon and the applications have to map the same memory. With FUSE
//! passthrough, the kernel is given a backing file. Without it, the daemon opens the file on its own mount before it
//! answers the first application ([`crate::nodes::shm`]).

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::sync::Arc;

use super::nodes::special;
use super::shared::SharedState;
use super::{lookup, process};
use crate::nodes::caching::{GENERATED_FILE, NO_CACHING, OWN_SHM, open_flags};
use crate::nodes::inodes::{GENERATION, Inode};
use crate::nodes::names::{self, Name, Part};
use crate::nodes::shm;
use crate::nodes::table::KnownDatabase;
use litefs_py_commit::file_api::{Access, FileKind, Handle, Owner};
use litefs_py_fuse::{
    BackingId, Errno, FileHandle, FopenFlags, LockOwner, OpenFlags, Opened, Reply, Request,
};

/// Whether these flags may come from SQLite, which opens all files with `O_NOFOLLOW` (`unixOpen`, `os_unix.c`). So do
/// rsync and other programs that copy files.
pub(super) fn is_like_sqlite(flags: OpenFlags) -> bool {
    flags.has(libc::O_NOFOLLOW) && !flags.has(libc::O_NONBLOCK)
}

/// A file that was just created for an application.
struct Created {
    known: Arc<KnownDatabase>,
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
        let Some((known, FileKind::Database)) = self.file(inode) else {
            return self.answer_open(thread, inode, write, reply);
        };
        // Any program that opens the main file may be about to copy it. So the file first has to show the commits that
        // are only in the WAL, as a closed database on a local disk would.
        let shared = Arc::clone(self);
        known.files.complete_main_file(Box::new(move |completed| match completed {
            Ok(()) => shared.answer_open(thread, inode, write, reply),
            Err(error) => reply.error(Errno::from_i32(error.0)),
        }));
    }

    fn answer_open(&self, thread: u32, inode: Option<Inode>, write: bool, reply: Reply) {
        match self.open_other(thread, inode, write) {
            Ok((handle, flags)) => reply.opened(&Opened::new(handle, flags)),
            Err(error) => reply.error(error),
        }
    }

    /// Opens any file but a `-shm`, and returns its handle and the caching flags for the kernel.
    fn open_other(
        &self,
        thread: u32,
        inode: Option<Inode>,
        write: bool,
    ) -> Result<(FileHandle, FopenFlags), Errno> {
        match inode.ok_or(Errno::ESTALE)? {
            Inode::Directory => Err(Errno::EISDIR),
            Inode::Special(which) => {
                special::content(which, self.inodes.databases.as_ref()).ok_or(Errno::ENOENT)?;
                self.open_generated(write)
            }
            Inode::Part { slot, part } => {
                let known = self.current(slot)?;
                let Some(kind) = part.file() else { return self.open_generated(write) };
                if !known.files.exists(kind) {
                    return Err(Errno::ESTALE);
                }
                let handle = self.open_file(&known, kind, write)?;
                // A reader may be copying the database in order to move it, which is checked when it removes the original.
                if !write {
                    let process = process::of_thread(thread);
                    known.copies.note_open(process, (kind, handle), &*known.files);
                }
                Ok((handle, open_flags(part)))
            }
        }
    }

    fn open_generated(&self, write: bool) -> Result<(FileHandle, FopenFlags), Errno> {
        if write { Err(Errno::EACCES) } else { Ok((self.next_handle(), GENERATED_FILE)) }
    }

    /// Returns the database in this slot, or ESTALE if its name no longer refers to it. After ESTALE the kernel resolves
    /// the path again and retries. It then finds the incarnation that has the name, or creates a journal that has been
    /// removed.
    fn current(&self, slot: u64) -> Result<Arc<KnownDatabase>, Errno> {
        let known = self.inodes.by_slot(slot).ok_or(Errno::ESTALE)?;
        if self.inodes.is_current(&known) { Ok(known) } else { Err(Errno::ESTALE) }
    }

    fn open_file(
        &self,
        known: &KnownDatabase,
        kind: FileKind,
        write: bool,
    ) -> Result<FileHandle, Errno> {
        let handle = self.next_handle();
        known
            .files
            .open(kind, Handle(handle.0), Access::writing_if(write))
            .map_err(|e| Errno::from_i32(e.0))?;
        Ok(handle)
    }

    /// Answers the OPEN of a `-shm` file, by an application or by the daemon itself.
    fn open_shm(self: &Arc<Self>, thread: u32, slot: u64, write: bool, reply: Reply) {
        let known = match self.current(slot) {
            Ok(known) => known,
            Err(error) => return reply.error(error),
        };
        if self.passthrough() {
            return self.pass_shm_through(&known, write, reply);
        }
        if known.shm.is_opener(thread) {
            let handle = self.next_handle();
            known.shm.set_own(handle);
            return reply.opened(&Opened::new(handle, OWN_SHM));
        }
        if !known.files.exists(FileKind::Shm)
            && let Err(error) = known.files.create_file(FileKind::Shm, process::of_thread(thread))
        {
            return reply.error(Errno::from_i32(error.0));
        }
        let shared = self.clone();
        let opened = known.clone();
        let then = move |ready: Result<(), Errno>| {
            if let Err(error) = ready {
                return reply.error(error);
            }
            match shared.open_file(&opened, FileKind::Shm, write) {
                Ok(handle) => reply.opened(&Opened::new(handle, open_flags(Part::Shm))),
                Err(error) => reply.error(error),
            }
        };
        shm::when_opened(self, &known, Box::new(then));
    }

    fn pass_shm_through(&self, known: &KnownDatabase, write: bool, reply: Reply) {
        if !known.files.exists(FileKind::Shm) {
            return reply.error(Errno::ESTALE);
        }
        match self.open_backed_shm(known, write, |file| reply.open_backing(file)) {
            Ok((handle, backing)) => {
                let flags = FopenFlags::empty();
                reply.opened(&Opened { handle, flags, backing: Some(&backing) });
            }
            Err(error) => reply.error(error),
        }
    }

    /// Opens a `-shm` file for passthrough. `register` makes the backing file known to the kernel if that is needed.
    fn open_backed_shm(
        &self,
        known: &KnownDatabase,
        write: bool,
        register: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> Result<(FileHandle, Arc<BackingId>), Errno> {
        let backing = known.shm.backing(known.files.as_ref(), register)?;
        let opened = self.open_file(known, FileKind::Shm, write);
        if opened.is_err() {
            known.shm.closed(known.files.as_ref());
        }
        Ok((opened?, backing))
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
        let made = match self.create_file(request, name, flags) {
            Ok(made) => made,
            Err(error) => return reply.error(error),
        };
        let Created { known, part, kind } = made;
        let attributes = match self.ownership.part(&known, part, &self.inodes) {
            Ok(attributes) => attributes,
            Err(error) => return reply.error(error),
        };
        let ttl = NO_CACHING;
        if part == Part::Shm {
            match self.open_backed_shm(&known, write, |file| reply.open_backing(file)) {
                Ok((handle, backing)) => {
                    known.add_reference();
                    let flags = FopenFlags::empty();
                    let opened = Opened { handle, flags, backing: Some(&backing) };
                    reply.created(&ttl, &attributes, GENERATION, &opened);
                }
                Err(error) => reply.error(error),
            }
            return;
        }
        match self.open_file(&known, kind, write) {
            Ok(handle) => {
                known.add_reference();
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
        let (base, part) = match names::parse(name) {
            Ok(Name::File(base, part)) => (base, part),
            Ok(Name::Special(_)) => return Err(Errno::EACCES),
            Err(why) => {
                self.refusals.log("create", &name, &why);
                return Err(lookup::refusal(&why));
            }
        };
        let Some(kind) = part.file() else { return Err(Errno::EACCES) };
        let Some(known) = self.inodes.find(&base) else {
            let why = "it belongs to a database that does not exist; create the database first";
            self.refusals.log("create beside no database", &name, &why);
            return Err(Errno::ENOENT);
        };
        // Another program than SQLite would write into the daemon's wal-index, which exists in every journal mode, and
        // which only the daemon may initialise.
        if part == Part::Shm && !known.files.exists(kind) && !is_like_sqlite(flags) {
            let why = "only SQLite writes the files beside a database that is open; close the database first";
            self.refusals.log("create", &name, &why);
            return Err(Errno::EPERM);
        }
        if part == Part::Shm && !self.passthrough() {
            // CREATE holds the directory's lock, which the daemon's own open needs. On the retry, the kernel finds the
            // name and sends OPEN.
            return Err(Errno::ESTALE);
        }
        // The kernel resends a request if the previous daemon was killed before it answered, perhaps after creating the
        // file. Nobody else can have created it: a journal exists only on this node, and the kernel has kept the
        // directory locked since it found the name free.
        if flags.is_exclusive() && known.files.exists(kind) && !request.is_resent() {
            return Err(Errno::EEXIST);
        }
        let pid = process::of_thread(request.thread);
        known.files.create_file(kind, pid).map_err(|e| Errno::from_i32(e.0))?;
        Ok(Created { known, part, kind })
    }

    /// Handles each close of a file, which releases the owner's locks on it.
    pub(super) fn flush(
        &self,
        inode: Option<Inode>,
        handle: FileHandle,
        owner: LockOwner,
        reply: Reply,
    ) {
        if let Some((known, kind)) = self.file(inode)
            && !known.shm.is_own(handle)
        {
            known.copies.note_close(handle);
            known.files.flush(kind, Handle(handle.0), Owner(owner.0));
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
        match self.file(inode) {
            Some((known, kind)) if !known.shm.is_own(handle) => {
                let owner = owner.map(|owner| Owner(owner.0));
                if known.files.release(kind, Handle(handle.0), owner) && kind == FileKind::Shm {
                    known.shm.closed(known.files.as_ref());
                }
            }
            Some(_) => {}
            None => self.texts.close(handle),
        }
        reply.ok();
    }
}
