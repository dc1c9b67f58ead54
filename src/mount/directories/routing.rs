//! Decides whether a request is about a database or about the tree, calls its handler, and sends the answer.
//!
//! The *tree* is the replicated store of directories and ordinary files, and an *instance* is one open version of such a
//! file. A file can become a database and the reverse, while the kernel keeps using the same inode. So each request's
//! inode is first *resolved* to what it stands for at the moment: a file's inode may be *bound* to a database, and a
//! database's inode may be an *alias* of a file.
//!
//! The dispatcher first asks [`TreeContext::database_only_inode`], which is the fast path for SQLite's transactions. All
//! other requests run as async tasks in [`TreeContext::answer`]. That also makes sure that the cluster has granted the
//! locks that the caller holds, including each `flock` on a directory, which the kernel grants by itself.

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
        let node = self.aliases.read().get(&node).map_or(node, |instance| node_of(*instance));
        let slot = self.shared.inodes.bindings.slot_of(node);
        slot.and_then(|slot| Inode::Part { slot, part: Part::Database }.number()).unwrap_or(node)
    }

    /// Handles FORGET for the tree. Returns the number under which the inode table counts the inode's references.
    pub fn forget(&self, node: INodeNo) -> INodeNo {
        if let Some(instance) = instance_of(node) {
            self.files.open_files.forget(instance);
        }
        let was_alias = self.aliases.write().remove(&node).is_some();
        if was_alias { node } else { self.resolve(node) }
    }

    /// If the request does not involve the tree, returns the resolved inode with which the handlers for databases can
    /// answer it at once. That is true of all requests that SQLite makes in a transaction.
    pub fn database_only_inode(&self, request: &Request<'_>) -> Option<INodeNo> {
        // A lock cache is the shared memory in which the native library keeps an application's locks.
        if key_of(request).is_some() && !is_about_xattrs(&request.operation) {
            return Some(request.node);
        }
        let node = self.resolve(request.node);
        if instance_of(node).is_some() {
            return None;
        }
        // The database, if the request is about its main file. A write or a lock there needs the tree if it would turn the
        // database into an ordinary file, which `keeps_form` rules out.
        let main = || match Inode::from_number(node) {
            Some(Inode::Part { slot, part: Part::Database }) => self.shared.inodes.by_slot(slot),
            _ => None,
        };
        let is_database_only = match &request.operation {
            Operation::Read { .. }
            | Operation::GetAttributes
            | Operation::GetLock(_)
            | Operation::Sync { .. }
            | Operation::Flush { .. } => true,
            Operation::Write { .. } => {
                main().is_none_or(|known| keeps_form(&known, &request.operation))
            }
            Operation::SetLock(asked) => {
                !asked.is_flock
                    && (asked.kind == libc::F_UNLCK || self.directory_locks.has_all_of(request))
                    && main().is_none_or(|known| {
                        known.main.get() == Some(&request.node)
                            && keeps_form(&known, &request.operation)
                    })
            }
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
                // This daemon is handing the mount over, and the kernel resends the request to the next one.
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
            let (what, name) = request.operation.describe();
            let stat =
                instance_of(node).and_then(|instance| self.files.attributes.stat(instance).ok());
            let own_name = stat.map_or_default(|stat| stat.entry.name);
            self.shared.refusals.log(what, &name.unwrap_or(OsStr::from_bytes(&own_name)), error);
        }
    }

    /// Sends an answer to the kernel, or passes the request on to the handlers for databases.
    fn send_answer(&self, answer: Answer, node: INodeNo, request: &Request<'_>, reply: Reply) {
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
            Answer::Database => self.shared.answer(node, None, request, reply),
            Answer::DatabaseAt(path) => {
                self.shared.answer(INodeNo::ROOT, Some(OsStr::from_bytes(&path)), request, reply);
            }
        }
    }
}

impl Call<'_> {
    /// Runs the call after the node has taken the caller's locks of directories in the cluster. A change fails if the
    /// caller has lost one of its locks, as happens when this node is cut off for too long.
    async fn run_under_locks(&self, node: INodeNo) -> Result<Answer> {
        let Request { operation, thread, .. } = self.request;
        let directory_locks = &self.context.directory_locks;
        if relies_on_locks(operation) && !directory_locks.has_all_of(self.request) {
            Box::pin(directory_locks.acquire_for(self.request)).await?;
        }
        if is_change(operation) {
            return Box::pin(self.files.locks.unless_lost(*thread, self.run(node))).await;
        }
        self.run(node).await
    }

    /// Calls the handler for the resolved inode `node`. The large futures are boxed, so that a lookup or a read
    /// allocates little.
    async fn run(&self, node: INodeNo) -> Result<Answer> {
        let Some(instance) = instance_of(node) else {
            return Box::pin(self.on_database(Inode::from_number(node))).await;
        };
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
            Operation::CreateUnnamed { flags, mode } => {
                Box::pin(self.create_unnamed(directory, flags, mode)).await
            }
            _ if is_about_xattrs(&self.request.operation) => {
                Box::pin(self.on_xattrs(Some(instance.file))).await
            }
            Operation::ReadDirectory { handle, offset, len, .. } => {
                Box::pin(self.list(directory, handle, offset, len)).await
            }
            _ if self.request.operation.describe().1.is_some() => {
                Box::pin(self.change_name(directory)).await
            }
            _ => Box::pin(self.on_content(instance)).await,
        };
        // The file has become a database. Once that is bound to this inode, `answer` routes the request to it.
        if let Err(FileError::IsDatabase(name)) = &answer {
            self.bind(name, Some(instance)).await?;
        }
        answer
    }
}

/// Whether the request may change names or attributes. Such a request fails if its caller has lost a lock. Writes are
/// not included, because their locks are checked when they are replicated, and those of a transaction by its database.
pub fn is_change(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Open { flags } => flags.truncates(),
        Operation::SetAttributes(_)
        | Operation::SetXattr { .. }
        | Operation::CreateUnnamed { .. } => true,
        // Only the operations that change a name describe themselves with one.
        _ => operation.describe().1.is_some(),
    }
}

/// Whether the caller relies on its locks of directories, because it looks for the newest state or changes something.
pub fn relies_on_locks(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Lookup { .. }
        | Operation::Open { .. }
        | Operation::OpenDirectory
        | Operation::Allocate { .. } => true,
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
