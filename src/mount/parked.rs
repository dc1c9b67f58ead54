//! Runs a task on the calling thread until it has to wait.
//!
//! The runtime gets the task only when it is woken. Otherwise one of its threads would wake up for each waiting
//! request, only to find that it still has to wait.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;

pub(super) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

enum State {
    Running,
    Waiting(Task),
    Woken,
}

pub(super) struct Parked {
    state: Mutex<State>,
    runtime: Handle,
}

impl Parked {
    /// Polls `task` once. If it has to wait, `on_wait` wraps it, and it continues on `runtime` when it is woken.
    pub(super) fn run(runtime: &Handle, mut task: Task, on_wait: impl FnOnce(Task) -> Task) {
        let parked = Arc::new(Self { state: Mutex::new(State::Running), runtime: runtime.clone() });
        let _for_timers = runtime.enter();
        let waker = Waker::from(Arc::clone(&parked));
        if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            return;
        }
        let waiting = State::Waiting(on_wait(task));
        let before = std::mem::replace(&mut *parked.state.lock(), waiting);
        if matches!(before, State::Woken) {
            waker.wake();
        }
    }
}

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        let before = std::mem::replace(&mut *self.state.lock(), State::Woken);
        if let State::Waiting(task) = before {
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
        Parked::run(&runtime, Box::pin(task), |task| task);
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
        Parked::run(&Handle::current(), Box::pin(task), |task| task);
        assert_eq!(ended.await, Ok(Ok(7)));
    }
}
