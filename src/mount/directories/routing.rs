//! Decides whether a request is about a database or about the tree, calls its handler, and sends the answer.
//!
//! The *tree* is the replicated store of directories and ordinary files. Each of its inodes is an *instance*: a directory,
//! or one open version of a file. Databases are stored outside it, and [`instance_of`] returns `None` for their inodes.
//!
//! [`TreeContext`] is the state that all requests of one mount share. Its `tree` serves the tree, and its `shared` has
//! the handlers for databases. A [`Call`] is one request together with that state.
//!
//! A file can become a database and the reverse, while the kernel keeps using the same inode. For example, a program
//! copies `app.db` onto the mount as an ordinary file, and SQLite's first lock makes it a database. So there are two
//! inodes here: `request.node` is the kernel's, and `inode` is the one that it stands for now
//! ([`TreeContext::resolve`]).
//!
//! A request takes one of two paths:
//!
//! - If [`TreeContext::inode_for_fast_path`] finds that the tree is not involved, the FUSE worker calls the handlers for
//!   databases at once. This is the *fast path*, for SQLite's transactions.
//! - Any other request may wait for the cluster, and takes the *slow path*, an async task.
//!   [`TreeContext::route_and_reply`] gets an [`Answer`] from the handler that [`Call::run`] picks, and sends it. That
//!   answer may also be to pass the request on to the handlers for databases.
//!
//! The kernel grants a `flock` on a directory without asking the daemon. So both paths also make sure that the node has
//! taken the caller's locks on directories in the cluster (`directory_locks`), before the caller relies on them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use super::call::{Answer, Call, Result, TreeContext};
use super::conversion::stays_a_database;
use super::directory_locks::Readiness;
use super::handles::needs_no_flush;
use super::operations::{changes_metadata, changes_name, relies_on_locks};
use super::xattrs::is_about_xattrs;
use crate::lock_caches::lock_cache_key;
use crate::nodes::caching::{DIRECTORY_TTL, ZERO_TTL};
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::{GENERATION, Inode, instance_of};
use crate::nodes::names::Part;
use crate::shared::Target;
use litefs_py_files::{FileError, on_behalf_of};
use litefs_py_fuse::{
    Errno, FileHandle, FopenFlags, INodeNo, Lock, Opened, Operation, Reply, Request,
};

impl TreeContext {
    /// If the request does not involve the tree, returns the resolved inode with which the handlers for databases can
    /// answer it at once. That is true of all requests that SQLite makes in a transaction. `None` means the slow path.
    pub fn inode_for_fast_path(&self, request: &Request<'_>) -> Option<INodeNo> {
        // This project's client library maps a small hidden file, its *lock cache*, to save lock requests. The handlers
        // for databases serve that file.
        let is_about_lock_cache = lock_cache_key(request).is_some();
        if is_about_lock_cache && !is_about_xattrs(&request.operation) {
            return Some(request.node);
        }
        let inode = self.resolve(request.node);
        let is_in_tree = instance_of(inode).is_some();
        if is_in_tree {
            return None;
        }
        let is_database_only = match &request.operation {
            Operation::Read { .. }
            | Operation::GetAttributes
            | Operation::GetLock(_)
            | Operation::Sync { .. }
            | Operation::Flush { .. } => true,
            // A write or a lock may show that the program is not SQLite, and then turns the database into a file.
            Operation::Write { .. } => self
                .database_of_main_file(inode)
                .is_none_or(|database| stays_a_database(&database, &request.operation)),
            // A `flock` is kept in the tree's lock table, even on a database.
            Operation::SetLock(lock) if lock.is_flock => false,
            Operation::SetLock(lock) => self.can_lock_on_fast_path(inode, request, lock),
            // The close of a handle with a `flock` has to release that in the tree's lock table.
            Operation::Release { handle, .. } => {
                !self.tree.locks.has_lock(|_, holder| holder.handle == Some(handle.0))
            }
            _ => false,
        };
        is_database_only.then_some(inode)
    }

    /// Whether an `fcntl` lock on a file of a database needs no preparation.
    fn can_lock_on_fast_path(&self, inode: INodeNo, request: &Request<'_>, lock: &Lock) -> bool {
        // The caller may hold a `flock` on a directory that the node has yet to take in the cluster.
        if lock.kind != libc::F_UNLCK
            && self.directory_locks.quick_check(request) == Readiness::MustAcquire
        {
            return false;
        }
        let Some(database) = self.database_of_main_file(inode) else { return true };
        // The kernel can know a main file under two inodes: the database's own, and that of the ordinary file which it
        // was before. Each inode has its own page cache, so programs may use only one of them, `main_inode`. The slow
        // path chooses that inode, and refuses the other.
        let uses_main_inode = database.main_inode.get() == Some(&request.node);
        uses_main_inode && stays_a_database(&database, &request.operation)
    }

    /// Returns the database whose main file this is, if any.
    fn database_of_main_file(&self, inode: INodeNo) -> Option<Arc<KnownDatabase>> {
        match Inode::from_number(inode) {
            Some(Inode::Part { slot, part: Part::Main }) => self.shared.inodes.by_slot(slot),
            _ => None,
        }
    }

    /// Handles a request and replies to it.
    pub async fn route_and_reply(&self, request: &Request<'_>, reply: Reply) {
        let call = Call { context: self, shared: &self.shared, tree: &self.tree, request };
        let mut inode = self.resolve(request.node);
        loop {
            // With `on_behalf_of`, a wait for the cluster ends if the calling thread is killed.
            match on_behalf_of(request.thread, call.run_under_locks(inode)).await {
                Ok(answer) => return self.send_answer(answer, inode, request, reply),
                // The file has become a database meanwhile, or the database a file, so the request is routed again.
                Err(_) if self.resolve(request.node) != inode => inode = self.resolve(request.node),
                // This daemon is handing the mount over. The request stays unanswered, and the kernel resends it to the
                // next daemon.
                Err(_) if reply.is_handed_over() => return,
                Err(error) => {
                    self.log(inode, request, &error);
                    return reply.error(Errno::from_i32(error.errno()));
                }
            }
        }
    }

