//! Tracks which transaction of a database is the last committed one, and which is the last one that readers see.
//!
//! Each transaction is an entry of the Raft log, and leads to a *position*: a transaction number with the checksum of
//! the database after it. A local transaction in WAL mode normally takes these steps:
//!
//! 1. SQLite writes its frames to the WAL. The last of them, with the WAL's salts, is its *tip* ([`WalTip`]).
//! 2. [`History::preview`] computes its position, and the caller proposes it to the Raft log.
//! 3. When the cluster has committed it, [`History::adopt`] makes it the *head*, the last committed transaction.
//! 4. SQLite *publishes* it, which means that it adds the frames to the shared wal-index. The transaction is then
//!    *visible* to new readers. If the writer dies first, [`History::publish_if_needed`] does this step.
//!
//! To *adopt* always means to record here what has already happened. The other `adopt_` methods do so for the other
//! ways of a transaction: appended by the daemon, written into the database file, or replayed at a start.
//!
//! Two kinds of writers do step 4 before step 3: an application with write-behind, whose COMMIT returns early, and a
//! *group* of queuing writers that wait for one log entry together. Their commits are *pending*, and form the *tail* of
//! the WAL ([`History::add_pending`]) until the Raft log accepts them ([`History::adopt_pending`]). A group that is
//! refused or times out is *withdrawn*: further frames restore the committed pages.
//!
//! Nearly every change is also saved in a mapped file, as the *progress* from which the next daemon resumes if this one
//! restarts.
//!
//! # Rules
//!
//! - **The writer publishes first.** A commit is made visible by its writer, or by the daemon when the WAL write lock
//!   (byte 120 of the wal-index) is released. Without that, a writer that is killed after its COMMIT leaves the
//!   transaction invisible, and the next writer overwrites it. If the daemon makes it visible earlier, SQLite adds the
//!   same frames to the wal-index twice and erases live ones.

use std::mem;
use std::ops::Deref;
use std::sync::Arc;

use super::changed_pages::{OldPages, PageWatch};
use super::checksum_file::ChecksumFile;
use super::checksums::{ChecksumTable, PageChanges, Preview};
use super::error::StoreError;
use super::file_handles::FileHandles;
use super::files::open_files::OpenFiles;
use super::files::restart_file::RestartValue;
use super::files::shm::ShmView;
use super::live_wal::LiveWal;
use super::location::Location;
use super::metadata::DatabaseMetadata;
use super::restart::{AppliedState, save_applied};
use super::state::{HistoryPoint, HistoryState, TailStage, WalTail};
use super::waiting::DiskMutex;
use litefs_py_base::{Checksum, EntryId, Incarnation, Position, Txid};
use litefs_py_logic::group::{WithdrawnGroup, WithdrawnProposal};
use litefs_py_logic::ltx::{Header, page_checksum};
use litefs_py_logic::sqlite::{IndexHeader, WalTip, wal_index};

/// The initial capacity of the buffer for the encoded progress.
const PROGRESS_BYTES: usize = 256;

/// Whether an LTX file, the format of replicated pages, holds one transaction or a whole database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LtxKind {
    Transaction,
    Snapshot,
}

