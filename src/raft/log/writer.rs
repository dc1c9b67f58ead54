//! The thread that writes the Raft log to disk.
//!
//! It takes everything that the callers have queued, writes it with one write and one fdatasync, and then answers all of
//! them (group commit). The next batch gathers while it syncs.
//!
//! The log is a series of preallocated files, the *segments*. Every change is a record that is appended to the last
//! one: an entry, a vote, a truncation, a purge, or the *committed mark*, which is the commit index. A second thread,
//! the *janitor*, prepares new segments and removes purged ones.

use std::io;
use std::sync::Arc;

use super::super::wire::{WireVote, encode_body};
use super::disk::{Disk, DiskFile};
use super::memory::RecordLocation;
use super::record::{RecordKind, SEGMENT_HEADER, SegmentHeader, record_len, write_record};
use super::recover::ActiveSegment;
use super::segments::{JanitorHandle, Retired, Segment, file_name};
use super::{CommittedMark, QueuedWrite, Shared, WriteBatch};
use litefs_py_base::EntryId;

/// The longest body of a record, in bytes. The offset of a record is a `u32`.
const BODY_MAX: usize = 64 << 20;

/// The state of the thread that writes the log.
pub struct Writer {
    /// The queue of writes and the log's index in memory, which this thread shares with the callers.
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    janitor: JanitorHandle,
    current: CurrentSegment,
    carried: CarriedState,
}

/// The segment that is being written.
struct CurrentSegment {
    number: u64,
    /// A random number that is part of each record's checksum, so that old records in a reused file do not verify.
    nonce: u64,
    file: Arc<dyn DiskFile>,
    /// The size of the file.
    len: usize,
    /// The offset up to which records were written to the file. `unwritten` will be written there.
    end: usize,
    /// The offset up to which the file is durable.
    synced: usize,
    /// Encoded records that are still only in memory.
    unwritten: Vec<u8>,
}

/// The latest vote, committed mark and purge. They are written again at the beginning of each new segment, so that
/// removing older segments does not lose them.
#[derive(Clone, Copy)]
struct CarriedState {
    vote: Option<WireVote>,
    committed: Option<EntryId>,
    purged: Option<EntryId>,
}

impl CarriedState {
    /// The kind and the encoded body of each record with which a new segment begins.
    fn records(self) -> Vec<(RecordKind, Vec<u8>)> {
        let mut records = Vec::new();
        if let Some(vote) = self.vote {
            records.push((RecordKind::Vote, encode_body(&vote)));
        }
        if let Some(purged) = self.purged {
            records.push((RecordKind::Purge, encode_body(&purged)));
        }
        records.push((RecordKind::Committed, encode_body(&self.committed)));
        records
    }
}

impl Writer {
    /// Continues the `active` segment, which is the last one that recovery has found. Without one, this begins the first
    /// segment of a new log.
    pub fn resume(
        shared: Arc<Shared>,
        disk: Arc<dyn Disk>,
        janitor: JanitorHandle,
        active: Option<ActiveSegment>,
    ) -> io::Result<Writer> {
        let carried = {
            let memory = &shared.inner().memory;
            CarriedState { vote: memory.vote, committed: memory.committed, purged: memory.purged }
        };
        let current = if let Some(active) = active {
            let segment = shared.inner().segments.get(&active.number).map(|segment| {
                (Arc::clone(&segment.file), usize::try_from(segment.len).unwrap_or(usize::MAX))
            });
            let (file, len) =
                segment.ok_or_else(|| io::Error::other("the log segment is missing"))?;
            CurrentSegment {
                number: active.number,
                nonce: active.nonce,
                file,
                len,
                end: active.end,
                synced: active.end,
                unwritten: Vec::new(),
            }
        } else {
            let (number, previous_end, needed) = (1, 0, 0);
            begin_segment(&shared, &*disk, &janitor, number, previous_end, needed)?
        };
        Ok(Writer { shared, disk, janitor, current, carried })
    }

    /// Writes until the log is closed, or until the first error. After an error the content of the disk is unknown. So
    /// nothing more is written or acknowledged, and the process is told to stop.
    pub fn run(mut self) {
        while let Some(mut batch) = self.shared.next_batch() {
            let result = self.write_batch(&batch);
            let error_text = result.as_ref().err().map(ToString::to_string);
            if let Err(error) = result {
                self.shared.fail(&error);
            }

            // Answer every caller that waits for this batch. An `io::Error` cannot be cloned, so each gets a new one.
            let outcome = || match &error_text {
                None => Ok(()),
                Some(text) => Err(io::Error::other(text.clone())),
            };
            for work in batch.writes.drain(..) {
                if let QueuedWrite::Entries { done, .. } | QueuedWrite::Vote { done, .. } = work {
                    done(outcome());
                }
            }
            for done in batch.syncs.drain(..) {
                done(outcome());
            }
            if error_text.is_some() {
                self.shared.ended();
                return;
            }
        }
        // The log is closed. The last committed mark may be written and not synced yet.
        if let Err(error) = self.sync() {
            self.shared.fail(&error);
        }
        self.shared.ended();
    }

