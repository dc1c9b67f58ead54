//! The fuzz targets for the Raft log's files, its *segments*. Each target takes any bytes, and panics if it finds a
//! fault.
//!
//! [`record`] checks the encoding of one header and one record, and [`log`] checks the recovery of a whole directory.
//! [`records`] and [`logs`] return their seed inputs.

#![allow(clippy::missing_panics_doc)] // a panic is what is looked for

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::{Disk, DiskFile};
use super::record::{
    RECORD_HEADER, RecordKind, SEGMENT_HEADER, SegmentHeader, parse_record, record_len,
    write_record,
};
use super::recover::recover;
use super::segments::file_name;
use crate::wire::{WireVote, encode_body};
use litefs_py_base::EntryId;

/// The segment's nonce, which is part of each record's checksum, and random in a real log.
const NONCE: u64 = 5;

fn kind_of(number: u8) -> RecordKind {
    match number % 5 {
        0 => RecordKind::Entry,
        1 => RecordKind::Vote,
        2 => RecordKind::Committed,
        3 => RecordKind::Truncate,
        _ => RecordKind::Purge,
    }
}

/// Decodes the bytes as a segment header and as a record, and checks that a record with them as its body round-trips.
pub fn record(bytes: &[u8]) {
    if let Ok(header) = SegmentHeader::decode(bytes) {
        assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
    }
    let Some((&[kind, offset], body)) = bytes.split_first_chunk::<2>() else { return };
    let offset = usize::from(offset) * 8;
    if let Some(record) = parse_record(body, NONCE, offset) {
        assert!(record.body.len() <= body.len() && record.end > offset);
    }
    let mut written = Vec::new();
    write_record(&mut written, NONCE, offset, kind_of(kind), 9, body);
    assert_eq!(written.len(), record_len(body.len()));
    let read = parse_record(&written, NONCE, offset);
    assert!(read.is_some_and(|read| {
        read.body == body && read.kind == kind_of(kind) && read.end == offset + written.len()
    }));
}

/// The seed inputs of [`record`].
pub fn records() -> Vec<Vec<u8>> {
    let header = SegmentHeader { number: 5, nonce: 6, previous_end: 7 };
    let mut record = vec![0, 8];
    write_record(&mut record, NONCE, 64, RecordKind::Entry, 64, b"hello");
    vec![header.encode(), record]
}

type Files = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

/// A disk in memory.
struct MemoryDisk(Files);

struct File {
    files: Files,
    name: String,
}

impl File {
    fn with<T>(&self, what: impl FnOnce(&mut Vec<u8>) -> Option<T>) -> io::Result<T> {
        let mut files = self.files.lock();
        let bytes = files.get_mut(&self.name);
        bytes.and_then(what).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

impl Disk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let files = self.0.lock();
        Ok(files.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64)).collect())
    }

    fn create(&self, _name: &str, _len: u64) -> io::Result<Arc<dyn DiskFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(File { files: Arc::clone(&self.0), name: name.into() }))
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().remove(name);
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        self.with(|bytes| Some(bytes.len() as u64))
    }

    fn read_exact_at(&self, to: &mut [u8], offset: u64) -> io::Result<()> {
        let at = usize::try_from(offset).map_err(io::Error::other)?;
        self.with(|bytes| {
            let from = bytes.get(at..at.checked_add(to.len())?)?;
            to.copy_from_slice(from);
            Some(())
        })
    }

    fn write_all_at(&self, from: &[u8], offset: u64) -> io::Result<()> {
        let at = usize::try_from(offset).map_err(io::Error::other)?;
        self.with(|bytes| {
            bytes.get_mut(at..at.checked_add(from.len())?)?.copy_from_slice(from);
            Some(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Builds segments with valid records of any content, damages some, and recovers them. If that succeeds, a second
/// recovery must find the same.
///
/// The input is a series of operations. Each has a byte that selects it, a byte that is a length or an argument, and a
/// body.
pub fn log(bytes: &[u8]) {
    let files = Files::default();
    let mut number = 1;
    let mut segment = SegmentHeader { number, nonce: NONCE, previous_end: 0 }.encode();
    let mut damage = Vec::new();
    let mut rest = bytes;
    while let Some((&[what, len], more)) = rest.split_first_chunk::<2>() {
        let (body, more) = more.split_at(more.len().min(len.into()));
        rest = more;
        let offset = segment.len();
        match what % 16 {
            // Begins the next segment.
            15 => {
                let header =
                    SegmentHeader { number: number + 1, nonce: NONCE, previous_end: offset as u64 };
                store_segment(&files, number, segment);
                number += 1;
                segment = header.encode();
            }
            // Marks a byte of this segment, to be damaged after the last operation.
            14 => damage.push((number, usize::from(len) + SEGMENT_HEADER)),
            // Leaves a gap of zeros.
            13 => segment.resize(offset + RECORD_HEADER, 0),
            // Writes a valid truncation, purge or commit index.
            12 => {
                let id = EntryId { term: 1, index: u64::from(len) };
                let kind = [RecordKind::Truncate, RecordKind::Purge, RecordKind::Committed]
                    [usize::from(what) / 16 % 3];
                let body = if kind == RecordKind::Purge {
                    encode_body(&id)
                } else {
                    encode_body(&Some(id))
                };
                write_record(&mut segment, NONCE, offset, kind, offset as u32, &body);
            }
            // Writes a valid entry.
            8..=11 => {
                let body = encode_body(&super::super::fuzzing::entry(u64::from(len)));
                write_record(&mut segment, NONCE, offset, RecordKind::Entry, offset as u32, &body);
            }
            // Writes a record with a valid checksum and any body.
            kind => write_record(&mut segment, NONCE, offset, kind_of(kind), 0, body),
        }
    }
    store_segment(&files, number, segment);
    for (number, at) in damage {
        let mut files = files.lock();
        if let Some(byte) = files.get_mut(&file_name(number)).and_then(|file| file.get_mut(at)) {
            *byte ^= 0x10;
        }
    }
    let disk = MemoryDisk(files);
    if let Ok(found) = recover(&disk) {
        let again = recover(&disk);
        assert!(again.is_ok(), "recovered once, and not again: {:?}", again.err());
        if let Ok(again) = again {
            assert_eq!(found.memory.last(), again.memory.last());
            let end =
                |found: Option<super::recover::ActiveSegment>| found.map(|a| (a.number, a.end));
            assert_eq!(end(found.active), end(again.active));
        }
    }
}

/// Stores a finished segment.
fn store_segment(files: &Files, number: u64, mut segment: Vec<u8>) {
    // Real segments are preallocated with zeros, too.
    segment.resize(segment.len() + 64, 0);
    files.lock().insert(file_name(number), segment);
}

/// The seed inputs of [`log`].
pub fn logs() -> Vec<Vec<u8>> {
    let vote = encode_body(&WireVote { term: 3, node: 1, committed: true });
    let mut voted = vec![1, vote.len() as u8];
    voted.extend(vote);
    // These are operations of two bytes each: the entries 1 to 3, a purge up to 1, a new segment, the entry 4, a
    // truncation, and a damaged byte.
    let entries = [8, 1, 8, 2, 8, 3, 28, 1, 15, 0, 8, 4, 12, 3, 14, 70];
    vec![[&voted[..], &entries].concat(), entries.to_vec()]
}
