//! Forwards methods of [`Database`] to the parts that have them.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use super::changed_pages::{PageSet, PageWatch};
use super::checkpoint::{CheckpointMode, Checkpointed};
use super::checksums::{Changes, Preview};
use super::database::Database;
use super::error::StoreError;
use super::files::page_file::PageFile;
use super::files::restart_file::Inherited;
use super::lock_cache::LockCache;
use super::read::Image;
use super::read::Reading;
use super::read::Snapshot;
use super::read::scrub::Scrubbed;
use litefs_py_base::ports::{CommittedMark, DaemonLocks, KernelCache};
use litefs_py_base::{EntryId, Incarnation, JournalMode, Position};
use litefs_py_logic::sqlite::{DatabaseHeader, IndexHeader, WalTip};

impl Database {
    #[deprecated(note = "ports().connect")]
    pub fn connect(&self, locks: Arc<dyn DaemonLocks>, cache: Arc<dyn KernelCache>) {
        self.ports().connect(locks, cache);
    }

    #[deprecated(note = "ports().use_mark")]
    pub fn use_mark(&self, mark: Arc<dyn CommittedMark>) {
        self.ports().use_mark(mark);
    }

    #[deprecated(note = "ports().sync_mark")]
    pub fn sync_mark(&self) -> Result<(), StoreError> {
        self.ports().sync_mark()
    }

    #[deprecated(note = "handles().has_closed_files")]
    pub fn has_closed_files(&self) -> bool {
        self.handles().has_closed_files()
    }

    #[deprecated(note = "handles().wal_len")]
    pub fn wal_len(&self) -> Result<u64, StoreError> {
        self.handles().wal_len()
    }

    #[deprecated(note = "handles().shm_len")]
    pub fn shm_len(&self) -> Result<u64, StoreError> {
        self.handles().shm_len()
    }

