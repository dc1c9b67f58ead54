//! Turns a new database to WAL, as a transaction of the daemon's own.
//!
//! SQLite begins every database with a rollback journal. As soon as nobody uses a new one, the node that wrote it
//! last changes the version numbers in its first page.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::{Database, Later};
use super::writing::{Follow, JournalAnswer, JournalEnd, JournalFollow, Withheld, Writing};
use crate::capture::JournalCommit;
use crate::commit::file_api::Errno;
use crate::commit::gate::Event;
use crate::store::StoreError;

impl Database {
    /// Turns a new database to WAL while nobody uses it; open connections notice at their next
    /// lock, by the change counter (SQLite file format, 1.3).
    pub(in crate::commit) fn convert_to_wal(self: &Arc<Self>) {
        let mut later = Later::default();
        let mut state = self.state.lock();
        let pid = std::process::id();
        self.is_writer_fenced.store(false, Ordering::SeqCst);
        self.step_in(&mut state, Event::ConversionBegins { pid }, &mut later);
        let follow = JournalFollow { capture: self.begin_journal(), dirty: true };
        state.writing = Some(Writing::new(self.store.head(), Follow::Journal(follow)));
        if let Err(error) = self.write_wal_version() {
            tracing::warn!(database = %self.name, %error, "cannot turn to WAL");
            self.store.overlay_drop();
            state.writing = None;
            self.step_in(&mut state, Event::ChangesRemoved, &mut later);
            self.step_in(&mut state, Event::ConversionEnds, &mut later);
        } else {
            let me = Arc::clone(self);
            let answer = JournalAnswer::Done(Box::new(move |result| {
                let runtime = me.shared.runtime.clone();
                runtime.spawn_blocking(move || me.converted(result));
            }));
            let commit = JournalCommit {
                page_size: self.store.page_size(),
                dirty: vec![1],
                truncated_from: None,
                pages_before: self.store.pages(),
            };
            let withheld = Withheld::Journal { end: JournalEnd::None, commit, answer };
            self.is_converting.store(true, Ordering::Release);
            self.commit(&mut state, withheld, &mut later);
        }
        drop(state);
        later.run(self);
    }

    /// Bytes 18 and 19 say WAL; the change counter (24) and its twin (92) move, so that caches go.
    fn write_wal_version(&self) -> Result<(), StoreError> {
        let mut head = [0; crate::sqlite::header::SIZE];
        self.store.read_with_overlay(0, &mut head)?;
        let counter = u32::from_be_bytes([head[24], head[25], head[26], head[27]]).wrapping_add(1);
        self.store.overlay_write(18, &[2, 2])?;
        self.store.overlay_write(24, &counter.to_be_bytes())?;
        self.store.overlay_write(92, &counter.to_be_bytes())
    }

    fn converted(self: &Arc<Self>, result: Result<(), Errno>) {
        self.is_converting.store(false, Ordering::Release);
        if result.is_err() {
            // Its first page says WAL, which it is not (or not yet).
            self.store.overlay_drop();
        }
        // Rule 16: the kernel forgets the old first page before anybody may lock again.
        self.kernel_cache().invalidate(0, 0);
        self.step(Event::ConversionEnds);
        if let Ok(()) = result {
            tracing::info!(database = %self.name, "turned to WAL");
        } else {
            tracing::info!(database = %self.name, "not turned to WAL this time");
        }
    }
}
