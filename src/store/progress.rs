//! How far the log has been applied to a database. The next daemon reads this after a restart ([`super::restart`]).

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{StoreError, io_at};
use super::files::bytes::remove_if_there;
use super::record::Record;
use super::state::{HistoryPoint, State};
use litefs_py_base::Incarnation;

/// The file that holds the progress of a database whose files are closed. It is meaningless after a reboot, and once a
/// [`RestartFile`](super::files::restart_file::RestartFile) holds the progress.
const APPLIED: &str = "applied";

/// The last committed and the last visible transaction of a database.
#[derive(Serialize, Deserialize)]
pub struct AppliedState {
    pub incarnation: Option<Incarnation>,
    pub page_size: u32,
    pub head: HistoryPoint,
    pub visible: HistoryPoint,
}

impl AppliedState {
    pub fn of(state: &State) -> Self {
        Self {
            incarnation: state.incarnation,
            page_size: state.table.page_size(),
            head: state.head,
            visible: state.visible,
        }
    }

    /// Whether this includes everything that the record names. It may not, because the record is written before a
    /// snapshot is copied into the database file.
    pub fn is_not_before(&self, record: &Record) -> bool {
        self.head.entry.index >= record.applied.index
    }

    /// Reads the progress of a database whose files the previous daemon had closed.
    pub fn of_closed(directory: &Path) -> Option<Self> {
        postcard::from_bytes(&fs::read(directory.join(APPLIED)).ok()?).ok()
    }
}

/// # Errors
/// The file system reports an error.
pub fn forget_applied(directory: &Path) -> Result<(), StoreError> {
    let path = directory.join(APPLIED);
    remove_if_there(&path).map_err(io_at("removing", &path))
}

/// Saves the progress of a database whose files are about to be closed.
///
/// # Errors
/// The file system reports an error.
pub fn save_applied(directory: &Path, state: &State) -> Result<(), StoreError> {
    let written = match postcard::to_vec(&AppliedState::of(state)) {
        Ok(bytes) => fs::write(directory.join(APPLIED), bytes),
        Err(error) => Err(std::io::Error::other(error)),
    };
    if let Err(error) = written {
        tracing::debug!(?directory, %error, "the next start replays the log into this database");
        return forget_applied(directory);
    }
    Ok(())
}
