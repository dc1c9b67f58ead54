//! Saves a database's *progress*: the state of its [`History`], from which the next daemon resumes if this one restarts.

use super::History;
use crate::checksum_file::ChecksumFile;
use crate::error::StoreError;
use crate::files::open_files::OpenFiles;
use crate::files::restart_file::RestartValue;
use crate::restart::{AppliedState, save_state_at_close};
use crate::state::HistoryState;

/// The initial capacity of the buffer for the encoded progress.
const PROGRESS_BYTES: usize = 256;

/// Whether the database file is being written, as the next daemon has to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MainFile {
    Complete,
    BeingWritten,
}

impl History {
    /// Closes and returns the files if nobody uses them and the WAL is empty, and saves the progress for the next
    /// daemon.
    pub(crate) fn close_files(&self) -> Result<Option<OpenFiles>, StoreError> {
        let mut state = self.state.lock();
        if !state.is_published() || state.tail.is_some() {
            return Ok(None);
        }
        self.handles.close_if_unused(|| {
            // The WAL is empty, so the database file holds every transaction, and none has a frame any more.
            state.head.tip = None;
            state.visible.tip = None;
            save_state_at_close(&self.location.directory(), &state)?;
            if matches!(state.checksum_file, ChecksumFile::Open(_)) {
                state.checksum_file = ChecksumFile::Closed;
            }
            Ok(())
        })
    }

    /// Saves the progress for the next daemon.
    pub(crate) fn save_progress(&self) {
        self.write_progress(&self.state.lock(), MainFile::Complete);
    }

    /// Opens the files and saves the progress, so that the next daemon can resume. Call this before the database is
    /// used or changed.
    ///
    /// # Errors
    /// The files cannot be opened.
    pub fn open_and_save_progress(&self) -> Result<(), StoreError> {
        self.handles.files()?;
        self.save_progress();
        Ok(())
    }

    /// Saves that a committed transaction is about to be written into the database file. If the process is killed
    /// during that write, the file has only some of the pages. The next daemon then writes all of them from the Raft
    /// log.
    pub(crate) fn save_before_file_write(&self) {
        self.write_progress(&self.state.lock(), MainFile::BeingWritten);
    }

    /// Like [`Self::save_progress`], for a caller that has locked the state.
    pub(super) fn save_for_next_daemon(&self, state: &HistoryState) {
        self.write_progress(state, MainFile::Complete);
    }

    /// Encodes the progress into the mapped file. `directory/resume.rs` decodes these four values in this order.
    fn write_progress(&self, state: &HistoryState, file: MainFile) {
        let progress = (
            AppliedState::from_state(state),
            file == MainFile::BeingWritten,
            state.tail,
            state.withdrawn_group,
        );
        match postcard::serialize_with_flavor(&progress, Vec::with_capacity(PROGRESS_BYTES)) {
            Ok(progress) => self.handles.save_for_restart(RestartValue::Progress, &progress),
            Err(error) => {
                tracing::error!(database = %self.location.name(), %error, "could not save the database's progress for the next daemon");
            }
        }
    }
}
