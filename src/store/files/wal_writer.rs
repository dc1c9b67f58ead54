//! Appends frames to the live WAL, after the last committed one. Readers do not see them until the
//! wal-index says so.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use litefs_py_logic::sqlite::{WalHeader, WalTip, wal};

/// Frames are written together, up to about this many bytes.
const BUFFER: usize = 1 << 20;

/// Writes frames one after the other.
pub struct WalWriter<'a> {
    file: &'a File,
    tip: WalTip,
    /// The page number of each frame that was written.
    pages: Vec<u32>,
    first: u32,
    buffer: Vec<u8>,
    offset: u64,
}

/// What a [`WalWriter`] has appended, as the wal-index needs to know it.
pub struct WrittenFrames {
    /// The new end of the WAL.
    pub tip: WalTip,
    pub first_frame: u32,
    /// The page number of each frame.
    pub page_numbers: Vec<u32>,
}

impl<'a> WalWriter<'a> {
    /// Continues after the last committed frame. `tip` comes from the live wal-index, so that a restart of the WAL is
    /// not missed.
    pub fn after(file: &'a File, tip: WalTip) -> Self {
        let offset = wal::frame_offset(tip.page_size, tip.frame.saturating_add(1));
        let first = tip.frame.saturating_add(1);
        Self { file, tip, pages: Vec::new(), first, buffer: Vec::new(), offset }
    }

    /// Restarts the WAL with this header.
    pub fn begin(file: &'a File, header: &WalHeader) -> Self {
        let mut writer = Self::after(file, header.tip());
        writer.offset = 0;
        writer.buffer.extend_from_slice(&header.encode());
        writer
    }

    /// Appends a frame. `commit` is the size of the database in pages for the last frame of a transaction, and
    /// otherwise 0.
    pub fn frame(&mut self, pgno: u32, page: &[u8], commit: u32) -> io::Result<()> {
        let (header, tip) = self
            .tip
            .append(pgno, commit, page)
            .ok_or_else(|| io::Error::other("the WAL has reached the largest number of frames"))?;
        self.buffer.extend_from_slice(&header.encode());
        self.buffer.extend_from_slice(page);
        self.tip = tip;
        self.pages.push(pgno);
        if self.buffer.len() >= BUFFER { self.flush() } else { Ok(()) }
    }

    /// Writes what is still buffered.
    pub fn finish(mut self) -> io::Result<WrittenFrames> {
        self.flush()?;
        Ok(WrittenFrames { tip: self.tip, first_frame: self.first, page_numbers: self.pages })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.buffer, self.offset)?;
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}