/// Whether the database file is being written, as the next daemon has to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MainFile {
    Unchanged,
    Changing,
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

    /// Like [`Self::state`], but first notices a transaction that its writer has made visible.
    pub(crate) fn fresh_state(&self) -> impl Deref<Target = HistoryState> {
        let mut state = self.state.lock();
        self.notice_published(&mut state);
        state
    }

    /// Like [`Self::state`], for a reader that holds no lock on the database. From now on, transactions save the pages
    /// that they overwrite in the returned [`OldPages`], until it is dropped.
    pub(crate) fn state_with_old_pages(
        &self,
    ) -> (impl Deref<Target = HistoryState>, Arc<OldPages>) {
        let mut state = self.state.lock();
        let old = Arc::new(OldPages::new(state.table.page_size(), state.head.pages));
        state.watches.add_reader(&old);
        (state, old)
    }

    /// Notices a transaction that its writer has made visible.
    pub(crate) fn refresh(&self) {
        self.notice_published(&mut self.state.lock());
    }

    /// The incarnation, which distinguishes this database from earlier ones with the same name. It is the index of the
    /// entry with its first commit, and `None` before that.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state.lock().incarnation
    }

    /// The position of the last transaction that a new reader sees. Whoever waits until this has reached a transaction
    /// reads nothing stale afterwards.
    pub fn position(&self) -> Position {
        let mut state = self.state.lock();
        self.notice_published(&mut state);
        state.visible.position
    }

    /// The position of the last committed transaction, on which the next one builds. It is ahead of
    /// [`Self::position`] while a local writer has not made its transaction visible yet.
    pub fn head(&self) -> Position {
        self.state.lock().head.position
    }

    /// The Raft log entry of the last committed transaction.
    pub fn applied(&self) -> EntryId {
        self.state.lock().head.entry
    }

    /// Returns [`Self::applied`] and [`Self::head`] under one lock, so that both belong to the same transaction.
    pub fn applied_and_head(&self) -> (EntryId, Position) {
        let head = self.state.lock().head;
        (head.entry, head.position)
    }

    /// The page size in bytes, or 0 while the database is empty.
    pub fn page_size(&self) -> u32 {
        self.state.lock().table.page_size()
    }

    /// Size of the database after the last committed transaction, in pages.
    pub fn pages(&self) -> u32 {
        self.state.lock().table.pages()
    }

    /// The content of the metadata file, which says up to which transaction the database is durable.
    pub fn metadata(&self) -> DatabaseMetadata {
        self.state.lock().metadata.clone()
    }

    /// Whether the checksums were loaded from the checksum file at the start, instead of being computed from the pages.
    pub fn has_checksums_from_file(&self) -> bool {
        self.state.lock().checksums_from_file
    }

    /// Returns the checksum that a page must have, or `None` if there is no such page.
    pub(crate) fn checksum_of(&self, pgno: u32) -> Option<Checksum> {
        let state = self.state.lock();
        (pgno <= state.table.pages()).then(|| state.table.get(pgno))
    }

    /// Whether the database has this page of a snapshot already, so that it need not be written. Always false for page
    /// 1, because the snapshot is installed as a transaction, which needs at least one page.
    pub(crate) fn has_page(&self, page_size: u32, pgno: u32, page: &[u8]) -> bool {
        let sum = page_checksum(pgno, page);
        let state = self.state.lock();
        pgno != 1
            && state.table.page_size() == page_size
            && pgno <= state.table.pages()
            && state.table.get(pgno) == sum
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
        if state.is_published() {
            Ok(())
        } else {
            let name = self.location.name().clone();
            let entry = state.head.entry;
            Err(StoreError::Unpublished { name, entry })
        }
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
        state.table.preview(changes, state.head.position, txid)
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
        let preview = self.state.lock().table.preview(changes, header.base(), header.max_txid);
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
    /// here would make SQLite add the same frames twice. Until then, no other transaction can be adopted.
    pub fn adopt(&self, preview: &Preview, entry: EntryId, tip: WalTip) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        self.notice_published(&mut state);
        self.check_published(&state)?;
        self.check_base(&state, preview.base)?;
        state.adopt_sums(&|| self.location.directory(), preview);
        state.begin_incarnation(entry);
        state.head = HistoryPoint {
            entry,
            position: preview.position,
            pages: preview.pages,
            tip: Some(tip),
        };
        self.write_progress(&state, MainFile::Unchanged);
        Ok(())
    }

    /// The pending commits, if there are any.
    pub fn tail(&self) -> Option<WalTail> {
        self.state.lock().tail
    }

    /// The last group that was withdrawn, even if the WAL has been restarted since.
    pub fn withdrawn_group(&self) -> Option<WithdrawnGroup> {
        self.state.lock().withdrawn_group
    }

    /// Returns the frame before the first one of a pending or withdrawn group, and the last frame of that group.
    pub fn group_frames(&self) -> Option<(u32, u32)> {
        let state = self.state.lock();
        match state.tail.filter(WalTail::is_group) {
            Some(tail) => Some((tail.base_frame, tail.tip.frame)),
            None => state.withdrawn_group.map(|group| (group.base_frame, group.last_frame)),
        }
    }

    /// Begins to withdraw the group that is the tail: marks the tail as refused, and remembers the group's frames. The
    /// caller then appends the frames that undo it.
    pub fn withdraw_group(&self) {
        let mut state = self.state.lock();
        let Some(tail) = state.tail else { return };
        // If some of its commits were proposed already, the Raft log may still accept those.
        let proposal = match tail.stage {
            TailStage::Sent { id, tip } => {
                WithdrawnProposal::Undecided { id, last_frame: tip.frame }
            }
            TailStage::Unsent | TailStage::Refused => WithdrawnProposal::Refused,
        };
        let (salts, base_frame, last_frame) = (tail.tip.salts, tail.base_frame, tail.tip.frame);
        state.withdrawn_group = Some(WithdrawnGroup { salts, base_frame, last_frame, proposal });
        state.tail = Some(WalTail { stage: TailStage::Refused, ..tail });
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Stores what has become of those commits of the withdrawn group that had already been proposed to the Raft log.
    pub fn set_withdrawn_proposal(&self, proposal: WithdrawnProposal) {
        let mut state = self.state.lock();
        if let Some(group) = &mut state.withdrawn_group {
            group.proposal = proposal;
        }
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Drops the frames after `last_frame` from the withdrawn group. They never reached the wal-index, so no reader has
    /// seen them, and the next writer overwrites them.
    pub(crate) fn shorten_withdrawn_group(&self, last_frame: u32) {
        let mut state = self.state.lock();
        if let Some(group) = &mut state.withdrawn_group {
            group.last_frame = group.last_frame.min(last_frame);
        }
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Adds the commit in the frames from `first_frame` to `tip` to the tail. With write-behind, `epoch` identifies the
    /// run of the application that has made the commit. For a group it is [`WalTail::GROUP_EPOCH`].
    ///
    /// The caller does this before the COMMIT returns, so that the next daemon finds the commit after a crash. The WAL
    /// must have been restarted since a group was last withdrawn.
    pub fn add_pending(&self, epoch: u64, first_frame: u32, tip: WalTip) {
        let mut state = self.state.lock();
        state.withdrawn_group = None;
        // `base_frame` is the last frame before the tail. A tail that exists keeps its beginning and its stage.
        let (base_frame, stage) = match state.tail {
            Some(tail) => (tail.base_frame, tail.stage),
            None => (first_frame - 1, TailStage::Unsent),
        };
        let newest_first_frame = first_frame;
        state.tail = Some(WalTail {
            epoch,
            base_frame,
            newest_first_frame,
            tip,
            is_published: false,
            stage,
        });
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Stores whether the tail is unsent, proposed to the Raft log, or refused.
    pub fn set_tail_stage(&self, stage: TailStage) {
        let mut state = self.state.lock();
        if let Some(tail) = &mut state.tail {
            tail.stage = stage;
        }
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Advances the head, after the Raft log entry `entry` has committed the pending commits up to `tip`. Later ones
    /// remain as the tail.
    pub fn adopt_pending(
        &self,
        preview: &Preview,
        entry: EntryId,
        tip: WalTip,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let tail = state.tail.ok_or_else(|| self.location.invalid("it has no pending commit"))?;
        self.check_base(&state, preview.base)?;
        state.adopt_sums(&|| self.location.directory(), preview);
        let Preview { position, pages, .. } = *preview;
        state.head = HistoryPoint { entry, position, pages, tip: Some(tip) };
        let rest = WalTail { base_frame: tip.frame, stage: TailStage::Unsent, ..tail };
        state.tail = if tip.frame < tail.tip.frame { Some(rest) } else { None };
        // If a pending commit follows the new head, the head's writer has published it, or the next writer could not
        // have begun. Otherwise the head is the newest commit, for which the tail has the flag.
        if state.tail.is_some() || tail.is_published {
            state.visible = state.head;
        }
        self.write_progress(&state, MainFile::Unchanged);
        Ok(())
    }

    /// Drops the tail, after frames that end at `tip` have restored the committed pages. `tip` is `None` if no reader
    /// had seen the tail, so that no such frames were needed.
    pub(crate) fn adopt_undone(&self, tip: Option<WalTip>) {
        let mut state = self.state.lock();
        state.tail = None;
        state.head.tip = tip.or(state.head.tip);
        state.visible = state.head;
        self.write_progress(&state, MainFile::Unchanged);
    }

    /// Advances the position for a transaction that was written into the database file. The caller writes the pages
    /// first, so that the metadata file can never declare a position durable whose pages are missing. `snapshot_of` is
    /// the snapshot's incarnation if the pages are a snapshot.
    pub(crate) fn adopt_in_place(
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

    /// Advances the position, after the daemon has appended frames up to `tip`. Replaces the wal-index header `live` by
    /// one that includes them, which makes them visible.
    pub(crate) fn adopt_appended(
        &self,
        preview: &Preview,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
        view: &ShmView,
        live: &IndexHeader,
        tip: WalTip,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        // `change` is SQLite's `iChange`, by which readers notice a new header.
        let next = IndexHeader::from_tip(&tip, live.change.wrapping_add(1));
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
        state.adopt_sums(&|| self.location.directory(), preview);
        match snapshot_of {
            Some(incarnation) => state.incarnation = Some(incarnation),
            None => state.begin_incarnation(entry),
        }
        state.head = HistoryPoint { entry, position: preview.position, pages: preview.pages, tip };
        state.visible = state.head;
        self.write_progress(state, MainFile::Unchanged);
    }

    /// Updates the checksums for pages that were written to the file at startup. The position stays.
    pub(crate) fn adopt_sums(&self, changes: &PageChanges, header: &Header) -> Preview {
        let mut state = self.state.lock();
        let preview = state.table.preview(changes, header.base(), header.max_txid);
        state.adopt_sums(&|| self.location.directory(), &preview);
        preview
    }

    /// Advances the position to a replayed transaction, whose checksums were adopted already.
    pub(crate) fn adopt_replayed(&self, entry: EntryId, position: Position, pages: u32) {
        let mut state = self.state.lock();
        state.begin_incarnation(entry);
        state.head = HistoryPoint { entry, position, pages, tip: None };
        state.visible = state.head;
    }

    /// Remembers the metadata that was just written to disk, and returns the previous one.
    pub(crate) fn adopt_metadata(&self, metadata: DatabaseMetadata) -> DatabaseMetadata {
        mem::replace(&mut self.state.lock().metadata, metadata)
    }

    /// Makes the last commit of a local writer visible if the writer has not done it itself. The daemon calls this when
    /// the WAL write lock is released, by an unlock or by the writer's death, before it grants the lock again.
    /// Otherwise the next writer would overwrite the committed frames.
    ///
    /// It also repairs a wal-index header that the writer left half-written, with which no reader could start. A full
    /// disk cannot stop this, because `Database::reserve` has reserved the space.
    pub fn publish_if_needed(&self) -> Result<(), StoreError> {
        // First repair what a writer that died can have left in the wal-index.
        self.wal().repair_header()?;
        let view = self.wal().header_view()?;
        let live = self.wal().live_header(&view)?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        if info.backfill > live.max_frame {
            // More frames count as checkpointed than the WAL has. So the writer died while it restarted the WAL: after
            // it wrote the header, and before it reset the rest.
            self.wal().restart(&view, &live, live.salts)?;
        }

        // Then add the frames of the last commit to the wal-index, unless its writer has.
        let Some(tip) = self.unpublished_tip()? else { return Ok(()) };
        let same_salts = live.salts == tip.salts;
        let is_in_index = same_salts && live.max_frame >= tip.frame;
        if !is_in_index {
            cov_mark::hit!(dead_writers_commit_is_published);
            // If the salts differ, the writer restarted the WAL and died before it updated the wal-index.
            let first = if same_salts { live.max_frame.saturating_add(1) } else { 1 };
            if !same_salts && live.max_frame != 0 {
                let reason = "its WAL was restarted, but its wal-index was not";
                return Err(self.location.invalid(reason));
            }
            let view = self.wal().grow_index(tip.frame)?;
            for frame in first..=tip.frame {
                let page = self.wal().frame_page(&tip, frame)?;
                wal_index::append(&view, frame, &[page])
                    .map_err(|e| self.location.index_error(e))?;
            }
            let next = IndexHeader::from_tip(&tip, live.change.wrapping_add(1));
            wal_index::write_header(&view, &next).map_err(|e| self.location.index_error(e))?;
        }

        // Record that the commit is visible.
        let mut state = self.state.lock();
        state.visible = state.head;
        if let Some(tail) = &mut state.tail {
            tail.is_published = true;
        }
        self.write_progress(&state, MainFile::Unchanged);
        Ok(())
    }

    /// Advances `visible` if the writer of the head has published it. SQLite does that in the shared wal-index, without
    /// telling the daemon.
    fn notice_published(&self, state: &mut HistoryState) {
        if state.is_published() {
            return;
        }
        let Some(tip) = state.head.tip else { return };
        let live = self.wal().header_view().and_then(|view| self.wal().live_header(&view));
        if live.is_ok_and(|live| live.salts == tip.salts && live.max_frame >= tip.frame) {
            state.visible = state.head;
            self.write_progress(state, MainFile::Unchanged);
        }
    }

    /// The last frame of a committed or pending transaction that is not visible yet.
    fn unpublished_tip(&self) -> Result<Option<WalTip>, StoreError> {
        let state = self.state.lock();
        if let Some(tail) = state.tail {
            let needs_publishing = !tail.is_published && tail.stage != TailStage::Refused;
            return Ok(needs_publishing.then_some(tail.tip));
        }
        if state.is_published() {
            return Ok(None);
        }
        match state.head.tip {
            Some(tip) => Ok(Some(tip)),
            None => Err(self.location.invalid("an unpublished commit has no frames")),
        }
    }

    /// Ends the recovery, which is the replay of the Raft log at a start. Compares the checksum of the pages with that of
    /// the last replayed position, so that a damaged file is never served.
    ///
    /// # Errors
    /// `Diverged`: the caller must move the database out of service, and fetch a snapshot from another node.
    pub fn finish_recovery(&self) -> Result<Position, StoreError> {
        let mut state = self.state.lock();
        let expected = state.head.position;
        if state.checksums_from_file && state.table.total() != expected.checksum {
            // The page checksums were loaded from their file, which a power failure may have left incomplete. Compute
            // them from the pages before the database is declared damaged.
            tracing::info!(database = %self.location.name(), "the checksum file is incomplete; reading all pages");
            let page_size = state.table.page_size();
            let pages = state.table.pages();
            state.table = ChecksumTable::scan(&self.handles.files()?.main, page_size, pages)
                .map_err(|e| self.location.io_error("computing the checksums", "database", e))?;
            state.sums = ChecksumFile::Missing;
            state.checksums_from_file = false;
        }
        let found = Position { checksum: state.table.total(), ..expected };
        if found != expected || state.table.pages() != state.head.pages {
            cov_mark::hit!(recovered_checksum_differs);
            return Err(self.location.diverged("the checksum of its file", expected, found));
        }
        if self.handles.is_open() {
            // Replaying the Raft log may have changed the size since the files were opened.
            self.wal().set_database_size(
                &self.wal().view()?,
                state.table.page_size(),
                state.head.pages,
            )?;
        }
        state.recovering = false;
        drop(state);
        Ok(expected)
    }

    /// Ends recovery without a comparison, because a verified snapshot has replaced the content.
    pub(crate) fn skip_recovery(&self) {
        self.state.lock().recovering = false;
    }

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
            save_applied(&self.location.directory(), &state)?;
            if matches!(state.sums, ChecksumFile::Open(_)) {
                state.sums = ChecksumFile::Closed;
            }
            Ok(())
        })
    }

    /// Saves the progress for the next daemon.
    pub(crate) fn save_progress(&self) {
        self.write_progress(&self.state.lock(), MainFile::Unchanged);
    }

    /// Opens the files and saves the progress, so that the next daemon can resume. Call this before the database is
    /// used or changed.
    ///
    /// # Errors
    /// The files cannot be opened.
    pub fn begin_use(&self) -> Result<(), StoreError> {
        self.handles.files()?;
        self.save_progress();
        Ok(())
    }

    /// Saves that a committed transaction is about to be written into the database file. If the process is killed
    /// during that write, the file has only some of the pages. The next daemon then writes all of them from the Raft
    /// log.
    pub(crate) fn save_pending_file_write(&self) {
        self.write_progress(&self.state.lock(), MainFile::Changing);
    }

    /// Encodes the progress into the mapped file. `directory/resume.rs` decodes these four values in this order.
    fn write_progress(&self, state: &HistoryState, file: MainFile) {
        let progress = (
            AppliedState::from_state(state),
            file == MainFile::Changing,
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
    fn an_adopted_transaction_is_visible_when_its_writer_has_published_it() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let before = fixture.database.position();
        let next = fixture.insert();
        let history = fixture.database.history();
        let tip = unpublished_tip(history);
        history.adopt(&fixture.preview(), next.entry, tip).unwrap();
        assert_eq!(history.head(), next.position);
        assert_eq!(history.position(), before);
        assert!(history.close_files().unwrap().is_none());
        let second = history.adopt(&fixture.preview(), entry(3), tip);
        assert!(matches!(second, Err(StoreError::Unpublished { .. })));

        let view = history.wal().view().unwrap();
        wal_index::write_header(&view, &IndexHeader::from_tip(&tip, 1)).unwrap();
        assert_eq!(history.position(), next.position);
    }

    #[test]
    fn a_transaction_on_an_earlier_position_is_refused() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let stale = fixture.preview();
        let next = fixture.append();
        let history = fixture.database.history();
        let adopted = history.adopt(&stale, entry(3), unpublished_tip(history));
        assert!(matches!(adopted, Err(StoreError::Diverged { .. })));
        assert_eq!(history.head(), next.position);
    }

    #[test]
    fn recovery_fails_if_the_pages_do_not_match_the_replayed_position() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let next = fixture.insert();
        let history = fixture.database.history();
        history.adopt_replayed(next.entry, next.position, 2);
        assert!(matches!(history.finish_recovery(), Err(StoreError::Diverged { .. })));
    }
}
