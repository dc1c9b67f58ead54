//! Tracks two transactions of a database: the *head*, which is the last one that the Raft log has committed, and
//! `visible`, which is the last committed one that new readers see.
//!
//! The two differ only between the log's commit of a local transaction and the moment at which SQLite *publishes* it,
//! by adding its frames to the wal-index. No request tells the daemon of that write to shared memory, so it polls the
//! wal-index.
//!
//! Each transaction is an entry of the Raft log, and leads to a *position*: a transaction number with the checksum of
//! the database after it. [`History`] keeps the head, `visible` and the checksum of every page in a [`HistoryState`].
//! After the methods that read that state, this file follows the way of a new transaction:
//!
//! 1. [`History::check_header`] makes sure that a transaction from another node builds on the head.
//! 2. [`History::preview`] computes the new position and page checksums, a [`Preview`], and changes nothing.
//!    [`History::verify`] does that for another node's transaction, and compares the result with that node's.
//! 3. One of three methods records the preview:
//!
//! | The transaction was | When | Method | Advances |
//! |---|---|---|---|
//! | written to the WAL by a local SQLite | WAL mode, local writer | [`History::record_local_commit`] | the head |
//! | appended to the WAL by the daemon | WAL mode, from the Raft log | [`History::publish_appended`] | both |
//! | written into the database file | rollback-journal mode, some snapshots | [`History::record_file_write`] | both |
//!
//! All three also update the page checksums, and save the state for the next daemon.
//!
//! The submodules have the other methods: [`publish`] for a writer that dies before it publishes, [`tail`] and
//! [`withdrawn_group`] for commits that are published before the Raft log has accepted them, [`recovery`] for the replay
//! at a start, and [`progress`] for the saved state.

mod progress;
mod publish;
mod recovery;
mod tail;
mod withdrawn_group;

use std::mem;
use std::ops::Deref;
use std::sync::Arc;

use super::changed_pages::{OldPages, PageWatch};
use super::checksums::{PageChanges, Preview};
use super::error::StoreError;
use super::file_handles::FileHandles;
use super::files::shm::ShmView;
use super::live_wal::LiveWal;
use super::location::Location;
use super::metadata::DatabaseMetadata;
use super::state::{HistoryPoint, HistoryState};
use super::waiting::DiskMutex;
use litefs_py_base::{Checksum, EntryId, Incarnation, Position, Txid};
use litefs_py_logic::ltx::{Header, page_checksum};
use litefs_py_logic::sqlite::{IndexHeader, WalTip, wal_index};

/// Whether an LTX file, the format of replicated pages, holds one transaction or a whole database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LtxKind {
    Transaction,
    Snapshot,
}

/// The committed and the visible position of one database, with the checksum of every page.
///
/// Only this type changes the [`HistoryState`]. Other parts can read it under its lock.
pub struct History {
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    /// This is a `DiskMutex` because its holder may wait for the disk.
    state: DiskMutex<HistoryState>,
}

impl History {
    pub(crate) fn new(handles: Arc<FileHandles>, state: HistoryState) -> Self {
        Self { location: Arc::clone(handles.location()), handles, state: DiskMutex::new(state) }
    }

    /// Locks the state for reading.
    pub(crate) fn state(&self) -> impl Deref<Target = HistoryState> {
        self.state.lock()
    }

    /// Like [`Self::state`], but first advances `visible` if the wal-index shows that the head was published.
    pub(crate) fn state_after_polling_wal_index(&self) -> impl Deref<Target = HistoryState> {
        let mut state = self.state.lock();
        self.poll_wal_index(&mut state);
        state
    }

    /// Like [`Self::state`], for a reader that holds no lock on the database. From now on, transactions save the pages
    /// that they overwrite in the returned [`OldPages`], until it is dropped.
    pub(crate) fn state_with_old_pages(
        &self,
    ) -> (impl Deref<Target = HistoryState>, Arc<OldPages>) {
        let mut state = self.state.lock();
        let old = Arc::new(OldPages::new(state.page_checksums.page_size(), state.head.pages));
        state.watches.add_reader(&old);
        (state, old)
    }

    /// Advances `visible` if the wal-index shows that the head was published.
    pub(crate) fn refresh_visible(&self) {
        self.poll_wal_index(&mut self.state.lock());
    }

