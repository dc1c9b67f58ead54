//! The entry point for all requests of the kernel, which the FUSE worker threads call.
//!
//! A request that concerns only the files of a database, as all requests within a SQLite transaction do, goes straight to
//! [`SharedState::answer`]. Every other request involves the *tree*, the replicated store of directories and ordinary
//! files, and may have to wait for the cluster. It becomes an async task that runs [`TreeContext::route_and_reply`].
//!
//! The worker polls that task itself until it has to wait, and a waiting task occupies no thread. Otherwise requests
//! that wait for a lock could use up all threads, and the unlock that they wait for would never run.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle, Runtime};

use super::directories::{TreeContext, changes_name, is_unsupported_xattr};
use super::shared::{SharedState, Target};
use super::spawn_on_wake::{SpawnOnWake, Task};
use litefs_py_fuse::{self as fuse, Connection, Errno, INodeNo, Operation, Reply, Request};

/// The number of threads on which tasks continue after they have waited.
const TASK_THREADS: usize = 2;

/// The file system as the crate `fuse` sees it. It passes each request to its handler.
pub(super) struct Dispatcher {
    shared: Arc<SharedState>,
    tasks: Arc<TaskRuntime>,
}

/// The runtime and the state of the tasks. Each task keeps this alive, so unmounting does not cancel any task.
struct TaskRuntime {
    context: TreeContext,
    handle: Handle,
    /// It is `None` only during the drop.
    runtime: Option<Runtime>,
}

impl Drop for TaskRuntime {
    fn drop(&mut self) {
        // A normal drop would block, which is not allowed if the last owner is a task on the runtime's own threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Dispatcher {
    pub(super) fn new(shared: Arc<SharedState>, connection: &Arc<Connection>) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(TASK_THREADS)
            .thread_name("fuse-task")
            .enable_time()
            .build()?;
        let context = TreeContext::new(Arc::clone(&shared), connection)?;
        // The kernel does not report the end of a `flock` on a directory, so a task has to poll for it.
        runtime.spawn(Arc::clone(&context.directory_locks).keep_releasing_ended_locks());
        let tasks =
            TaskRuntime { context, handle: runtime.handle().clone(), runtime: Some(runtime) };
        Ok(Self { shared, tasks: Arc::new(tasks) })
    }

    /// Answers a request in a task. The request borrows the worker's buffer, so the task parses its own copy.
    fn start_task(&self, request: &Request<'_>, reply: Reply) {
        let owner = Arc::clone(&self.tasks);
        let message = request.message.to_vec();
        let task = Box::pin(async move {
            if let Some(request) = fuse::parse(&message) {
                owner.context.route_and_reply(&request, reply).await;
            }
        });
        // This polls the task once on this thread. Only a task that then has to wait is passed to the closure.
        SpawnOnWake::run(&self.tasks.handle, task, |task| self.count_name_change(request, task));
    }

    /// Counts a waiting request that changes a name, until its task has ended. The kernel keeps the directory locked
    /// meanwhile, so the daemon must send it no notification that would block on the same lock.
    fn count_name_change(&self, request: &Request<'_>, task: Task) -> Task {
        let name_change =
            changes_name(&request.operation).then(|| self.shared.inodes.name_changes.begin());
        Box::pin(async move {
            task.await;
            drop(name_change);
        })
    }
}

impl fuse::Filesystem for Dispatcher {
    fn answer(&self, request: &Request<'_>, reply: Reply) {
        let context = &self.tasks.context;
        if let Operation::Interrupt(number) = request.operation {
            // A program has got a signal, which ends its wait for a lock. An interrupt gets no answer.
            context.interrupts.raise(number);
            reply.none();
        } else if is_unsupported_xattr(&request.operation) {
            reply.error(Errno::EOPNOTSUPP);
        } else if let Some(inode) = context.inode_for_fast_path(request) {
            self.shared.answer(Target::Inode(inode), request, reply);
        } else {
            self.start_task(request, reply);
        }
    }

    fn forget(&self, inode: INodeNo, count: u64) {
        // An ordinary file can become a database while the kernel keeps its inode. The references to that inode are then
        // counted for the database.
        let database_inode = self.tasks.context.forget_and_resolve(inode);
        self.shared.forget(database_inode, count);
    }
}
