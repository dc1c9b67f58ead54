//! Notices a panic in a background thread or task that nothing would replace, so that the daemon can end and recover. A
//! panic in the handler of a request only fails that request, so handlers are not watched.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::LazyLock;

use futures::FutureExt;
use futures::channel::oneshot::{Receiver, Sender, channel};
use futures::future::Shared;
use parking_lot::Mutex;

/// A signal that the first panic raises, by dropping the sender.
struct Alarm {
    sender: Mutex<Option<Sender<()>>>,
    raised: Shared<Receiver<()>>,
}

static ALARM: LazyLock<Alarm> = LazyLock::new(Alarm::new);

impl Alarm {
    fn new() -> Self {
        let (sender, receiver) = channel();
        Self { sender: Mutex::new(Some(sender)), raised: receiver.shared() }
    }

    /// Returns the result of work that has ended normally. After a panic, raises the alarm and continues to unwind.
    fn check<T>(&self, ended: Result<T, Box<dyn std::any::Any + Send>>) -> T {
        ended.unwrap_or_else(|panic| {
            self.sender.lock().take();
            resume_unwind(panic)
        })
    }
}

/// Wraps the work of a thread, so that its panic is noticed.
pub fn watch<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    move || ALARM.check(catch_unwind(AssertUnwindSafe(work)))
}

/// Like [`watch`], for an asynchronous task.
pub fn watch_task<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    AssertUnwindSafe(task).catch_unwind().map(|ended| ALARM.check(ended))
}

/// Waits until watched work has panicked.
pub async fn wait_for_panic() {
    let _dropped = ALARM.raised.clone().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_panic_raises_the_alarm() {
        let alarm = Alarm::new();
        for panics in [false, true] {
            let work = || alarm.check(catch_unwind(|| assert!(!panics, "on purpose")));
            assert_eq!(catch_unwind(AssertUnwindSafe(work)).is_err(), panics);
            assert_eq!(alarm.raised.clone().now_or_never().is_some(), panics);
        }
    }
}
