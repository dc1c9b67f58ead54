//! The write to the WAL that completes a transaction, and the checks of page 1 that decide whether the write may be
//! performed before the Raft log has accepted the transaction ([`super::tail`]).

use super::ltx_builder::check_first_page;
use super::page_source::{PageReader, PageSource};
use litefs_py_logic::capture::WalTransaction;
use litefs_py_logic::group;
use litefs_py_store as store;

/// An application's write to the WAL that completes a transaction, and has not been performed yet.
#[derive(Clone, Copy)]
pub struct CommitFrameWrite<'a> {
    pub transaction: &'a WalTransaction,
    pub offset: u64,
    pub data: &'a [u8],
}

impl CommitFrameWrite<'_> {
    /// Whether page 1 still begins with a SQLite header after the transaction.
    pub fn keeps_sqlite_header(self, store: &store::Database) -> bool {
        self.new_first_page_passes(store, |page| check_first_page(page).is_ok())
    }

    /// Whether the transaction leaves page 1 as it is, apart from [its counters](group::changes_only_counters).
    pub fn changes_only_counters_of_first_page(self, store: &store::Database) -> bool {
        self.new_first_page_passes(store, |new_page| {
            store.committed_pages().is_ok_and(|mut committed| {
                committed.read(1).is_ok_and(|old_page| group::may_join_group(old_page, new_page))
            })
        })
    }

    /// Whether the page 1 that the transaction writes can be read and passes `test`. It is true if none is written.
    fn new_first_page_passes(
        self,
        store: &store::Database,
        test: impl FnOnce(&[u8]) -> bool,
    ) -> bool {
        let Self { transaction, offset, data } = self;
        // `latest` has each written page with its last frame, sorted by page number.
        let Some(&(1, frame)) = transaction.latest_frames.first() else { return true };
        let mut page = Vec::new();
        let source = PageSource::WalAndWithheldWrite { transaction, offset, data };
        let reader = PageReader { store, source, page_size: transaction.page_size };
        reader.read(1, Some(frame), &mut page).is_ok() && test(&page)
    }
}
