//! Encodes a local transaction as an LTX file, the format of changed pages that LiteFS and Litestream use too.
//!
//! [`LtxBuilder`] runs before a transaction is proposed to the Raft log. It reads the pages from one of three places
//! ([`PageSource`]), leaves out those that have not changed, computes the database's new *position* (transaction number
//! and checksum), and reserves the disk space that committing will need.
//!
//! A small file is built in memory and travels in the log entry. A large one is *staged*: written page by page to a
//! file that is sent separately, so that a transaction of 500 MB does not need 500 MB of memory.

use super::error_log::UNKNOWN_PID;
use super::staging::LtxOutput;
use super::storage::{Storage, Wal};
use super::withheld::Withheld;
use crate::file_api::Errno;
use crate::settings::Settings;
use litefs_py_base::Position;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_logic::capture::{JournalCommit, ReadAt, WalTransaction};
use litefs_py_logic::cluster::Payload;
use litefs_py_logic::group;
use litefs_py_logic::ltx::{self, Encoder, Header};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, frame_offset};
use litefs_py_logic::sqlite::{DatabaseHeader, WalTip};
use litefs_py_store::{self as store, Preview, StoreError};

/// From this many pages on, a WAL transaction is compared with the committed pages, and unchanged pages are left out. A
/// restore writes all pages of a database, and the log and the backup would otherwise store them again.
const COMPARED_PAGES_MIN: usize = 16;

/// A transaction that is ready to be proposed.
pub struct BuiltTransaction {
    /// The position of the database before the transaction.
    pub base: Position,
    /// The position after it.
    pub new: Position,
    pub page_size: u32,
    /// The size of the database afterwards, in pages.
    pub pages: u32,
    /// The LTX file, or the hash of the staged one.
    pub payload: Payload,
    /// The changes of the page checksums, which the store adopts if the log accepts the transaction.
    pub preview: Preview,
}

/// Whether the transaction is staged rather than carried in its entry.
pub fn is_large(withheld: &Withheld, settings: &Settings, page_size: u32) -> bool {
    let pages = match withheld {
        Withheld::WalWrite { transaction, .. } => transaction.latest.len() as u64,
        Withheld::Journal { commit, .. } => commit.dirty.len() as u64,
    };
    // The page size of an empty database is 0, and 512 is the smallest that SQLite has.
    pages * u64::from(page_size.max(512)) > settings.staged_above
}

