//! The thread that writes the log (group commit).
//!
//! It writes everything that is queued with one write and one fdatasync, and then answers all
//! callers. The next group gathers while it syncs.

use std::io;
use std::sync::Arc;

use super::super::wire::{WireVote, encode_body};
use super::disk::{Disk, DiskFile};
use super::memory::RecordLocation;
use super::record::{Kind, SEGMENT_HEADER, SegmentHeader, record_len, write_record};
use super::recover::Active;
use super::segments::{JanitorJobs, Retired, Segment, file_name};
use super::{CommittedMark, Group, Shared, Work};
use litefs_py_base::EntryId;

/// The longest body of a record, in bytes. The offset of a record is a `u32`.
const BODY_MAX: usize = 64 << 20;

pub struct Writer {
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    janitor: JanitorJobs,
    current: Current,
    marks: Marks,
}

/// The segment that is being written.
struct Current {
    number: u64,
    nonce: u64,
    file: Arc<dyn DiskFile>,
    len: usize,
    /// The offset where `unwritten` will be written.
    end: usize,
    synced: usize,
    unwritten: Vec<u8>,
}

/// The records that a new segment begins with, so that older segments can be removed.
#[derive(Clone, Copy)]
struct Marks {
    vote: Option<WireVote>,
    committed: Option<EntryId>,
    purged: Option<EntryId>,
}

impl Marks {
    fn records(self) -> Vec<(Kind, Vec<u8>)> {
        let mut records = Vec::new();
        if let Some(vote) = self.vote {
            records.push((Kind::Vote, encode_body(&vote)));
        }
        if let Some(purged) = self.purged {
            records.push((Kind::Purge, encode_body(&purged)));
        }
        records.push((Kind::Committed, encode_body(&self.committed)));
        records
    }
}

impl Writer {
    /// Continues the last segment, or begins the first one.
    pub fn resume(
        shared: Arc<Shared>,
        disk: Arc<dyn Disk>,
        janitor: JanitorJobs,
        active: Option<Active>,
    ) -> io::Result<Writer> {
        let marks = {
            let memory = &shared.state().memory;
            Marks { vote: memory.vote, committed: memory.committed, purged: memory.purged }
        };
        let current = match active {
            Some(active) => {
                let segment = shared.state().segments.get(&active.number).map(|segment| {
                    (Arc::clone(&segment.file), usize::try_from(segment.len).unwrap_or(usize::MAX))
                });
                let (file, len) =
                    segment.ok_or_else(|| io::Error::other("the log segment is missing"))?;
                Current {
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
        Ok(Writer { shared, disk, janitor, current, marks })
    }

    /// Writes until the log is closed, or until the first error. After an error the content of the
    /// disk is unknown: nothing more is written or acknowledged, and the process is told to stop
    /// (no-lost-ack, Rule 7).
    pub fn run(mut self) {
        while let Some(mut group) = self.shared.next_group() {
            let result = self.write(&group);
            let text = result.as_ref().err().map(ToString::to_string);
            if let Err(error) = result {
                self.shared.fail(&error);
            }
            let outcome =
                || text.as_ref().map_or(Ok(()), |text| Err(io::Error::other(text.clone())));
            for work in group.works.drain(..) {
                if let Work::Entries { done, .. } | Work::Vote { done, .. } = work {
                    done(outcome());
                }
            }
            for done in group.syncs.drain(..) {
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

    fn write(&mut self, group: &Group) -> io::Result<()> {
        let mut written = Vec::new();
        let mut purged = None;
        for work in &group.works {
            match work {
                Work::Entries { records, .. } => {
                    for record in records {
                        // Rule 19: an entry counts as flushed only if the staged file is there, or it would lack its
                        // pages.
                        if let Some(staged) = &record.staged {
                            self.shared.check_staged(staged)?;
                        }
                        let location = self.put(Kind::Entry, &record.body)?;
                        written.push((record.id, location));
                    }
                }
                Work::Vote { vote, .. } => {
                    self.marks.vote = Some(*vote);
                    self.put(Kind::Vote, &encode_body(vote))?;
                }
                Work::Truncate { after } => {
                    self.put(Kind::Truncate, &encode_body(after))?;
                }
                Work::Purge { upto } => {
                    self.marks.purged = Some(*upto);
                    self.put(Kind::Purge, &encode_body(upto))?;
                    purged = Some(*upto);
                }
            }
        }
        if let Some(CommittedMark(committed)) = group.mark {
            self.marks.committed = committed;
            self.put(Kind::Committed, &encode_body(&committed))?;
        }
        self.flush()?;
        if !group.works.is_empty() || !group.syncs.is_empty() {
            self.sync()?;
        }
        self.shared.written(&written);
        if let Some(purged) = purged {
            self.retire(purged)?;
        }
        Ok(())
    }

    /// Adds a record to the unwritten ones, in a new segment if this one is full.
    fn put(&mut self, kind: Kind, body: &[u8]) -> io::Result<RecordLocation> {
        let needed = record_len(body.len());
        if body.len() > BODY_MAX {
            return Err(io::Error::other("the entry is too long for the log"));
        }
        if self.current.end + self.current.unwritten.len() + needed > self.current.len {
            self.next_segment(needed)?;
        }
        Ok(self.place(kind, body))
    }

    fn place(&mut self, kind: Kind, body: &[u8]) -> RecordLocation {
        let current = &mut self.current;
        let offset = current.end + current.unwritten.len();
        let synced = current.synced as u32;
        write_record(&mut current.unwritten, current.nonce, offset, kind, synced, body);
        RecordLocation { segment: current.number, offset: offset as u32 }
    }

    fn next_segment(&mut self, needed: usize) -> io::Result<()> {
        self.flush()?;
        // The header of the next segment says that this one is complete.
        self.sync()?;
        let number = self.current.number + 1;
        let end = self.current.end as u64;
        let marks = self.marks.records();
        let needed = needed + marks.iter().map(|(_, body)| record_len(body.len())).sum::<usize>();
        self.current = begin(&self.shared, &*self.disk, &self.janitor, number, end, needed)?;
        for (kind, body) in marks {
            self.place(kind, &body);
        }
        Ok(())
    }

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

    /// Retires the oldest segments whose entries are all durably purged.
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

/// Begins a segment. First its header becomes durable, then its name, and only then records are
/// written.
fn begin(
    shared: &Shared,
    disk: &dyn Disk,
    janitor: &JanitorJobs,
    number: u64,
    previous_end: u64,
    needed: usize,
) -> io::Result<Current> {
    let (spare, file) = janitor.take((SEGMENT_HEADER + needed) as u64)?;
    let nonce = rand::random();
    file.write_all_at(&SegmentHeader { number, nonce, previous_end }.encode(), 0)?;
    file.sync()?;
    disk.rename(&spare.name, &file_name(number))?;
    disk.sync_directory()?;
    let segment = Segment { file: Arc::clone(&file), last_index: None, len: spare.len };
    shared.state().segments.insert(number, segment);
    Ok(Current {
        number,
        nonce,
        file,
        len: usize::try_from(spare.len).unwrap_or(usize::MAX),
        end: SEGMENT_HEADER,
        synced: SEGMENT_HEADER,
        unwritten: Vec::new(),
    })
}
