//! Reads the Raft log from disk when the node starts.
//!
//! The log is a series of numbered files, the *segments*. Each has a header and then checksummed records: entries, votes,
//! commit indexes, truncations and purges. [`recover`] replays all records to rebuild the log's index in memory.
//!
//! A torn tail is cut off: incomplete records at the end of the last segment, which were never acknowledged. Any other
//! unreadable record is damage and an error, because it may have been acknowledged. To tell the two apart, each record
//! says how far its segment had been synced when it was written, and each header says where the previous segment ends.
//!
//! The data may be only in the kernel's cache. The last process may have ended before its sync, or
//! because a sync failed; after a failed sync the kernel treats the pages as clean, and no later
//! sync writes them. So the directory is synced first, and everything that no record proves to be
//! durable is written and synced again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use super::disk::{Disk, DiskFile};
use super::memory::{Memory, RecordLocation, Slot};
use super::record::{
    HeaderError, RECORD_HEADER, RaftLogRecord, RecordKind, SEGMENT_HEADER, SegmentHeader,
    has_plausible_header, read_record,
};
use super::segments::{Segment, Spare, file_name, parse_name};
use crate::wire::{WireEntry, WireError, WireVote, decode_body};
use litefs_py_base::EntryId;

/// Why the log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("cannot {what} of the Raft log: {source}")]
    Io { what: &'static str, source: io::Error },
    #[error(
        "the Raft log is damaged: {file} at offset {offset}: {why}; what follows may have been \
         acknowledged, so nothing is dropped: take this node's data from another node"
    )]
    Damaged { file: String, offset: u64, why: String },
    #[error("the Raft log lacks {file}, though later segments are there")]
    Missing { file: String },
    #[error("the Raft log is purged up to entry {purged}, but begins with entry {first}")]
    Hole { purged: u64, first: u64 },
    #[error(
        "{file} of the Raft log is of version {version}, which this program does not know; use \
         the version of litefs-py that wrote it, or a later one"
    )]
    Version { file: String, version: u32 },
}

/// [`check_tail`] skips unwritten space in steps of about this size.
const EMPTY: [u8; 4096] = [0; 4096];

/// The log as it was found.
pub struct Recovered {
    pub memory: Memory,
    pub segments: BTreeMap<u64, Segment>,
    /// The segment to continue, or `None` if there is no segment yet.
    pub active: Option<ActiveSegment>,
    /// Preallocated files that can become segments.
    pub spares: Vec<Spare>,
}

/// The last segment, in which the writer continues.
pub struct ActiveSegment {
    pub number: u64,
    /// The random number in the segment's header, which is part of each record's checksum.
    pub nonce: u64,
    /// The offset after the last valid record.
    pub end: usize,
}

fn io_error(what: &'static str) -> impl Fn(io::Error) -> LogError {
    move |source| LogError::Io { what, source }
}

/// Reads all segments of a directory, cuts off a torn tail, and makes what is left durable.
pub fn recover(disk: &dyn Disk) -> Result<Recovered, LogError> {
    let Listing { segment_numbers, spares } = list_files(disk)?;
    // Recovery relies on the file names, so they must be durable.
    disk.sync_directory().map_err(io_error("sync the directory"))?;
    let mut opened = open_segments(disk, segment_numbers)?.into_iter().peekable();

    let mut replay = Replay::default();
    let mut segments = BTreeMap::new();
    let mut active = None;
    while let Some(OpenedSegment { file, header }) = opened.next() {
        let SegmentHeader { number, nonce, .. } = header;
        let bytes = read_all(&*file).map_err(io_error("read a segment"))?;
        let name = file_name(number);
        let mut segment = Segment { file, last_index: None, len: bytes.len() as u64 };
        // The next header has the offset at which this segment ends. Only the last one may end with a torn tail.
        let next_header = opened.peek().map(|next| &next.header);
        let is_last = next_header.is_none();
        let limit = next_header
            .map_or(usize::MAX, |next| usize::try_from(next.previous_end).unwrap_or(usize::MAX));
        let Extent { valid_end, durable_end } =
            replay.replay_segment(number, &bytes, nonce, limit, &mut segment)?;
        if is_last {
            check_tail(&name, &bytes, nonce, valid_end)?;
            rewrite_tail(&*segment.file, bytes, durable_end, valid_end)?;
            active = Some(ActiveSegment { number, nonce, end: valid_end });
        } else if valid_end != limit {
            return Err(damaged(&name, valid_end, "the record there cannot be read"));
        }
        tracing::debug!(segment = number, end = valid_end, "log segment read");
        segments.insert(number, segment);
    }
    Ok(Recovered { memory: replay.finish()?, segments, active, spares })
}

