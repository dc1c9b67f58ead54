//! Rule 46: the programs on this node that wait for the same lock form a line. Only the first of them watches the tree.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::tables::Wanted;

/// tokio's mutex is granted in the order in which it was asked for.
type Line = Arc<tokio::sync::Mutex<()>>;

#[derive(Default)]
pub struct Waiters(Mutex<HashMap<Wanted, Line>>);

/// A place in a line. It is given up when this is dropped.
pub struct Place<'a> {
    waiters: &'a Waiters,
    wanted: Wanted,
    line: Option<Line>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl Waiters {
    /// Waits until all that came earlier have got the lock, or have given up.
    pub async fn until_first(&self, wanted: Wanted) -> Place<'_> {
        let line = Arc::clone(self.0.lock().entry(wanted).or_default());
        let mut place = Place { waiters: self, wanted, line: Some(Arc::clone(&line)), turn: None };
        place.turn = Some(line.lock_owned().await);
        place
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        (self.turn, self.line) = (None, None);
        let mut lines = self.waiters.0.lock();
        if lines.get(&self.wanted).is_some_and(|line| Arc::strong_count(line) == 1) {
            lines.remove(&self.wanted);
        }
    }
}
