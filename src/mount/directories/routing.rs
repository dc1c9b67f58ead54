//! Decides whether a request is about a database or about the tree, and sends its answer.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::call::{Answer, Call, Directories, Result, is_unflushed};
use super::forms::keeps_form;
use super::operations::{is_change, relies_on_locks};
use super::xattrs::is_about_xattrs;
use crate::lock_caches::key_of;
use crate::nodes::caching::{DIRECTORY_TTL, NO_CACHING};
use crate::nodes::inodes::{GENERATION, Inode, instance_of, node_of};
use crate::nodes::names::Part;
use litefs_py_files::{FileError, on_behalf_of};
use litefs_py_fuse::{Errno, FileHandle, FopenFlags, INodeNo, Opened, Operation, Reply, Request};

impl Directories {
    /// What an inode stands for now: an entry of the tree, or a file of a database.
    pub(super) fn resolve(&self, node: INodeNo) -> INodeNo {
        let node = self.aliases.read().get(&node).map_or(node, |instance| node_of(*instance));
        let slot = self.shared.inodes.bindings.slot_of(node);
        slot.and_then(|slot| Inode::Part { slot, part: Part::Database }.number()).unwrap_or(node)
    }

    /// The kernel forgets an inode. Returns the number under which its references are counted.
    pub fn forget(&self, node: INodeNo) -> INodeNo {
        if let Some(instance) = instance_of(node) {
            self.files.open_files.forget(instance);
        }
        let was_alias = self.aliases.write().remove(&node).is_some();
        if was_alias { node } else { self.resolve(node) }
    }

    /// Returns the inode of a database file, if the request does not involve the tree. That is true of all requests
    /// that SQLite makes in a transaction.
    pub fn database_only_inode(&self, request: &Request<'_>) -> Option<INodeNo> {
        if key_of(request).is_some() && !is_about_xattrs(&request.operation) {
            return Some(request.node);
        }
        let node = self.resolve(request.node);
        if instance_of(node).is_some() {
            return None;
        }
        let main = || match Inode::of(node) {
            Some(Inode::Part { slot, part: Part::Database }) => self.shared.inodes.of(slot),
            _ => None,
        };
        let is_alone = match &request.operation {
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
        is_alone.then_some(node)
    }

    pub async fn answer(&self, request: &Request<'_>, reply: Reply) {
        let call = Call { directories: self, shared: &self.shared, files: &self.files, request };
        let mut node = self.resolve(request.node);
        loop {
            match on_behalf_of(request.thread, call.run_under_locks(node)).await {
                Ok(answer) => return self.give(answer, node, request, reply),
                // Rule 35: the file has become a database meanwhile, or the database a file.
                Err(_) if self.resolve(request.node) != node => node = self.resolve(request.node),
                // The kernel resends the request to the next daemon.
                Err(_) if reply.is_left() => return,
                Err(error) => {
                    self.log(node, request, &error);
                    return reply.error(Errno::from_i32(error.errno()));
                }
            }
        }
    }

    fn log(&self, node: INodeNo, request: &Request<'_>, error: &FileError) {
        if !matches!(error, FileError::Errno(_) | FileError::IsDatabase(_)) {
            let (what, name) = request.operation.describe();
            let stat =
                instance_of(node).and_then(|instance| self.files.attributes.stat(instance).ok());
            let own_name = stat.map_or_default(|stat| stat.entry.name);
            self.shared.refusals.log(what, &name.unwrap_or(OsStr::from_bytes(&own_name)), error);
        }
    }

    fn give(&self, answer: Answer, node: INodeNo, request: &Request<'_>, reply: Reply) {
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
    /// Runs the call if the caller has the locks that it works under, and for as long as it has them.
    async fn run_under_locks(&self, node: INodeNo) -> Result<Answer> {
        let Request { operation, thread, .. } = self.request;
        let directory_locks = &self.directories.directory_locks;
        if relies_on_locks(operation) && !directory_locks.has_all_of(self.request) {
            Box::pin(directory_locks.claim(self.request)).await?;
        }
        if is_change(operation) {
            return Box::pin(self.files.locks.unless_lost(*thread, self.run(node))).await;
        }
        self.run(node).await
    }

    /// The futures that wait are boxed, so that a lookup or a read allocates little.
    async fn run(&self, node: INodeNo) -> Result<Answer> {
        let Some(instance) = instance_of(node) else {
            return Box::pin(self.on_database(Inode::of(node))).await;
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
        if let Err(FileError::IsDatabase(name)) = &answer {
            self.bind(name, Some(instance)).await?;
        }
        answer
    }
}
