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
use super::segments::{JanitorJobs, Retired, Segment, file_name};
use super::{CommittedMark, QueuedWrite, Shared, WriteBatch};
use litefs_py_base::EntryId;

/// The longest body of a record, in bytes. The offset of a record is a `u32`.
const BODY_MAX: usize = 64 << 20;

/// The state of the thread that writes the log.
pub struct Writer {
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    janitor: JanitorJobs,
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
    /// The offset where `unwritten` will be written.
    end: usize,
    /// The offset up to which the file is durable.
    synced: usize,
    /// Encoded records that are still only in memory.
    unwritten: Vec<u8>,
}

/// The latest vote, committed mark and purge. Each new segment begins with them, so that older segments can be removed.
#[derive(Clone, Copy)]
struct CarriedState {
    vote: Option<WireVote>,
    committed: Option<EntryId>,
    purged: Option<EntryId>,
}

impl CarriedState {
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
    /// Continues the last segment, or begins the first one.
    pub fn resume(
        shared: Arc<Shared>,
        disk: Arc<dyn Disk>,
        janitor: JanitorJobs,
        active: Option<ActiveSegment>,
    ) -> io::Result<Writer> {
        let carried = {
            let memory = &shared.state().memory;
            CarriedState { vote: memory.vote, committed: memory.committed, purged: memory.purged }
        };
        let current = match active {
            Some(active) => {
                let segment = shared.state().segments.get(&active.number).map(|segment| {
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
            }
            None => begin(&shared, &*disk, &janitor, 1, 0, 0)?,
        };
        Ok(Writer { shared, disk, janitor, current, carried })
    }

    /// Writes until the log is closed, or until the first error. After an error the content of the disk is unknown. So
    /// nothing more is written or acknowledged, and the process is told to stop.
    pub fn run(mut self) {
        while let Some(mut batch) = self.shared.next_batch() {
            let result = self.write(&batch);
            let text = result.as_ref().err().map(ToString::to_string);
            if let Err(error) = result {
                self.shared.fail(&error);
            }
            let outcome =
                || text.as_ref().map_or(Ok(()), |text| Err(io::Error::other(text.clone())));
            for work in batch.writes.drain(..) {
                if let QueuedWrite::Entries { done, .. } | QueuedWrite::Vote { done, .. } = work {
                    done(outcome());
                }
            }
            for done in batch.syncs.drain(..) {
                done(outcome());
            }
            if text.is_some() {
                return self.shared.ended();
            }
        }
        // The last committed mark may be written and not synced yet.
        if let Err(error) = self.sync() {
            self.shared.fail(&error);
        }
        self.shared.ended();
    }

    /// Writes one batch. It is synced unless it has only a committed mark that nobody waits for.
    fn write(&mut self, batch: &WriteBatch) -> io::Result<()> {
        let mut written = Vec::new();
        let mut purged = None;
        for work in &batch.writes {
            match work {
                QueuedWrite::Entries { records, .. } => {
                    for record in records {
                        // A large transaction has its pages in a separate staged file. Its entry counts as flushed only
                        // if that file is there.
                        if let Some(staged) = &record.staged {
                            self.shared.check_staged(staged)?;
                        }
                        let location = self.put(RecordKind::Entry, &record.body)?;
                        written.push((record.id, location));
                    }
                }
                QueuedWrite::Vote { vote, .. } => {
                    self.carried.vote = Some(*vote);
                    self.put(RecordKind::Vote, &encode_body(vote))?;
                }
                QueuedWrite::Truncate { after } => {
                    self.put(RecordKind::Truncate, &encode_body(after))?;
                }
                QueuedWrite::Purge { upto } => {
                    self.carried.purged = Some(*upto);
                    self.put(RecordKind::Purge, &encode_body(upto))?;
                    purged = Some(*upto);
                }
            }
        }
        if let Some(CommittedMark(committed)) = batch.mark {
            self.carried.committed = committed;
            self.put(RecordKind::Committed, &encode_body(&committed))?;
        }
        self.flush()?;
        if !batch.writes.is_empty() || !batch.syncs.is_empty() {
            self.sync()?;
        }
        self.shared.written(&written);
        if let Some(purged) = purged {
            self.retire(purged)?;
        }
        Ok(())
    }

    /// Buffers a record, in a new segment if this one is full, and returns where it will be on disk.
    fn put(&mut self, kind: RecordKind, body: &[u8]) -> io::Result<RecordLocation> {
        let needed = record_len(body.len());
        if body.len() > BODY_MAX {
            return Err(io::Error::other("the entry is too long for the log"));
        }
        if self.current.end + self.current.unwritten.len() + needed > self.current.len {
            self.next_segment(needed)?;
        }
        Ok(self.place(kind, body))
    }

    /// Buffers a record for the current segment, which must have room for it.
    fn place(&mut self, kind: RecordKind, body: &[u8]) -> RecordLocation {
        let current = &mut self.current;
        let offset = current.end + current.unwritten.len();
        let synced = current.synced as u32;
        write_record(&mut current.unwritten, current.nonce, offset, kind, synced, body);
        RecordLocation { segment: current.number, offset: offset as u32 }
    }

    /// Completes the current segment, and begins one with room for a record of `needed` bytes.
    fn next_segment(&mut self, needed: usize) -> io::Result<()> {
        self.flush()?;
        // The header of the next segment says that this one is complete.
        self.sync()?;
        let number = self.current.number + 1;
        let end = self.current.end as u64;
        let carried = self.carried.records();
        let needed = needed + carried.iter().map(|(_, body)| record_len(body.len())).sum::<usize>();
        self.current = begin(&self.shared, &*self.disk, &self.janitor, number, end, needed)?;
        for (kind, body) in carried {
            self.place(kind, &body);
        }
        Ok(())
    }

    /// Writes the buffered records, without a sync.
    fn flush(&mut self) -> io::Result<()> {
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

    /// Hands the janitor the oldest segments, as far as all their entries are durably purged.
    fn retire(&self, purged: EntryId) -> io::Result<()> {
        let mut retired = Vec::new();
        {
            let mut state = self.shared.state();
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

/// Begins the segment with this number, with room for `needed` bytes of records. First its header becomes durable, then
/// its name, and only then are records written.
fn begin(
    shared: &Shared,
    disk: &dyn Disk,
    janitor: &JanitorJobs,
    number: u64,
    previous_end: u64,
    needed: usize,
) -> io::Result<CurrentSegment> {
    let (spare, file) = janitor.take((SEGMENT_HEADER + needed) as u64)?;
    let nonce = rand::random();
    file.write_all_at(&SegmentHeader { number, nonce, previous_end }.encode(), 0)?;
    file.sync()?;
    disk.rename(&spare.name, &file_name(number))?;
    disk.sync_directory()?;
    let segment = Segment { file: Arc::clone(&file), last_index: None, len: spare.len };
    shared.state().segments.insert(number, segment);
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
