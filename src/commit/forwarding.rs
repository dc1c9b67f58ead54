//! The former names of what has moved to a part. Each note is the text that replaces the name at a call site.

use std::time::{Duration, Instant};

use crate::announcements::Announced;
use crate::consensus::rpc::Usage;
use crate::database::Database;
use crate::databases::AllDatabases;
use crate::ordinary_files::{Except, IsWritten};
use crate::own_database::WriteReservation;
use crate::transfer::repair::PageError;
use crate::visibility::BarrierError;
use litefs_py_base::transfer::{Diverged, Export, TransferError};
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};
use litefs_py_logic::cluster::{Batch, Command, Effect};
use litefs_py_store::{OwnConnection, OwnTransaction, Scrubbed, SqliteFile, StoreError};

#[deprecated(note = "WriteReservation")]
pub type Turn = WriteReservation;

impl Database {
    #[deprecated(note = "state().incarnation")]
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state().incarnation()
    }

    #[deprecated(note = "state().is_deleted")]
    pub fn is_deleted(&self) -> bool {
        self.state().is_deleted()
    }

    #[deprecated(note = "state().is_lost")]
    pub fn is_lost(&self) -> bool {
        self.state().is_lost()
    }

    #[deprecated(note = "state().behind")]
    pub fn behind(&self) -> usize {
        self.state().behind()
    }

    #[deprecated(note = "state().holds_cluster_lock")]
    pub fn holds_cluster_lock(&self) -> bool {
        self.state().holds_cluster_lock()
    }

    #[deprecated(note = "state().shows")]
    pub fn shows(&self, index: u64) -> bool {
        self.state().shows(index)
    }

    #[deprecated(note = "state().until_shown")]
    pub async fn until_shown(&self, index: u64) {
        self.state().until_shown(index).await;
    }
}

impl AllDatabases {
    #[deprecated(note = "shared().hears_majority")]
    pub fn hears_majority(&self) -> bool {
        self.shared().hears_majority()
    }

    #[deprecated(note = "log_entries().apply")]
    pub fn entry(&self, entry: EntryId, command: Option<&Command>, effect: Option<Effect>) {
        self.log_entries().apply(entry, command, effect);
    }

    #[deprecated(note = "visibility().barrier")]
    pub async fn barrier(&self, timeout: Duration) -> Result<u64, BarrierError> {
        self.visibility().barrier(timeout).await
    }

    #[deprecated(note = "visibility().until_applied")]
    pub async fn until_applied(&self, timeout: Duration) -> Result<u64, BarrierError> {
        self.visibility().until_applied(timeout).await
    }

    #[deprecated(note = "visibility().until_all_show")]
    pub async fn until_all_show(&self, index: u64) {
        self.visibility().until_all_show(index).await;
    }

    #[deprecated(note = "visibility().delay")]
    pub fn delay(&self) -> Duration {
        self.visibility().delay()
    }

    #[deprecated(note = "visibility().until_at")]
    pub async fn until_at(&self, name: &DatabaseName, txid: u64, timeout: Duration) {
        self.visibility().until_at(name, txid, timeout).await;
    }

    #[deprecated(note = "visibility().catch_up")]
    pub async fn catch_up(&self, name: &DatabaseName, timeout: Duration) {
        self.visibility().catch_up(name, timeout).await;
    }

    #[deprecated(note = "visibility().until_directory_shows")]
    pub async fn until_directory_shows(&self, directory: &str, index: u64) {
        self.visibility().until_directory_shows(directory, index).await;
    }

    #[deprecated(note = "visibility().until_tree_shows_deletion")]
    pub async fn until_tree_shows_deletion(&self, path: &[u8]) -> Result<(), TransferError> {
        self.visibility().until_tree_shows_deletion(path).await
    }

    #[deprecated(note = "announced_changes().pending")]
    pub fn announced(&self, key: u64) -> Option<(Announced, Duration)> {
        self.announced_changes().pending(key)
    }

    #[deprecated(note = "announced_changes().until_shown")]
    pub async fn until_announced_is_shown(&self, change: Announced, timeout: Duration) {
        self.announced_changes().until_shown(change, timeout).await;
    }

    #[deprecated(note = "announced_changes().announce_batch")]
    pub fn announce_batch(
        &self,
        batch: &Batch,
        keys: Vec<u64>,
    ) -> impl Future<Output = ()> + use<> {
        self.announced_changes().announce_batch(batch, keys)
    }

    #[deprecated(note = "own_databases().begin")]
    pub fn begin_own(
        &self,
        name: &DatabaseName,
        connection: &mut OwnConnection,
    ) -> Result<bool, TransferError> {
        self.own_databases().begin(name, connection)
    }

    #[deprecated(note = "own_databases().end")]
    pub fn end_own(&self, name: &DatabaseName, connection: &mut OwnConnection) -> bool {
        self.own_databases().end(name, connection)
    }

    #[deprecated(note = "own_databases().reserve")]
    pub fn take_turn(
        &self,
        name: &DatabaseName,
        deadline: Instant,
    ) -> Result<WriteReservation, TransferError> {
        self.own_databases().reserve(name, deadline)
    }