    /// Writes and syncs one batch, and tells the rest of the log which entries are durable.
    fn write_batch(&mut self, batch: &WriteBatch) -> io::Result<()> {
        // Encode all records of the batch into the buffer.
        let mut entry_locations = Vec::new();
        let mut purged = None;
        for work in &batch.writes {
            match work {
                QueuedWrite::Entries { records, .. } => {
                    for record in records {
                        // A large transaction has its pages in a separate file, called a staged file. The entry must not
                        // be acknowledged unless that file exists.
                        if let Some(staged) = &record.staged {
                            self.shared.check_staged(staged)?;
                        }
                        let location = self.buffer_record(RecordKind::Entry, &record.body)?;
                        entry_locations.push((record.id, location));
                    }
                }
                QueuedWrite::Vote { vote, .. } => {
                    self.carried.vote = Some(*vote);
                    self.buffer_record(RecordKind::Vote, &encode_body(vote))?;
                }
                QueuedWrite::Truncate { after } => {
                    self.buffer_record(RecordKind::Truncate, &encode_body(after))?;
                }
                QueuedWrite::Purge { upto } => {
                    self.carried.purged = Some(*upto);
                    self.buffer_record(RecordKind::Purge, &encode_body(upto))?;
                    purged = Some(*upto);
                }
            }
        }
        if let Some(CommittedMark(committed)) = batch.mark {
            self.carried.committed = committed;
            self.buffer_record(RecordKind::Committed, &encode_body(&committed))?;
        }

        // Write the buffer. `batch.syncs` are the callers that wait for the committed mark to be durable, so the sync
        // is left out only if the batch has nothing but a committed mark for which nobody waits.
        self.write_buffer()?;
        if !batch.writes.is_empty() || !batch.syncs.is_empty() {
            self.sync()?;
        }

        // The entries are durable, so they may be applied. The purge is durable too, so its segments may be removed.
        self.shared.written(&entry_locations);
        if let Some(purged) = purged {
            self.retire_segments(purged)?;
        }
        Ok(())
    }

    /// Buffers a record, in a new segment if this one is full, and returns where it will be on disk.
    fn buffer_record(&mut self, kind: RecordKind, body: &[u8]) -> io::Result<RecordLocation> {
        let needed = record_len(body.len());
        if body.len() > BODY_MAX {
            return Err(io::Error::other("the entry is too long for the log"));
        }
        if self.current.end + self.current.unwritten.len() + needed > self.current.len {
            self.next_segment(needed)?;
        }
        Ok(self.buffer_in_current_segment(kind, body))
    }

    /// Buffers a record for the current segment, which must have room for it.
    fn buffer_in_current_segment(&mut self, kind: RecordKind, body: &[u8]) -> RecordLocation {
        let current = &mut self.current;
        let offset = current.end + current.unwritten.len();
        // Each record says how far the segment was durable before it, so that recovery can tell damage from a torn
        // write.
        let synced = current.synced as u32;
        write_record(&mut current.unwritten, current.nonce, offset, kind, synced, body);
        RecordLocation { segment: current.number, offset: offset as u32 }
    }

    /// Completes the current segment, and begins one with room for a record of `needed` bytes.
    fn next_segment(&mut self, needed: usize) -> io::Result<()> {
        self.write_buffer()?;
        // The next segment's header states where this one ends, and recovery takes any unreadable record before that
        // offset for damage. So this segment must be durable first.
        self.sync()?;
        let number = self.current.number + 1;
        let previous_end = self.current.end as u64;
        let carried = self.carried.records();
        let needed = needed + carried.iter().map(|(_, body)| record_len(body.len())).sum::<usize>();
        self.current =
            begin_segment(&self.shared, &*self.disk, &self.janitor, number, previous_end, needed)?;
        for (kind, body) in carried {
            self.buffer_in_current_segment(kind, &body);
        }
        Ok(())
    }

    /// Writes the buffered records, without a sync.
    fn write_buffer(&mut self) -> io::Result<()> {
        let current = &mut self.current;
        if current.unwritten.is_empty() {
            return Ok(());
        }
        current.file.write_all_at(&current.unwritten, current.end as u64)?;
        current.end += current.unwritten.len();
        current.unwritten.clear();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.current.synced < self.current.end {
            self.shared.sync_timer.measure(|| self.current.file.sync())?;
            self.current.synced = self.current.end;
        }
        Ok(())
    }

    /// Hands the oldest segments to the janitor for removal. This stops at the current segment, or at the first one that
    /// has an entry after `purged`.
    fn retire_segments(&self, purged: EntryId) -> io::Result<()> {
        let mut retired = Vec::new();
        {
            let mut state = self.shared.inner();
            while let Some(oldest) = state.segments.first_entry() {
                let last = oldest.get().last_index;
                if *oldest.key() == self.current.number
                    || last.is_some_and(|last| last > purged.index)
                {
                    break;
                }
                let (number, segment) = oldest.remove_entry();
                retired.push(Retired { number, segment });
            }
        }
        self.janitor.retire(retired)
    }
}

/// Begins the segment with this number, with room for `needed` bytes of records. `previous_end` is the offset at which
/// the records of the previous segment end.
///
/// The janitor supplies a *spare*, which is a preallocated file under a temporary name. Its header is synced before it
/// is renamed, so that a crash never leaves a segment without a valid header.
fn begin_segment(
    shared: &Shared,
    disk: &dyn Disk,
    janitor: &JanitorHandle,
    number: u64,
    previous_end: u64,
    needed: usize,
) -> io::Result<CurrentSegment> {
    let (spare, file) = janitor.take_spare((SEGMENT_HEADER + needed) as u64)?;
    let nonce = rand::random();
    file.write_all_at(&SegmentHeader { number, nonce, previous_end }.encode(), 0)?;
    file.sync()?;
    disk.rename(&spare.name, &file_name(number))?;
    disk.sync_directory()?;
    let segment = Segment { file: Arc::clone(&file), last_index: None, len: spare.len };
    shared.inner().segments.insert(number, segment);
    Ok(CurrentSegment {
        number,
        nonce,
        file,
        len: usize::try_from(spare.len).unwrap_or(usize::MAX),
        end: SEGMENT_HEADER,
        synced: SEGMENT_HEADER,
        unwritten: Vec::new(),
    })
}
