//! Decides whether a request is about a database or about the tree, calls its handler, and sends the answer.
//!
//! The *tree* is the replicated store of directories and ordinary files, and an *instance* is one open version of such a
//! file, with its own inode. Databases are stored outside the tree, and have their own handlers (`self.shared.answer`).
//!
//! A file can become a database and the reverse, while the kernel keeps using the same inode. So
//! [`TreeContext::resolve`] first finds out what a request's inode stands for at the moment. A file's inode may be
//! *bound* to the database that the file has become, and a database's inode may be an *alias* of the file that the
//! database has become.
//!
//! A request takes one of two paths:
//!
//! - If [`TreeContext::database_only_inode`] finds that the tree is not involved, the FUSE worker calls the handlers for
//!   databases at once. This is the fast path for SQLite's transactions.
//! - Any other request runs as an async task in [`TreeContext::answer`], because it may wait for the cluster.
//!
//! The kernel grants a `flock` on a directory without asking the daemon. So both paths also make sure that the node has
//! taken the caller's locks on directories in the cluster (`directory_locks`), before the caller relies on them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::call::{Answer, Call, Result, TreeContext, is_unflushed};
use super::content::is_about_xattrs;
use super::conversion::keeps_form;
use crate::lock_caches::key_of;
use crate::nodes::caching::{DIRECTORY_TTL, NO_CACHING};
use crate::nodes::inodes::{GENERATION, Inode, instance_of, node_of};
use crate::nodes::names::Part;
use litefs_py_files::{FileError, on_behalf_of};
use litefs_py_fuse::{Errno, FileHandle, FopenFlags, INodeNo, Opened, Operation, Reply, Request};

impl TreeContext {
    /// Returns the inode that `node` stands for at the moment: that of an entry of the tree, or of a file of a database.
    pub(super) fn resolve(&self, node: INodeNo) -> INodeNo {
        let node = match self.aliases.read().get(&node) {
            Some(instance) => node_of(*instance),
            None => node,
        };
        // The file behind an alias may have become a database again. `slot` is the number of that database.
        match self.shared.inodes.bindings.slot_of(node) {
            Some(slot) => Inode::Part { slot, part: Part::Database }.number().unwrap_or(node),
            None => node,
        }
    }

    /// Handles the tree's share of FORGET. Returns the inode that the caller has to pass on to the table of databases,
    /// which counts the kernel's references to each database.
    pub fn forget(&self, node: INodeNo) -> INodeNo {
        if let Some(instance) = instance_of(node) {
            self.files.open_files.forget(instance);
        }
        // The references to an alias were counted for the database that the inode was made for, and those to a bound
        // inode for the database that it is bound to.
        let was_alias = self.aliases.write().remove(&node).is_some();
        if was_alias { node } else { self.resolve(node) }
    }

    /// If the request does not involve the tree, returns the resolved inode with which the handlers for databases can
    /// answer it at once. That is true of all requests that SQLite makes in a transaction.
    pub fn database_only_inode(&self, request: &Request<'_>) -> Option<INodeNo> {
        // This project's client library maps a small hidden file, its *lock cache*, to save lock requests. The handlers
        // for databases serve that file.
        let is_about_lock_cache = key_of(request).is_some();
        if is_about_lock_cache && !is_about_xattrs(&request.operation) {
            return Some(request.node);
        }
        let node = self.resolve(request.node);
        let is_in_tree = instance_of(node).is_some();
        if is_in_tree {
            return None;
        }
        // The database, if the request is about its main file. A write or a lock there may show that the program is not
        // SQLite, and then turns the database into an ordinary file. `keeps_form` says that this request does not.
        let database_of_main_file = || match Inode::from_number(node) {
            Some(Inode::Part { slot, part: Part::Database }) => self.shared.inodes.by_slot(slot),
            _ => None,
        };
        let is_database_only = match &request.operation {
            Operation::Read { .. }
            | Operation::GetAttributes
            | Operation::GetLock(_)
            | Operation::Sync { .. }
            | Operation::Flush { .. } => true,
            Operation::Write { .. } => database_of_main_file()
                .is_none_or(|database| keeps_form(&database, &request.operation)),
            // A `flock` is kept in the tree's lock table, even on a database.
            Operation::SetLock(lock) if lock.is_flock => false,
            Operation::SetLock(lock) => {
                let lacks_directory_locks =
                    lock.kind != libc::F_UNLCK && !self.directory_locks.has_all_of(request);
                !lacks_directory_locks
                    && database_of_main_file().is_none_or(|database| {
                        // Otherwise the slow path has to bind the database first, or to refuse an outdated inode.
                        let uses_bound_inode = database.main_inode.get() == Some(&request.node);
                        uses_bound_inode && keeps_form(&database, &request.operation)
                    })
            }
            // The close of a handle with a `flock` has to release that in the tree's lock table.
            Operation::Release { handle, .. } => {
                !self.files.locks.has_lock(|_, holder| holder.handle == Some(handle.0))
            }
            _ => false,
        };
        is_database_only.then_some(node)
    }

