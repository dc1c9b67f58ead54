//! The queues in which this node's blocking requests wait for file locks.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::tables::WantedLock;

/// The requests that wait for one lock, by their numbers, which the kernel gives in the order of their arrival.
type Queue = BTreeMap<u64, Arc<Notify>>;

/// The queues of the requests on this node, one for each lock. Only the first request of a queue watches the tree, so
/// that many waiters do not use up the processor.
#[derive(Default)]
pub struct Waiters(Mutex<HashMap<WantedLock, Queue>>);

/// One request in a queue. Dropping it leaves the queue, and wakes the first request that remains.
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    wanted: WantedLock,
    number: u64,
    moved_up: Arc<Notify>,
}

impl Waiters {
    pub fn join(&self, wanted: WantedLock, number: u64) -> Waiter<'_> {
        let moved_up =
            Arc::clone(self.0.lock().entry(wanted).or_default().entry(number).or_default());
        Waiter { waiters: self, wanted, number, moved_up }
    }
}

impl Waiter<'_> {
    fn is_first(&self) -> bool {
        let queues = self.waiters.0.lock();
        queues
            .get(&self.wanted)
            .and_then(Queue::first_key_value)
            .is_none_or(|(first, _)| *first == self.number)
    }

    /// Waits until all that came earlier have got the lock, or have given up.
    pub async fn until_first(&self) {
        while !self.is_first() {
            self.moved_up.notified().await;
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.waiters.0.lock();
        let Some(queue) = queues.get_mut(&self.wanted) else { return };
        queue.remove(&self.number);
        if let Some((_, next)) = queue.first_key_value() {
            next.notify_one();
        } else {
            queues.remove(&self.wanted);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Only the first waiter watches the lock, so that many do not use up the processor.
    #[test]
    fn waiters_move_up_in_the_order_of_their_requests() {
        let waiters = Waiters::default();
        let wanted =
            WantedLock { file: 2, is_flock: true, first_byte: 0, last_byte: 9, is_exclusive: true };
        let [third, first, second] = [30, 10, 20].map(|number| waiters.join(wanted, number));
        let is_served = |waiter: &Waiter<'_>| waiter.until_first().now_or_never().is_some();
        assert_eq!([&first, &second, &third].map(is_served), [true, false, false]);
        drop(first);
        assert_eq!([&second, &third].map(is_served), [true, false]);
        drop((third, second));
        assert!(waiters.0.lock().is_empty());
    }
}
