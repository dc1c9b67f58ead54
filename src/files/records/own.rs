//! Keeps the records that this node has made, in memory and in a journal, until the stored tree has them.
//!
//! An *application* is a service that the cluster runs on one node at a time, for a period called an *epoch*. That node
//! describes each change of the files in the application's directory as a *record*, with a rising number. A
//! [`SoleWriter`] names the directory and the epoch. [`OwnRecords`] follows each record through these steps:
//!
//! 1. [`OwnRecords::add`] appends it to the [`Journal`], a local file.
//! 2. [`OwnRecords::records_after`] selects it to be sent to the Raft log, in a *batch* ([`Uncommitted::batch`]).
//! 3. A later transaction *folds* it into the *tree*, the replicated SQLite database of all ordinary files.
//!    [`OwnRecords::drop_folded`] then forgets it.
//!
//! Two things can go wrong. A record that is uncommitted when its epoch ends is *lost*: it never takes effect, and
//! [`OwnRecords::note_loss`] remembers that. And a reboot can *strand* records (see the last rule), which are then held
//! back until their epoch ends, and so become lost too.
//!
//! # Rules
//!
//! - **The journal comes first.** A record is in its node's journal before its call is answered. Without it, a killed
//!   daemon forgets a rename, while the application goes on.
//! - **Batches leave no gap.** A batch has all records that its node does not know to be committed, even if an earlier
//!   batch had them. A node that applies it skips the records that it has already. Without it, one batch dies with a
//!   leader, and the next one renames an empty file over a good one.
//! - **A reboot strands the records after a pending commit.** A *pending commit* is a transaction of one of the
//!   application's databases that has returned before a quorum had it. A reboot destroys it, while the journal may
//!   survive. The records that followed it are then neither visible to programs nor sent, and their content goes to
//!   `lost+found`. Without it, the change of a file takes effect although the transaction before it is gone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::record::{Durability, OwnRecord, SoleWriter};
use crate::tables::FileId;
use litefs_py_base::applications::is_within;
use litefs_py_base::{NodeId, durable};
use litefs_py_logic::cluster::{Batch, Marks};
use litefs_py_logic::pending::UncommittedRecords;

/// A longer journal is rewritten without the records that the tree has.
const JOURNAL_BYTES_MAX: u64 = 8 << 20;

/// The records of one [`SoleWriter`] that are not known to be committed, in their order.
pub struct Uncommitted {
    pub writer: SoleWriter,
    pub records: Vec<Arc<OwnRecord>>,
}

impl Uncommitted {
    pub fn last_number(&self) -> i64 {
        self.records.last().map_or(0, |last| last.number)
    }

    pub fn bytes(&self) -> usize {
        self.records.iter().map(|record| record.bytes.len()).sum()
    }

    /// Returns the age of the oldest record that has to be sent by itself, or `None` if there is none. A record with
    /// [`Durability::Later`] does not count, because it can wait for the next one.
    pub fn age(&self) -> Option<Duration> {
        let oldest = self.records.iter().find(|record| record.promise != Durability::Later);
        oldest.map(|record| record.made_at.elapsed())
    }

    /// Returns the facts by which the crate `commit` decides when to send the records.
    pub fn summary(&self) -> UncommittedRecords {
        UncommittedRecords {
            epoch: self.writer.epoch,
            last_number: self.last_number(),
            bytes: self.bytes(),
            age: self.age(),
        }
    }

    /// Whether the call of one of the records has returned success without waiting for it (write-behind).
    pub fn is_behind(&self) -> bool {
        self.records.iter().any(|record| record.promise == Durability::Behind)
    }

    /// Returns the keys that stand for the changed names and entries. The other nodes are told these ahead of the
    /// batch, so that their readers wait for it.
    pub fn keys(&self) -> Vec<u64> {
        let keys = self.records.iter().flat_map(|record| &record.keys);
        keys.copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the records as one batch. It begins with the first record that the log may lack, so a batch that died
    /// with a leader leaves no gap.
    pub fn batch(&self) -> Batch {
        let records: Vec<&[u8]> = self.records.iter().map(|record| &record.bytes[..]).collect();
        let SoleWriter { directory, epoch } = self.writer.clone();
        Batch {
            directory,
            epoch,
            last_number: self.last_number(),
            records: records.concat().into(),
        }
    }
}

/// The records of a directory that were uncommitted when an epoch ended.
struct Loss {
    epoch: u64,
    /// The number of the first lost record.
    first_number: i64,
    /// The entries that the lost records would have made.
    files: BTreeSet<FileId>,
}

struct State {
    by_writer: BTreeMap<SoleWriter, VecDeque<Arc<OwnRecord>>>,
    journal: Journal,
    /// The last loss in each directory.
    losses: BTreeMap<String, Loss>,
    /// The number of the first stranded record of each writer. All later ones are stranded too.
    stranded: BTreeMap<SoleWriter, i64>,
}

/// The records of this node that the stored tree does not have yet.
///
/// A record stays here after its batch is committed, because this node may not have applied that batch yet. The mutex
/// is never held while the tree is read, so a database's COMMIT can ask for the records without a long wait.
pub struct OwnRecords {
    state: Mutex<State>,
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

