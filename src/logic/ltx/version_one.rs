//! Writes version 1 of LTX, a file format for the pages that SQLite transactions have changed.
//!
//! The nodes use version 3 among themselves. This one is for LiteFS 0.5, which reads nothing newer. A *snapshot* is a
//! file with all pages of a database, except the *lock page*, which holds SQLite's lock bytes. The layout, in bytes:
//!
//! ```text
//! header 100 | per page: number 4, the page | four zero bytes
//!            | trailer: checksum of the database 8, checksum of this file 8
//! ```
//! The pages are not compressed. The file's checksum covers all bytes before it (ltx v0.3.14,
//! `encoder.go`).

use std::io::Write;

use super::LtxError;
use super::checksum::page_checksum;
use super::encoder::Sink;
use super::header::{Header, Trailer, post_apply_to_wire};
use super::order::PageOrder;
use litefs_py_base::Checksum;

/// The mark that ends the pages, in place of another page's number.
const END_OF_PAGES: [u8; 4] = [0; 4];

/// Writes one LTX file of version 1, page by page. Use a buffered writer for small pages.
///
/// LiteFS refuses the file if the encoder was dropped before [`EncoderV1::finish`].
pub struct EncoderV1<W: Write> {
    sink: Sink<W>,
    header: Header,
    order: PageOrder,
    /// The checksum of the pages so far. For a snapshot, it becomes that of the database.
    pages_checksum: Checksum,
}

impl<W: Write> EncoderV1<W> {
    /// Checks the header and writes it.
    ///
    /// # Errors
    /// The header is invalid, or writing failed.
    pub fn new(writer: W, header: Header) -> Result<Self, LtxError> {
        let bytes = header.to_bytes()?;
        let mut sink = Sink::new(writer);
        sink.write_and_hash(&bytes, "the header")?;
        let order = PageOrder::new(&header);
        Ok(Self { sink, header, order, pages_checksum: Checksum(Checksum::FLAG) })
    }

    /// Writes one page. Page numbers must rise. A snapshot needs all pages except the lock page.
    ///
    /// # Errors
    /// The page is out of order or has a wrong length, or writing failed.
    pub fn page(&mut self, pgno: u32, page: &[u8]) -> Result<(), LtxError> {
        let page_size = self.header.page_size;
        if page.len() != page_size as usize {
            return Err(LtxError::PageLength { pgno, len: page.len(), page_size });
        }
        self.order.next(pgno)?;
        self.pages_checksum = self.pages_checksum.toggle(page_checksum(pgno, page));
        self.sink.write_and_hash(&pgno.to_be_bytes(), "a page")?;
        self.sink.write_and_hash(page, "a page")
    }

    /// Writes the trailer, and returns the writer. `post_apply` is the checksum of the database
    /// after this file.
    ///
    /// # Errors
    /// `post_apply` differs from the checksum of a snapshot's pages, pages are missing in a
    /// snapshot, or writing failed.
    pub fn finish(mut self, post_apply: Checksum) -> Result<(W, Trailer), LtxError> {
        self.order.end()?;
        let declared = post_apply_to_wire(post_apply, self.header.commit)?;
        if self.header.is_snapshot() && declared != self.pages_checksum {
            return Err(LtxError::SnapshotChecksum {
                said: declared,
                computed: self.pages_checksum,
            });
        }
        self.sink.write_and_hash(&END_OF_PAGES, "the end of the pages")?;
        self.sink.write_and_hash(&declared.0.to_be_bytes(), "the trailer")?;
        let (writer, file) = self.sink.end()?;
        Ok((writer, Trailer { post_apply: declared, file }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ltx::{FileSummary, WalSpan};
    use litefs_py_base::Txid;

    fn header(min: u64) -> Header {
        Header {
            page_size: 512,
            commit: 2,
            min_txid: Txid(min),
            max_txid: Txid(9),
            timestamp_ms: 1_764_300_000_000,
            pre_apply: Checksum(0),
            node_id: 0,
            wal: WalSpan::default(),
        }
    }

    fn sum() -> Checksum {
        let sum = Checksum(Checksum::FLAG).toggle(page_checksum(1, &[1; 512]));
        sum.toggle(page_checksum(2, &[2; 512]))
    }

    fn pages() -> EncoderV1<Vec<u8>> {
        let mut snapshot = EncoderV1::new(Vec::new(), header(1)).unwrap();
        snapshot.page(1, &[1; 512]).unwrap();
        snapshot.page(2, &[2; 512]).unwrap();
        snapshot
    }

    #[test]
    fn the_bytes_have_the_layout_of_version_1() {
        let (bytes, trailer) = pages().finish(sum()).unwrap();
        assert_eq!(bytes.len(), 100 + 2 * (4 + 512) + 4 + 16);
        assert_eq!(bytes[100..105], [0, 0, 0, 1, 1]);
        assert_eq!(bytes[616..621], [0, 0, 0, 2, 2]);
        assert_eq!(bytes[1132..1136], [0; 4]);
        assert_eq!(bytes[1144..], trailer.file.0.to_be_bytes());
        let ends =
            FileSummary::parse(bytes.first_chunk().unwrap(), bytes.last_chunk().unwrap()).unwrap();
        assert_eq!((ends.min_txid, ends.position.txid, ends.commit), (Txid(1), Txid(9), 2));
        assert_eq!(ends.position.checksum, sum());
    }

    /// The encoder knows only the changed pages, so it cannot check the database's checksum.
    #[test]
    fn a_commit_holds_the_pages_that_it_changed() {
        let header = Header { pre_apply: sum(), max_txid: Txid(2), ..header(2) };
        let mut file = EncoderV1::new(Vec::new(), header).unwrap();
        file.page(2, &[3; 512]).unwrap();
        let after = Checksum(sum().0 ^ 5);
        let (bytes, _) = file.finish(after).unwrap();
        let ends =
            FileSummary::parse(bytes.first_chunk().unwrap(), bytes.last_chunk().unwrap()).unwrap();
        assert_eq!(
            (ends.min_txid, ends.pre_apply, ends.position.checksum),
            (Txid(2), sum(), after)
        );
    }

    #[test]
    fn an_incomplete_snapshot_is_refused() {
        let wrong = Checksum(sum().0 ^ 1);
        assert!(matches!(pages().finish(wrong), Err(LtxError::SnapshotChecksum { .. })));
        let mut short = EncoderV1::new(Vec::new(), header(1)).unwrap();
        assert!(short.page(2, &[2; 512]).is_err(), "page 1 comes first");
        assert!(short.page(1, &[1; 511]).is_err());
        short.page(1, &[1; 512]).unwrap();
        assert!(short.finish(sum()).is_err(), "page 2 is missing");
    }
}
