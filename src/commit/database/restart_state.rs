//! What a daemon records about the applications, so that the next daemon can resume serving them ([`super::restart`]).
//!
//! The record is a postcard tuple of the users, the [`ModeChange`] and the fenced handles. Earlier versions write and
//! read only the first one or two of these.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::handles::Opened;
use super::storage::Storage;
use crate::file_api::{Handle, Owner};
use litefs_py_base::{Position, TransactionId};
use litefs_py_logic::gate::{ClusterLock, FileLocks, Hold};
use litefs_py_store as store;

/// The open files and locks of the applications, as they are written.
#[derive(Serialize)]
pub struct Users<'a> {
    pub locks: &'a FileLocks,
    pub hold: Option<&'a Hold>,
    /// The base of the transaction under the hold.
    pub base: Option<Position>,
    pub cluster: ClusterLock,
    pub open: &'a HashMap<Handle, Opened>,
    pub backing_id: Option<u32>,
}

/// [`Users`], as the next daemon reads them.
#[derive(Default, Deserialize)]
pub struct InheritedUsers {
    pub locks: FileLocks,
    pub hold: Option<Hold>,
    pub base: Option<Position>,
    pub cluster: ClusterLock,
    pub open: HashMap<Handle, Opened>,
    pub backing_id: Option<u32>,
}

/// The progress of a change of the journal mode.
#[derive(Default, Serialize, Deserialize)]
pub struct ModeChange {
    pub reads_without_wal: Option<Owner>,
    pub leaves_wal: Option<bool>,
}

/// Writes the record whenever it changes. That is checked at every lock, so two buffers are reused in turn.
#[derive(Default)]
pub struct RestartState {
    written: Vec<u8>,
    spare: Vec<u8>,
}

impl RestartState {
    /// `is_first` says that no application had the database open until now.
    pub fn record(
        &mut self,
        storage: &Storage,
        record: &(Users<'_>, ModeChange, &BTreeSet<Handle>),
        is_first: bool,
    ) {
        if is_first && let Err(error) = storage.store().history().begin_use() {
            tracing::debug!(
                database = %storage.name(), %error,
                "cannot record the open files; they will not survive a restart"
            );
        }
        let mut bytes = std::mem::take(&mut self.spare);
        bytes.clear();
        if !record.0.open.is_empty() {
            bytes = match postcard::to_extend(record, bytes) {
                Ok(bytes) => bytes,
                Err(error) => {
                    return tracing::error!(database = %storage.name(), %error, "cannot record the open files for a restart");
                }
            };
        }
        if bytes != self.written || is_first {
            storage.store().restart_state().save_users(&bytes);
            std::mem::swap(&mut bytes, &mut self.written);
        }
        self.spare = bytes;
    }
}

pub fn read_users(
    bytes: &[u8],
) -> postcard::Result<(InheritedUsers, ModeChange, BTreeSet<Handle>)> {
    if bytes.is_empty() {
        return Ok(Default::default());
    }
    let (users, rest) = postcard::take_from_bytes(bytes)?;
    let (change, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    Ok((users, change, postcard::from_bytes(rest).unwrap_or_default()))
}

/// A proposed transaction, and the position that it leads to.
pub type Proposal = (TransactionId, Position);

pub fn record_proposal(store: &store::Database, id: TransactionId, new: Position) {
    let proposal: Proposal = (id, new);
    if let Ok(proposal) = postcard::to_allocvec(&proposal) {
        store.restart_state().save_proposal(&proposal);
    }
}