    #[deprecated(note = "handles().read_database")]
    pub fn read_database(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StoreError> {
        self.handles().read_database(offset, buffer)
    }

    #[deprecated(note = "handles().header")]
    pub fn header(&self) -> Result<Option<DatabaseHeader>, StoreError> {
        self.handles().header()
    }

    #[deprecated(note = "handles().mode_in_file")]
    pub fn mode_in_file(&self) -> Result<JournalMode, StoreError> {
        self.handles().mode_in_file()
    }

    #[deprecated(note = "handles().use_shm")]
    pub fn use_shm(&self, through_mount: File) -> Result<(), StoreError> {
        self.handles().use_shm(through_mount)
    }

    #[deprecated(note = "wal().backfill")]
    pub fn backfill(&self) -> Result<(u32, u32), StoreError> {
        self.wal().backfill()
    }

    #[deprecated(note = "wal().repair_header")]
    pub fn repair_header(&self) -> Result<(), StoreError> {
        self.wal().repair_header()
    }

    #[deprecated(note = "wal().offer_read_mark")]
    pub fn offer_read_mark(&self, is_free: impl Fn(usize) -> bool) -> Result<(), StoreError> {
        self.wal().offer_read_mark(is_free)
    }

    #[deprecated(note = "history().has_checksums_from_file")]
    pub fn has_checksums_from_file(&self) -> bool {
        self.history().has_checksums_from_file()
    }

    #[deprecated(note = "history().watch_pages")]
    pub fn watch_pages(&self) -> PageWatch {
        self.history().watch_pages()
    }

    #[deprecated(note = "history().preview")]
    pub fn preview(&self, changes: &Changes) -> Preview {
        self.history().preview(changes)
    }

    #[deprecated(note = "history().adopt")]
    pub fn adopt(&self, preview: &Preview, entry: EntryId, tip: WalTip) -> Result<(), StoreError> {
        self.history().adopt(preview, entry, tip)
    }

    #[deprecated(note = "history().publish_if_needed")]
    pub fn publish_if_needed(&self) -> Result<(), StoreError> {
        self.history().publish_if_needed()
    }

    #[deprecated(note = "history().finish_recovery")]
    pub fn finish_recovery(&self) -> Result<Position, StoreError> {
        self.history().finish_recovery()
    }

    #[deprecated(note = "history().begin_use")]
    pub fn begin_use(&self) -> Result<(), StoreError> {
        self.history().begin_use()
    }

    #[deprecated(note = "journal_choice().is_wal_left")]
    pub fn is_wal_left(&self) -> bool {
        self.journal_choice().is_wal_left()
    }

    #[deprecated(note = "journal_choice().leave_wal")]
    pub fn leave_wal(&self, left: bool) {
        self.journal_choice().leave_wal(left);
    }

    #[deprecated(note = "journal_choice().rest_wal")]
    pub fn rest_wal(&self, rests: bool) {
        self.journal_choice().rest_wal(rests);
    }

    #[deprecated(note = "journal_choice().is_wal_unused")]
    pub fn is_wal_unused(&self) -> bool {
        self.journal_choice().is_wal_unused()
    }

    #[deprecated(note = "journal_choice().keep")]
    pub fn keep_journal_choice(&self) -> Result<(), StoreError> {
        self.journal_choice().keep()
    }

    #[deprecated(note = "journal_choice().is_wal_shown")]
    pub fn is_wal_shown(&self) -> bool {
        self.journal_choice().is_wal_shown()
    }

    #[deprecated(note = "journal_choice().show_wal")]
    pub fn show_wal(&self, is_shown: bool) {
        self.journal_choice().show_wal(is_shown);
    }

    #[deprecated(note = "journal_choice().show_header")]
    pub fn show_header(&self, offset: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        self.journal_choice().show_header(offset, bytes)
    }

    #[deprecated(note = "rollback_journal().file")]
    pub fn journal(&self, create: bool) -> Result<Option<Arc<File>>, StoreError> {
        self.rollback_journal().file(create)
    }

    #[deprecated(note = "rollback_journal().remove")]
    pub fn remove_journal(&self) -> Result<(), StoreError> {
        self.rollback_journal().remove()
    }

    #[deprecated(note = "file_writer().write_checkpointed")]
    pub fn write_checkpointed(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        self.file_writer().write_checkpointed(offset, data)
    }

    #[deprecated(note = "file_writer().truncate_checkpointed")]
    pub fn truncate_checkpointed(&self, len: u64) -> Result<(), StoreError> {
        self.file_writer().truncate_checkpointed(len)
    }

    #[deprecated(note = "overlay().write")]
    pub fn overlay_write(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        self.overlay().write(offset, data)
    }

    #[deprecated(note = "overlay().truncate")]
    pub fn overlay_truncate(&self, len: u64) -> Result<(), StoreError> {
        self.overlay().truncate(len)
    }

    #[deprecated(note = "overlay().size")]
    pub fn size_with_overlay(&self) -> Result<u64, StoreError> {
        self.overlay().size()
    }

    #[deprecated(note = "overlay().read")]
    pub fn read_with_overlay(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StoreError> {
        self.overlay().read(offset, buffer)
    }

    #[deprecated(note = "overlay().has_changes")]
    pub fn has_overlay(&self) -> bool {
        self.overlay().has_changes()
    }

    #[deprecated(note = "overlay().move_counter")]
    pub fn move_counter(&self) -> Result<(), StoreError> {
        self.overlay().move_counter()
    }

    #[deprecated(note = "overlay().keep_versions")]
    pub fn keep_versions(&self) -> Result<bool, StoreError> {
        self.overlay().keep_versions()
    }

    #[deprecated(note = "overlay().commit")]
    pub fn overlay_commit(&self, preview: &Preview, entry: EntryId) -> Result<(), StoreError> {
        self.overlay().commit(preview, entry)
    }

    #[deprecated(note = "overlay().discard")]
    pub fn overlay_drop(&self) {
        self.overlay().discard();
    }

    #[deprecated(note = "checkpoints().run")]
    pub fn checkpoint(self: &Arc<Self>, mode: CheckpointMode) -> Result<Checkpointed, StoreError> {
        self.checkpoints().run(mode)
    }

    #[deprecated(note = "checkpoints().make_durable")]
    pub fn make_durable(
        self: &Arc<Self>,
        up_to: EntryId,
        pinned_cap: u64,
    ) -> Result<(), StoreError> {
        self.checkpoints().make_durable(up_to, pinned_cap)
    }

    #[deprecated(note = "restart_state().save_users")]
    pub fn save_users(&self, users: &[u8]) {
        self.restart_state().save_users(users);
    }

    #[deprecated(note = "restart_state().save_proposal")]
    pub fn save_proposal(&self, proposal: &[u8]) {
        self.restart_state().save_proposal(proposal);
    }

    #[deprecated(note = "restart_state().take_inherited")]
    pub fn take_inherited(&self) -> Option<Inherited> {
        self.restart_state().take_inherited()
    }

    #[deprecated(note = "restart_state().wal_ends")]
    pub fn wal_ends(&self) -> Result<(IndexHeader, Option<(WalTip, u32)>), StoreError> {
        self.restart_state().wal_ends()
    }

    #[deprecated(note = "lock_cache_files().create")]
    pub fn create_lock_cache(
        &self,
        handle: u64,
        owner: u64,
    ) -> Result<(LockCache, File), StoreError> {
        self.lock_cache_files().create(handle, owner)
    }

    #[deprecated(note = "lock_cache_files().inherited")]
    pub fn lock_caches(&self) -> Result<Vec<LockCache>, StoreError> {
        self.lock_cache_files().inherited()
    }

    #[deprecated(note = "lock_cache_files().remove")]
    pub fn remove_lock_cache(&self, cache: &LockCache) -> Result<(), StoreError> {
        self.lock_cache_files().remove(cache)
    }

    #[deprecated(note = "readers().image")]
    pub fn image(self: &Arc<Self>) -> Result<Image, StoreError> {
        self.readers().image()
    }

    #[deprecated(note = "readers().snapshot")]
    pub fn snapshot(
        self: &Arc<Self>,
        node: u64,
        timestamp_ms: i64,
    ) -> Result<Snapshot, StoreError> {
        self.readers().snapshot(node, timestamp_ms)
    }

    #[deprecated(note = "readers().snapshot_with_sums")]
    pub fn snapshot_with_sums(self: &Arc<Self>) -> Result<(Snapshot, Vec<u64>), StoreError> {
        self.readers().snapshot_with_sums()
    }

    #[deprecated(note = "readers().snapshot_beside_writers")]
    pub fn snapshot_beside_writers(self: &Arc<Self>) -> Result<(Snapshot, Vec<u64>), StoreError> {
        self.readers().snapshot_beside_writers()
    }

    #[deprecated(note = "readers().read_changed")]
    pub fn read_changed<'a>(
        &'a self,
        watch: &'a PageWatch,
        changed: &mut PageSet,
        sums: Option<&mut Vec<u64>>,
    ) -> Result<Reading<'a>, StoreError> {
        self.readers().read_changed(watch, changed, sums)
    }

