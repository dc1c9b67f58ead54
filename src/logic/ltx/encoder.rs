//! Writes an LTX file (version 3), the format in which the nodes exchange SQLite transactions.
//!
//! The file has a header, the changed pages as LZ4 blocks, an index of their offsets, and a trailer. The trailer has
//! the checksum of the database after the transaction, and that of the file itself. A *snapshot* is a file with all
//! pages of a database, and the *lock page* is the page with SQLite's lock bytes, which never has content. [`super`]
//! has the exact layout. "LTX spec" means the source of the Go module `github.com/superfly/ltx`.

use std::io::Write;

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};

use super::LtxError;
use super::checksum::{Crc, page_checksum};
use super::header::{Header, Trailer, post_apply_to_wire};
use super::index;
use super::order::PageOrder;
use litefs_py_base::Checksum;

/// The page flag which says that a size and an LZ4 block follow, not an LZ4 frame (LTX spec: `PageHeaderFlagSize`).
pub(super) const PAGE_FLAG_SIZE: u16 = 1;
/// The number of bytes before a page's LZ4 block: its number, its flags and its compressed size.
const FRAME_HEADER: usize = 10;
/// The mark that ends the pages, in place of another page's number and flags.
pub(super) const END_OF_PAGES: [u8; 6] = [0; 6];

/// Writes one LTX file page by page. Use a buffered writer for small pages, because each page is
/// one write. Nothing is flushed.
///
/// Decoders refuse the file if the encoder was dropped before [`Encoder::finish`].
pub struct Encoder<W: Write> {
    sink: Sink<W>,
    header: Header,
    /// Checks that the page numbers rise, and that a snapshot lacks no page.
    order: PageOrder,
    /// In a snapshot, the database checksum of the pages so far. It is an XOR over the checksums of all pages.
    database_checksum: Checksum,
    /// The encoded page index so far, which is written after the pages.
    index: Vec<u8>,
    /// A buffer for one compressed page and the bytes before it.
    frame: Vec<u8>,
    /// The hash table of the LZ4 compressor, which is reused for all pages.
    table: CompressTable,
}

impl<W: Write> Encoder<W> {
    /// Checks the header and writes it.
    ///
    /// # Errors
    /// The header is invalid, or writing failed.
    pub fn new(writer: W, header: Header) -> Result<Self, LtxError> {
        let bytes = header.to_bytes()?;
        let page_size = header.page_size as usize;
        let mut encoder = Self {
            sink: Sink::new(writer),
            header,
            order: PageOrder::new(&header),
            // This is the checksum of a database without pages.
            database_checksum: Checksum(Checksum::FLAG),
            index: Vec::new(),
            frame: vec![0; FRAME_HEADER + get_maximum_output_size(page_size)],
            table: CompressTable::default(),
        };
        encoder.sink.write_and_hash(&bytes, "the header")?;
        Ok(encoder)
    }

    /// Writes one page. Page numbers must rise. A snapshot needs all pages except the lock page.
    ///
    /// # Errors
    /// The page is out of order or has a wrong length, after which the encoder can still be used. Or writing failed,
    /// after which it cannot.
    pub fn page(&mut self, pgno: u32, page: &[u8]) -> Result<(), LtxError> {
        let page_size = self.header.page_size;
        if page.len() != page_size as usize {
            return Err(LtxError::PageLength { pgno, len: page.len(), page_size });
        }
        self.order.next(pgno)?;

        let offset = self.sink.offset;
        let (head, block) = self.frame.split_at_mut(FRAME_HEADER);
        let size = compress_into_with_table(page, block, &mut self.table)
            .map_err(|e| LtxError::Block { pgno, offset, reason: e.to_string() })?;
        head[..4].copy_from_slice(&pgno.to_be_bytes());
        head[4..6].copy_from_slice(&PAGE_FLAG_SIZE.to_be_bytes());
        head[6..].copy_from_slice(&(size as u32).to_be_bytes());
        self.sink.crc.update(head);
        // The checksum covers the uncompressed page, so that it does not depend on the compressor.
        self.sink.crc.update(page);
        if self.header.is_snapshot() {
            self.database_checksum = self.database_checksum.toggle(page_checksum(pgno, page));
        }
        let length = FRAME_HEADER + size;
        self.sink.write(&self.frame[..length], "a page")?;
        index::push_record(&mut self.index, pgno, offset, length as u64);
        Ok(())
    }

    /// Writes the page index and the trailer, and returns the writer.
    ///
    /// `post_apply` is the checksum of the database after this file, or 0 if the file deletes the database.
    ///
    /// # Errors
    /// `post_apply` is invalid or differs from the checksum of a snapshot's pages, pages are
    /// missing in a snapshot, or writing failed.
    pub fn finish(mut self, post_apply: Checksum) -> Result<(W, Trailer), LtxError> {
        self.order.end()?;
        // `commit` is the size of the database in pages.
        let stored_checksum = post_apply_to_wire(post_apply, self.header.commit)?;
        if self.header.is_snapshot() && stored_checksum != self.database_checksum {
            return Err(LtxError::SnapshotChecksum {
                said: stored_checksum,
                computed: self.database_checksum,
            });
        }
        self.sink.write_and_hash(&END_OF_PAGES, "the end of the pages")?;
        self.sink.write_and_hash(&self.index, "the page index")?;
        self.sink.write_and_hash(&index::end(self.index.len() as u64), "the page index")?;
        self.sink.write_and_hash(&stored_checksum.0.to_be_bytes(), "the trailer")?;
        let (writer, file) = self.sink.end()?;
        let post_apply = if self.header.is_deletion() { Checksum(0) } else { stored_checksum };
        Ok((writer, Trailer { post_apply, file }))
    }
}

/// A writer that keeps the offset and the checksum of an LTX file. Its methods take the name of the part that is being
/// written (`what`), for the error message.
pub(super) struct Sink<W> {
    writer: W,
    crc: Crc,
    offset: u64,
    failed: bool,
}

impl<W: Write> Sink<W> {
    pub(super) fn new(writer: W) -> Self {
        Self { writer, crc: Crc::new(), offset: 0, failed: false }
    }

    /// Ends the file with its checksum.
    pub(super) fn end(mut self) -> Result<(W, Checksum), LtxError> {
        let file = self.crc.checksum();
        self.write(&file.0.to_be_bytes(), "the trailer")?;
        Ok((self.writer, file))
    }

    /// Writes bytes that go into the file's checksum unchanged.
    pub(super) fn write_and_hash(
        &mut self,
        bytes: &[u8],
        what: &'static str,
    ) -> Result<(), LtxError> {
        self.crc.update(bytes);
        self.write(bytes, what)
    }

    /// Writes the compressed bytes `packed`, and adds their uncompressed form `bytes` to the file's checksum.
    pub(super) fn put_packed(&mut self, packed: &[u8], bytes: &[u8]) -> Result<(), LtxError> {
        self.crc.update(bytes);
        self.write(packed, "a page")
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// After a failed write the content of the file is unknown, so every further write fails.
    fn write(&mut self, bytes: &[u8], what: &'static str) -> Result<(), LtxError> {
        if self.failed {
            return Err(LtxError::Failed);
        }
        self.writer.write_all(bytes).map_err(|source| {
            self.failed = true;
            LtxError::Write { what, offset: self.offset, source }
        })?;
        self.offset += bytes.len() as u64;
        Ok(())
    }
}
