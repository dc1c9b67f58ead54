//! A read lock that a program keeps between its transactions. `src/native/read_locks.c` implements the program's side.
//!
//! Each lock request through FUSE costs a round trip to the daemon, and a cached lock saves those of a read
//! transaction. The lock stays in the daemon's table the whole time, so the table shows every reader, and no checkpoint
//! overwrites pages underneath one. One word of shared memory says whether the program is using the lock. The program
//! and the daemon compete for an idle lock with one atomic operation each.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

/// The lock is not cached, so the program must send a request to the daemon.
const ABSENT: u32 = 0;
/// The program is using the lock.
const HELD: u32 = 1;
/// The lock is in the table, but the program is between two transactions.
const IDLE: u32 = 2;
/// The daemon has taken the idle lock, which may still be in the table. This state survives a restart of the daemon.
const TAKEN: u32 = 3;

/// The word of shared memory that has the state of one cached lock.
#[derive(Clone, Copy)]
pub struct CachedLock<'a>(pub &'a AtomicU32);

impl CachedLock<'_> {
    fn transition(self, from: u32, to: u32) -> bool {
        self.0.compare_exchange(from, to, SeqCst, SeqCst).is_ok()
    }

    /// Takes the idle lock for the program. Returns false if the program has to send a request.
    pub fn lock(self) -> bool {
        self.transition(IDLE, HELD)
    }

    /// Marks the program's lock as idle. Returns false if it was recalled, so that the program has to send a request.
    pub fn unlock(self) -> bool {
        self.transition(HELD, IDLE)
    }

    /// Marks the lock as held. Call this when it is in the table, before the program gets the answer.
    pub fn grant(self) {
        self.0.store(HELD, SeqCst);
    }

    /// Ends the caching. Returns true if the program is not using the lock. The caller then removes it from the table
    /// and calls [`Self::clear`].
    pub fn recall(self) -> bool {
        let next = |word| match word {
            HELD => Some(ABSENT),
            IDLE => Some(TAKEN),
            _ => None,
        };
        matches!(self.0.try_update(SeqCst, SeqCst, next), Ok(IDLE) | Err(TAKEN))
    }

    /// Records that the lock is not in the table.
    pub fn clear(self) {
        self.0.store(ABSENT, SeqCst);
    }

    /// Keeps the program from taking an idle lock until [`Self::resume`]. Returns false if the lock is not idle.
    pub fn suspend(self) -> bool {
        self.transition(IDLE, TAKEN)
    }

    pub fn resume(self) {
        self.transition(TAKEN, IDLE);
    }
}
