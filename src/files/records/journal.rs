//! The file in which this node's [records](super) survive the end of the daemon.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::record::OwnRecord;
use litefs_py_base::durable;

const JOURNAL_NAME: &str = "records";
const NEW_JOURNAL_NAME: &str = "records.new";

const HEADER_BYTES: usize = 8;

/// The file `records` in the data directory, which has this node's records until the tree has them. It is synced only
/// while its records cannot be committed.
///
/// Each frame is its length and a CRC-32C (4 bytes each, little-endian), and an [`OwnRecord`] as postcard. One more
/// byte follows if the record has `follows_pending_commit` set. The CRC includes that of the frame before, so a power loss
/// leaves a prefix of the records.
pub struct Journal {
    file: File,
    path: PathBuf,
    bytes: u64,
    last_crc: u32,
}

fn crc_of(previous: u32, body: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(&previous.to_le_bytes());
    digest.update(body);
    digest.finalize() as u32
}

/// Returns the record at the start of `bytes`, the length of its frame and its CRC. `None` means that no valid frame
/// is there.
fn decode_frame(bytes: &[u8], previous_crc: u32) -> Option<(OwnRecord, usize, u32)> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (stored_crc, rest) = rest.split_first_chunk()?;
    let body = rest.get(..u32::from_le_bytes(*len) as usize)?;
    let crc = crc_of(previous_crc, body);
    if crc.to_le_bytes() != *stored_crc {
        return None;
    }
    let (record, extra_byte) = postcard::take_from_bytes(body).ok()?;
    let record = OwnRecord { follows_pending_commit: !extra_byte.is_empty(), ..record };
    Some((record, HEADER_BYTES + body.len(), crc))
}

impl Journal {
    /// Opens the journal in `directory`, and returns it with the records of its valid frames.
    pub fn open(directory: &Path) -> io::Result<(Self, Vec<OwnRecord>)> {
        let path = directory.join(JOURNAL_NAME);
        let mut file =
            File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        let mut journal = Self { file, path, bytes: 0, last_crc: 0 };
        let mut records = Vec::new();
        while let Some((record, len, crc)) =
            decode_frame(&content[journal.bytes as usize..], journal.last_crc)
        {
            records.push(record);
            journal.bytes += len as u64;
            journal.last_crc = crc;
        }
        Ok((journal, records))
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn append(&mut self, record: &OwnRecord) -> io::Result<()> {
        // The record is encoded behind room for the header, which is filled in below.
        let mut frame = postcard::serialize_with_flavor(record, vec![0; HEADER_BYTES])
            .map_err(io::Error::other)?;
        if record.follows_pending_commit {
            frame.push(1);
        }
        let (header, body) = frame.split_at_mut(HEADER_BYTES);
        let crc = crc_of(self.last_crc, body);
        header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&crc.to_le_bytes());
        self.file.write_all_at(&frame, self.bytes)?;
        self.bytes += frame.len() as u64;
        self.last_crc = crc;
        Ok(())
    }

    pub fn clear(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.bytes = 0;
        self.last_crc = 0;
        Ok(())
    }

    /// Keeps only these records. After an error, the journal is as it was.
    pub fn rewrite<'a>(&mut self, records: impl Iterator<Item = &'a OwnRecord>) -> io::Result<()> {
        let path = self.path.with_file_name(NEW_JOURNAL_NAME);
        let mut new = Self { file: File::create(&path)?, path, bytes: 0, last_crc: 0 };
        for record in records {
            new.append(record)?;
        }
        // The old file may have been synced, and a power loss must not replace it by an empty one.
        new.file.sync_data()?;
        fs::rename(&new.path, &self.path)?;
        *self = Self { path: self.path.clone(), ..new };
        Ok(())
    }

    /// Returns a function that makes the present content survive a power loss, and needs no lock.
    pub fn prepare_sync(&self) -> io::Result<impl FnOnce() -> io::Result<()> + use<>> {
        let file = self.file.try_clone()?;
        let path = self.path.clone();
        Ok(move || file.sync_data().and_then(|()| durable::sync_parent(&path)))
    }
}
