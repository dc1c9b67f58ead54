//! Finds out whether a request is about a database or about the tree, and on which thread it runs.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::call::{Answer, Call, Folders, Result};
use crate::files::{FileError, Files};
use crate::fuse::{
    self, Connection, Errno, FopenFlags, INodeNo, Notifier, Opened, Operation, Reply, Request,
};
use crate::mount::lock_caches::key_of;
use crate::mount::nodes::caching::{FOLDER, NEVER};
use crate::mount::nodes::inodes::{GENERATION, Inode, instance_of, node_of};
use crate::mount::nodes::names::Part;
use crate::mount::nodes::notify::report;
use crate::mount::shared::Shared;

/// How many interrupts are remembered. One may come before its request has begun to wait.
const INTERRUPTS_MAX: usize = 4096;

#[derive(Clone)]
pub struct Router(Arc<Folders>);

impl Router {
    pub(in crate::mount) fn new(
        shared: Arc<Shared>,
        files: Arc<Files>,
        connection: &Arc<Connection>,
    ) -> Self {
        let notifier = Notifier::new(connection);
        let _ = files.drop_cache.set(Arc::new(move |instance, size| {
            // A store of no bytes moves the size, at which the kernel appends (`fuse_notify_store`).
            let node = node_of(instance);
            notifier
                .store(node, size, &[])
                .and(notifier.inval_inode(node, 0, 0))
                .unwrap_or_else(|error| report(&error));
        }));
        Self(Arc::new(Folders {
            shared,
            files,
            binding: Mutex::default(),
            interrupted: Mutex::default(),
        }))
    }

    /// The number by which the flat mount knows a database that began as a file. Other numbers stay.
    fn flat_node(&self, node: INodeNo) -> INodeNo {
        let slot = self.0.shared.tree.bindings.slot_of(node);
        slot.and_then(|slot| Inode::Part { slot, part: Part::Database }.number()).unwrap_or(node)
    }

    fn run(&self, request: &Request<'_>, reply: Reply, may_wait: bool) {
        let Folders { shared, files, .. } = &*self.0;
        let (call, node) = (
            Call { folders: &self.0, shared, files, request, may_wait },
            self.flat_node(request.node),
        );
        match call.run(node) {
            Ok(answer) => self.give(answer, node, request, reply),
            Err(FileError::WouldWait) => self.run_on_thread(request, reply),
            // The file has become a database meanwhile.
            Err(_) if self.flat_node(request.node) != node => self.run(request, reply, may_wait),
            // The kernel asks the next daemon.
            Err(_) if reply.is_left() => {}
            Err(error) => {
                if !matches!(error, FileError::Errno(_) | FileError::IsDatabase(_)) {
                    let (what, name) = request.operation.describe();
                    let entry = instance_of(request.node)
                        .and_then(|instance| files.attributes(instance).ok())
                        .unwrap_or_default();
                    shared.refusals.log(
                        what,
                        &name.unwrap_or(OsStr::from_bytes(&entry.name)),
                        &error,
                    );
                }
                reply.error(Errno::from_i32(error.errno()));
            }
        }
    }

    fn run_on_thread(&self, request: &Request<'_>, reply: Reply) {
        let (me, message) = (self.clone(), request.message.to_vec());
        // The kernel keeps the folder locked while a name is changed.
        let removal = request.operation.describe().1.map(|_| self.0.shared.tree.removals.begin());
        let run = move || {
            if let Some(request) = fuse::parse(&message) {
                me.run(&request, reply, true);
            }
            drop(removal);
        };
        if let Err(error) = std::thread::Builder::new().name("fuse-wait".into()).spawn(run) {
            tracing::error!(%error, "no thread for a request that waits; it was answered EIO");
        }
    }

    fn give(&self, answer: Answer, node: INodeNo, request: &Request<'_>, reply: Reply) {
        // Each open drops the kernel's cache: the inode may have stood for an earlier version.
        let opened = |handle| Opened::new(handle, FopenFlags::empty());
        match answer {
            Answer::Done => reply.ok(),
            Answer::Data(bytes) => reply.data(&bytes),
            Answer::Written(len) => reply.written(len),
            Answer::Attributes(attributes) => {
                reply.attr(if node == INodeNo::ROOT { &FOLDER } else { &NEVER }, &attributes);
            }
            Answer::Entry(attributes) => reply.entry(&NEVER, &attributes, GENERATION),
            Answer::Opened(handle) => reply.opened(&opened(handle)),
            Answer::Created(attributes, handle) => {
                reply.created(&NEVER, &attributes, GENERATION, &opened(handle));
            }
            Answer::Locked { start, end, kind, pid } => reply.locked(start, end, kind, pid),
            Answer::Flat => self.0.shared.answer(node, None, request, reply),
            Answer::FlatAt(path) => {
                self.0.shared.answer(INodeNo::ROOT, Some(OsStr::from_bytes(&path)), request, reply);
            }
        }
    }
}

impl fuse::Filesystem for Router {
    fn answer(&self, request: &Request<'_>, reply: Reply) {
        let Operation::Interrupt(number) = request.operation else {
            return self.run(request, reply, false);
        };
        let mut interrupted = self.0.interrupted.lock();
        interrupted.push_front(number);
        interrupted.truncate(INTERRUPTS_MAX);
        reply.none();
    }

    fn forget(&self, inode: INodeNo, count: u64) {
        self.0.shared.forget(self.flat_node(inode), count);
    }
}

impl Call<'_> {
    fn run(&self, node: INodeNo) -> Result<Answer> {
        if key_of(self.request).is_some() {
            return Ok(Answer::Flat);
        }
        let Some(instance) = instance_of(node) else { return self.on_database(Inode::of(node)) };
        let answer = match self.request.operation {
            Operation::Lookup { name } => self.lookup(instance.file, name),
            Operation::Make { name, mode, target } => self
                .make(instance.file, name, mode, target)
                .map(|(_, attributes)| Answer::Entry(attributes)),
            Operation::Create { name, flags, mode } => {
                self.create(instance.file, name, flags, mode)
            }
            Operation::Link { .. } => Err(FileError::refused(
                libc::EPERM,
                "the mount has no hard links; copy the file, or use a symbolic link",
            )),
            Operation::Unlink { name } => self.unlink(instance.file, name),
            Operation::RemoveFolder { name } => self.remove(instance.file, name, true),
            Operation::Rename { from, folder, to, flags } => {
                self.rename((instance.file, from), (folder, to), flags)
            }
            Operation::ReadFolder { handle, offset, .. } => {
                self.list(instance.file, handle, offset)
            }
            Operation::ReadLink => self.files.read_link(instance.file).map(Answer::Data),
            _ => self.on_content(instance),
        };
        if let Err(FileError::IsDatabase(name)) = &answer {
            self.bind(name, Some(instance))?;
        }
        answer
    }
}
