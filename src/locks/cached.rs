//! A read lock that stays with a program between its transactions. `native/read_locks.c` is the program's side.
//!
//! Rule 38: the lock is in the daemon's table all the while, so whoever looks there sees every reader. One word of shared
//! memory says whether the program uses it. Program and daemon race for an idle lock with one atomic step each.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

/// The table alone counts: the program makes requests.
const ABSENT: u32 = 0;
const HELD: u32 = 1;
const IDLE: u32 = 2;
/// The daemon has taken the idle lock, and the table may still have it. A next daemon finds that, too.
const TAKEN: u32 = 3;

#[derive(Clone, Copy)]
pub struct CachedLock<'a>(pub &'a AtomicU32);

impl CachedLock<'_> {
    fn turn(self, from: u32, to: u32) -> bool {
        self.0.compare_exchange(from, to, SeqCst, SeqCst).is_ok()
    }

    /// The program's side. False: it has to make the request.
    pub fn lock(self) -> bool {
        self.turn(IDLE, HELD)
    }

    pub fn unlock(self) -> bool {
        self.turn(HELD, IDLE)
    }

    /// The table has the lock, and the program is about to hear so.
    pub fn grant(self) {
        self.0.store(HELD, SeqCst);
    }

    /// Ends the caching. True: the program does not use the lock, so the caller removes it from the table and then calls
    /// [`Self::clear`].
    pub fn recall(self) -> bool {
        let next = |word| match word {
            HELD => Some(ABSENT),
            IDLE => Some(TAKEN),
            _ => None,
        };
        matches!(self.0.fetch_update(SeqCst, SeqCst, next), Ok(IDLE) | Err(TAKEN))
    }

    pub fn clear(self) {
        self.0.store(ABSENT, SeqCst);
    }

    /// Keeps the program from an idle lock until [`Self::resume`]. False: it is not idle.
    pub fn suspend(self) -> bool {
        self.turn(IDLE, TAKEN)
    }

    pub fn resume(self) {
        self.turn(TAKEN, IDLE);
    }
}