    /// Handles a request and replies to it.
    pub async fn answer(&self, request: &Request<'_>, reply: Reply) {
        let call = Call { context: self, shared: &self.shared, files: &self.files, request };
        let mut node = self.resolve(request.node);
        loop {
            // With `on_behalf_of`, a wait for the cluster ends if the calling thread is killed.
            match on_behalf_of(request.thread, call.run_under_locks(node)).await {
                Ok(answer) => return self.send_answer(answer, node, request, reply),
                // The file has become a database meanwhile, or the database a file, so the request is routed again.
                Err(_) if self.resolve(request.node) != node => node = self.resolve(request.node),
                // This daemon is handing the mount over. The request stays unanswered, and the kernel resends it to the
                // next daemon.
                Err(_) if reply.is_left() => return,
                Err(error) => {
                    self.log(node, request, &error);
                    return reply.error(Errno::from_i32(error.errno()));
                }
            }
        }
    }

    /// Logs why a request was refused, unless the error is an ordinary one such as ENOENT.
    fn log(&self, node: INodeNo, request: &Request<'_>, error: &FileError) {
        if !matches!(error, FileError::Errno(_) | FileError::IsDatabase(_)) {
            let (operation, name_in_request) = request.operation.describe();
            let stat =
                instance_of(node).and_then(|instance| self.files.attributes.stat(instance).ok());
            let name_of_inode = stat.map_or_default(|stat| stat.entry.name);
            let name = name_in_request.unwrap_or(OsStr::from_bytes(&name_of_inode));
            self.shared.refusals.log(operation, &name, error);
        }
    }

    /// Sends an answer to the kernel, or passes the request on to the handlers for databases.
    fn send_answer(&self, answer: Answer, node: INodeNo, request: &Request<'_>, reply: Reply) {
        // A bit of the handle says that the kernel need not send FLUSH for it.
        let opened = |handle: FileHandle, mut flags: FopenFlags| {
            if is_unflushed(handle.0) {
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
                    if node == INodeNo::ROOT { &DIRECTORY_TTL } else { &NO_CACHING },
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
                    &NO_CACHING,
                    &attributes,
                    GENERATION,
                    &opened(handle, FopenFlags::empty()),
                );
            }
            Answer::Locked { start, end, kind, pid } => reply.locked(start, end, kind, pid),
            // The second argument is a path that replaces the name in the request.
            Answer::PassToDatabase => self.shared.answer(node, None, request, reply),
            Answer::PassToDatabaseAt(path) => {
                self.shared.answer(INodeNo::ROOT, Some(OsStr::from_bytes(&path)), request, reply);
            }
        }
    }
}

impl Call<'_> {
    /// Runs the call after the node has taken the caller's locks of directories in the cluster.
    async fn run_under_locks(&self, node: INodeNo) -> Result<Answer> {
        let Request { operation, thread, .. } = self.request;
        let directory_locks = &self.context.directory_locks;
        if relies_on_locks(operation) && !directory_locks.has_all_of(self.request) {
            Box::pin(directory_locks.acquire_for(self.request)).await?;
        }
        if is_change(operation) {
            // A node that is cut off for too long loses its locks to other nodes. `with_lost_lock_check` makes the change fail
            // if the caller held one of those.
            return Box::pin(self.files.locks.with_lost_lock_check(*thread, self.run(node))).await;
        }
        self.run(node).await
    }

    /// Calls the handler for the resolved inode `node`. The large futures are boxed, so that a lookup or a read
    /// allocates little.
    async fn run(&self, node: INodeNo) -> Result<Answer> {
        let Some(instance) = instance_of(node) else {
            return Box::pin(self.on_database(Inode::from_number(node))).await;
        };
        // The arms for requests about names and listings use the inode as a directory.
        let directory = instance.file;
        let answer = match self.request.operation {
            Operation::Lookup { name } => self.lookup(directory, name).await,
            Operation::GetAttributes => self.get_attributes(instance).await,
            Operation::Read { offset, len, .. } => self.read(instance, offset, len).await,
            Operation::ReadLink => self.files.names.read_link(instance.file).map(Answer::Data),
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
        // The file has become a database. Bind that to this inode, and return the error all the same: `answer` then
        // sees that the inode resolves differently, and runs the request again for the database.
        if let Err(FileError::IsDatabase(name)) = &answer {
            self.bind(name, Some(instance)).await?;
        }
        answer
    }
}

/// Whether the request adds, removes or renames a name in a directory.
fn changes_name(operation: &Operation<'_>) -> bool {
    let (_, changed_name) = operation.describe();
    changed_name.is_some()
}

/// Whether the request may change names or attributes. Such a request fails if its caller has lost a lock. Writes are
/// not included, because they are checked later: those to an ordinary file when they are replicated, and those to a
/// database when their transaction commits.
pub fn is_change(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Open { flags } => flags.truncates(),
        Operation::SetAttributes(_)
        | Operation::SetXattr { .. }
        | Operation::CreateUnnamed { .. } => true,
        _ => changes_name(operation),
    }
}

/// Whether the caller relies on its locks of directories, because it looks for the newest state or changes something.
pub fn relies_on_locks(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Lookup { .. }
        | Operation::Open { .. }
        | Operation::OpenDirectory
        | Operation::Allocate { .. } => true,
        // The pages of a mapping are written back by the kernel, and not by the program that holds the locks.
        Operation::Write { is_mapped, .. } => !is_mapped,
        Operation::SetLock(asked) => asked.kind != libc::F_UNLCK,
        _ => is_change(operation),
    }
}

/// Whether the request changes something, or takes a lock in order to.
pub fn may_write(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Allocate { .. } | Operation::Write { .. } => true,
        Operation::SetLock(asked) => asked.kind == libc::F_WRLCK,
        _ => is_change(operation),
    }
}
