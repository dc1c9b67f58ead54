//! The *restart record*: what a daemon stores about the programs that use a database, so that the next daemon can
//! resume serving them on the same FUSE mount ([`super::restart`]).
//!
//! The record has their open handles and locks ([`RestartRecord`]), and the last transaction that was proposed to the
//! Raft log ([`Proposal`]). It is updated before each answer to a program. It changes with every lock, and grows with
//! the number of connections. So the daemon appends only a *delta* with what has changed, and writes the whole record
//! again when the store has no room for another delta.
//!
//! This file encodes and decodes the record. The store keeps the bytes, and calls them the database's *users*.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::handles::OpenHandle;
use super::storage::Storage;
use crate::file_api::{Handle, Owner};
use crate::old_formats;
use litefs_py_base::binary::{DecodeError, EncodeError};
use litefs_py_base::{Position, TransactionId};
use litefs_py_logic::gate::{ClusterLock, FileLocks, Hold};
use litefs_py_store::{self as store, InheritedRestartState};

/// The version of the record's format. It is stored as the last field, which the format of release 0.4.0 lacks, so
/// decoding such a record fails, and [`read_whole`] converts it.
pub const VERSION: u8 = 2;

/// The initial capacity for encoding, which has room for the change of one connection.
const USUAL_BYTES: usize = 256;

/// The open files and locks of the applications, as postcard. The order of the fields is part of the format.
#[derive(Default, Serialize, Deserialize)]
pub struct RestartRecord<'a> {
    pub locks: Cow<'a, FileLocks>,
    /// The holder of SQLite's write lock, and the phase of its transaction.
    pub hold: Option<Hold>,
    /// The position (transaction number and checksum) on which that transaction builds.
    #[serde(rename = "base")]
    pub base_position: Option<Position>,
    /// Whether this node has the cluster-wide write lock.
    #[serde(rename = "cluster")]
    pub cluster_lock: ClusterLock,
    pub open: Cow<'a, HashMap<Handle, OpenHandle>>,
    /// The id under which the kernel knows the wal-index for FUSE passthrough.
    pub backing_id: Option<u32>,
    /// The program that uses the file without the WAL, because it is changing the journal mode.
    #[serde(rename = "reads_without_wal")]
    pub wal_suspended_for: Option<Owner>,
    /// It is `Some` if the open transaction sets this node's journal mode: true for a rollback journal, false for WAL.
    pub leaves_wal: Option<bool>,
    /// The handles that must never write again, because a newer instance of their application has taken over.
    pub fenced: Cow<'a, BTreeSet<Handle>>,
    pub version: u8,
}

/// The owners whose locks have changed, and the handles that have.
#[derive(Serialize, Deserialize)]
pub struct ChangedKeys {
    pub owners: BTreeSet<Owner>,
    pub handles: BTreeSet<Handle>,
}

/// What is appended to the record after a change.
#[derive(Serialize, Deserialize)]
struct RecordDelta {
    /// The owners and handles whose earlier entries are replaced. If `record` has no entry for one of them, it is
    /// removed.
    changed: ChangedKeys,
    /// Its `locks`, `open` and `fenced` have only the entries of `changed`. All other fields are complete.
    #[serde(rename = "users")]
    record: RestartRecord<'static>,
}

impl RecordDelta {
    /// Extracts from `record` the entries of the owners and handles that have changed.
    fn new(record: &RestartRecord<'_>, changed: ChangedKeys) -> Self {
        let handles = changed.handles.iter().copied();
        let open =
            handles.clone().filter_map(|handle| Some((handle, record.open.get(&handle)?.clone())));
        let record = RestartRecord {
            locks: Cow::Owned(record.locks.restricted_to(&changed.owners)),
            open: Cow::Owned(open.collect()),
            fenced: Cow::Owned(handles.filter(|handle| record.fenced.contains(handle)).collect()),
            ..*record
        };
        Self { changed, record }
    }

    /// Returns the state after this change.
    fn apply_to(
        self,
        earlier: RestartRecord<'static>,
    ) -> Result<RestartRecord<'static>, RestartRecordError> {
        let Self { changed, record: later } = self;
        let RestartRecord { mut locks, mut open, mut fenced, .. } = earlier;
        let are_compatible = locks.to_mut().replace_locks_of(&changed.owners, &later.locks);
        if !are_compatible {
            return Err(RestartRecordError::Conflict);
        }
        for handle in &changed.handles {
            open.to_mut().remove(handle);
            fenced.to_mut().remove(handle);
        }
        open.to_mut().extend(later.open.iter().map(|(handle, opened)| (*handle, opened.clone())));
        fenced.to_mut().extend(later.fenced.iter());
        Ok(RestartRecord { locks, open, fenced, ..later })
    }
}

