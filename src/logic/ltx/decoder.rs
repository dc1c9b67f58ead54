//! Reads and verifies an LTX file (version 3), the format in which the nodes exchange SQLite transactions.
//!
//! The file has a header, the changed pages as LZ4 blocks, an index of their offsets, and a trailer. The trailer has
//! the checksum of the database after the transaction, and that of the file itself. A *snapshot* is a file with all
//! pages of a database, whose checksum can therefore be verified too. [`super`] has the exact layout.
//!
//! The caller uses [`Decoder::new`], then [`Decoder::next_page`] until that returns `None`, then [`Decoder::finish`].
//! The input may be damaged, so no size in it is trusted, and the decoder needs only constant memory.

use std::io::{ErrorKind, Read};

use super::LtxError;
use super::checksum::{Crc, page_checksum};
use super::encoder::PAGE_FLAG_SIZE;
use super::header::{Header, Trailer, post_apply_from_wire};
use super::index;
use super::order::PageOrder;
use litefs_py_base::Checksum;

/// What the decoder reads next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Pages,
    Index,
    /// An error has occurred, so the position in the input is unknown.
    Failed,
}

/// Reads one LTX file page by page, and nothing after it. Use a buffered reader, because reads are
/// small.
///
/// The file's checksum is at its end. So do not use the pages before [`Decoder::finish`] has
/// succeeded.
pub struct Decoder<R: Read> {
    reader: R,
    header: Header,
    /// Checks that the page numbers rise, and that a snapshot lacks no page.
    order: PageOrder,
    /// In a snapshot, the database checksum of the pages so far.
    database_checksum: Checksum,
    /// The checksum of the file so far. It covers the pages in their uncompressed form.
    file_crc: Crc,
    /// The number of bytes read so far.
    offset: u64,
    /// The page index follows from the pages, so the decoder computes what it must be while it reads them. It keeps
    /// only the checksum and the length in bytes of that expected index.
    expected_index_crc: Crc,
    expected_index_len: u64,
    /// A buffer for one page's entry in the index.
    record: Vec<u8>,
    /// A buffer for one compressed page.
    block: Vec<u8>,
    state: State,
}

impl<R: Read> Decoder<R> {
    /// Reads the header and checks it.
    ///
    /// # Errors
    /// The input is not a supported LTX file, it is truncated, or reading failed.
    pub fn new(mut reader: R) -> Result<Self, LtxError> {
        let mut bytes = [0; Header::SIZE];
        read_exact(&mut reader, &mut bytes, 0, "the header")?;
        let header = Header::from_bytes(bytes)?;
        let mut file_crc = Crc::new();
        file_crc.update(&bytes);
        Ok(Self {
            reader,
            header,
            order: PageOrder::new(&header),
            // This is the checksum of a database without pages.
            database_checksum: Checksum(Checksum::FLAG),
            file_crc,
            offset: Header::SIZE as u64,
            expected_index_crc: Crc::new(),
            expected_index_len: 0,
            record: Vec::new(),
            block: Vec::new(),
            state: State::Pages,
        })
    }

