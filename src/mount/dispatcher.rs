//! The entry point for all requests of the kernel, which the FUSE worker threads call.
//!
//! A request that concerns only the files of a database, as all requests within a SQLite transaction do, goes straight to
//! [`SharedState::answer`]. Every other request involves the *tree*, the replicated store of directories and ordinary
//! files, and may have to wait for the cluster. It becomes an async task that runs [`TreeContext::route_and_reply`].
//!
//! The worker polls that task itself until it has to wait, and a waiting task occupies no thread. Otherwise requests
//! that wait for a lock could use up all threads, and the unlock that they wait for would never run.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use super::directories::{TreeContext, changes_name, is_unsupported_xattr};
use super::shared::SharedState;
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
        runtime.spawn(Arc::clone(&context.directory_locks).watch());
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
        let wrap_if_pending = |task: Task| -> Task {
            // The kernel keeps a directory locked while a name in it is changed. Count such a request for as long as it
            // waits, so that the daemon sends the kernel no notification that would block on the same lock.
            let name_change =
                changes_name(&request.operation).then(|| self.shared.inodes.name_changes.begin());
            Box::pin(async move {
                task.await;
                drop(name_change);
            })
        };
        SpawnOnWake::run(&self.tasks.handle, task, wrap_if_pending);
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
        } else if let Some(node) = context.database_only_inode(request) {
            // `node` is the inode of the database's file, which may differ from the one in the request.
            let path = None;
            self.shared.answer(node, path, request, reply);
        } else {
            self.start_task(request, reply);
        }
    }

    fn forget(&self, inode: INodeNo, count: u64) {
        // The inode of a file that has become a database counts as that database's.
        let database_inode = self.tasks.context.forget(inode);
        self.shared.forget(database_inode, count);
    }
}

/// The handling of one request.
pub(super) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// How far a [`SpawnOnWake`] has come.
enum State {
    /// The calling thread is polling the task for the first time.
    Running,
    /// The task is waiting for its first wake-up.
    Waiting(Task),
    /// The waker has been called.
    Woken,
}

/// The waker of a task that starts on the calling thread. It holds the task while that waits, and hands it to the
/// runtime at the first wake-up. If the task were spawned at once, one of the runtime's threads would wake up for each
/// waiting request, only to find that it still has to wait.
pub(super) struct SpawnOnWake {
    state: Mutex<State>,
    runtime: Handle,
}

impl SpawnOnWake {
    /// Polls `task` once. If it has to wait, `wrap_if_pending` wraps it, and it continues on `runtime` when it is woken.
    pub(super) fn run(
        runtime: &Handle,
        mut task: Task,
        wrap_if_pending: impl FnOnce(Task) -> Task,
    ) {
        let parked = Arc::new(Self { state: Mutex::new(State::Running), runtime: runtime.clone() });
        let _for_timers = runtime.enter();
        let waker = Waker::from(Arc::clone(&parked));
        if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            return;
        }
        let waiting = State::Waiting(wrap_if_pending(task));
        let previous = std::mem::replace(&mut *parked.state.lock(), waiting);
        // A wake-up during the first poll found no task to spawn, so repeat it now that the task is stored.
        if matches!(previous, State::Woken) {
            waker.wake();
        }
    }
}

impl Wake for SpawnOnWake {
    fn wake(self: Arc<Self>) {
        let previous = std::mem::replace(&mut *self.state.lock(), State::Woken);
        if let State::Waiting(task) = previous {
            self.runtime.spawn(task);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_task_reaches_the_runtime_only_when_it_is_woken() {
        let runtime = Handle::current();
        let (wake, woken) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let task = async { end.send(woken.await).unwrap() };
        SpawnOnWake::run(&runtime, Box::pin(task), |task| task);
        assert_eq!(runtime.metrics().num_alive_tasks(), 0);
        wake.send(7).unwrap();
        assert_eq!(ended.await, Ok(Ok(7)));
    }

    #[tokio::test]
    async fn a_task_that_is_woken_during_its_first_poll_goes_on() {
        let (wake, woken) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let task = async {
            let (received, _) = futures::join!(woken, async { wake.send(7) });
            end.send(received).unwrap();
        };
        SpawnOnWake::run(&Handle::current(), Box::pin(task), |task| task);
        assert_eq!(ended.await, Ok(Ok(7)));
    }
}