/// Where the pages of a transaction are.
#[derive(Clone, Copy)]
pub enum PageSource<'a> {
    /// The pages are in the WAL, except for the last bytes. The daemon *withholds* the write that completes the
    /// transaction until the log has accepted it, so that write's `data` is not at `offset` in the file yet.
    Withheld { transaction: &'a WalTransaction, offset: u64, data: &'a [u8] },
    /// The pages are all in the WAL. They belong to write-behind or group commits, which are written before the log has
    /// accepted them.
    Pending(&'a Frames),
    /// The transaction has a rollback journal, so its pages are in the *overlay*, which keeps uncommitted pages out of
    /// the database file.
    Journal(&'a JournalCommit),
}

impl<'a> PageSource<'a> {
    /// The source of the transaction whose last operation is being withheld until the log decides.
    pub fn from_withheld(withheld: &'a Withheld) -> Self {
        match withheld {
            Withheld::WalWrite { offset, data, transaction, .. } => {
                Self::Withheld { transaction, offset: *offset, data }
            }
            Withheld::Journal { commit, .. } => Self::Journal(commit),
        }
    }

    /// Whether page 1 still begins with a SQLite header after the transaction. It is true for
    /// any source but `Withheld`.
    pub fn keeps_sqlite_header(self, store: &store::Database) -> bool {
        self.new_first_page_passes(store, |page| check_first_page(page).is_ok())
    }

    /// Whether the transaction leaves page 1 as it is, apart from [its counters](group::changes_only_counters). It is
    /// true for any source but `Withheld`.
    pub fn changes_only_counters(self, store: &store::Database) -> bool {
        self.new_first_page_passes(store, |new_page| {
            store.committed_pages().is_ok_and(|mut pages| {
                pages.read(1).is_ok_and(|old_page| group::changes_only_counters(old_page, new_page))
            })
        })
    }

    /// Whether the page 1 that the transaction writes can be read and passes `test`. The result is true without a test
    /// if the source is not `Withheld`, or if the transaction does not write page 1.
    fn new_first_page_passes(
        self,
        store: &store::Database,
        test: impl FnOnce(&[u8]) -> bool,
    ) -> bool {
        let Self::Withheld { transaction, .. } = self else { return true };
        // `latest` has each written page with its last frame, sorted by page number.
        let Some(&(1, frame)) = transaction.latest.first() else { return true };
        let mut page = Vec::new();
        let reader = PageReader { store, source: self, page_size: transaction.page_size };
        reader.read(1, Some(frame), &mut page).is_ok() && test(&page)
    }
}

/// Fails unless the page begins with a SQLite header. Other files, such as encrypted ones, are not replicated.
fn check_first_page(page: &[u8]) -> Result<(), BuildError> {
    DatabaseHeader::parse(page.get(..litefs_py_logic::sqlite::header::SIZE).unwrap_or(page))?;
    Ok(())
}

/// Builds the LTX file of one transaction.
pub struct LtxBuilder<'a> {
    pub storage: &'a Storage,
    pub source: PageSource<'a>,
    /// The position that the transaction is based on.
    pub base: Position,
    /// If true, the transaction gets the time of the last commit, so that the file's modification time stays the same.
    pub keeps_time: bool,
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
        let Self { storage, base, keeps_time, .. } = *self;
        let WrittenPages { page_size, pages, written } = self.written_pages()?;
        let reader = PageReader { store: storage.store(), source: self.source, page_size };

        // The first pass finds the pages that really change, and the resulting checksum.
        let mut new_checksums = storage.store().changes(page_size, pages);
        let changed_pages = self.find_changed_pages(&reader, pages, written, |number, page| {
            new_checksums.add_page(number, page)?;
            Ok(())
        })?;
        if changed_pages.is_empty() && pages == storage.store().pages() {
            return Ok(None);
        }

        // The header needs the new position, which `preview` computes without changing the store.
        let preview = storage.store().history().preview(&new_checksums);
        let new = preview.position;
        let output = self.reserve_and_open_output(page_size, pages, changed_pages.len() as u32)?;
        let unchanged_time =
            if keeps_time { storage.last_commit().get(storage.store()) } else { None };
        let header = Header {
            page_size,
            commit: pages,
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
        Ok(Some(BuiltTransaction { base, new, page_size, pages, payload, preview }))
    }

    /// Returns those of the `written` pages that differ from the committed ones, and calls `on_changed` with each.
    /// `page_count` is the size of the database afterwards.
    fn find_changed_pages(
        &self,
        reader: &PageReader<'_>,
        page_count: u32,
        written: Vec<WrittenPage>,
        mut on_changed: impl FnMut(u32, &[u8]) -> Result<(), BuildError>,
    ) -> Result<Vec<WrittenPage>, BuildError> {
        let (storage, page_size) = (self.storage, reader.page_size);
        let lock_page = ltx::lock_page(page_size);
        let has_new_page_size = storage.store().page_size() != page_size;
        let mut changed_pages = Vec::with_capacity(written.len());
        let mut page = Vec::new();
        let mut committed_reader = match self.source {
            // If the committed pages cannot be opened, the transaction merely stays larger than it need be.
            PageSource::Withheld { .. } if written.len() >= COMPARED_PAGES_MIN => {
                storage.store().committed_pages().ok()
            }
            _ => None,
        };
        for WrittenPage { number, frame } in written {
            if number == 0 || number > page_count || number == lock_page {
                continue;
            }
            reader.read(number, frame, &mut page)?;
            if number == 1 {
                check_first_page(&page)?;
            }
            let is_unchanged = match frame {
                // With a rollback journal, pages that a ROLLBACK has restored are not part of the transaction.
                None => !has_new_page_size && reader.equals_committed(number, &page)?,
                // Each commit in the WAL has to become a transaction of the log, so one page is kept in any case.
                Some(_) if changed_pages.is_empty() => false,
                Some(_) => {
                    committed_reader.as_mut().is_some_and(|committed| committed.has(number, &page))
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
        pages: u32,
        changed_count: u32,
    ) -> Result<LtxOutput, BuildError> {
        let frames = match self.source {
            // A page may have several frames, and the withheld write may bring many.
            PageSource::Withheld { transaction, .. } => {
                transaction.last_frame - transaction.first_frame + 1
            }
            // These frames are in the WAL already, so nothing is reserved. They always fit into a log entry, because a
            // larger commit is never written ahead of the log.
            PageSource::Pending(_) => return Ok(LtxOutput::Memory(Vec::new())),
            PageSource::Journal(_) => changed_count,
        };
        let store = self.storage.store();
        store.reserve(page_size, pages, frames)?;
        let bytes = u64::from(changed_count) * u64::from(page_size);
        // A staged file has this name until it is complete. The slot identifies the database, whose write lock allows
        // only one transaction at a time.
        Ok(LtxOutput::new(self.storage.shared(), bytes, &format!("making-{}", store.slot()))?)
    }

    /// Lists the pages that the transaction has written.
    fn written_pages(&self) -> Result<WrittenPages, BuildError> {
        match self.source {
            PageSource::Withheld { transaction, .. } => {
                Ok(WrittenPages::in_wal(transaction.tip, transaction.latest.iter().copied()))
            }
            PageSource::Pending(Frames { latest, tip }) => {
                Ok(WrittenPages::in_wal(*tip, latest.iter().map(|(page, frame)| (*page, *frame))))
            }
            PageSource::Journal(commit) => {
                let mut head = vec![0; litefs_py_logic::sqlite::header::SIZE];
                self.storage.store().overlay().read(0, &mut head)?;
                let header = DatabaseHeader::parse(&head)?;
                let pages = header.size_in_pages(self.storage.store().overlay().size()?);
                let written = commit
                    .changed(pages)
                    .map(|number| WrittenPage { number, frame: None })
                    .collect();
                Ok(WrittenPages { page_size: header.page_size, pages, written })
            }
        }
    }
}

/// The pages that a transaction may have changed.
struct WrittenPages {
    page_size: u32,
    /// The size of the database afterwards.
    pages: u32,
    written: Vec<WrittenPage>,
}

struct WrittenPage {
    number: u32,
    /// The page's last frame in the WAL. It is `None` with a rollback journal, where the page is in the overlay.
    frame: Option<u32>,
}

impl WrittenPages {
    /// `latest` has each page's number with its last frame, and `tip` is the end of the transaction.
    fn in_wal(tip: WalTip, latest: impl Iterator<Item = (u32, u32)>) -> Self {
        let written =
            latest.map(|(number, frame)| WrittenPage { number, frame: Some(frame) }).collect();
        Self { page_size: tip.page_size, pages: tip.pages, written }
    }
}

/// Reads the transaction's pages from the WAL, the withheld write or the overlay.
struct PageReader<'a> {
    store: &'a store::Database,
    source: PageSource<'a>,
    page_size: u32,
}

impl PageReader<'_> {
    /// Reads the page `number` into `page`: from `frame` of the WAL, or from the overlay if that is `None`.
    fn read(&self, number: u32, frame: Option<u32>, page: &mut Vec<u8>) -> Result<(), BuildError> {
        page.clear();
        page.resize(self.page_size as usize, 0);
        let Some(frame) = frame else {
            self.store.overlay().read(self.offset(number), page)?;
            return Ok(());
        };
        let (withheld_offset, withheld) = match self.source {
            PageSource::Withheld { offset, data, .. } => (offset, data),
            // No write is withheld.
            PageSource::Pending(_) | PageSource::Journal(_) => (0, &[][..]),
        };
        let page_offset = frame_offset(self.page_size, frame) + FRAME_HEADER_SIZE as u64;
        let is_all_withheld = page_offset >= withheld_offset
            && page_offset + page.len() as u64 <= withheld_offset + withheld.len() as u64;
        if !is_all_withheld {
            Wal(self.store.files()?.wal()).read_at(page_offset, page)?;
        }
        apply_withheld_bytes(page, page_offset, withheld, withheld_offset);
        Ok(())
    }

    /// Whether the database file, which holds only committed pages, has the same page.
    fn equals_committed(&self, number: u32, page: &[u8]) -> Result<bool, BuildError> {
        let mut committed = vec![0; page.len()];
        let read = self.store.handles().read_database(self.offset(number), &mut committed)?;
        Ok(read == page.len() && committed == page)
    }

    fn offset(&self, number: u32) -> u64 {
        u64::from(number - 1) * u64::from(self.page_size)
    }
}

/// Why a transaction could not be encoded.
#[derive(Debug, thiserror::Error)]
enum BuildError {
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

/// Copies the part of the withheld write that overlaps `page` over the bytes that were read from the file. Both offsets
/// are positions in the WAL.
fn apply_withheld_bytes(page: &mut [u8], page_offset: u64, withheld: &[u8], withheld_offset: u64) {
    let start = page_offset.max(withheld_offset);
    let end = (page_offset + page.len() as u64).min(withheld_offset + withheld.len() as u64);
    if start < end {
        let in_page = (start - page_offset) as usize..(end - page_offset) as usize;
        let in_withheld = (start - withheld_offset) as usize..(end - withheld_offset) as usize;
        page[in_page].copy_from_slice(&withheld[in_withheld]);
    }
}

#[cfg(test)]
mod tests {
    use super::apply_withheld_bytes;

    #[test]
    fn withheld_bytes_lie_over_the_page() {
        let mut page = [1, 1, 1, 1];
        apply_withheld_bytes(&mut page, 10, &[7, 7], 9);
        assert_eq!(page, [7, 1, 1, 1]);
        apply_withheld_bytes(&mut page, 10, &[8, 8, 8], 12);
        assert_eq!(page, [7, 1, 8, 8]);
        apply_withheld_bytes(&mut page, 10, &[9], 14);
        apply_withheld_bytes(&mut page, 10, &[9], 9);
        assert_eq!(page, [7, 1, 8, 8]);
    }
}
