//! Keeps an application from reading a new database until it could also write, for a limited time.
//!
//! Many programs and nodes may start to use a new database at once. It still has a rollback journal, and the first
//! statement of most programs is `PRAGMA journal_mode = wal`. SQLite runs that in a read transaction which becomes a
//! write transaction (`sqlite3BtreeSetVersion`, btree.c). If RESERVED is refused, the statement fails at once, whatever
//! the busy timeout is. If SHARED is refused, SQLite retries until the timeout. So a reader of a new database waits
//! before it gets SHARED, until it has everything that a writer needs.
//!
//! [`Gate`] is the state machine that decides the lock requests for one database on this node. A [`Step`] is the
//! context of one event: it has the node's `conditions`, and collects the answers. A writer needs the *cluster lock*,
//! the Raft leader's permission for one node to write the database. The leader *recalls* it when another node wants it.
//!
//! 1. [`begins_to_read_new_database`] recognises the reader's first lock request.
//! 2. [`Gate::handle_new_database_reader`] queues the request. [`NewReaders`] limits how long one program is delayed.
//! 3. The gate waits for the cluster lock and for the transactions of other nodes. It asks [`leaves_time_to_write`]
//!    whether the lock will stay for long enough, and then calls [`Gate::admit_new_database_reader`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cluster_lock::{ClusterLock, Held, RESERVATION};
use super::effect::Answer;
use super::request::{LockRequest, Owner, RequestId, covers};
use super::state::{Gate, LifeStage};
use super::step::{Mode, Step};
use crate::sqlite::locks;
use litefs_py_base::ports::{LockFile, LockKind};

/// The longest that a program is kept from reading. Then it is let in, as on any file.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// After [`WAIT_MAX`] has run out, the same program is not delayed again for this long.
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

impl Gate {
    /// Handles a request to read a new database, which waits for all that a writer needs.
    pub(super) fn handle_new_database_reader(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let conditions = step.conditions;
        let cannot_write = self.stage == LifeStage::Deleted
            || conditions.is_closed_to_writers
            || !conditions.reaches_quorum;
        // `may_wait` starts the clock for this reader, and limits how long it is kept from reading.
        if cannot_write || !self.new_readers.may_wait(request.owner, conditions.now) {
            // Waiting is useless, or has lasted too long. So this is handled like any other request for a lock.
            self.try_or_wait(id, request, step);
        } else if self.locks.others_use_database(request.owner) || self.has_writer() {
            // The database is in use on this node. Queue the request, as if the daemon held a conflicting lock.
            self.wait_for_daemon(id, request, step);
        } else {
            self.wait_for_cluster_lock(id, request, step);
        }
    }

    /// Lets the reader of a new database in. A recall of the cluster lock is put off for [`RESERVATION`], so that the
    /// reader can become a writer.
    pub(super) fn admit_new_database_reader(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        self.new_readers.let_in(request.owner);
        // A database that is not empty is in `Mode::New`: it has a rollback journal until a daemon switches it to WAL
        // mode. The node that wrote last should have done that, and has not. So this node does it once the database is
        // unused.
        if step.conditions.mode != Mode::Empty {
            self.must_switch_to_wal = true;
        }
        if let ClusterLock::Held(held) = &mut self.cluster_lock
            && !held.recalled
        {
            held.reserved_until = step.conditions.now + RESERVATION;
        }
        step.answer(id, Answer::Granted);
    }
}

/// Whether this is the first lock of a reader of a new database. SQLite takes PENDING for a moment before SHARED
/// (`unixLock`, `os_unix.c`). Until then the reader holds no lock that keeps the daemon from applying the transactions
/// of other nodes.
pub(super) fn begins_to_read_new_database(request: LockRequest, mode: Mode) -> bool {
    request.file == LockFile::Database
        && request.kind == LockKind::Shared
        && covers(request.range, locks::PENDING)
        && mode.is_new()
}

/// Whether the node keeps the cluster lock for long enough that the reader of a new database can become a writer. If the
/// leader has recalled the lock, at least half of the [`RESERVATION`] that puts the recall off must be left.
pub(super) fn leaves_time_to_write(cluster_lock: Held, now: Duration) -> bool {
    !cluster_lock.recalled || cluster_lock.is_reserved(now + RESERVATION / 2)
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
