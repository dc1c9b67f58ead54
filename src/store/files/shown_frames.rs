//! Frames of the WAL that programs see in the database file, although no checkpoint has copied them yet.
//!
//! On a local disk, the last connection copies the WAL into the file when it closes, so that the file alone is the
//! database (the promise database-is-a-file). Here a checkpoint would sync the Raft log, and cannot pass a backup that
//! reads an earlier state. So the mount only shows the file as that checkpoint would leave it.
//!
//! SQLite cannot tell. Frames are shown while no program holds a lock, so each later reader takes these pages from the
//! WAL until a checkpoint has copied them. From that moment the page comes from the file again.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, frame_offset};

/// The offset and the length of pages in the database file.
pub(crate) type PageRanges = Vec<(u64, u64)>;

/// The frames that the mount overlays on the database file when a program reads it.
#[derive(Default)]
pub struct ShownFrames {
    page_size: u32,
    /// The size of the database after these frames, in bytes.
    file_bytes: u64,
    /// The frame of each page, by the page's offset in the file.
    frames: BTreeMap<u64, u32>,
    /// The last frame whose page the kernel has dropped from its cache.
    pub(crate) last_frame: u32,
}

impl ShownFrames {
    /// Adds frames, each given as frame number and page number, in the order of the WAL. `pages` is the size of the
    /// database after them. Returns the ranges of the file that change.
    pub(crate) fn add(&mut self, frames: &[(u32, u32)], page_size: u32, pages: u32) -> PageRanges {
        let page_bytes = u64::from(page_size);
        let offset_of = |pgno: u32| u64::from(pgno.saturating_sub(1)) * page_bytes;
        let added: BTreeMap<_, _> =
            frames.iter().map(|(frame, pgno)| (offset_of(*pgno), *frame)).collect();
        self.page_size = page_size;
        self.file_bytes = u64::from(pages) * page_bytes;
        self.frames.extend(&added);
        added.into_keys().map(|offset| (offset, page_bytes)).collect()
    }

    /// Stops overlaying a page, because a checkpoint has written it, or a later version of it, into the file.
    pub(crate) fn note_copied(&mut self, offset: u64) {
        self.frames.remove(&offset);
    }

    /// The size that the file has at least with these frames, in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Overlays the frames on `bytes`, the result of reading `len` bytes from `offset` of the file. Extends a short
    /// read.
    ///
    /// # Errors
    /// The WAL cannot be read.
    pub fn cover(&self, wal: &File, offset: u64, len: u32, bytes: &mut Vec<u8>) -> io::Result<()> {
        let shown = self.file_bytes.saturating_sub(offset).min(len.into()) as usize;
        bytes.resize(bytes.len().max(shown), 0);
        let page_bytes = u64::from(self.page_size);
        let end = offset + bytes.len() as u64;
        for (page, frame) in
            self.frames.range((offset + 1).saturating_sub(page_bytes).min(end)..end)
        {
            let first = offset.max(*page);
            let last = end.min(page + page_bytes);
            let content = frame_offset(self.page_size, *frame) + FRAME_HEADER_SIZE as u64;
            let part = &mut bytes[(first - offset) as usize..(last - offset) as usize];
            wal.read_exact_at(part, content + (first - page))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_frame_of_a_page_covers_it_until_a_checkpoint_has_copied_it() {
        let wal = tempfile::tempfile().unwrap();
        for frame in 1..=3 {
            let content = frame_offset(512, frame) + FRAME_HEADER_SIZE as u64;
            wal.write_all_at(&[frame as u8; 512], content).unwrap();
        }
        let mut shown = ShownFrames::default();
        assert_eq!(shown.add(&[(1, 2), (2, 4), (3, 2)], 512, 4), [(512, 512), (1536, 512)]);
        // The file has two pages of nines.
        let read = |shown: &ShownFrames, offset: u64, len: u32| {
            let mut bytes = vec![9; 1024_u64.saturating_sub(offset).min(len.into()) as usize];
            shown.cover(&wal, offset, len, &mut bytes).unwrap();
            bytes
        };
        assert_eq!(read(&shown, 0, 4096), [[9; 512], [3; 512], [0; 512], [2; 512]].concat());
        assert_eq!(read(&shown, 511, 2), [9, 3]);
        assert_eq!(read(&shown, 1023, 2), [3, 0]);
        assert_eq!(read(&shown, 4096, 9), [0; 0]);
        shown.note_copied(512);
        assert_eq!(read(&shown, 1023, 2), [9, 0]);
    }
}