/// The files of the log's directory.
#[derive(Default)]
struct Listing {
    segment_numbers: BTreeSet<u64>,
    spares: Vec<Spare>,
}

/// Sorts the files into segments and spares, and removes those that were still being created.
fn list_files(disk: &dyn Disk) -> Result<Listing, LogError> {
    let mut listing = Listing::default();
    for (name, len) in disk.list().map_err(io_error("list the directory"))? {
        if let Some(number) = parse_name(&name) {
            listing.segment_numbers.insert(number);
        } else if Spare::is_name(&name) {
            listing.spares.push(Spare { name, len });
        } else if name.ends_with(super::segments::UNFINISHED) {
            disk.remove(&name).map_err(io_error("remove an unfinished file"))?;
        }
    }
    Ok(listing)
}

struct OpenedSegment {
    file: Arc<dyn DiskFile>,
    header: SegmentHeader,
}

/// Opens the segments, whose numbers must have no gap, and reads their headers.
fn open_segments(disk: &dyn Disk, numbers: BTreeSet<u64>) -> Result<Vec<OpenedSegment>, LogError> {
    let mut opened = Vec::new();
    let mut next_number = None;
    for number in numbers {
        if let Some(expected) = next_number
            && expected != number
        {
            return Err(LogError::Missing { file: file_name(expected) });
        }
        next_number = number.checked_add(1);
        let file = disk.open(&file_name(number)).map_err(io_error("open a segment"))?;
        let header = read_header(number, &*file)?;
        opened.push(OpenedSegment { file, header });
    }
    Ok(opened)
}

fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Reads the header of a segment. A segment gets its name only after its header is durable, so an unreadable one is
/// damage.
fn read_header(number: u64, file: &dyn DiskFile) -> Result<SegmentHeader, LogError> {
    let name = file_name(number);
    let mut bytes = [0; SEGMENT_HEADER];
    let read = file.read_exact_at(&mut bytes, 0);
    read.map_err(|error| damaged(&name, 0, &format!("the header cannot be read: {error}")))?;
    match SegmentHeader::decode(&bytes) {
        Ok(header) if header.number == number => Ok(header),
        Ok(_) => Err(damaged(&name, 0, "the header belongs to another segment")),
        Err(HeaderError::Invalid) => Err(damaged(&name, 0, "the header cannot be read")),
        Err(HeaderError::Version(version)) => Err(LogError::Version { file: name, version }),
    }
}

/// Checks that the unreadable record at `end` is a torn tail. It is damage instead if a later record says that the
/// segment had been synced beyond `end`.
fn check_tail(name: &str, bytes: &[u8], nonce: u64, end: usize) -> Result<(), LogError> {
    let mut offset = end;
    while offset < bytes.len() {
        // Most of a segment is usually unwritten space, in which no record begins.
        if bytes.get(offset..).is_some_and(|rest| rest.starts_with(&EMPTY)) {
            // The last zeros of this stretch could be the beginning of a record's header, so they are not skipped.
            offset += EMPTY.len() - RECORD_HEADER;
            continue;
        }
        // A segment may be a recycled file, whose old entries have database pages. Many of their words look like the
        // length of a record of megabytes. The cheap test avoids a CRC over each of those.
        let record = has_plausible_header(bytes, offset).then(|| read_record(bytes, nonce, offset));
        let Some(record) = record.flatten() else {
            // Records begin at multiples of 8.
            offset += 8;
            continue;
        };
        if record.synced as usize > end {
            let why = "the record there cannot be read, but a later one was written after it was \
                       durable";
            return Err(damaged(name, end, why));
        }
        tracing::warn!(file = name, offset, "dropped a record after the torn tail of the log");
        offset = record.end;
    }
    Ok(())
}

/// Makes the tail of the last segment durable as it was read. This writes the records from `durable_end` to `valid_end`
/// again, and zeros after them.
///
/// The zeros erase any records behind the torn one. Otherwise those could become readable again once new records are
/// written before them.
fn rewrite_tail(
    file: &dyn DiskFile,
    mut bytes: Vec<u8>,
    durable_end: usize,
    valid_end: usize,
) -> Result<(), LogError> {
    let io = |source| LogError::Io { what: "rewrite the tail of a segment", source };
    bytes.get_mut(valid_end..).unwrap_or_default().fill(0);
    let from = durable_end.min(valid_end);
    file.write_all_at(bytes.get(from..).unwrap_or_default(), from as u64).map_err(io)?;
    file.sync().map_err(io)
}

