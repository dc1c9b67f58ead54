//! Encodes a local transaction as an LTX file, the format of changed pages that LiteFS and Litestream use too.
//!
//! [`LtxBuilder`] runs before a transaction is proposed to the Raft log. The transaction's pages are not committed yet,
//! and its [`PageSource`] says where they are:
//!
//! | Source | Where the pages are |
//! |---|---|
//! | `WalAndWithheldWrite` | In the WAL, but for SQLite's last write, which waits in memory until the log accepts it |
//! | `Tail` | All in the WAL, because these commits were allowed to run ahead of the log |
//! | `Overlay` | In a layer that keeps them out of the database file; this is the case with a rollback journal |
//!
//! `try_build` reads the pages twice. The first pass leaves out unchanged ones where that pays ([`PageFilter`]), and
//! computes the database's new *position* (transaction number and checksum), which the LTX header needs. Then the disk
//! space for committing is reserved, and the second pass encodes the pages.
//!
//! A small file is built in memory and travels in the log entry. A large one is *staged*: written page by page to a
//! file that is sent separately, so that a transaction of 500 MB does not need 500 MB of memory.

use super::error_log::UNKNOWN_PID;
use super::page_source::{PageReader, PageSource, WrittenPage, WrittenPages};
use super::staging::LtxOutput;
use super::storage::Storage;
use crate::file_api::Errno;
use litefs_py_base::Position;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_logic::cluster::Payload;
use litefs_py_logic::ltx::{self, Encoder, Header};
use litefs_py_logic::sqlite::DatabaseHeader;
use litefs_py_store::{CommittedPages, Preview, StoreError};

/// From this many pages on, an ordinary commit in WAL mode is compared with the committed pages. A restore writes all
/// pages of a database, and the log and the backup would otherwise store them again.
const COMPARED_PAGES_MIN: usize = 16;

/// A transaction that is ready to be proposed.
pub struct BuiltTransaction {
    /// The position of the database before the transaction.
    pub base: Position,
    /// The position after it.
    pub new: Position,
    pub page_size: u32,
    /// The size of the database afterwards, in pages.
    pub page_count: u32,
    /// The LTX file, or the hash of the staged one.
    pub payload: Payload,
    /// The changes of the page checksums, which the store adopts if the log accepts the transaction.
    pub preview: Preview,
}

/// Builds the LTX file of one transaction.
pub struct LtxBuilder<'a> {
    /// The database. Its `store()` has the committed files and the checksum of each page.
    pub storage: &'a Storage,
    pub source: PageSource<'a>,
    /// The position that the transaction is based on.
    pub base: Position,
    /// If true, the transaction gets the time of the last commit, so that the file's modification time stays the same.
    /// That is for the daemon's own switch to WAL mode, which changes no data.
    pub keeps_modification_time: bool,
}

