//! The entry point for all requests of the kernel.
//!
//! Requests about the files of a database go straight to their handlers. Every other request becomes a task.
//! Rule 46: the FUSE worker runs that task until it has to wait, and a waiting task occupies no thread.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle, Runtime};

use super::directories::{Directories, is_unsupported_xattr};
use super::parked::Parked;
use super::shared::Shared;
use litefs_py_fuse::{self as fuse, Connection, Errno, INodeNo, Operation, Reply, Request};

/// The number of threads on which tasks continue after they have waited.
const TASK_THREADS: usize = 2;

pub(super) struct Dispatcher {
    shared: Arc<Shared>,
    tasks: Arc<Tasks>,
}

/// Each task keeps this alive, so unmounting does not cancel any task.
struct Tasks {
    directories: Directories,
    handle: Handle,
    runtime: Option<Runtime>,
}

impl Drop for Tasks {
    fn drop(&mut self) {
        // The last owner may be a task on one of the runtime's own threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Dispatcher {
    pub(super) fn new(shared: Arc<Shared>, connection: &Arc<Connection>) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(TASK_THREADS)
            .thread_name("fuse-task")
            .enable_time()
            .build()?;
        let directories = Directories::new(Arc::clone(&shared), connection)?;
        runtime.spawn(Arc::clone(&directories.directory_locks).watch());
        let tasks = Tasks { directories, handle: runtime.handle().clone(), runtime: Some(runtime) };
        Ok(Self { shared, tasks: Arc::new(tasks) })
    }

    fn start_task(&self, request: &Request<'_>, reply: Reply) {
        let owner = Arc::clone(&self.tasks);
        let message = request.message.to_vec();
        let task = Box::pin(async move {
            if let Some(request) = fuse::parse(&message) {
                owner.directories.answer(&request, reply).await;
            }
        });
        Parked::run(&self.tasks.handle, task, |task| {
            // The kernel keeps the directory locked while a name is changed.
            let removal =
                request.operation.describe().1.map(|_| self.shared.inodes.removals.begin());
            Box::pin(async move {
                task.await;
                drop(removal);
            })
        });
    }
}

impl fuse::Filesystem for Dispatcher {
    fn answer(&self, request: &Request<'_>, reply: Reply) {
        let directories = &self.tasks.directories;
        if let Operation::Interrupt(number) = request.operation {
            directories.interrupts.raise(number);
            reply.none();
        } else if is_unsupported_xattr(&request.operation) {
            reply.error(Errno::EOPNOTSUPP);
        } else if let Some(node) = directories.database_only_inode(request) {
            self.shared.answer(node, None, request, reply);
        } else {
            self.start_task(request, reply);
        }
    }

    fn forget(&self, inode: INodeNo, count: u64) {
        self.shared.forget(self.tasks.directories.forget(inode), count);
    }
}
