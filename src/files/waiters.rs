//! Rule 46: the programs on this node that wait for the same lock form a line. Only the first of them watches the tree,
//! so that they do not use up the processor.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::tables::Wanted;

/// By the numbers of the requests, which the kernel gives in the order of their arrival.
type Line = BTreeMap<u64, Arc<Notify>>;

#[derive(Default)]
pub struct Waiters(Mutex<HashMap<Wanted, Line>>);

/// One request in a line. It leaves the line when this is dropped.
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    wanted: Wanted,
    number: u64,
    moved_up: Arc<Notify>,
}

impl Waiters {
    pub fn join(&self, wanted: Wanted, number: u64) -> Waiter<'_> {
        let moved_up =
            Arc::clone(self.0.lock().entry(wanted).or_default().entry(number).or_default());
        Waiter { waiters: self, wanted, number, moved_up }
    }
}

impl Waiter<'_> {
    fn is_first(&self) -> bool {
        let lines = self.waiters.0.lock();
        lines
            .get(&self.wanted)
            .and_then(Line::first_key_value)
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
        let mut lines = self.waiters.0.lock();
        let Some(line) = lines.get_mut(&self.wanted) else { return };
        line.remove(&self.number);
        if let Some((_, next)) = line.first_key_value() {
            next.notify_one();
        } else {
            lines.remove(&self.wanted);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Rule 46: only the first waiter watches the lock, so that many do not use up the processor.
    #[test]
    fn waiters_move_up_in_the_order_of_their_requests() {
        let waiters = Waiters::default();
        let wanted =
            Wanted { file: 2, is_flock: true, first_byte: 0, last_byte: 9, is_exclusive: true };
        let [third, first, second] = [30, 10, 20].map(|number| waiters.join(wanted, number));
        let is_served = |waiter: &Waiter<'_>| waiter.until_first().now_or_never().is_some();
        assert_eq!([&first, &second, &third].map(is_served), [true, false, false]);
        drop(first);
        assert_eq!([&second, &third].map(is_served), [true, false]);
        drop((third, second));
        assert!(waiters.0.lock().is_empty());
    }
}
