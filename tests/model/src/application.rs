//! The locks that SQLite takes, by its journal mode and its locking mode.

use crate::breaks::Break;
use crate::database::REQUEST;
use crate::world::{App, World};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::gate::request::{Handle, LockRequest, Owner};
use litefs_py_logic::gate::{Event, Mode, Phase};
use litefs_py_logic::sqlite::locks;

/// How the application of a node uses the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Habit {
    Wal,
    /// It sets `locking_mode=EXCLUSIVE` before its first access, and never opens the wal-index.
    OwnIndex,
    /// It sets `locking_mode=EXCLUSIVE` later.
    SharedIndex,
    /// It uses a rollback journal, though other nodes may not.
    Journal,
    /// It uses a rollback journal and `locking_mode=EXCLUSIVE`.
    JournalAlone,
    /// It begins in WAL mode, and changes to a rollback journal at some time.
    LeavesWal,
}

impl Habit {
    pub fn mode(self) -> Mode {
        if matches!(self, Self::Journal | Self::JournalAlone) { Mode::Rollback } else { Mode::Wal }
    }

    pub fn is_exclusive(self) -> bool {
        matches!(self, Self::OwnIndex | Self::SharedIndex | Self::JournalAlone)
    }
}

/// Some bytes of one file.
type Bytes = (LockFile, ByteRange);

const fn bytes(file: LockFile, start: u64, len: u64) -> Bytes {
    (file, ByteRange { start, end: start + len - 1 })
}

const WRITE: Bytes = bytes(LockFile::Shm, locks::WRITE, 1);
const READ: Bytes = bytes(LockFile::Shm, locks::READ0, 1);
const DMS: Bytes = bytes(LockFile::Shm, locks::DMS, 1);
const PENDING: Bytes = bytes(LockFile::Database, locks::PENDING, 1);
const RESERVED: Bytes = bytes(LockFile::Database, locks::RESERVED, 1);
const SHARED: Bytes = bytes(LockFile::Database, locks::SHARED_FIRST, locks::SHARED_SIZE);

fn request((file, range): Bytes, kind: LockKind) -> LockRequest {
    LockRequest { handle: Handle(0), owner: Owner(0), pid: 1, file, range, kind, wait: false }
}

impl World {
    fn lock(&mut self, node: usize, bytes: Bytes, kind: LockKind) {
        let request = request(bytes, kind);
        let event = match kind {
            LockKind::Unlock => Event::Unlock(request),
            _ => Event::Lock { id: REQUEST, request },
        };
        self.step_gate(node, event);
    }

    /// Whether another program could begin to read now.
    pub fn is_open_to_readers(&self, node: usize) -> bool {
        [PENDING, SHARED].into_iter().all(|bytes| {
            let request = LockRequest { owner: Owner(1), ..request(bytes, LockKind::Shared) };
            self.nodes[node].database.gate.locks().conflict(request).is_none()
        })
    }

    /// With a rollback journal, it reads before it asks to write. It keeps its cache while the change counter stays.
    pub fn begin_read(&mut self, node: usize) {
        self.lock(node, SHARED, LockKind::Shared);
        let counter_moves = !self.is(Break::CounterOfTheFile);
        let state = &mut self.nodes[node];
        state.app = App::Reading;
        if counter_moves || state.database.cached.is_none() {
            state.database.cached = Some(state.database.head);
        }
    }

    /// It asks for the lock that makes it the writer.
    pub fn lock_to_write(&mut self, node: usize) {
        let (before, bytes): (&[Bytes], _) = match self.nodes[node].habit {
            Habit::Wal | Habit::LeavesWal => (&[], WRITE),
            Habit::OwnIndex => (&[SHARED], SHARED),
            Habit::SharedIndex => (&[SHARED, DMS, READ], SHARED),
            Habit::Journal | Habit::JournalAlone => (&[], RESERVED),
        };
        for bytes in before {
            self.lock(node, *bytes, LockKind::Shared);
        }
        self.lock(node, bytes, LockKind::Exclusive);
    }

    /// What it does between the write lock, or its last COMMIT, and its next write.
    pub fn prepare_write(&mut self, node: usize) {
        let habit = self.nodes[node].habit;
        if habit == Habit::SharedIndex {
            self.lock(node, READ, LockKind::Unlock);
        } else if habit.mode() == Mode::Rollback {
            self.lock(node, SHARED, LockKind::Exclusive);
        }
        let hold = self.nodes[node].database.gate.hold;
        if habit.is_exclusive()
            && let Some(hold) = hold.filter(|hold| matches!(hold.phase, Phase::Committed { .. }))
        {
            self.begin_next(node, hold.file);
        }
    }

    /// The application has its answer, or rolls back, and lets go.
    pub fn unlock(&mut self, node: usize) {
        if self.nodes[node].app == App::Writing {
            self.left.retreats -= 1;
        }
        self.nodes[node].app = App::Idle;
        match self.nodes[node].habit {
            Habit::Wal | Habit::LeavesWal => return self.lock(node, WRITE, LockKind::Unlock),
            Habit::OwnIndex => {}
            _ => self.lock(node, SHARED, LockKind::Shared),
        }
        self.unlock_all(node);
    }

    /// The application is killed, wherever it is.
    pub fn die(&mut self, node: usize) {
        self.left.deaths -= 1;
        self.nodes[node].database.cached = None;
        self.unlock_all(node);
    }

    fn unlock_all(&mut self, node: usize) {
        for file in [LockFile::Shm, LockFile::Database] {
            self.lock(node, (file, ByteRange { start: 0, end: u64::MAX }), LockKind::Unlock);
        }
        self.nodes[node].app = App::Idle;
    }

    /// To leave WAL mode, it takes the database for itself, and copies the WAL into the file.
    pub fn last_checkpoint(&mut self, node: usize) {
        self.nodes[node].app = App::EndingWal(self.nodes[node].database.head);
        self.lock(node, SHARED, LockKind::Shared);
        self.lock(node, DMS, LockKind::Shared);
        if !self.is(Break::EndsTheWalUnlocked) {
            self.lock(node, SHARED, LockKind::Exclusive);
        }
        self.lock(node, DMS, LockKind::Unlock);
    }

    /// The node has only what that checkpoint copied.
    pub fn remove_wal(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let App::EndingWal(copied) = state.app else { return };
        state.database.head = copied;
        state.database.shown = copied;
        state.habit = Habit::Journal;
        self.unlock(node);
    }
}
