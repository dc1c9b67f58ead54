//! Keeps the records that this node has made, in memory and in a [`Journal`] on its disk, until they are stored for good.
//!
//! A *record* describes one change of the files in the directory of an application that runs on this node, and has a
//! rising number. Its [`SoleWriter`] names the directory and the *epoch*, which is one stay of the application here.
//!
//! 1. [`OwnRecords::add`] stores a new record.
//! 2. [`OwnRecords::records_after`] selects it to be sent to the Raft log, and to be laid over what programs here read.
//! 3. [`OwnRecords::drop_folded`] forgets it once it is *folded*: its effect is in the *tree*, the replicated SQLite
//!    database of all ordinary files.
//!
//! # Rules
//!
//! - **The journal comes first.** A record is in the journal before its call is answered. Otherwise a killed daemon could
//!   forget a rename, while the application goes on.
//! - **A reboot strands the records after a pending commit.** A *pending commit* is a transaction of one of the
//!   application's databases that has returned before a quorum had it. A reboot destroys it, while the journal may
//!   survive. The records that followed it are then *stranded*: step 2 leaves them out until their epoch has ended.
//!   Otherwise the change of a file could take effect although the transaction before it is gone.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::journal::Journal;
use super::lost::Loss;
use super::record::{OwnRecord, SoleWriter};
use super::run::RecordRun;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Marks;

/// A longer journal is rewritten without the records that the tree has.
const JOURNAL_BYTES_MAX: u64 = 8 << 20;

pub(super) struct State {
    by_writer: BTreeMap<SoleWriter, VecDeque<Arc<OwnRecord>>>,
    journal: Journal,
    /// For each directory, the last records whose epoch ended before they were committed. [`super::lost`] maintains this.
    pub(super) losses: BTreeMap<String, Loss>,
    /// The number of the first stranded record of each writer. All later ones are stranded too.
    stranded: BTreeMap<SoleWriter, i64>,
}

/// The records of this node that the stored tree does not have yet.
///
/// A record stays here after the Raft log has committed it, because this node may not have applied that entry yet. The
/// mutex is never held while the tree is read, so a database's COMMIT can ask for the records without a long wait.
pub struct OwnRecords {
    pub(super) state: Mutex<State>,
    generation: AtomicU64,
}

impl OwnRecords {
    /// Loads the records that the previous daemon left in the journal in `directory`.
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

    /// Strands the records that follow a destroyed pending commit. The closure says which epochs had such commits. Call it
    /// once, after [`Self::load`].
    pub fn strand(&self, has_destroyed_commits: impl Fn(u64) -> bool) {
        let State { by_writer, stranded, .. } = &mut *self.state.lock();
        for (writer, records) in
            by_writer.iter().filter(|(writer, _)| has_destroyed_commits(writer.epoch))
        {
            cov_mark::hit!(records_follow_a_lost_commit);
            if let Some(first) = records.iter().find(|record| record.follows_pending_commit) {
                stranded.insert(writer.clone(), first.number);
            }
        }
    }

    /// Ends the stranding for epochs that are over, and returns whether there were any. Step 2 then selects their records
    /// again. They can no longer take effect, so the next transaction of the tree saves their content in `lost+found`.
    pub fn release_stranded(&self, has_ended: impl Fn(u64) -> bool) -> bool {
        self.state.lock().stranded.extract_if(.., |writer, _| has_ended(writer.epoch)).count() > 0
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().by_writer.is_empty()
    }

    /// Returns a counter that rises with each new record, by which a caller can tell whether [`Self::sync`] is needed again.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Appends a record to the journal, and keeps it in memory. It fails if earlier records of its writer are stranded.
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

    /// Returns the records after the number that `last_number` gives for their directory, without stranded ones.
    /// Earlier epochs of a directory come first.
    pub fn records_after(&self, last_number: impl Fn(&str) -> i64) -> Vec<RecordRun> {
        let state = self.state.lock();
        let of_writer = |(writer, records): (&SoleWriter, &VecDeque<Arc<OwnRecord>>)| {
            let last = last_number(&writer.directory);
            let first = records.partition_point(|record| record.number <= last);
            let first_stranded = state.stranded.get(writer).copied().unwrap_or(i64::MAX);
            let records: Vec<_> = records
                .range(first..)
                .take_while(|record| record.number < first_stranded)
                .cloned()
                .collect();
            (!records.is_empty()).then(|| RecordRun { writer: writer.clone(), records })
        };
        state.by_writer.iter().filter_map(of_writer).collect()
    }

    /// Drops the records that the stored tree has. Its `marks` give the last folded number of each node and directory.
    pub fn drop_folded(&self, node: NodeId, marks: &Marks) {
        let State { by_writer, journal, .. } = &mut *self.state.lock();
        by_writer.retain(|writer, records| {
            let mark = marks.get(node, &writer.directory);
            records.drain(..records.partition_point(|record| record.number <= mark));
            !records.is_empty()
        });
        // If shortening the journal fails, the next daemon loads these records again, and drops them then.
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

    /// Makes the records survive a power loss. They need that when they cannot be committed, because their programs may
    /// have ignored the error.
    pub fn sync(&self) -> io::Result<()> {
        // The mutex is released before the slow part.
        let sync = self.state.lock().journal.prepare_sync()?;
        sync()
    }
}
