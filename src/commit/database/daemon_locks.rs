//! Lets the store's own SQLite connections take their locks in the same tables as programs, so that each sees the other.

use std::sync::{Arc, Weak};

use super::lifecycle::Database;
use litefs_py_base::ports::{ByteRange, DaemonLocks, LockFile, LockKind};
use litefs_py_logic::gate::Event;

impl Database {
    /// The interface through which the store's own SQLite connections take locks. It does not keep the database alive.
    pub fn daemon_locks(&self) -> Arc<dyn DaemonLocks> {
        Arc::new(StoreLocks(Weak::clone(&self.weak_self)))
    }
}

/// The reference is weak, because the database owns the store's files.
struct StoreLocks(Weak<Database>);

impl DaemonLocks for StoreLocks {
    /// Takes or releases a lock without waiting, and returns whether that succeeded.
    fn lock(&self, connection_id: u64, file: LockFile, range: ByteRange, kind: LockKind) -> bool {
        let Some(this) = self.0.upgrade() else { return kind == LockKind::Unlock };
        if kind == LockKind::Unlock {
            this.step(Event::DaemonUnlock { slot: connection_id, file, range });
            return true;
        }
        this.with_state(|state, deferred| {
            // Programs keep idle read locks between their transactions. Those would block an exclusive lock, so they
            // are taken back from all owners first.
            let excludes_readers = file == LockFile::Shm && kind == LockKind::Exclusive;
            this.recall_read_locks(state, |_| excludes_readers.then_some(range), deferred);
            state.gate.lock_for_daemon(connection_id, file, range, kind)
        })
    }

    fn is_locked_exclusively(&self, file: LockFile, range: ByteRange) -> bool {
        self.0
            .upgrade()
            .is_some_and(|this| this.state.lock().gate.locks().is_locked_exclusively(file, range))
    }
}