    /// The header. Do not rely on it before [`Decoder::finish`] has succeeded.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Reads the next page into `page`, and returns its number. Returns `None` after the last page.
    ///
    /// # Errors
    /// The file is damaged or cut short, or reading failed. The decoder cannot be used any more.
    pub fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        match self.state {
            State::Pages => {}
            State::Index => return Ok(None),
            State::Failed => return Err(LtxError::Failed),
        }
        // If `read_page` fails, the decoder stays in this state.
        self.state = State::Failed;
        let pgno = self.read_page(page)?;
        self.state = if pgno.is_some() { State::Pages } else { State::Index };
        Ok(pgno)
    }

    /// Reads the rest of the file after the last page, and checks the whole file.
    ///
    /// # Errors
    /// The file is damaged or cut short, more bytes follow it, pages were not read, or reading
    /// failed.
    pub fn finish(self) -> Result<Trailer, LtxError> {
        // This is where the file has to end. After its entries, the index has 9 more bytes: a zero, and its length.
        let offset = self.offset + self.expected_index_len + 9 + Trailer::SIZE as u64;
        let (mut reader, trailer) = self.finish_within()?;
        // Try to read one more byte, which must fail.
        match read_exact(&mut reader, &mut [0], offset, "what follows the trailer") {
            Err(LtxError::Truncated { .. }) => Ok(trailer),
            Err(e) => Err(e),
            Ok(()) => Err(LtxError::Trailing { offset }),
        }
    }

    /// Like [`Decoder::finish`], for a file within a longer stream. Returns the reader, which
    /// continues after the file.
    ///
    /// # Errors
    /// The file is damaged or cut short, pages were not read, or reading failed.
    pub fn finish_within(mut self) -> Result<(R, Trailer), LtxError> {
        match self.state {
            State::Pages => return Err(LtxError::PagesLeft),
            State::Index => {}
            State::Failed => return Err(LtxError::Failed),
        }
        self.read_index()?;
        // The trailer has the checksum of the database, and then that of the file, which covers everything before
        // itself.
        let stored_database_checksum =
            Checksum(u64::from_be_bytes(self.read_checksummed("the trailer")?));
        let computed = self.file_crc.checksum();
        let stored_file_checksum =
            Checksum(u64::from_be_bytes(self.read_checksummed("the trailer")?));
        if stored_file_checksum != computed {
            return Err(LtxError::FileChecksum { said: stored_file_checksum, computed });
        }
        // `post_apply` is the checksum of the database after this file, and `commit` is its size in pages then.
        let post_apply = post_apply_from_wire(stored_database_checksum, self.header.commit)?;
        if self.header.is_snapshot() && stored_database_checksum != self.database_checksum {
            return Err(LtxError::SnapshotChecksum {
                said: stored_database_checksum,
                computed: self.database_checksum,
            });
        }
        Ok((self.reader, Trailer { post_apply, file: stored_file_checksum }))
    }

    /// Reads one page, or the mark that ends the pages, and adds it to all running checksums.
    fn read_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        let offset = self.offset;
        // A page begins with its number and its flags. Zeros in both mark the end of the pages.
        let pgno = u32::from_be_bytes(self.read_checksummed("a page's number")?);
        let flags = u16::from_be_bytes(self.read_checksummed("a page's flags")?);
        if (pgno, flags) == (0, 0) {
            self.order.end()?;
            return Ok(None);
        }
        self.order.next(pgno)?;
        // `PAGE_FLAG_SIZE` says that a size and an LZ4 block follow. Without it, the page would be an LZ4 frame, which
        // this decoder does not read.
        match flags {
            PAGE_FLAG_SIZE => {}
            0 => return Err(LtxError::PageFrame { pgno, offset }),
            _ => return Err(LtxError::PageFlags { pgno, offset, flags }),
        }
        let size = u32::from_be_bytes(self.read_checksummed("a page's size")?);
        let max = max_block(self.header.page_size);
        if size > max {
            return Err(LtxError::BlockSize { pgno, offset, size, max });
        }
        self.block.resize(size as usize, 0);
        read_exact(&mut self.reader, &mut self.block, self.offset, "a page")?;
        self.offset += u64::from(size);

        page.resize(self.header.page_size as usize, 0);
        match lz4_flex::block::decompress_into(&self.block, page) {
            Ok(len) if len == page.len() => {}
            Ok(len) => {
                let reason = format!("it gives {len} bytes instead of {}", page.len());
                return Err(LtxError::Block { pgno, offset, reason });
            }
            Err(e) => return Err(LtxError::Block { pgno, offset, reason: e.to_string() }),
        }

        // Add the page to the checksums of the file, of the database (an XOR over all pages), and of the expected
        // index.
        self.file_crc.update(page);
        if self.header.is_snapshot() {
            self.database_checksum = self.database_checksum.toggle(page_checksum(pgno, page));
        }
        self.record.clear();
        index::push_record(&mut self.record, pgno, offset, self.offset - offset);
        self.expected_index_crc.update(&self.record);
        self.expected_index_len += self.record.len() as u64;
        Ok(Some(pgno))
    }

    /// Reads the page index, and compares its checksum and its length with those of the expected index.
    fn read_index(&mut self) -> Result<(), LtxError> {
        let offset = self.offset;
        let mut found = Crc::new();
        let mut left = self.expected_index_len;
        let mut chunk = [0; 4096];
        while left > 0 {
            let len = left.min(chunk.len() as u64);
            let part = &mut chunk[..len as usize];
            read_exact(&mut self.reader, part, self.offset, "the page index")?;
            self.file_crc.update(part);
            self.offset += len;
            found.update(part);
            left -= len;
        }
        let end: [u8; 9] = self.read_checksummed("the page index")?;
        if found.checksum() != self.expected_index_crc.checksum()
            || end != index::end(self.expected_index_len)
        {
            return Err(LtxError::PageIndex { offset });
        }
        Ok(())
    }

    /// Reads `N` bytes, and adds them to the file's checksum. `what` names this part of the file in errors.
    fn read_checksummed<const N: usize>(
        &mut self,
        what: &'static str,
    ) -> Result<[u8; N], LtxError> {
        let mut bytes = [0; N];
        read_exact(&mut self.reader, &mut bytes, self.offset, what)?;
        self.file_crc.update(&bytes);
        self.offset += N as u64;
        Ok(bytes)
    }
}

/// Returns the size of the longest LZ4 block that a page can become (LZ4: `LZ4_compressBound`).
fn max_block(page_size: u32) -> u32 {
    page_size + page_size / 255 + 16
}

/// Fills `bytes`. An error names the part of the file (`what`) and its `offset`.
pub(super) fn read_exact(
    reader: &mut impl Read,
    bytes: &mut [u8],
    offset: u64,
    what: &'static str,
) -> Result<(), LtxError> {
    reader.read_exact(bytes).map_err(|source| match source.kind() {
        ErrorKind::UnexpectedEof => LtxError::Truncated { what, offset },
        _ => LtxError::Read { what, offset, source },
    })
}
