//! What a daemon records about the applications, so that the next daemon can resume serving them ([`super::restart`]).

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::handles::Opened;
use super::storage::Storage;
use crate::file_api::{Handle, Owner};
use crate::old_formats;
use litefs_py_base::{Position, TransactionId};
use litefs_py_logic::gate::{ClusterLock, FileLocks, Hold};
use litefs_py_store as store;

pub const VERSION: u8 = 2;

/// The open files and locks of the applications, as postcard. A node may go back to the release before, which reads the
/// fields before `version` and ignores the rest.
#[derive(Default, Serialize, Deserialize)]
pub struct Users<'a> {
    pub locks: Cow<'a, FileLocks>,
    pub hold: Option<Hold>,
    /// The base of the transaction under the hold.
    pub base: Option<Position>,
    pub cluster: ClusterLock,
    pub open: Cow<'a, HashMap<Handle, Opened>>,
    pub backing_id: Option<u32>,
    /// These two are the progress of a change of the journal mode.
    pub reads_without_wal: Option<Owner>,
    pub leaves_wal: Option<bool>,
    pub fenced: Cow<'a, BTreeSet<Handle>>,
    pub version: u8,
}

/// Writes the record whenever it changes. That is checked at every lock, so two buffers are reused in turn.
#[derive(Default)]
pub struct RestartState {
    written: Vec<u8>,
    spare: Vec<u8>,
}

impl RestartState {
    /// Prepares the files for the first record. That is written in any case.
    pub fn begin(&mut self, storage: &Storage) {
        self.written.clear();
        if let Err(error) = storage.store().history().begin_use() {
            tracing::debug!(
                database = %storage.name(), %error,
                "cannot record the open files; they will not survive a restart"
            );
        }
    }

    pub fn record(&mut self, storage: &Storage, record: &Users<'_>) {
        let mut bytes = std::mem::take(&mut self.spare);
        bytes.clear();
        if !record.open.is_empty() {
            bytes = match postcard::to_extend(record, bytes) {
                Ok(bytes) => bytes,
                Err(error) => {
                    return tracing::error!(database = %storage.name(), %error, "cannot record the open files for a restart");
                }
            };
        }
        if bytes != self.written {
            storage.store().restart_state().save_users(&bytes);
            std::mem::swap(&mut bytes, &mut self.written);
        }
        self.spare = bytes;
    }
}

pub fn read_users(bytes: &[u8]) -> postcard::Result<Users<'static>> {
    if bytes.is_empty() {
        return Ok(Users::default());
    }
    postcard::from_bytes(bytes).or_else(|_| postcard::from_bytes(&old_formats::users(bytes)))
}

/// A proposed transaction, and the position that it leads to.
pub type Proposal = (TransactionId, Position);

pub fn record_proposal(store: &store::Database, id: TransactionId, new: Position) {
    let proposal: Proposal = (id, new);
    if let Ok(proposal) = postcard::to_allocvec(&proposal) {
        store.restart_state().save_proposal(&proposal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::FileKind;

    #[test]
    fn the_record_of_the_release_before_is_read_and_is_the_beginning_of_this_one() {
        // The owner 7 has locked through the fenced handle 3 of a WAL, and the wal-index has the backing id 9.
        let idle =
            postcard::to_allocvec(&(FileLocks::default(), [0_u8; 2], ClusterLock::default()));
        let released = [&idle.unwrap()[..], &[1, 3, 2, 1, 7, 0, 0, 1, 9, 0, 0, 1, 3]].concat();
        let users = read_users(&released).unwrap();
        assert_eq!((users.open[&Handle(3)].kind, users.backing_id), (FileKind::Wal, Some(9)));
        assert_eq!(*users.fenced, [Handle(3)].into());
        let written = postcard::to_allocvec(&Users { version: VERSION, ..users }).unwrap();
        assert_eq!(written, [&released[..], &[VERSION]].concat());
        assert!(read_users(&released[..released.len() - 6]).is_err());
    }
}