    /// The incarnation, which distinguishes this database from earlier ones with the same name. It is the index of the
    /// entry with its first commit, and `None` before that.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state.lock().incarnation
    }

    /// The position of `visible`, after a look at the wal-index. Whoever waits until this has reached a transaction
    /// reads nothing stale afterwards.
    pub fn visible_position(&self) -> Position {
        let mut state = self.state.lock();
        self.poll_wal_index(&mut state);
        state.visible.position
    }

    /// The position of the last committed transaction, on which the next one builds. It is ahead of
    /// [`Self::visible_position`] while a local writer has not published its transaction yet.
    pub fn head_position(&self) -> Position {
        self.state.lock().head.position
    }

    /// The Raft log entry of the last committed transaction.
    pub fn head_entry(&self) -> EntryId {
        self.state.lock().head.entry
    }

    /// Returns [`Self::head_entry`] and [`Self::head_position`] under one lock, so that both belong to the same transaction.
    pub fn head_entry_and_position(&self) -> (EntryId, Position) {
        let head = self.state.lock().head;
        (head.entry, head.position)
    }

    /// The page size in bytes, or 0 while the database is empty.
    pub fn page_size(&self) -> u32 {
        self.state.lock().page_checksums.page_size()
    }

    /// Size of the database after the last committed transaction, in pages.
    pub fn pages(&self) -> u32 {
        self.state.lock().page_checksums.pages()
    }

    /// The content of the metadata file, which says up to which transaction the database is durable.
    pub fn metadata(&self) -> DatabaseMetadata {
        self.state.lock().metadata.clone()
    }

    /// Remembers the metadata that was just written to disk, and returns the previous one.
    pub(crate) fn set_metadata(&self, metadata: DatabaseMetadata) -> DatabaseMetadata {
        mem::replace(&mut self.state.lock().metadata, metadata)
    }

    /// Whether the checksums were loaded from the checksum file at the start, instead of being computed from the pages.
    pub fn has_checksums_from_file(&self) -> bool {
        self.state.lock().checksums_from_file
    }

    /// Returns the checksum that a page must have, or `None` if there is no such page.
    pub(crate) fn checksum_of(&self, pgno: u32) -> Option<Checksum> {
        let state = self.state.lock();
        (pgno <= state.page_checksums.pages()).then(|| state.page_checksums.get(pgno))
    }

    /// Whether a page of a snapshot need not be written, because the database has it already. Always false for page 1,
    /// because the snapshot is installed as a transaction, which needs at least one page.
    pub(crate) fn can_skip_snapshot_page(&self, page_size: u32, pgno: u32, page: &[u8]) -> bool {
        let sum = page_checksum(pgno, page);
        let state = self.state.lock();
        pgno != 1
            && state.page_checksums.page_size() == page_size
            && pgno <= state.page_checksums.pages()
            && state.page_checksums.get(pgno) == sum
    }

    /// Starts to track which pages change.
    pub fn watch_pages(&self) -> PageWatch {
        self.state.lock().watches.begin()
    }

    /// Checks that the LTX file with this header can be applied next, before anything is written.
    pub(crate) fn check_header(&self, header: &Header, kind: LtxKind) -> Result<(), StoreError> {
        let state = self.state.lock();
        self.check_published(&state)?;
        if header.is_deletion() {
            let reason = "this LTX file deletes the database; call Store::delete instead";
            return Err(self.location.invalid(reason));
        }
        if kind != LtxKind::Snapshot {
            return self.check_base(&state, header.base());
        }
        if header.is_snapshot() {
            Ok(())
        } else {
            let found = header.min_txid.0;
            Err(self.location.invalid(format!("a snapshot begins at transaction 1, not {found}")))
        }
    }

    /// Fails with `Unpublished` if readers do not see the last committed transaction yet.
    pub(crate) fn check_published(&self, state: &HistoryState) -> Result<(), StoreError> {
        if state.is_published() { Ok(()) } else { Err(self.unpublished_error(state)) }
    }

    /// The error for a head that readers do not see yet.
    pub(crate) fn unpublished_error(&self, state: &HistoryState) -> StoreError {
        StoreError::Unpublished { name: self.location.name().clone(), entry: state.head.entry }
    }

    /// Fails with `Diverged` unless `found`, the position that a transaction builds on, is the head.
    pub(crate) fn check_base(
        &self,
        state: &HistoryState,
        found: Position,
    ) -> Result<(), StoreError> {
        let expected = state.head.position;
        if found == expected {
            Ok(())
        } else {
            Err(self.location.diverged(
                "the position that a transaction builds on",
                expected,
                found,
            ))
        }
    }

    /// Computes the position that a transaction with these pages leads to. Changes nothing.
    pub fn preview(&self, changes: &PageChanges) -> Preview {
        let state = self.state.lock();
        let txid = Txid(state.head.position.txid.0.saturating_add(1));
        state.page_checksums.preview(changes, state.head.position, txid)
    }

    /// Like [`Self::preview`], for pages that another node has sent with this header. Fails with `Diverged` unless they
    /// lead to the `checksum` that they had there, so that all nodes have the same bytes. `what` names the position in
    /// the error.
    pub(crate) fn verify(
        &self,
        changes: &PageChanges,
        header: &Header,
        checksum: Checksum,
        what: &'static str,
    ) -> Result<Preview, StoreError> {
        let preview =
            self.state.lock().page_checksums.preview(changes, header.base(), header.max_txid);
        let expected = Position { txid: header.max_txid, checksum };
        if preview.position != expected {
            return Err(self.location.diverged(what, expected, preview.position));
        }
        Ok(preview)
    }

    /// Advances the head, after the Raft log entry `entry` has committed a local writer's transaction in WAL mode. Its
    /// last frame is `tip`.
    ///
    /// The transaction becomes visible when its writer, or [`Self::publish_if_needed`], updates the wal-index. Doing it
    /// here would make SQLite add the same frames twice. Until then, no other transaction can be recorded.
    pub fn record_local_commit(
        &self,
        preview: &Preview,
        entry: EntryId,
        tip: WalTip,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        self.poll_wal_index(&mut state);
        self.check_published(&state)?;
        self.check_base(&state, preview.base)?;
        state.update_checksums(&|| self.location.directory(), preview);
        state.begin_incarnation(entry);
        state.head = HistoryPoint {
            entry,
            position: preview.position,
            pages: preview.pages,
            tip: Some(tip),
        };
        self.save_for_next_daemon(&state);
        Ok(())
    }

    /// Records a transaction that was written into the database file, and updates the database's size in the wal-index.
    /// The caller writes the pages first, so that the metadata file can never declare a position durable whose pages
    /// are missing. If the pages are a snapshot, `snapshot_of` is its incarnation.
    pub(crate) fn record_file_write(
        &self,
        preview: &Preview,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
    ) -> Result<(), StoreError> {
        let view = self.wal().view()?;
        let mut state = self.state.lock();
        self.wal().set_database_size(&view, preview.page_size, preview.pages)?;
        self.advance(&mut state, preview, entry, snapshot_of, None);
        Ok(())
    }

    /// Publishes and records a transaction whose frames the daemon has appended, up to `tip`. It replaces `old_header`
    /// in the wal-index by a header that includes them.
    pub(crate) fn publish_appended(
        &self,
        preview: &Preview,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
        view: &ShmView,
        old_header: &IndexHeader,
        tip: WalTip,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        // `change` is SQLite's `iChange`, by which readers notice a new header.
        let next = IndexHeader::from_tip(&tip, old_header.change.wrapping_add(1));
        wal_index::write_header(view, &next).map_err(|e| self.location.index_error(e))?;
        self.advance(&mut state, preview, entry, snapshot_of, Some(tip));
        Ok(())
    }

    /// Makes a transaction the last committed and the last visible one. `snapshot_of` is set if it is a snapshot.
    fn advance(
        &self,
        state: &mut HistoryState,
        preview: &Preview,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
        tip: Option<WalTip>,
    ) {
        state.update_checksums(&|| self.location.directory(), preview);
        match snapshot_of {
            Some(incarnation) => state.incarnation = Some(incarnation),
            None => state.begin_incarnation(entry),
        }
        state.head = HistoryPoint { entry, position: preview.position, pages: preview.pages, tip };
        state.visible = state.head;
        self.save_for_next_daemon(state);
    }

    fn wal(&self) -> LiveWal<'_> {
        LiveWal::new(&self.handles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::entry;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;
    use litefs_py_logic::sqlite::WalHeader;

    /// The end of a transaction whose writer has not updated the wal-index yet.
    fn unpublished_tip(history: &History) -> WalTip {
        let salts = history.wal().live_header(&history.wal().view().unwrap()).unwrap().salts;
        let header = WalHeader { big_endian: false, page_size: 4096, sequence: 0, salts };
        WalTip { frame: 2, pages: 2, ..header.tip() }
    }

    #[test]
    fn a_recorded_transaction_is_visible_when_its_writer_has_published_it() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let before = fixture.database.position();
        let next = fixture.insert();
        let history = fixture.database.history();
        let tip = unpublished_tip(history);
        history.record_local_commit(&fixture.preview(), next.entry, tip).unwrap();
        assert_eq!(history.head_position(), next.position);
        assert_eq!(history.visible_position(), before);
        assert!(history.close_files().unwrap().is_none());
        let second = history.record_local_commit(&fixture.preview(), entry(3), tip);
        assert!(matches!(second, Err(StoreError::Unpublished { .. })));

        let view = history.wal().view().unwrap();
        wal_index::write_header(&view, &IndexHeader::from_tip(&tip, 1)).unwrap();
        assert_eq!(history.visible_position(), next.position);
    }

    #[test]
    fn a_transaction_on_an_earlier_position_is_refused() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let stale = fixture.preview();
        let next = fixture.append();
        let history = fixture.database.history();
        let adopted = history.record_local_commit(&stale, entry(3), unpublished_tip(history));
        assert!(matches!(adopted, Err(StoreError::Diverged { .. })));
        assert_eq!(history.head_position(), next.position);
    }

    #[test]
    fn recovery_fails_if_the_pages_do_not_match_the_replayed_position() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let next = fixture.insert();
        let history = fixture.database.history();
        history.record_replayed(next.entry, next.position, 2);
        assert!(matches!(history.finish_recovery(), Err(StoreError::Diverged { .. })));
    }
}