    #[deprecated(note = "own_databases().commit")]
    pub fn commit_own(
        &self,
        name: &DatabaseName,
        turn: WriteReservation,
        transaction: &OwnTransaction,
        keys: Vec<u64>,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        self.own_databases().commit(name, turn, transaction, keys, timeout)
    }

    #[deprecated(note = "own_proposals().commit_batch")]
    pub async fn commit_batch(
        &self,
        batch: Batch,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        self.own_proposals().commit_batch(batch, timeout).await
    }

    #[deprecated(note = "own_proposals().commit_folded")]
    pub async fn commit_folded(&self, index: u64, timeout: Duration) -> Result<(), TransferError> {
        self.own_proposals().commit_folded(index, timeout).await
    }

    #[deprecated(note = "member_survey().member_without_files")]
    pub fn member_without_files(&self) -> Result<Option<String>, TransferError> {
        self.member_survey().member_without_files()
    }

    #[deprecated(note = "member_survey().members_without_blocks")]
    pub fn members_without_blocks(&self) -> Result<(Vec<String>, Vec<String>), TransferError> {
        self.member_survey().members_without_blocks()
    }

    #[deprecated(note = "member_survey().members_without_records")]
    pub fn members_without_records(&self) -> Result<(Vec<String>, Vec<String>), TransferError> {
        self.member_survey().members_without_records()
    }

    #[deprecated(note = "member_survey().user_elsewhere")]
    pub fn user_elsewhere(
        &self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
    ) -> Result<Option<String>, TransferError> {
        self.member_survey().user_elsewhere(name, counts)
    }

    #[deprecated(note = "member_survey().ask_commit_time")]
    pub fn ask_commit_time(&self, database: &Database) -> Result<bool, TransferError> {
        self.member_survey().ask_commit_time(database)
    }

    #[deprecated(note = "ordinary_files().share_names")]
    pub fn share_names_with_files(&self, is_written: IsWritten) {
        self.ordinary_files().share_names(is_written);
    }

    #[deprecated(note = "ordinary_files().user_of")]
    pub fn user_of(
        &self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
        except: Except,
    ) -> Result<Option<String>, TransferError> {
        self.ordinary_files().user_of(name, counts, except)
    }

    #[deprecated(note = "ordinary_files().import_file")]
    pub fn import_file(&self, name: &DatabaseName, file: &SqliteFile) -> Result<(), TransferError> {
        self.ordinary_files().import_file(name, file)
    }

    #[deprecated(note = "ordinary_files().delete_at")]
    pub fn delete_at(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        base: Position,
    ) -> Result<bool, TransferError> {
        self.ordinary_files().delete_at(name, incarnation, base)
    }

    #[deprecated(note = "ordinary_files().discard_empty")]
    pub fn discard_empty(&self, name: &DatabaseName, except: Except) -> bool {
        self.ordinary_files().discard_empty(name, except)
    }

    #[deprecated(note = "page_repair().scrub")]
    pub fn scrub(
        &self,
        name: &DatabaseName,
        pause: &dyn Fn(),
    ) -> Result<Option<(Incarnation, Scrubbed)>, StoreError> {
        self.page_repair().scrub(name, pause)
    }

    #[deprecated(note = "page_repair().page_for")]
    pub fn page_for(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        pgno: u32,
    ) -> Result<Vec<u8>, PageError> {
        self.page_repair().page_for(name, incarnation, pgno)
    }

    #[deprecated(note = "page_repair().repair_page")]
    pub fn repair_page(
        &self,
        name: &DatabaseName,
        pgno: u32,
        bytes: &[u8],
    ) -> Result<bool, StoreError> {
        self.page_repair().repair_page(name, pgno, bytes)
    }

    #[deprecated(note = "diverged_data().list")]
    pub fn diverged(&self) -> Result<Vec<Diverged>, TransferError> {
        self.diverged_data().list()
    }

    #[deprecated(note = "diverged_data().export")]
    pub fn export_diverged(
        &self,
        id: &str,
        database: Option<&DatabaseName>,
    ) -> Result<Export, TransferError> {
        self.diverged_data().export(id, database)
    }

    #[deprecated(note = "diverged_data().remove")]
    pub fn drop_diverged(&self, id: &str) -> Result<Diverged, TransferError> {
        self.diverged_data().remove(id)
    }

    #[deprecated(note = "closing().make_way")]
    pub async fn make_way(&self, limit: Duration) -> bool {
        self.closing().make_way(limit).await
    }

    #[deprecated(note = "closing().give_back_unused_locks")]
    pub fn give_back_unused_locks(&self) {
        self.closing().give_back_unused_locks();
    }

    #[deprecated(note = "closing().until_decided")]
    pub async fn until_decided(&self, limit: Duration) -> bool {
        self.closing().until_decided(limit).await
    }

    #[deprecated(note = "closing().close_to_writers")]
    pub async fn close_to_writers(&self, limit: Duration) -> bool {
        self.closing().close_to_writers(limit).await
    }

    #[deprecated(note = "closing().keep_what_is_applied")]
    pub fn keep_what_is_applied(&self, limit: Duration) -> Result<(), StoreError> {
        self.closing().keep_what_is_applied(limit)
    }
}