    /// Logs why a request was refused, unless the error is an ordinary one such as ENOENT.
    fn log(&self, inode: INodeNo, request: &Request<'_>, error: &FileError) {
        if !matches!(error, FileError::Errno(_) | FileError::IsDatabase(_)) {
            let (operation, changed_name) = request.operation.describe();
            let stat =
                instance_of(inode).and_then(|instance| self.tree.attributes.stat(instance).ok());
            let name_of_inode = stat.map_or_default(|stat| stat.entry.name);
            let name = changed_name.unwrap_or(OsStr::from_bytes(&name_of_inode));
            self.shared.refusals.log(operation, &name, error);
        }
    }

    /// Sends an answer to the kernel, or passes the request on to the handlers for databases.
    fn send_answer(&self, answer: Answer, inode: INodeNo, request: &Request<'_>, reply: Reply) {
        // A bit of the handle says that the kernel need not send FLUSH for it.
        let opened = |handle: FileHandle, mut flags: FopenFlags| {
            if needs_no_flush(handle.0) {
                flags = flags.union(FopenFlags::FOPEN_NOFLUSH);
            }
            Opened::new(handle, flags)
        };
        match answer {
            Answer::Done => reply.ok(),
            Answer::Data(bytes) => reply.data(&bytes),
            Answer::Written(len) => reply.written(len),
            Answer::Offset(offset) => reply.offset(offset),
            Answer::Attributes(attributes) => {
                reply.attr(
                    if inode == INodeNo::ROOT { &DIRECTORY_TTL } else { &ZERO_TTL },
                    &attributes,
                );
            }
            Answer::CachedAttributes(attributes, time) => reply.attr(&time, &attributes),
            Answer::Entry(attributes, times) => {
                reply.entry_for(&times.name, &times.attributes, &attributes, GENERATION);
            }
            Answer::Absent(time) => reply.absent(&time),
            Answer::Xattr(bytes, len_max) => reply.xattr(&bytes, len_max),
            Answer::Opened { handle, keeps_cache } => {
                let flags =
                    if keeps_cache { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() };
                reply.opened(&opened(handle, flags));
            }
            Answer::Created(attributes, handle) => {
                reply.created(
                    &ZERO_TTL,
                    &attributes,
                    GENERATION,
                    &opened(handle, FopenFlags::empty()),
                );
            }
            Answer::LockStatus { start, end, kind, pid } => reply.locked(start, end, kind, pid),
            Answer::PassToDatabase => self.shared.answer(Target::Inode(inode), request, reply),
            Answer::PassToDatabaseAt(path) => {
                self.shared.answer(Target::Path(OsStr::from_bytes(&path)), request, reply);
            }
        }
    }
}

impl Call<'_> {
    /// Runs the call after the node has taken the caller's locks of directories in the cluster.
    async fn run_under_locks(&self, inode: INodeNo) -> Result<Answer> {
        let Request { operation, thread, .. } = self.request;
        let directory_locks = &self.context.directory_locks;
        if relies_on_locks(operation)
            && directory_locks.quick_check(self.request) == Readiness::MustAcquire
        {
            Box::pin(directory_locks.acquire_for(self.request)).await?;
        }
        if changes_metadata(operation) {
            // A node that is cut off for too long loses its locks to other nodes. The change then has to fail
            // if the caller held one of those.
            return Box::pin(self.tree.locks.with_lost_lock_check(*thread, self.run(inode))).await;
        }
        self.run(inode).await
    }

    /// Calls the handler for the resolved `inode`. The large futures are boxed, so that a lookup or a read
    /// allocates little.
    async fn run(&self, inode: INodeNo) -> Result<Answer> {
        let Some(instance) = instance_of(inode) else {
            return Box::pin(self.on_database(Inode::from_number(inode))).await;
        };
        // The arms for requests about names and listings use the inode as a directory.
        let directory = instance.file;
        let answer = match self.request.operation {
            Operation::Lookup { name } => self.lookup(directory, name).await,
            Operation::GetAttributes => self.get_attributes(instance).await,
            Operation::Read { offset, len, .. } => self.read(instance, offset, len).await,
            Operation::ReadLink => self.tree.names.read_link(instance.file).map(Answer::Data),
            Operation::OpenDirectory => Ok(self.open_directory(directory)),
            Operation::ReleaseDirectory { handle } => Ok(self.close_directory(handle)),
            Operation::ReadDirectory { handle, offset, len, is_plus: true } => {
                Box::pin(self.list_plus(directory, handle, offset, len)).await
            }
            Operation::ReadDirectory { handle, offset, len, is_plus: false } => {
                Box::pin(self.list(directory, handle, offset, len)).await
            }
            Operation::CreateUnnamed { flags, mode } => {
                Box::pin(self.create_unnamed(directory, flags, mode)).await
            }
            _ if is_about_xattrs(&self.request.operation) => {
                Box::pin(self.on_xattrs(Some(instance.file))).await
            }
            _ if changes_name(&self.request.operation) => {
                Box::pin(self.change_name(directory)).await
            }
            _ => Box::pin(self.on_content(instance)).await,
        };
        // The file has become a database. This makes the file's inode resolve to that database. `route_and_reply` notices
        // the change when it gets the error, and runs the request again.
        if let Err(FileError::IsDatabase(name)) = &answer {
            self.ensure_main_inode(name, Some(instance)).await?;
        }
        answer
    }
}
