//! Reads the entries of the Raft log, and implements openraft's storage traits for the [`Log`].
//!
//! The trait methods only convert between openraft's types and ours. [`Log::read`] takes the newest entries from the
//! cache in memory. It reads older ones from the log's files, the *segments*, and verifies their checksums.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::alias::VoteOf;
use tokio::sync::oneshot;

use super::Log;
use super::disk::DiskFile;
use super::memory::{Found, RecordLocation, Slot};
use super::record::{
    RECORD_HEADER, RecordKind, SEGMENT_HEADER, SegmentHeader, parse_record, record_len,
};
use crate::types::{Entry, LogId, Types, Vote, entry_id, log_id};
use crate::wire::{WireEntry, WireVote, decode_body};

/// Where [`Log::read`] gets one entry from.
enum EntrySource {
    Cached(Entry),
    OnDisk {
        /// What the log's index in memory knows of the entry: its id and its length.
        slot: Slot,
        location: RecordLocation,
        /// The segment with the entry, or `None` if the log no longer has that segment.
        file: Option<Arc<dyn DiskFile>>,
    },
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let no_byte_limit = u64::MAX;
        self.read(start..end, no_byte_limit)
    }

    /// Reads entries for another node. The limit is in bytes, because one entry may be large.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, self.read_limit())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote().map(WireVote::into_openraft))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        Ok(LogState {
            last_purged_log_id: self.purged().map(log_id),
            last_log_id: self.last().map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> Result<(), io::Error> {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(|result| {
            // Fails only if openraft has stopped and no longer waits.
            let _ = sender.send(result);
        });
        Log::save_vote(self, WireVote::from_openraft(vote), done)?;
        receiver.await.map_err(|_| io::Error::other("the Raft log is closed"))?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        Log::save_committed(self, committed.as_ref().map(entry_id))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.committed().map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let done = Box::new(|result| callback.io_completed(result));
        Log::append(self, entries.into_iter().collect(), done)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        Log::truncate_after(self, last.as_ref().map(entry_id))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        Log::purge(self, entry_id(&upto))
    }
}

impl Log {
    /// Returns the entries of a range, as many as fit into `limit` bytes, but at least one.
    pub fn read(&self, range: Range<u64>, limit: u64) -> io::Result<Vec<Entry>> {
        // Find the entries under the lock. The handle of each file is cloned here, because a purge may remove the
        // segment once the lock is released.
        let sources: Vec<_> = {
            let state = self.shared.inner();
            let found = state.memory.find(range, limit).into_iter();
            found
                .map(|found| match found {
                    Found::Cached(entry) => EntrySource::Cached(entry),
                    Found::OnDisk(slot, location) => {
                        let segment = state.segments.get(&location.segment);
                        let file = segment.map(|segment| Arc::clone(&segment.file));
                        EntrySource::OnDisk { slot, location, file }
                    }
                })
                .collect()
        };

        // Read from the disk without the lock. The nonce of each segment is read only once.
        let mut nonces = BTreeMap::new();
        let mut entries = Vec::with_capacity(sources.len());
        for source in sources {
            entries.push(match source {
                EntrySource::Cached(entry) => entry,
                EntrySource::OnDisk { slot, location, file: Some(file) } => {
                    let nonce = match nonces.entry(location.segment) {
                        MapEntry::Occupied(known) => *known.get(),
                        MapEntry::Vacant(unknown) => *unknown.insert(read_nonce(&*file)?),
                    };
                    read_entry(&*file, nonce, &slot, location.offset)?
                }
                EntrySource::OnDisk { slot, file: None, .. } => {
                    let why = format!("the segment of entry {} is gone", slot.id.index);
                    return Err(io::Error::other(why));
                }
            });
        }
        Ok(entries)
    }
}

/// Reads a segment's *nonce*: the random number in its header, which is part of the checksum of each of its records.
fn read_nonce(file: &dyn DiskFile) -> io::Result<u64> {
    let mut header = [0; SEGMENT_HEADER];
    file.read_exact_at(&mut header, 0)?;
    SegmentHeader::decode(&header)
        .map(|header| header.nonce)
        .map_err(|_| io::Error::other("the header of a log segment cannot be read"))
}

/// Reads the record at `offset` of a segment, and checks that it is intact and has the entry that `slot` describes.
fn read_entry(file: &dyn DiskFile, nonce: u64, slot: &Slot, offset: u32) -> io::Result<Entry> {
    let offset = offset as usize;
    let mut bytes = vec![0; record_len(slot.len as usize).max(RECORD_HEADER)];
    file.read_exact_at(&mut bytes, offset as u64)?;
    let damaged = |why: String| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("entry {} of the Raft log cannot be read: {why}", slot.id.index),
        )
    };
    let record = parse_record(&bytes, nonce, offset)
        .filter(|record| record.kind == RecordKind::Entry)
        .ok_or_else(|| damaged(format!("the record at offset {offset} is damaged")))?;
    let wire: WireEntry =
        decode_body("an entry", record.body).map_err(|error| damaged(error.to_string()))?;
    if wire.id != slot.id {
        return Err(damaged("another entry is in its place".into()));
    }
    wire.into_openraft().map_err(|error| damaged(error.to_string()))
}