    #[deprecated(note = "scrubber().suspect")]
    pub fn suspect(&self, offset: u64, bytes: &[u8]) -> Option<u32> {
        self.scrubber().suspect(offset, bytes)
    }

    #[deprecated(note = "scrubber().is_corrupt")]
    pub fn is_corrupt(self: &Arc<Self>, pgno: u32) -> Result<bool, StoreError> {
        self.scrubber().is_corrupt(pgno)
    }

    #[deprecated(note = "scrubber().scrub")]
    pub fn scrub(self: &Arc<Self>, pause: &dyn Fn()) -> Result<Scrubbed, StoreError> {
        self.scrubber().scrub(pause)
    }

    #[deprecated(note = "scrubber().sound_page")]
    pub fn sound_page(self: &Arc<Self>, pgno: u32) -> Result<Option<Vec<u8>>, StoreError> {
        self.scrubber().sound_page(pgno)
    }

    #[deprecated(note = "scrubber().repair_page")]
    pub fn repair_page(self: &Arc<Self>, pgno: u32, bytes: &[u8]) -> Result<bool, StoreError> {
        self.scrubber().repair_page(pgno, bytes)
    }

    #[deprecated(note = "exclusive_use().match_wal_to_index")]
    pub fn match_wal_to_index(&self) -> Result<(), StoreError> {
        self.exclusive_use().match_wal_to_index()
    }

    #[deprecated(note = "exclusive_use().index_for_application")]
    pub fn index_for_application(&self, tip: Option<WalTip>) -> Result<(), StoreError> {
        self.exclusive_use().index_for_application(tip)
    }

    #[deprecated(note = "exclusive_use().all_is_copied")]
    pub fn all_is_copied(&self) -> Result<(), StoreError> {
        self.exclusive_use().all_is_copied()
    }

    #[deprecated(note = "exclusive_use().forget_frames")]
    pub fn forget_frames(&self) -> Result<(), StoreError> {
        self.exclusive_use().forget_frames()
    }

    #[deprecated(note = "exclusive_use().end_wal")]
    pub fn end_wal(&self) -> Result<bool, StoreError> {
        self.exclusive_use().end_wal()
    }

    #[deprecated(note = "snapshot_installer().append_snapshot")]
    pub fn append_snapshot(
        &self,
        ltx: impl Read,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        self.snapshot_installer().append_snapshot(ltx, entry, incarnation)
    }

    #[deprecated(note = "snapshot_installer().append_pages")]
    pub fn append_pages(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        self.snapshot_installer().append_pages(pages, entry, incarnation)
    }

    #[deprecated(note = "snapshot_installer().install_in_place")]
    pub fn install_in_place(
        &self,
        ltx: impl Read,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        self.snapshot_installer().install_in_place(ltx, entry, incarnation)
    }

    #[deprecated(note = "snapshot_installer().install_pages_in_place")]
    pub fn install_pages_in_place(
        &self,
        pages: &PageFile,
        entry: EntryId,
        incarnation: Incarnation,
    ) -> Result<Position, StoreError> {
        self.snapshot_installer().install_pages_in_place(pages, entry, incarnation)
    }
}
