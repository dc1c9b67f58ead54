//! Tells a request that waits for a lock that its program has got a signal.

use std::collections::{HashMap, VecDeque};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The maximum number of remembered interrupts that no request waits for. An interrupt may arrive before its request
/// has begun to wait.
const EARLY_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Interrupts(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: HashMap<u64, oneshot::Sender<()>>,
    early: VecDeque<u64>,
}

struct Registration<'a>(&'a Interrupts, u64);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.lock().waiting.remove(&self.1);
    }
}

impl Interrupts {
    pub(crate) fn raise(&self, request: u64) {
        let mut state = self.0.lock();
        // The receiver wakes when its sender is dropped.
        if state.waiting.remove(&request).is_none() {
            state.early.push_front(request);
            state.early.truncate(EARLY_MAX);
        }
    }

    pub(super) async fn until_raised(&self, request: u64) {
        let (sender, raised) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.early.contains(&request) {
                return;
            }
            state.waiting.insert(request, sender);
        }
        let _registration = Registration(self, request);
        let _ = raised.await;
    }
}
