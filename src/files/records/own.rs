//! The records that this node has made, until its tree has them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::journal::Journal;
use super::own_record::{OwnRecord, Promise, Writer};
use crate::tables::FileId;
use litefs_py_base::NodeId;
use litefs_py_base::applications::is_within;
use litefs_py_logic::cluster::{Batch, Marks};
use litefs_py_logic::pending::UncommittedRecords;

/// A longer journal is written anew, without the records that the tree has.
const JOURNAL_BYTES_MAX: u64 = 8 << 20;

/// The records of one [`Writer`] that are not known to be committed, in their order.
pub struct Uncommitted {
    pub writer: Writer,
    pub records: Vec<Arc<OwnRecord>>,
}

impl Uncommitted {
    pub fn last_number(&self) -> i64 {
        self.records.last().map_or(0, |last| last.number)
    }

    pub fn bytes(&self) -> usize {
        self.records.iter().map(|record| record.bytes.len()).sum()
    }

    /// For how long the oldest one has waited. `None`: all of them may wait for a later one.
    pub fn age(&self) -> Option<Duration> {
        let oldest = self.records.iter().find(|record| record.promise != Promise::Later);
        oldest.map(|record| record.made_at.elapsed())
    }

    /// What the application's queue needs for deciding when they are sent.
    pub fn summary(&self) -> UncommittedRecords {
        UncommittedRecords {
            epoch: self.writer.epoch,
            last_number: self.last_number(),
            bytes: self.bytes(),
            age: self.age(),
        }
    }

    /// Whether the call of one of them has succeeded.
    pub fn is_behind(&self) -> bool {
        self.records.iter().any(|record| record.promise == Promise::Behind)
    }

    pub fn keys(&self) -> Vec<u64> {
        let keys = self.records.iter().flat_map(|record| &record.keys);
        keys.copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Rule 132: it begins with the first record that may be missing from the log, so a batch that died with a leader
    /// leaves no gap.
    pub fn batch(&self) -> Batch {
        let records: Vec<&[u8]> = self.records.iter().map(|record| &record.bytes[..]).collect();
        let Writer { directory, epoch } = self.writer.clone();
        Batch {
            directory,
            epoch,
            last_number: self.last_number(),
            records: records.concat().into(),
        }
    }
}

/// What was uncommitted when an epoch ended.
struct Loss {
    epoch: u64,
    first_number: i64,
    files: BTreeSet<FileId>,
}

struct State {
    by_writer: BTreeMap<Writer, VecDeque<Arc<OwnRecord>>>,
    journal: Journal,
    /// The last loss in each directory.
    losses: BTreeMap<String, Loss>,
    /// The number from which the records of a writer are neither shown nor sent.
    stranded: BTreeMap<Writer, i64>,
}

/// A record stays here after its batch is committed, because this node may not show that batch yet. The lock is never held
/// while the tree is read, so a COMMIT can ask at any time.
pub struct OwnRecords {
    state: Mutex<State>,
    generation: AtomicU64,
}

impl OwnRecords {
    /// Loads what the previous daemon left. [`Journal::open`] explains the arguments.
    pub fn load(directory: &Path) -> io::Result<Self> {
        let (journal, records) = Journal::open(directory)?;
        let mut by_writer = BTreeMap::<_, VecDeque<_>>::new();
        for record in records {
            by_writer.entry(record.writer.clone()).or_default().push_back(Arc::new(record));
        }
        let state =
            State { by_writer, journal, losses: BTreeMap::new(), stranded: BTreeMap::new() };
        Ok(Self { state: Mutex::new(state), generation: AtomicU64::new(0) })
    }

    /// Rule 211: holds back the records that follow a pending commit of an epoch whose commits a reboot has taken.
    pub fn strand(&self, has_lost_commits: impl Fn(u64) -> bool) {
        let State { by_writer, stranded, .. } = &mut *self.state.lock();
        for (writer, records) in by_writer.iter().filter(|(it, _)| has_lost_commits(it.epoch)) {
            cov_mark::hit!(records_follow_a_lost_commit);
            let first = records.iter().find(|record| record.follows_commit);
            stranded.extend(first.map(|first| (writer.clone(), first.number)));
        }
    }

