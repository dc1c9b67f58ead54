//! Saves what the next daemon needs so that applications can keep a database open while the daemon restarts.
//!
//! The FUSE mount lives as long as some process holds its descriptors. So when the next daemon starts, applications may
//! have a database open, its wal-index mapped, and locks on it. The next daemon then resumes with the same files
//! (`directory/resume.rs`). Other starts discard the WAL and the wal-index, since old frames could hide newer pages.
//!
//! The files are exactly as the previous daemon left them, because only a process has ended, not the machine. What that
//! daemon knew in memory is in the [`RestartFile`]:
//!
//! - The *users* are the open files and locks of applications. The caller encodes them.
//! - The *proposal* is the last transaction that was sent to the Raft log, whose outcome may be unknown.
//! - The *progress* ([`AppliedState`]) says how far the database has got, so that the Raft log is not replayed into a
//!   database that already has its entries.
//!
//! [`RestartState`] saves the first two, and hands out what the previous daemon saved. [`History`] saves the progress
//! with each transaction. A database whose files are closed has no restart file, so the functions at the end keep its
//! progress in the file `applied`.
//!
//! [`RestartFile`]: super::files::restart_file::RestartFile

use std::fs;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::{StoreError, io_at};
use super::file_handles::FileHandles;
use super::files::bytes::remove_if_there;
use super::files::restart_file::{InheritedRestartState, RestartValue};
use super::history::History;
use super::live_wal::LiveWal;
use super::metadata::DatabaseMetadata;
use super::state::{HistoryPoint, HistoryState};
use litefs_py_base::Incarnation;
use litefs_py_logic::sqlite::{IndexHeader, WalTip};

/// Saves the users and the proposal of one database for the next daemon, and holds those of the previous one.
pub struct RestartState {
    handles: Arc<FileHandles>,
    history: Arc<History>,
    /// The state that the previous daemon left for this one.
    inherited: Mutex<Option<InheritedRestartState>>,
}

impl RestartState {
    pub(crate) fn new(handles: Arc<FileHandles>, history: Arc<History>) -> Self {
        Self { handles, history, inherited: Mutex::new(None) }
    }

    /// Keeps what the previous daemon left, until it is taken.
    pub(crate) fn inherit(&self, inherited: InheritedRestartState) {
        *self.inherited.lock() = Some(inherited);
    }

    /// Saves the open files and locks of applications for the next daemon. Empty bytes mean that no application has the
    /// database open.
    pub fn save_users(&self, users: &[u8]) {
        self.handles.save_for_restart(RestartValue::Users, users);
    }

    /// Adds a change to the saved users. Returns false if the caller has to save them whole instead.
    pub fn append_to_users(&self, change: &[u8]) -> bool {
        self.handles.files_if_open().is_ok_and(|files| files.restart.append(change))
    }

    /// What the next daemon would inherit now. Returns `None` if the files are closed.
    pub fn saved(&self) -> Option<InheritedRestartState> {
        Some(self.handles.files_if_open().ok()?.restart.inherited())
    }

    /// Saves the transaction that is about to be proposed, for the next daemon.
    pub fn save_proposal(&self, proposal: &[u8]) {
        self.handles.save_for_restart(RestartValue::Proposal, proposal);
    }

    /// Takes the state that the previous daemon left. Returns `None` if its files were closed, and after the first call.
    pub fn take_inherited(&self) -> Option<InheritedRestartState> {
        self.inherited.lock().take()
    }

    /// Returns where the WAL ends according to SQLite and according to the daemon, which differ while a writer is in the
    /// middle of its commit. A resuming daemon learns from this how far such a writer has got.
    ///
    /// The first result is the header of the wal-index. The second is the newest commit that the daemon knows, as its
    /// last frame and the number of its first frame, or `None` if that commit has no frames in the WAL.
    ///
    /// # Errors
    /// The wal-index cannot be read.
    pub fn wal_ends(&self) -> Result<(IndexHeader, Option<(WalTip, u32)>), StoreError> {
        let live = self.wal().live_header(&self.wal().view()?)?;
        let state = self.history.state();
        // The tail consists of commits that are in the WAL before the Raft log has accepted them, and has the newest.
        if let Some(tail) = state.tail {
            return Ok((live, Some((tail.tip, tail.newest_first_frame))));
        }
        let Some(tip) = state.head.tip else { return Ok((live, None)) };
        // `head` is the last committed transaction, and `visible` the last one in the wal-index.
        let first_frame = match state.visible.tip.filter(|visible| visible.salts == tip.salts) {
            // The WAL was restarted since the visible transaction, or that has no frames.
            None => 1,
            Some(visible) if visible.frame < tip.frame => visible.frame + 1,
            // The head is visible itself. Its real beginning is unknown, and its last frame stands for it.
            Some(_) => tip.frame,
        };
        Ok((live, Some((tip, first_frame))))
    }

    fn wal(&self) -> LiveWal<'_> {
        LiveWal::new(&self.handles)
    }
}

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
    pub fn from_state(state: &HistoryState) -> Self {
        Self {
            incarnation: state.incarnation,
            page_size: state.page_checksums.page_size(),
            head: state.head,
            visible: state.visible,
        }
    }

    /// Whether this state includes the last transaction that the metadata file declares durable. It does not if the
    /// daemon ended while it installed a snapshot, because the metadata names a snapshot before its pages are copied.
    pub fn covers(&self, metadata: &DatabaseMetadata) -> bool {
        self.head.entry.index >= metadata.applied.index
    }

    /// Reads the progress of a database whose files the previous daemon had closed.
    pub fn load_state_at_close(directory: &Path) -> Option<Self> {
        postcard::from_bytes(&fs::read(directory.join(APPLIED)).ok()?).ok()
    }
}

/// Removes the saved progress of a closed database, so that the next start replays the Raft log into it.
///
/// # Errors
/// The file system reports an error.
pub fn remove_state_at_close(directory: &Path) -> Result<(), StoreError> {
    let path = directory.join(APPLIED);
    remove_if_there(&path).map_err(io_at("removing", &path))
}

/// Saves the progress of a database whose files are about to be closed. If that fails, it removes the file instead,
/// which only makes the next start slower.
///
/// # Errors
/// The file can neither be written nor removed.
pub fn save_state_at_close(directory: &Path, state: &HistoryState) -> Result<(), StoreError> {
    let written = match postcard::to_vec(&AppliedState::from_state(state)) {
        Ok(bytes) => fs::write(directory.join(APPLIED), bytes),
        Err(error) => Err(std::io::Error::other(error)),
    };
    if let Err(error) = written {
        tracing::debug!(?directory, %error, "the next start replays the log into this database");
        return remove_state_at_close(directory);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    #[test]
    fn users_and_the_proposal_are_saved_in_the_restart_file() {
        let fixture = Fixture::new(JournalMode::Wal);
        fixture.database.restart_state().save_users(b"users");
        fixture.database.restart_state().save_proposal(b"proposal");
        let file = &fixture.database.files().unwrap().restart;
        assert_eq!(file.read(RestartValue::Users).unwrap(), b"users");
        assert_eq!(file.read(RestartValue::Proposal).unwrap(), b"proposal");
    }

    #[test]
    fn what_was_inherited_is_taken_once() {
        let fixture = Fixture::new(JournalMode::Wal);
        let restart = fixture.database.restart_state();
        restart.inherit(InheritedRestartState {
            users: vec![7],
            changes_of_users: Vec::new(),
            proposal: None,
        });
        assert_eq!(restart.take_inherited().unwrap().users, [7]);
        assert!(restart.take_inherited().is_none());
    }
}
