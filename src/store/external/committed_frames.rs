//! The committed frames of a WAL file, found as SQLite finds them when it recovers one.
//!
//! Memory: 8 bytes for each page that the WAL holds.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::error::SqliteFileError;
use litefs_py_logic::ltx::WalSpan;
use litefs_py_logic::sqlite::wal::{self, FRAME_HEADER_SIZE};
use litefs_py_logic::sqlite::{FrameHeader, WalHeader, WalTip};

/// The committed frames of a WAL.
pub struct CommittedFrames {
    pub file: File,
    pub path: PathBuf,
    /// Page number to the last committed frame that holds the page.
    pub latest: HashMap<u32, u32>,
    /// The last commit.
    pub tip: WalTip,
}

impl CommittedFrames {
    /// Reads a WAL up to its last commit, or up to the end of `until`. `None`: there is no commit;
    /// or the WAL was restarted since `until` was written.
    pub fn read(path: &Path, until: Option<WalSpan>) -> Result<Option<Self>, SqliteFileError> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(SqliteFileError::io("open", path))?,
        };
        let mut reader = io::BufReader::with_capacity(1 << 20, &file);
        let mut head = [0; wal::HEADER_SIZE];
        if !fill(&mut reader, &mut head).map_err(SqliteFileError::io("read", path))? {
            return Ok(None);
        }
        let Ok(header) = WalHeader::parse(&head) else { return Ok(None) };
        if until.is_some_and(|until| until.salts() != header.salts.0) {
            return Ok(None);
        }
        let end = until.map_or(u64::MAX, |until| until.offset.saturating_add(until.size));
        let mut tip = header.tip();
        let mut committed = None;
        let mut latest = HashMap::new();
        let mut uncommitted = Vec::new();
        let mut frame = [0; FRAME_HEADER_SIZE];
        let mut page = vec![0; header.page_size as usize];
        loop {
            let reading = |error| SqliteFileError::io("read", path)(error);
            if !fill(&mut reader, &mut frame).map_err(reading)?
                || !fill(&mut reader, &mut page).map_err(reading)?
            {
                break;
            }
            let frame = FrameHeader::parse(&frame);
            let Some(next) = tip.follow(&frame, &page) else { break };
            if wal::frame_offset(header.page_size, next.frame + 1) > end {
                break;
            }
            tip = next;
            uncommitted.push((frame.page, tip.frame));
            if frame.commit != 0 {
                latest.extend(uncommitted.drain(..));
                committed = Some(tip);
            }
        }
        drop(reader);
        Ok(committed.map(|tip| Self { file, path: path.to_owned(), latest, tip }))
    }

    /// Where the last commit ends, in bytes from the beginning of the WAL.
    pub fn end(&self) -> u64 {
        wal::frame_offset(self.tip.page_size, self.tip.frame + 1)
    }
}

/// Fills the buffer. Returns false if the file ends before that.
fn fill(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}
