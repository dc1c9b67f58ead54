//! Finds out when a program that waits in a FUSE request is being killed or interrupted, so that the request can be
//! answered early. Without a quorum, a request may otherwise wait for a long time.
//!
//! The kernel cannot end a process before its FUSE requests are answered, so a pidfd would never become readable.
//! `FUSE_INTERRUPT` does not help either: the kernel sends it only for the first signal during a request, fatal or not
//! (`request_wait_answer`, fs/fuse/dev.c). So one thread polls `/proc` for the pending signals of all waiting callers.
//! Most of its passes ([`Round`]) read only one file for each process. The thread sleeps in proportion to its work, and
//! ends when no call waits.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use litefs_py_base::panics;
use litefs_py_base::procfs::{self, Interruption};

/// The shortest pause between two rounds of the watching thread. The users of [`CallerWatcher`] also let a call wait this
/// long before they have its caller watched.
pub const CALLER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause between two rounds.
const SLEEP_MAX: Duration = Duration::from_secs(5);

/// After a quick round, the thread sleeps for this many times as long as the round took. So these rounds use about 2 %
/// of a core.
const SLEEP_FACTOR: u32 = 50;

/// A thorough round is repeated after this many times its duration. So these rounds use about 0.5 % of a core.
const THOROUGH_FACTOR: u32 = 200;

/// Who waits for a call, by the id of its thread or process. The id is 0 outside the daemon's PID namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    Thread(u32),
    /// An unknown thread of this process.
    Process(u32),
}

impl Caller {
    /// The id of the caller's process.
    fn process(self) -> u32 {
        match self {
            Self::Thread(id) => procfs::process_and_parent(id).map_or(id, |(process, _)| process),
            Self::Process(id) => id,
        }
    }

    /// What the pending signals are about to do to the caller, if anything.
    fn interruption(self) -> Option<Interruption> {
        match self {
            Self::Thread(id) => procfs::interruption_of(id),
            Self::Process(id) => procfs::is_process_ending(id).then_some(Interruption::Death),
        }
    }
}

/// A call whose caller is being watched.
struct Waiter {
    caller: Caller,
    /// The caller's process, once it has been looked up.
    process: Option<u32>,
    /// Milder interruptions than this one are ignored. `CtrlC` is milder than `Death`.
    mildest: Interruption,
    answer: oneshot::Sender<Interruption>,
}

/// How closely one pass over all waiters looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Round {
    /// The round skips the processes whose main thread has no pending signal and has not exited.
    Quick,
    /// The round also finds a signal that only the waiting thread has got.
    Thorough,
}

/// The new waiters that the watching thread has not taken over yet, and whether that thread is running.
#[derive(Default)]
struct NewWaiters {
    waiters: Vec<Waiter>,
    has_thread: bool,
}

/// Watches the callers of all waiting calls of a node.
#[derive(Clone, Default)]
pub struct CallerWatcher {
    new_waiters: Arc<Mutex<NewWaiters>>,
}

impl CallerWatcher {
    /// Waits for an interruption that is at least as severe as `mildest`. It can be awaited on any executor.
    pub async fn until_interrupted(&self, caller: Caller, mildest: Interruption) -> Interruption {
        // The caller is in another PID namespace, where the daemon cannot watch it.
        if matches!(caller, Caller::Thread(0) | Caller::Process(0)) {
            return pending().await;
        }
        let (answer, answered) = oneshot::channel();
        self.add(Waiter { caller, process: None, mildest, answer });
        match answered.await {
            Ok(interruption) => interruption,
            Err(_) => pending().await,
        }
    }

    /// Registers a waiter, and starts the watching thread unless it is running.
    fn add(&self, waiter: Waiter) {
        let mut new_waiters = self.new_waiters.lock();
        new_waiters.waiters.push(waiter);
        if new_waiters.has_thread {
            return;
        }
        let this = self.clone();
        // The wrapper makes a panic of the thread known to the daemon.
        let body = panics::watch(move || this.run_rounds());
        match std::thread::Builder::new().name("callers".into()).spawn(body) {
            Ok(_) => new_waiters.has_thread = true,
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread; a program that waits for a quorum cannot be killed for now");
            }
        }
    }

    /// The body of the watching thread, which runs rounds until nobody waits.
    fn run_rounds(&self) {
        let mut waiters = Vec::new();
        let mut next_thorough_round = Instant::now();
        while self.take_new_waiters(&mut waiters) {
            let began = Instant::now();
            let round = if began >= next_thorough_round { Round::Thorough } else { Round::Quick };
            answer_interrupted(&mut waiters, round);
            let took = began.elapsed();
            let pause = match round {
                Round::Quick => (took * SLEEP_FACTOR).clamp(CALLER_POLL_INTERVAL, SLEEP_MAX),
                Round::Thorough => {
                    next_thorough_round = began + took * THOROUGH_FACTOR;
                    CALLER_POLL_INTERVAL
                }
            };
            std::thread::sleep(pause);
        }
    }

    /// Adds the new waiters to `waiters`, and removes those whose calls have ended. Returns false if nobody waits, and
    /// the thread has to end.
    fn take_new_waiters(&self, waiters: &mut Vec<Waiter>) -> bool {
        let mut new_waiters = self.new_waiters.lock();
        waiters.append(&mut new_waiters.waiters);
        waiters.retain(|waiter| !waiter.answer.is_closed());
        new_waiters.has_thread = !waiters.is_empty();
        new_waiters.has_thread
    }
}

/// Answers and removes the waiters that are interrupted. It asks `/proc` about each process and each caller at most
/// once.
fn answer_interrupted(waiters: &mut Vec<Waiter>, round: Round) {
    // These two maps cache the answers of `/proc` during the round, by process and by caller.
    let mut may_have_signal = BTreeMap::new();
    let mut interruptions = BTreeMap::new();
    for mut waiter in std::mem::take(waiters) {
        let caller = waiter.caller;
        let process = *waiter.process.get_or_insert_with(|| caller.process());
        let needs_closer_look = round == Round::Thorough
            || *may_have_signal.entry(process).or_insert_with(|| procfs::may_have_signal(process));
        let interruption = if needs_closer_look {
            *interruptions.entry(caller).or_insert_with(|| caller.interruption())
        } else {
            None
        };
        match interruption {
            Some(interruption) if interruption >= waiter.mildest => {
                // Sending fails if the call has ended meanwhile.
                let _ = waiter.answer.send(interruption);
            }
            _ => waiters.push(waiter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::until;
    use futures::FutureExt;
    use futures::executor::block_on;
    use std::process::{Command, Stdio};

    #[test]
    fn one_thread_watches_for_as_long_as_a_call_waits() {
        let callers = CallerWatcher::default();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let wait = |id| callers.until_interrupted(Caller::Thread(id), Interruption::CtrlC).boxed();
        let [mut killed, mut spared] = [child.id(), std::process::id()].map(wait);
        assert_eq!([&mut killed, &mut spared].map(FutureExt::now_or_never), [None; 2]);
        child.kill().unwrap();
        assert_eq!(block_on(killed), Interruption::Death);
        assert_eq!(spared.now_or_never(), None);
        until("the end of the thread", || !callers.new_waiters.lock().has_thread);
        child.wait().unwrap();
    }
}
