//! Runs an async task on the calling thread until it has to wait, and on a runtime from its first wake-up on.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;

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