/// Why the previous daemon's record cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RestartRecordError {
    #[error("the record of its open files is cut off or damaged: {0:?}")]
    Encoding(#[from] DecodeError),
    #[error("the record of its open files has locks that exclude each other")]
    Conflict,
}

/// What was written last, which need not be written again.
#[derive(Default, PartialEq, Eq)]
enum LastWritten {
    #[default]
    Nothing,
    Whole(Vec<u8>),
    Delta(Vec<u8>),
}

/// Writes the record whenever it changes.
#[derive(Default)]
pub struct RestartRecorder {
    written: LastWritten,
}

impl RestartRecorder {
    /// Call this when the first program opens the database. The store opens its files, without which it cannot keep a
    /// record, and the next record is written even if it equals the last.
    pub fn begin(&mut self, storage: &Storage) {
        self.written = LastWritten::Nothing;
        if let Err(error) = storage.store().history().open_and_save_progress() {
            tracing::debug!(
                database = %storage.name(), %error,
                "cannot record the open files; they will not survive a restart"
            );
        }
    }

    /// Updates the record to `record`. A failure is only logged, because it matters only at a restart.
    pub fn record(&mut self, storage: &Storage, record: &RestartRecord<'_>, changed: ChangedKeys) {
        if let Err(error) = self.try_record(storage, record, changed) {
            tracing::error!(database = %storage.name(), %error, "cannot record the open files for a restart");
        }
    }

    /// Appends the change if the store has room for it, and otherwise replaces the whole record.
    fn try_record(
        &mut self,
        storage: &Storage,
        record: &RestartRecord<'_>,
        changed: ChangedKeys,
    ) -> Result<(), EncodeError> {
        let file = storage.store().restart_state();
        if !record.open.is_empty() {
            let bytes = encode(&RecordDelta::new(record, changed))?;
            let is_written = matches!(&self.written, LastWritten::Delta(last) if *last == bytes);
            let try_append = || file.append_to_users(&bytes);
            if is_written || try_append() {
                self.written = LastWritten::Delta(bytes);
                return Ok(());
            }
        }
        // The store has no room for another change, or nothing is open, which is stored as an empty record.
        let bytes = if record.open.is_empty() { Vec::new() } else { encode(record)? };
        if !matches!(&self.written, LastWritten::Whole(last) if *last == bytes) {
            file.save_users(&bytes);
            self.written = LastWritten::Whole(bytes);
        }
        Ok(())
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, EncodeError> {
    postcard::serialize_with_flavor(value, Vec::with_capacity(USUAL_BYTES))
}

/// Decodes a whole record, in the present format or else after converting it from that of release 0.4.0.
fn read_whole(bytes: &[u8]) -> Result<RestartRecord<'static>, DecodeError> {
    if bytes.is_empty() {
        return Ok(RestartRecord::default());
    }
    postcard::from_bytes(bytes).or_else(|_| postcard::from_bytes(&old_formats::users(bytes)))
}

/// Decodes the previous daemon's record with all its deltas, and leaves out that daemon's own locks.
/// Only the whole record can have such locks, because a delta has only the locks of programs.
pub fn read_record(
    inherited: &InheritedRestartState,
) -> Result<RestartRecord<'static>, RestartRecordError> {
    let mut record = read_whole(&inherited.users)?;
    record.locks = Cow::Owned(record.locks.into_owned().without_daemon_locks());
    for bytes in &inherited.changes_of_users {
        record = postcard::from_bytes::<RecordDelta>(bytes)?.apply_to(record)?;
    }
    Ok(record)
}

/// A transaction that was proposed to the log. The order of the fields is part of the format.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Proposal {
    pub id: TransactionId,
    /// The position that the transaction leads to.
    pub new: Position,
}

