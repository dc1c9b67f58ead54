//! Writes and reads the LTX files of the backup, in the variant that the backup tool Litestream can restore.
//!
//! An LTX file has a header, the pages that some SQLite transactions have changed, an index of their offsets, and a
//! trailer. A *snapshot* has all pages of the database except the *lock page*, which holds SQLite's lock bytes. This
//! variant of version 3 differs from that of [`super::Encoder`] in two ways, so that every Litestream 0.5 reads it:
//!
//! - It has no checksums of the database, because Litestream restores only from such files. The caller stores the
//!   checksum that the database has once the file is applied in the header's node id instead, which Litestream neither
//!   sets nor reads (`Header` in the Go module `github.com/superfly/ltx`).
//! - Each page is an LZ4 frame. Litestream reads bare LZ4 blocks only since 0.5.16.

use std::io::{self, Read, Write};

use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

use super::LtxError;
use super::checksum::Crc;
use super::decoder::read_exact;
use super::encoder::{END_OF_PAGES, Sink};
use super::header::Header;
use super::index;
use super::order::PageOrder;
use litefs_py_base::Checksum;

/// The size of a page's number and its flags, in bytes.
const PAGE_HEADER: usize = 6;

/// Writes one LTX file for Litestream, page by page. Use a buffered writer.
pub struct LitestreamEncoder<W: Write> {
    /// The writer, which also counts the bytes and computes the file's checksum.
    sink: Sink<W>,
    page_size: u32,
    /// Checks that the page numbers rise, and that a snapshot lacks no page.
    order: PageOrder,
    /// The encoded page index so far, which is written after the pages.
    index: Vec<u8>,
    /// The LZ4 compressor. Its buffer holds one page's frame at a time.
    frames: FrameEncoder<Vec<u8>>,
}

impl<W: Write> LitestreamEncoder<W> {
    /// Checks the header and writes it, without its `pre_apply` checksum.
    ///
    /// # Errors
    /// The header is invalid, or writing failed.
    pub fn new(writer: W, header: Header) -> Result<Self, LtxError> {
        let mut sink = Sink::new(writer);
        sink.write_and_hash(&header.to_bytes_without_checksums()?, "the header")?;
        let info = FrameInfo::new().block_size(BlockSize::Max64KB).content_checksum(true);
        Ok(Self {
            sink,
            page_size: header.page_size,
            order: PageOrder::new(&header),
            index: Vec::new(),
            frames: FrameEncoder::with_frame_info(info, Vec::new()),
        })
    }

    /// Writes one page. Page numbers must rise. A snapshot needs all pages except the lock page.
    ///
    /// # Errors
    /// The page is out of order or has a wrong length, or writing failed.
    pub fn page(&mut self, pgno: u32, page: &[u8]) -> Result<(), LtxError> {
        if page.len() != self.page_size as usize {
            let len = page.len();
            let page_size = self.page_size;
            return Err(LtxError::PageLength { pgno, len, page_size });
        }
        self.order.next(pgno)?;
        let offset = self.sink.offset();
        self.frames.get_mut().clear();
        let failed = |reason: String| LtxError::Block { pgno, offset, reason };
        self.frames.write_all(page).map_err(|error| failed(error.to_string()))?;
        self.frames.try_finish().map_err(|error| failed(error.to_string()))?;
        // The page's header is its number, and flags of 0, which mean that an LZ4 frame follows.
        let mut head = [0; PAGE_HEADER];
        head[..4].copy_from_slice(&pgno.to_be_bytes());
        self.sink.write_and_hash(&head, "a page")?;
        // This writes the compressed frame, but adds the uncompressed page to the file's checksum.
        self.sink.put_packed(self.frames.get_ref(), page)?;
        index::push_record(&mut self.index, pgno, offset, self.sink.offset() - offset);
        Ok(())
    }

    /// Writes the page index and the trailer, and returns the writer.
    ///
    /// # Errors
    /// Pages are missing in a snapshot, or writing failed.
    pub fn finish(mut self) -> Result<W, LtxError> {
        self.order.end()?;
        self.sink.write_and_hash(&END_OF_PAGES, "the end of the pages")?;
        self.sink.write_and_hash(&self.index, "the page index")?;
        self.sink.write_and_hash(&index::end(self.index.len() as u64), "the page index")?;
        // These zeros take the place of the database's checksum.
        self.sink.write_and_hash(&[0; 8], "the trailer")?;
        // `Sink::end` appends the file's checksum.
        let (writer, _file_checksum) = self.sink.end()?;
        Ok(writer)
    }
}

/// Reads one file of [`LitestreamEncoder`], page by page. Use a buffered reader. Do not use the pages before
/// [`LitestreamDecoder::finish`] has succeeded.
pub struct LitestreamDecoder<R: Read> {
    /// The LZ4 decompressor, which owns the input. The bytes between its frames are read past it, with `get_mut`.
    frames: FrameDecoder<Counted<R>>,
    header: Header,
    order: PageOrder,
    /// The checksum of the file so far.
    file_crc: Crc,
    /// Whether the decoder began in the middle of the file, so that it cannot verify the file's checksum.
    is_resumed: bool,
}

/// A reader that knows its offset in the file.
struct Counted<R> {
    reader: R,
    offset: u64,
    /// Whether a read has failed. That tells an I/O error from a damaged frame, which LZ4 reports in the same way.
    has_failed: bool,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.reader.read(buffer).inspect_err(|_| self.has_failed = true)?;
        self.offset += len as u64;
        Ok(len)
    }
}