    /// Lets the stranded records of ended epochs go, which are then set aside as lost. Returns whether there were any.
    pub fn release_stranded(&self, has_ended: impl Fn(u64) -> bool) -> bool {
        self.state.lock().stranded.extract_if(.., |writer, _| has_ended(writer.epoch)).count() > 0
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().by_writer.is_empty()
    }

    /// It rises with each new record.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    pub fn add(&self, record: OwnRecord) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.stranded.contains_key(&record.writer) {
            return Err(io::Error::other("earlier records of its epoch are stranded"));
        }
        state.journal.append(&record)?;
        state.by_writer.entry(record.writer.clone()).or_default().push_back(Arc::new(record));
        self.generation.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// The records after the number that `last_number` gives for their directory. Earlier epochs come first.
    pub fn after(&self, last_number: impl Fn(&str) -> i64) -> Vec<Uncommitted> {
        let state = self.state.lock();
        let of_writer = |(writer, records): (&Writer, &VecDeque<Arc<OwnRecord>>)| {
            let last = last_number(&writer.directory);
            let first = records.partition_point(|record| record.number <= last);
            let end = state.stranded.get(writer).copied().unwrap_or(i64::MAX);
            let records: Vec<_> =
                records.range(first..).take_while(|record| record.number < end).cloned().collect();
            (!records.is_empty()).then(|| Uncommitted { writer: writer.clone(), records })
        };
        state.by_writer.iter().filter_map(of_writer).collect()
    }

    /// Drops the records that the tree has, which this node shows with these marks.
    pub fn drop_folded(&self, node: NodeId, marks: &Marks) {
        let State { by_writer, journal, .. } = &mut *self.state.lock();
        by_writer.retain(|writer, records| {
            let mark = marks.of(node, &writer.directory);
            records.drain(..records.partition_point(|record| record.number <= mark));
            !records.is_empty()
        });
        let shortened = if journal.bytes() > 0 && by_writer.is_empty() {
            journal.clear()
        } else if journal.bytes() > JOURNAL_BYTES_MAX {
            journal.rewrite(by_writer.values().flatten().map(Arc::as_ref))
        } else {
            Ok(())
        };
        if let Err(error) = shortened {
            tracing::debug!(%error, "the journal keeps records that the tree has");
        }
    }

    /// Rule 34: makes the records survive a power loss, because their programs may have ignored the error.
    pub fn sync(&self) -> io::Result<()> {
        let sync = self.state.lock().journal.sync_later()?;
        sync()
    }

    /// `files` were made by the lost records.
    pub fn note_loss(&self, lost: &Uncommitted, files: BTreeSet<FileId>) {
        let first_number = lost.records.first().map_or(0, |first| first.number);
        let Writer { directory, epoch } = lost.writer.clone();
        let mut loss = Loss { epoch, first_number, files };
        let mut state = self.state.lock();
        // A call that was under way can add a record after the first ones were set aside.
        if let Some(mut earlier) = state.losses.remove(&directory).filter(|it| it.epoch == epoch) {
            loss.first_number = earlier.first_number.min(first_number);
            loss.files.append(&mut earlier.files);
        }
        state.losses.insert(directory, loss);
    }

    pub fn has_losses(&self) -> bool {
        !self.state.lock().losses.is_empty()
    }

    /// Whether this record may have been lost.
    pub fn has_lost(&self, writer: &Writer, number: i64) -> bool {
        let state = self.state.lock();
        state.losses.get(&writer.directory).is_some_and(|loss| {
            loss.epoch > writer.epoch || (loss.epoch == writer.epoch && loss.first_number <= number)
        })
    }

    pub fn has_lost_file(&self, file: FileId) -> bool {
        self.state.lock().losses.values().any(|loss| loss.files.contains(&file))
    }

    /// Whether records were lost in the directory of an application that has this path.
    pub fn has_loss_at(&self, path: &[u8]) -> bool {
        self.state.lock().losses.keys().any(|directory| is_within(path, directory.as_bytes()))
    }
}