/// Stores a proposal before it is sent, so that the next daemon can ask the log what has become of it.
pub fn record_proposal(store: &store::Database, id: TransactionId, new: Position) {
    let proposal = Proposal { id, new };
    if let Ok(proposal) = postcard::to_vec(&proposal) {
        store.restart_state().save_proposal(&proposal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::Database;
    use crate::file_api::{Access, DatabaseFiles, FileKind, LockRequest};
    use crate::testing::{TIMEOUT, TestNode, reply};
    use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
    use litefs_py_logic::sqlite::locks::{DMS, READ0, WRITE};

    /// The connection of this number asks for a byte of the wal-index.
    fn lock(database: &Database, number: u64, byte: u64, kind: LockKind) {
        let range = ByteRange { start: byte, end: byte };
        let unlock = LockRequest::unlock(Handle(number), Owner(number), LockFile::Shm, range);
        let (reply, told) = reply();
        database.set_lock(LockRequest { kind, ..unlock }, reply);
        told.recv_timeout(TIMEOUT).unwrap().unwrap();
    }

    fn connect(database: &Database, number: u64) {
        database.open(FileKind::Shm, Handle(number), Access::Write).unwrap();
        lock(database, number, DMS, LockKind::Shared);
    }

    fn saved(database: &Database) -> InheritedRestartState {
        database.store().restart_state().saved().unwrap()
    }

    fn assert_recorded(database: &Database) {
        let state = database.state().lock();
        let read = read_record(&saved(database)).unwrap();
        let sorted = |open: &HashMap<Handle, OpenHandle>| {
            encode(&open.iter().collect::<std::collections::BTreeMap<_, _>>()).unwrap()
        };
        assert_eq!(*read.locks, state.gate.locks().clone().without_daemon_locks());
        assert_eq!(sorted(&read.open), sorted(state.handles.all_open()));
        assert_eq!((&*read.fenced, read.hold), (state.handles.fenced(), state.gate.hold));
    }

    #[test]
    fn the_record_is_exact_after_every_request() {
        let (_node, database) = TestNode::with_database();
        for number in 1..=60 {
            connect(&database, number);
            assert_recorded(&database);
            let writer = [(WRITE + 1, LockKind::Shared), (WRITE + 1, LockKind::Unlock)];
            for (byte, kind) in [(READ0 + number % 5, LockKind::Shared)].into_iter().chain(writer) {
                lock(&database, number, byte, kind);
                assert_recorded(&database);
            }
            if number % 7 == 0 {
                database.fence_open_handles();
            } else if number % 3 == 0 {
                database.flush(FileKind::Shm, Handle(number - 1), Owner(number - 1));
                database.release(FileKind::Shm, Handle(number - 1), None);
            }
            assert_recorded(&database);
        }
    }

    #[test]
    fn what_a_read_records_does_not_grow_with_the_idle_connections() {
        let bytes_of_reads = |idle| {
            let (_node, database) = TestNode::with_database();
            (1..=idle).for_each(|number| connect(&database, number));
            let mut last = saved(&database);
            let mut bytes = 0;
            for kind in [LockKind::Shared, LockKind::Unlock].repeat(500) {
                lock(&database, 1, READ0, kind);
                let now = saved(&database);
                let is_appended = now.changes_of_users.len() > last.changes_of_users.len();
                let written = match now.changes_of_users.last() {
                    Some(change) if is_appended => change,
                    _ => &now.users,
                };
                bytes += written.len();
                last = now;
            }
            bytes
        };
        let (few, many) = (bytes_of_reads(10), bytes_of_reads(500));
        assert!(many < 2 * few, "{few} bytes beside 10, and {many} beside 500");
    }

    #[test]
    fn the_record_of_the_release_before_is_read_and_is_the_beginning_of_this_one() {
        // The owner 7 has locked through the fenced handle 3 of a WAL, and the wal-index has the backing id 9.
        let idle = postcard::to_vec(&(FileLocks::default(), [0_u8; 2], ClusterLock::default()));
        let released = [&idle.unwrap()[..], &[1, 3, 2, 1, 7, 0, 0, 1, 9, 0, 0, 1, 3]].concat();
        let record = read_whole(&released).unwrap();
        assert_eq!((record.open[&Handle(3)].kind, record.backing_id), (FileKind::Wal, Some(9)));
        assert_eq!(*record.fenced, [Handle(3)].into());
        let written = postcard::to_vec(&RestartRecord { version: VERSION, ..record }).unwrap();
        assert_eq!(written, [&released[..], &[VERSION]].concat());
        assert!(read_whole(&released[..released.len() - 6]).is_err());
    }
}