impl<R: Read> LitestreamDecoder<R> {
    /// Reads the header and checks it.
    ///
    /// # Errors
    /// The input is not such a file, it is truncated, or reading failed.
    pub fn new(mut reader: R) -> Result<Self, LtxError> {
        let mut bytes = [0; Header::SIZE];
        read_exact(&mut reader, &mut bytes, 0, "the header")?;
        let header = Header::from_bytes_without_checksums(bytes)?;
        let mut file = Crc::new();
        file.update(&bytes);
        // Begin like a decoder that resumes after the header, with no page read yet, but with the file's checksum.
        let before_first_page = Self::resume(reader, header, Header::SIZE as u64, 0);
        Ok(Self { file_crc: file, is_resumed: false, ..before_first_page })
    }

    /// Continues after the page `pgno`, at the [`LitestreamDecoder::offset`] that another decoder had reached. Only the
    /// pages are checked then, not the file as a whole.
    pub fn resume(reader: R, header: Header, offset: u64, pgno: u32) -> Self {
        Self {
            frames: FrameDecoder::new(Counted { reader, offset, has_failed: false }),
            header,
            order: PageOrder::after(&header, pgno),
            file_crc: Crc::new(),
            is_resumed: true,
        }
    }

    /// Returns the offset in the file at which the next page begins.
    pub fn offset(&self) -> u64 {
        self.frames.get_ref().offset
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Reads the next page into `page`, and returns its number. Returns `None` after the last page.
    ///
    /// # Errors
    /// The file is damaged or cut short, or reading failed. The decoder cannot be used any more.
    pub fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        let offset = self.offset();
        let mut head = [0; PAGE_HEADER];
        read_exact(self.frames.get_mut(), &mut head, offset, "a page's number")?;
        self.file_crc.update(&head);
        if head == END_OF_PAGES {
            self.order.end()?;
            return Ok(None);
        }
        let [a, b, c, d, flags @ ..] = head;
        let pgno = u32::from_be_bytes([a, b, c, d]);
        let flags = u16::from_be_bytes(flags);
        self.order.next(pgno)?;
        if flags != 0 {
            return Err(LtxError::PageFlags { pgno, offset, flags });
        }
        page.resize(self.header.page_size as usize, 0);
        let frame = &mut self.frames;
        // The second read has to return no byte. It makes LZ4 read the end of the frame, and verify the frame's
        // checksum.
        let read = frame.read_exact(page).and_then(|()| frame.read(&mut [0]));
        match read {
            Ok(0) => {}
            Ok(_) => {
                let reason = "it holds more than a page".to_owned();
                return Err(LtxError::Block { pgno, offset, reason });
            }
            Err(source) if frame.get_ref().has_failed => {
                return Err(LtxError::Read { what: "a page", offset, source });
            }
            Err(error) => {
                return Err(LtxError::Block { pgno, offset, reason: error.to_string() });
            }
        }
        self.file_crc.update(page);
        Ok(Some(pgno))
    }

    /// Reads the rest of the file after the last page, and checks the whole file.
    ///
    /// # Errors
    /// The file is damaged or cut short, or reading failed.
    pub fn finish(mut self) -> Result<(), LtxError> {
        // The page index is not parsed, but only added to the checksum. The last 8 bytes of the file are the checksum
        // of everything before them, so the newest 8 bytes are always held back until the input has ended.
        let mut held_back = Vec::new();
        let mut chunk = vec![0; 1 << 16];
        loop {
            let what = "the trailer";
            let offset = self.offset();
            let read = self.frames.get_mut().read(&mut chunk);
            let read = read.map_err(|source| LtxError::Read { what, offset, source })?;
            held_back.extend_from_slice(chunk.get(..read).unwrap_or_default());
            let covered = held_back.len().saturating_sub(8);
            self.file_crc.update(held_back.get(..covered).unwrap_or_default());
            held_back.drain(..covered);
            if read == 0 {
                let said = held_back.first_chunk().ok_or(LtxError::Truncated { what, offset })?;
                let said = Checksum(u64::from_be_bytes(*said));
                let computed = self.file_crc.checksum();
                return if said == computed || self.is_resumed {
                    Ok(())
                } else {
                    Err(LtxError::FileChecksum { said, computed })
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ltx::WalSpan;
    use litefs_py_base::Txid;

    fn file() -> Vec<u8> {
        let header = Header {
            page_size: 65_536,
            commit: 3,
            min_txid: Txid(1),
            max_txid: Txid(9),
            timestamp_ms: 1_764_300_000_000,
            pre_apply: Checksum(0),
            node_id: Checksum::FLAG | 7,
            wal: WalSpan::default(),
        };
        let mut encoder = LitestreamEncoder::new(Vec::new(), header).unwrap();
        for pgno in 1..=3 {
            encoder.page(pgno, &vec![pgno as u8; 65_536]).unwrap();
        }
        encoder.finish().unwrap()
    }

    fn read(bytes: &[u8]) -> Result<Vec<(u32, u8)>, LtxError> {
        let mut decoder = LitestreamDecoder::new(bytes)?;
        assert_eq!(decoder.header().node_id, Checksum::FLAG | 7);
        let mut pages = Vec::new();
        let mut page = Vec::new();
        while let Some(pgno) = decoder.next_page(&mut page)? {
            pages.push((pgno, page[65_535]));
        }
        decoder.finish()?;
        Ok(pages)
    }

    #[test]
    fn what_is_written_is_read() {
        assert_eq!(read(&file()).unwrap(), [(1, 1), (2, 2), (3, 3)]);
    }

    #[test]
    fn a_changed_or_shortened_file_is_refused() {
        let file = file();
        for at in [300, file.len() - 30, file.len() - 1] {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(read(&changed).is_err(), "{at}");
            assert!(read(&file[..at]).is_err(), "{at}");
        }
    }
}