fn damaged(file: &str, offset: usize, why: &str) -> LogError {
    LogError::Damaged { file: file.into(), offset: offset as u64, why: why.into() }
}

/// Why a record with a valid CRC cannot be replayed.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error(transparent)]
    Body(#[from] WireError),
    #[error("entry {index} does not follow the one before")]
    OutOfOrder { index: u64 },
}

/// How far the records of one segment go.
struct Extent {
    /// The offset after the last record that was replayed.
    valid_end: usize,
    /// The offset up to which the segment is known to be durable: the header always is, and records tell how far the
    /// segment was synced when they were written.
    durable_end: usize,
}

/// Replays the records, one after the other.
#[derive(Default)]
struct Replay {
    /// The ids and locations of the entries so far.
    slots: VecDeque<Slot>,
    vote: Option<WireVote>,
    committed: Option<EntryId>,
    purged: Option<EntryId>,
}

impl Replay {
    /// Replays the records of a segment up to `limit`, or up to the first unreadable one.
    fn replay_segment(
        &mut self,
        number: u64,
        bytes: &[u8],
        nonce: u64,
        limit: usize,
        segment: &mut Segment,
    ) -> Result<Extent, LogError> {
        let mut offset = SEGMENT_HEADER;
        let mut durable_end = SEGMENT_HEADER;
        while offset < limit {
            let Some(record) = read_record(bytes, nonce, offset) else { break };
            durable_end = durable_end.max(record.synced as usize);
            let location = RecordLocation { segment: number, offset: offset as u32 };
            self.replay_record(&record, location)
                .map_err(|error| damaged(&file_name(number), offset, &error.to_string()))?;
            if record.kind == RecordKind::Entry {
                segment.last_index =
                    segment.last_index.max(self.slots.back().map(|slot| slot.id.index));
            }
            offset = record.end;
        }
        Ok(Extent { valid_end: offset, durable_end })
    }

    fn replay_record(
        &mut self,
        record: &RaftLogRecord<'_>,
        location: RecordLocation,
    ) -> Result<(), RecordError> {
        match record.kind {
            RecordKind::Vote => self.vote = Some(decode_body("a vote", record.body)?),
            RecordKind::Committed => {
                self.committed = decode_body("a committed mark", record.body)?;
            }
            RecordKind::Truncate => {
                let after: Option<EntryId> = decode_body("a truncation", record.body)?;
                let next = after.map_or(0, |id| id.index.saturating_add(1));
                while self.slots.back().is_some_and(|slot| slot.id.index >= next) {
                    self.slots.pop_back();
                }
            }
            RecordKind::Purge => {
                let upto: EntryId = decode_body("a purge", record.body)?;
                self.purged = Some(upto);
                while self.slots.front().is_some_and(|slot| slot.id.index <= upto.index) {
                    self.slots.pop_front();
                }
            }
            RecordKind::Entry => {
                let entry: WireEntry = decode_body("an entry", record.body)?;
                // The first entry may have any index: the ones before it were in segments that have
                // been removed, and the record of their purge follows.
                let follows = self
                    .slots
                    .back()
                    .is_none_or(|last| last.id.index.checked_add(1) == Some(entry.id.index));
                if !follows {
                    return Err(RecordError::OutOfOrder { index: entry.id.index });
                }
                self.slots.push_back(Slot {
                    id: entry.id,
                    len: record.body.len() as u32,
                    crc: crc_fast::crc32_iscsi(record.body),
                    location: Some(location),
                    staged: entry.staged().map(Box::new),
                });
            }
        }
        Ok(())
    }

    /// Checks that the first entry follows the last purged one, and returns the log's index.
    fn finish(self) -> Result<Memory, LogError> {
        if let Some(purged) = self.purged
            && let Some(first) = self.slots.front()
            && purged.index.checked_add(1) != Some(first.id.index)
        {
            return Err(LogError::Hole { purged: purged.index, first: first.id.index });
        }
        Ok(Memory::recovered(self.slots, self.purged, self.vote, self.committed))
    }
}
