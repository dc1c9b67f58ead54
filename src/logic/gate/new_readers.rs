//! Limits how long an application is kept from reading a new database.
//!
//! Many programs and nodes may start to use a new database at once. It still has a rollback journal, and the first
//! statement of most programs is `PRAGMA journal_mode = wal`. SQLite runs that in a read transaction which becomes a
//! write transaction (`sqlite3BtreeSetVersion`, btree.c). If RESERVED is refused, the statement fails at once, whatever
//! the busy timeout is. If SHARED is refused, SQLite retries until the timeout. So a reader of a new database first
//! waits for everything that a writer needs: no other users, the leader's permission to write, and the transactions of
//! other nodes. [`super::requests`] does that waiting, and asks [`NewReaders`] when to stop.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::request::Owner;

/// The longest that a program is kept from reading. Then it is let in, as on any file.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// After that, the program is not delayed again for this long.
const PAUSE: Duration = Duration::from_secs(10);

/// The programs that wait to read a new database, each with the time at which it began, counted from the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NewReaders(Vec<(Owner, Duration)>);

impl NewReaders {
    /// Whether this program may be kept waiting. The first call starts its time.
    pub fn may_wait(&mut self, owner: Owner, now: Duration) -> bool {
        self.0.retain(|(_, since)| now.saturating_sub(*since) < WAIT_MAX + PAUSE);
        if let Some(&(_, since)) = self.0.iter().find(|(waiter, _)| *waiter == owner) {
            return now.saturating_sub(since) < WAIT_MAX;
        }
        self.0.push((owner, now));
        true
    }

    /// Forgets a program that has got its read lock.
    pub fn let_in(&mut self, owner: Owner) {
        self.0.retain(|(waiter, _)| *waiter != owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_kept_from_reading_for_long() {
        let mut readers = NewReaders::default();
        let begin = Duration::ZERO;
        assert!(readers.may_wait(Owner(1), begin));
        assert!(readers.may_wait(Owner(1), begin + WAIT_MAX / 2));
        assert!(!readers.may_wait(Owner(1), begin + WAIT_MAX));
        assert!(readers.may_wait(Owner(2), begin + WAIT_MAX), "another program");
        assert!(!readers.may_wait(Owner(1), begin + PAUSE));
        assert!(readers.may_wait(Owner(1), begin + WAIT_MAX + PAUSE));
        readers.let_in(Owner(1));
        assert!(readers.may_wait(Owner(1), begin + 3 * PAUSE), "it begins anew");
    }
}
