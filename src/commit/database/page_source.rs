//! Lists and reads the pages that an uncommitted local transaction has written, for [`super::ltx_builder`].
//!
//! The pages are in one of three places, which [`PageSource`] names. In an ordinary COMMIT, the daemon *withholds* the
//! last file operation: it does not perform it until the Raft log has accepted the transaction. In WAL mode that is the
//! last write, so some bytes of the pages are only in memory.

use super::ltx_builder::BuildError;
use super::storage::Wal;
use super::withheld::Withheld;
use litefs_py_logic::capture::{JournalCommit, ReadAt, WalTransaction};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, frame_offset};
use litefs_py_logic::sqlite::{DatabaseHeader, WalTip};
use litefs_py_store as store;

/// Where the pages of a transaction are.
#[derive(Clone, Copy)]
pub enum PageSource<'a> {
    /// The pages are in the WAL, except for the withheld write, whose `data` is not at `offset` in the file yet.
    WalAndWithheldWrite { transaction: &'a WalTransaction, offset: u64, data: &'a [u8] },
    /// The pages are all in the WAL, as its [tail](super::tail): commits that were written before the log has accepted
    /// them.
    Tail(&'a Frames),
    /// The transaction has a rollback journal, so its pages are in the *overlay*, which keeps uncommitted pages out of
    /// the database file.
    Overlay(&'a JournalCommit),
}

impl<'a> PageSource<'a> {
    /// The source of the transaction whose last operation is `withheld`.
    pub fn from_withheld(withheld: &'a Withheld) -> Self {
        match withheld {
            Withheld::WalWrite { offset, data, transaction, .. } => {
                Self::WalAndWithheldWrite { transaction, offset: *offset, data }
            }
            Withheld::Journal { changes, .. } => Self::Overlay(changes),
        }
    }

    /// Lists the pages that the transaction has written.
    pub fn written_pages(self, store: &store::Database) -> Result<WrittenPages, BuildError> {
        match self {
            Self::WalAndWithheldWrite { transaction, .. } => {
                Ok(WrittenPages::in_wal(transaction.tip, transaction.latest_frames.iter().copied()))
            }
            Self::Tail(Frames { latest, tip }) => {
                Ok(WrittenPages::in_wal(*tip, latest.iter().map(|(page, frame)| (*page, *frame))))
            }
            Self::Overlay(changes) => {
                let mut head = vec![0; litefs_py_logic::sqlite::header::SIZE];
                store.overlay().read(0, &mut head)?;
                let header = DatabaseHeader::parse(&head)?;
                let page_count = header.size_in_pages(store.overlay().size()?);
                let written = changes
                    .changed(page_count)
                    .map(|number| WrittenPage { number, frame: None })
                    .collect();
                Ok(WrittenPages { page_size: header.page_size, page_count, written })
            }
        }
    }
}

/// The pages that a transaction may have changed.
pub struct WrittenPages {
    pub page_size: u32,
    /// The size of the database afterwards.
    pub page_count: u32,
    pub written: Vec<WrittenPage>,
}

pub struct WrittenPage {
    pub number: u32,
    /// The page's last frame in the WAL. It is `None` with a rollback journal, where the page is in the overlay.
    pub frame: Option<u32>,
}

impl WrittenPages {
    /// `latest` has each page's number with its last frame, and `tip` is the end of the transaction.
    fn in_wal(tip: WalTip, latest: impl Iterator<Item = (u32, u32)>) -> Self {
        let written =
            latest.map(|(number, frame)| WrittenPage { number, frame: Some(frame) }).collect();
        Self { page_size: tip.page_size, page_count: tip.pages, written }
    }
}

/// Reads the transaction's pages from the WAL, the withheld write or the overlay.
pub struct PageReader<'a> {
    pub store: &'a store::Database,
    pub source: PageSource<'a>,
    pub page_size: u32,
}

impl PageReader<'_> {
    /// Reads the page `number` into `page`: from `frame` of the WAL, or from the overlay if that is `None`.
    pub fn read(
        &self,
        number: u32,
        frame: Option<u32>,
        page: &mut Vec<u8>,
    ) -> Result<(), BuildError> {
        page.clear();
        page.resize(self.page_size as usize, 0);
        let Some(frame) = frame else {
            self.store.overlay().read(self.offset(number), page)?;
            return Ok(());
        };
        let (withheld_offset, withheld) = match self.source {
            PageSource::WalAndWithheldWrite { offset, data, .. } => (offset, data),
            // No write is withheld.
            PageSource::Tail(_) | PageSource::Overlay(_) => (0, &[][..]),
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
    pub fn equals_database_file(&self, number: u32, page: &[u8]) -> Result<bool, BuildError> {
        let mut committed = vec![0; page.len()];
        let read = self.store.handles().read_database(self.offset(number), &mut committed)?;
        Ok(read == page.len() && committed == page)
    }

    fn offset(&self, number: u32) -> u64 {
        u64::from(number - 1) * u64::from(self.page_size)
    }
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