impl LtxBuilder<'_> {
    /// Reads the transaction's pages and encodes them. Returns `None` if the transaction changes nothing.
    pub fn build(&self) -> Result<Option<BuiltTransaction>, Errno> {
        self.try_build().map_err(|failed| match &failed {
            BuildError::Store(error) => self.storage.error_log().errno(error),
            BuildError::Io(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
                tracing::error!(database = %self.storage.name(), %error, "the disk is full");
                Errno(libc::ENOSPC)
            }
            BuildError::NotADatabase(_) => {
                self.storage.error_log().refusal(
                    "not a database",
                    UNKNOWN_PID,
                    &failed.to_string(),
                );
                Errno(libc::EIO)
            }
            _ => self.storage.error_log().failed("encoding a transaction", &failed),
        })
    }

    fn try_build(&self) -> Result<Option<BuiltTransaction>, BuildError> {
        let Self { storage, base, keeps_modification_time, .. } = *self;
        let WrittenPages { page_size, page_count, written } =
            self.source.written_pages(storage.store())?;
        let reader = PageReader { store: storage.store(), source: self.source, page_size };

        // The first pass finds the pages that really change, and the resulting checksum.
        let mut new_checksums = storage.store().changes(page_size, page_count);
        let changed_pages =
            self.find_changed_pages(&reader, page_count, written, |number, page| {
                new_checksums.add_page(number, page)?;
                Ok(())
            })?;
        if changed_pages.is_empty() && page_count == storage.store().pages() {
            return Ok(None);
        }

        // The header needs the new position, which `preview` computes without changing the store.
        let preview = storage.store().history().preview(&new_checksums);
        let new = preview.position;
        let output =
            self.reserve_and_open_output(page_size, page_count, changed_pages.len() as u32)?;
        let unchanged_time =
            if keeps_modification_time { storage.last_commit().get(storage.store()) } else { None };
        let header = Header {
            page_size,
            commit: page_count,
            min_txid: new.txid,
            max_txid: new.txid,
            timestamp_ms: unchanged_time.map_or_else(signed_unix_ms, |time| time.unix_ms),
            pre_apply: base.checksum,
            node_id: storage.shared().group.own_id().0,
            wal: ltx::WalSpan::default(),
        };

        // The second pass encodes the changed pages, which are read again so that only one is in memory.
        let mut page = Vec::new();
        let mut encoder = Encoder::new(output, header)?;
        for WrittenPage { number, frame } in changed_pages {
            reader.read(number, frame, &mut page)?;
            encoder.page(number, &page)?;
        }
        let (output, _trailer) = encoder.finish(new.checksum)?;
        let payload = output.finish(storage.shared())?;
        Ok(Some(BuiltTransaction { base, new, page_size, page_count, payload, preview }))
    }

    /// Returns those of the `written` pages that go into the LTX file, and calls `on_changed` with each.
    /// `page_count` is the size of the database afterwards.
    fn find_changed_pages(
        &self,
        reader: &PageReader<'_>,
        page_count: u32,
        written: Vec<WrittenPage>,
        mut on_changed: impl FnMut(u32, &[u8]) -> Result<(), BuildError>,
    ) -> Result<Vec<WrittenPage>, BuildError> {
        let lock_page = ltx::lock_page(reader.page_size);
        let mut filter = PageFilter::choose(self.source, reader, written.len());
        let mut changed_pages = Vec::with_capacity(written.len());
        let mut page = Vec::new();
        for WrittenPage { number, frame } in written {
            if number == 0 || number > page_count || number == lock_page {
                continue;
            }
            reader.read(number, frame, &mut page)?;
            if number == 1 {
                check_first_page(&page)?;
            }
            let is_unchanged = match &mut filter {
                PageFilter::KeepAll => false,
                PageFilter::CompareWithFile => reader.equals_database_file(number, &page)?,
                // Each commit in the WAL has to become a transaction of the log, and an empty result would become none.
                // So the first of the written pages is kept even if it is unchanged.
                PageFilter::CompareWithCommitted(committed) => {
                    !changed_pages.is_empty() && committed.has(number, &page)
                }
            };
            if !is_unchanged {
                on_changed(number, &page)?;
                changed_pages.push(WrittenPage { number, frame });
            }
        }
        Ok(changed_pages)
    }

    /// Reserves the disk space that committing will need, and opens the destination of the LTX file.
    fn reserve_and_open_output(
        &self,
        page_size: u32,
        page_count: u32,
        changed_count: u32,
    ) -> Result<LtxOutput, BuildError> {
        let frames = match self.source {
            // A page may have several frames, and the withheld write may bring many.
            PageSource::WalAndWithheldWrite { transaction, .. } => {
                transaction.last_frame - transaction.first_frame + 1
            }
            // These frames are in the WAL already, so nothing is reserved. They always fit into a log entry, because a
            // larger commit is never written ahead of the log.
            PageSource::Tail(_) => return Ok(LtxOutput::Memory(Vec::new())),
            PageSource::Overlay(_) => changed_count,
        };
        let store = self.storage.store();
        store.reserve(page_size, page_count, frames)?;
        let bytes = u64::from(changed_count) * u64::from(page_size);
        // A staged file has this name until it is complete. The name is unique, because `slot` is the database's number
        // on this node, and the write lock allows only one transaction at a time.
        Ok(LtxOutput::new(self.storage.shared(), bytes, &format!("making-{}", store.slot()))?)
    }
}

/// How the pages that a transaction has written without changing them are found.
enum PageFilter<'a> {
    /// All written pages count as changed.
    KeepAll,
    /// With a rollback journal, the database file has the committed pages. This finds those that a ROLLBACK has restored.
    CompareWithFile,
    /// In WAL mode, the committed version of a page may be in the WAL or in the file.
    CompareWithCommitted(CommittedPages<'a>),
}

impl<'a> PageFilter<'a> {
    fn choose(source: PageSource<'_>, reader: &PageReader<'a>, written_count: usize) -> Self {
        let store = reader.store;
        let keeps_page_size = store.page_size() == reader.page_size;
        match source {
            PageSource::Overlay(_) if keeps_page_size => Self::CompareWithFile,
            PageSource::WalAndWithheldWrite { .. } if written_count >= COMPARED_PAGES_MIN => {
                // If the committed pages cannot be opened, the transaction merely stays larger than it need be.
                store.committed_pages().map_or(Self::KeepAll, Self::CompareWithCommitted)
            }
            _ => Self::KeepAll,
        }
    }
}

/// Fails unless the page begins with a SQLite header. Other files, such as encrypted ones, are not replicated.
pub fn check_first_page(page: &[u8]) -> Result<(), BuildError> {
    DatabaseHeader::parse(page.get(..litefs_py_logic::sqlite::header::SIZE).unwrap_or(page))?;
    Ok(())
}

/// Why a transaction could not be encoded.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Ltx(#[from] ltx::LtxError),
    #[error("its pages are not those of one transaction: {0}")]
    Change(#[from] litefs_py_store::ChangeError),
    #[error("it would leave a file that is no SQLite database: {0}")]
    NotADatabase(#[from] litefs_py_logic::sqlite::HeaderError),
}
