//! A database that nobody uses is put away.
//!
//! Its WAL is emptied into the database file, as SQLite does at the last close: a copy of that file alone is
//! complete then, on every node. And its files are closed: a node has thousands of databases, and only so many
//! files can be open.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::state::{Database, Later, State};
use crate::commit::counters::count;
use crate::commit::gate::{Event, Life};
use crate::store::{CheckpointMode, JournalMode, OpenFiles, StoreError};

/// How long after its last use a database is put away.
const IDLE_TIME: Duration = Duration::from_millis(500);
/// After an error, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long after a deletion the kernel is told to forget the names, and between two tries.
const FORGET_DELAY: Duration = Duration::from_secs(1);

impl State {
    /// Nobody uses it, and nothing is under way.
    fn is_idle(&self) -> bool {
        self.open.is_empty() && self.gate.is_idle()
    }
}

impl Database {
    /// It was used. If that was the last time for a while, it is put away.
    pub(in crate::commit) fn put_away_later(&self, state: &mut State) {
        state.last_use.at = Instant::now();
        self.watch_use(state);
    }

    /// A file of it was closed. Who copies the database does not use it: the copy after that will be complete.
    pub(in crate::commit) fn watch_use(&self, state: &mut State) {
        let is_gone = state.gate.life == Life::Deleted;
        if !state.last_use.is_watched && !is_gone && state.open.is_empty() {
            state.last_use.is_watched = true;
            self.after(IDLE_TIME, Self::put_away_if_idle);
        }
    }

    fn put_away_if_idle(self: &Arc<Self>) {
        let mut state = self.state.lock();
        // It is in use. This is called again when that ends.
        if !state.is_idle() || self.store.has_closed_files() {
            state.last_use.is_watched = false;
            return;
        }
        let left = IDLE_TIME.saturating_sub(state.last_use.at.elapsed());
        if !left.is_zero() {
            return self.after(left, Self::put_away_if_idle);
        }
        drop(state);
        let database = Arc::clone(self);
        self.shared.runtime.spawn_blocking(move || database.put_away());
    }

    fn put_away(self: &Arc<Self>) {
        if let Err(error) = self.empty_wal().and_then(|()| self.close_files()) {
            self.checkpoint_failed(&error);
            if !matches!(error, StoreError::Busy { .. }) {
                return self.after(RETRY_DELAY, Self::put_away_if_idle);
            }
        }
        let mut state = self.state.lock();
        state.last_use.is_watched = false;
        if !state.is_idle() {
            return;
        }
        // The leader goes through all locks that are held with each one that it gives.
        let mut later = Later::default();
        self.step_in(&mut state, Event::PutAway, &mut later);
        if !self.store.has_closed_files() {
            self.put_away_later(&mut state);
        }
        drop(state);
        later.run(self);
    }

    fn empty_wal(&self) -> Result<(), StoreError> {
        let _one = self.checkpointing.lock();
        if self.mode() == JournalMode::Wal {
            self.store.checkpoint(CheckpointMode::Truncate)?;
            count(&self.shared.counters.checkpoints);
        }
        Ok(())
    }

    fn close_files(&self) -> Result<(), StoreError> {
        let state = self.state.lock();
        if !state.is_idle() {
            return Ok(());
        }
        if self.journal_exists() && !self.journal_is_hot() {
            // Of the journal modes TRUNCATE and PERSIST.
            self.store.remove_journal()?;
        }
        let closed = self.store.close_files()?;
        drop(state);
        closed.as_ref().map_or(Ok(()), OpenFiles::remove_index)
    }

    /// The database was deleted, or its files were moved away: they are closed as soon as no application has one
    /// of them open.
    pub(in crate::commit) fn let_go(&self) {
        let mut state = self.state.lock();
        state.gone = true;
        self.close_what_is_gone(&state);
        drop(state);
        self.forget_names();
    }

    /// Has the kernel forget the names of a deleted database, by which it keeps what stands for it here.
    fn forget_names(&self) {
        self.after(FORGET_DELAY, |database| {
            let gone = Arc::clone(database);
            database.shared.runtime.spawn_blocking(move || {
                if !gone.kernel_cache().deleted() {
                    gone.forget_names();
                }
            });
        });
    }

    pub(in crate::commit) fn close_what_is_gone(&self, state: &State) {
        if state.gone && state.open.is_empty() {
            self.store.let_go_of_files();
        }
    }
}
