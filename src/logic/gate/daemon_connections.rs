//! Grants the byte-range locks of the daemon's own SQLite connections, with which it reads and checkpoints a database.

use super::request::{CHECKPOINTER, LockOwner};
use super::state::Gate;
use crate::locks::Lock;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};

impl Gate {
    /// Takes a lock for the daemon's own SQLite connection number `slot`, and returns whether that succeeded.
    /// [`super::Event::DaemonUnlock`] releases it.
    pub fn lock_for_daemon(
        &mut self,
        slot: u64,
        file: LockFile,
        range: ByteRange,
        kind: LockKind,
    ) -> bool {
        let lock = Lock { owner: LockOwner::Daemon(slot), pid: 0, range, kind };
        // An application with `locking_mode=EXCLUSIVE` holds every lock. The daemon may read in spite of that, but not
        // checkpoint: its checkpoint could copy nothing, and would make the application's own checkpoint fail.
        let is_used_exclusively = self.hold.is_some() && self.locks.exclusive_user().is_some();
        if is_used_exclusively && lock.owner != CHECKPOINTER {
            self.locks.lock_despite_exclusive_use(file, lock)
        } else {
            self.locks.try_lock_for_daemon(file, lock)
        }
    }
}
