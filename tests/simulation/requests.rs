//! The applications' requests to the daemon. Those that it has not answered when it ends are sent again to the next
//! daemon, as the kernel does (`FUSE_NOTIFY_RESEND`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use litefs_py_commit::file_api::{Databases, Errno, Reply};

/// Threads of a daemon that read requests.
const WORKERS: usize = 4;

/// A process of the daemon.
#[derive(Clone)]
pub struct Daemon {
    pub life: u64,
    pub databases: Arc<dyn Databases>,
}

type Request = Arc<dyn Fn(&Daemon) + Send + Sync>;

#[derive(Default)]
struct State {
    /// The number of the daemon that reads the requests.
    life: Option<u64>,
    last: u64,
    /// Not answered yet.
    open: BTreeMap<u64, Request>,
    unread: VecDeque<u64>,
    /// How many are being worked on.
    busy: usize,
}

/// No thread waits for anything while it holds one of the locks: a daemon may be killed where its threads wait.
#[derive(Default)]
pub struct Requests {
    state: Mutex<State>,
    arrived: Condvar,
    worked: Condvar,
}

/// Where an application waits for an answer.
struct Answer<T>(Mutex<Option<Result<T, Errno>>>, Condvar);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Requests {
    /// Waits for the answer, whichever daemon gives it.
    pub fn ask<T: Send + 'static>(
        self: &Arc<Self>,
        ask: impl Fn(&Daemon, Reply<T>) + Send + Sync + 'static,
    ) -> Result<T, Errno> {
        let answer = Arc::new(Answer(Mutex::new(None), Condvar::new()));
        let mut state = lock(&self.state);
        state.last += 1;
        let number = state.last;
        let me = Arc::clone(self);
        let answers = Arc::clone(&answer);
        let request = move |daemon: &Daemon| {
            let me = Arc::clone(&me);
            let answer = Arc::clone(&answers);
            let reply = move |given| {
                let request = lock(&me.state).open.remove(&number);
                if request.is_some() {
                    *lock(&answer.0) = Some(given);
                    answer.1.notify_one();
                }
            };
            ask(daemon, Box::new(reply));
        };
        state.open.insert(number, Arc::new(request));
        state.unread.push_back(number);
        drop(state);
        self.arrived.notify_one();
        let mut given = lock(&answer.0);
        loop {
            if let Some(given) = given.take() {
                return given;
            }
            given = answer.1.wait(given).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Lets a daemon read requests, on threads of its own.
    pub fn serve(self: &Arc<Self>, daemon: &Daemon) {
        let mut state = lock(&self.state);
        state.life = Some(daemon.life);
        state.unread = state.open.keys().copied().collect();
        state.busy = 0;
        drop(state);
        for _ in 0..WORKERS {
            let me = Arc::clone(self);
            let daemon = daemon.clone();
            let _runs = std::thread::spawn(move || me.work(&daemon));
        }
    }

    fn work(&self, daemon: &Daemon) {
        while let Some(request) = self.next(daemon.life) {
            request(daemon);
            lock(&self.state).busy -= 1;
            self.worked.notify_all();
        }
    }

    /// Returns `None` when this daemon has to stop reading.
    fn next(&self, life: u64) -> Option<Request> {
        let mut state = lock(&self.state);
        while state.life == Some(life) {
            if let Some(number) = state.unread.pop_front() {
                if let Some(request) = state.open.get(&number).cloned() {
                    state.busy += 1;
                    return Some(request);
                }
            } else {
                state = self.arrived.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
        None
    }

    /// Stops the daemon's reading, and waits until it has handled the requests that it has read.
    pub fn leave(&self) {
        let mut state = lock(&self.state);
        state.life = None;
        drop(state);
        self.arrived.notify_all();
        state = lock(&self.state);
        while state.busy > 0 {
            state = self.worked.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}
