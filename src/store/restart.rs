//! Keeps databases open while the daemon restarts.
//!
//! The mount lives as long as some process holds its descriptors. So when the next daemon starts, applications may have
//! a database open, its wal-index mapped, and locks on it. The next daemon resumes with the same files
//! (`directory/resume.rs`), because these applications read the WAL and the wal-index. Other starts discard those, since
//! their old frames could hide newer pages (Rule 9).
//!
//! The files are exactly as the previous daemon left them, because only a process has ended, not the machine. The
//! [`RestartFile`] holds what that daemon knew in memory: the database's `AppliedState`, and the open files and locks
//! of applications. If the files were closed, the progress is in the file `applied`. So the log is not replayed into a
//! database that already has its entries.
//!
//! [`RestartFile`]: super::files::restart_file::RestartFile

use std::sync::Arc;

use parking_lot::Mutex;

use super::error::StoreError;
use super::file_handles::FileHandles;
use super::files::restart_file::{Inherited, RestartValue};
use super::history::History;
use super::live_wal::LiveWal;
use litefs_py_logic::sqlite::{IndexHeader, WalTip};

/// What one daemon tells the next about the applications that have a database open.
pub struct RestartState {
    handles: Arc<FileHandles>,
    history: Arc<History>,
    /// The state that the previous daemon left for this one.
    inherited: Mutex<Option<Inherited>>,
}

impl RestartState {
    pub(crate) fn new(handles: Arc<FileHandles>, history: Arc<History>) -> Self {
        Self { handles, history, inherited: Mutex::new(None) }
    }

    /// Keeps what the previous daemon left, until it is taken.
    pub(crate) fn inherit(&self, inherited: Inherited) {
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
    pub fn saved(&self) -> Option<Inherited> {
        Some(self.handles.files_if_open().ok()?.restart.inherited())
    }

    /// Saves the transaction that is about to be proposed, for the next daemon.
    pub fn save_proposal(&self, proposal: &[u8]) {
        self.handles.save_for_restart(RestartValue::Proposal, proposal);
    }

    /// Takes the state that the previous daemon left. Returns `None` if the files were closed.
    pub fn take_inherited(&self) -> Option<Inherited> {
        self.inherited.lock().take()
    }

    /// Returns the header of the wal-index. If the last commit, which may be pending, is in the WAL, also returns its end and its first frame.
    ///
    /// # Errors
    /// The wal-index cannot be read.
    pub fn wal_ends(&self) -> Result<(IndexHeader, Option<(WalTip, u32)>), StoreError> {
        let live = self.wal().live_header(&self.wal().view()?)?;
        let state = self.history.state();
        if let Some(tail) = state.tail {
            return Ok((live, Some((tail.tip, tail.newest_first_frame))));
        }
        let committed = state.head.tip.map(|tip| {
            let before = state.visible.tip.filter(|before| before.salts == tip.salts);
            (tip, before.map_or(0, |before| before.frame.min(tip.frame - 1)) + 1)
        });
        Ok((live, committed))
    }

    fn wal(&self) -> LiveWal<'_> {
        LiveWal::new(&self.handles)
    }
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
        restart.inherit(Inherited { users: vec![7], changes_of_users: Vec::new(), proposal: None });
        assert_eq!(restart.take_inherited().unwrap().users, [7]);
        assert!(restart.take_inherited().is_none());
    }
}