    /// Strands the records that follow a pending commit. `has_lost_commits` says whether a reboot has destroyed the
    /// pending commits of an epoch.
    pub fn strand(&self, has_lost_commits: impl Fn(u64) -> bool) {
        let State { by_writer, stranded, .. } = &mut *self.state.lock();
        for (writer, records) in
            by_writer.iter().filter(|(writer, _)| has_lost_commits(writer.epoch))
        {
            cov_mark::hit!(records_follow_a_lost_commit);
            if let Some(first) = records.iter().find(|record| record.follows_commit) {
                stranded.insert(writer.clone(), first.number);
            }
        }
    }

    /// Ends the stranding for epochs that are over, whose records then count as lost. Returns whether there were any.
    pub fn release_stranded(&self, has_ended: impl Fn(u64) -> bool) -> bool {
        self.state.lock().stranded.extract_if(.., |writer, _| has_ended(writer.epoch)).count() > 0
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().by_writer.is_empty()
    }

    /// Returns a counter that rises with each new record.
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
    pub fn records_after(&self, last_number: impl Fn(&str) -> i64) -> Vec<Uncommitted> {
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
            (!records.is_empty()).then(|| Uncommitted { writer: writer.clone(), records })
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

    /// Remembers that these records are lost, so that later syncs can fail. `files` are the entries that they made.
    pub fn note_loss(&self, lost: &Uncommitted, files: BTreeSet<FileId>) {
        let first_number = lost.records.first().map_or(0, |first| first.number);
        let SoleWriter { directory, epoch } = lost.writer.clone();
        let mut loss = Loss { epoch, first_number, files };
        let mut state = self.state.lock();
        // This replaces the directory's previous loss. But one epoch can lose records twice, because a call that was
        // under way can add one after the first loss. The two losses are then combined.
        if let Some(mut earlier) =
            state.losses.remove(&directory).filter(|earlier| earlier.epoch == epoch)
        {
            loss.first_number = earlier.first_number.min(first_number);
            loss.files.append(&mut earlier.files);
        }
        state.losses.insert(directory, loss);
    }

    pub fn has_losses(&self) -> bool {
        !self.state.lock().losses.is_empty()
    }

    /// Whether this record may have been lost. Only the last loss of a directory is known. If that is of a later epoch,
    /// the record's fate is unknown, and it counts as lost.
    pub fn has_lost(&self, writer: &SoleWriter, number: i64) -> bool {
        let state = self.state.lock();
        state.losses.get(&writer.directory).is_some_and(|loss| {
            loss.epoch > writer.epoch || (loss.epoch == writer.epoch && loss.first_number <= number)
        })
    }

    /// Whether a lost record would have made this entry.
    pub fn has_lost_file(&self, file: FileId) -> bool {
        self.state.lock().losses.values().any(|loss| loss.files.contains(&file))
    }

    /// Whether this path lies in a directory in which records were lost.
    pub fn has_loss_at(&self, path: &[u8]) -> bool {
        self.state.lock().losses.keys().any(|directory| is_within(path, directory.as_bytes()))
    }
}

const JOURNAL_NAME: &str = "records";
const NEW_JOURNAL_NAME: &str = "records.new";

const HEADER_BYTES: usize = 8;

/// The file `records` in the data directory, which has this node's records until the tree has them. It is synced only
/// while its records cannot be committed.
///
/// Each frame is its length and a CRC-32C (4 bytes each, little-endian), and an [`OwnRecord`] as postcard. One more
/// byte follows if the record came after a pending commit. The CRC includes that of the frame before, so a power loss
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
    let record = OwnRecord { follows_commit: !extra_byte.is_empty(), ..record };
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
        if record.follows_commit {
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
