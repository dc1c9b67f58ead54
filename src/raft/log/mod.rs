//! The Raft log on disk: the entries, this node's vote, and the *committed mark*, which is the stored commit index.
//!
//! Callers of [`Log`] put their writes into a queue, and one thread ([`writer`]) writes all that is queued with a
//! single write and a single sync (group commit). The files are append-only *segments* of a fixed size, filled with
//! zeros beforehand ([`segments`]), and every record has a CRC-32C ([`record`]). An index of all entries and the newest
//! entries themselves stay in [`memory`]. After a start, [`recover`] cuts off a torn tail, and any other damage is an
//! error. docs/internals/decisions/own-raft-log.md gives the reasons for a log of our own.
//!
//! - An entry or a vote is acknowledged once it is durable, and after the first failed write or sync nothing is
//!   acknowledged any more. So no acknowledged commit is lost.
//! - A restart loads the *state file*, which has the replicated state as of one entry, and replays the log from there
//!   to the committed mark. The databases must never be ahead of what that replay reaches, so their writers first call
//!   [`Log::wait_flushed`] and [`Log::sync_committed`]. And the log must never begin after the state file ends, so
//!   [`Log::purge`] waits for that file.
//! - A transaction that is too large for an entry has its pages in a [`staged`] file. Its entry counts as flushed only if
//!   that file is there.

pub mod disk;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod marks;
mod memory;
mod record;
mod recover;
mod segments;
pub mod staged;
mod storage;
mod writer;

#[cfg(test)]
mod bench;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;

use self::disk::Disk;
use self::memory::{Memory, RecordLocation, Slot};
use self::recover::recover;
use self::segments::{JanitorHandle, Segment};
use self::staged::{StagedFiles, StagedName};
use self::writer::Writer;
use crate::types::Entry;
use crate::wire::{WireEntry, WireVote, encode_body};
use litefs_py_base::{EntryId, panics};
use litefs_py_store::SyncTimer;

pub use self::marks::{EntryDigest, contradict};
pub use self::recover::LogError;

/// The settings of the log. All sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct LogConfig {
    /// The size of one segment.
    pub segment: u64,
    /// The total size of the entries that are cached in memory.
    pub cache: u64,
    /// The total size of the entries that are read at once for another node.
    pub read: u64,
    /// Whether a thread of its own prepares and removes files.
    pub background: bool,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { segment: 16 << 20, cache: 8 << 20, read: 1 << 20, background: true }
    }
}

/// A changed committed mark waits this long for other records to be written with. Then it is
/// written alone, without a sync.
const COMMITTED_MARK_DELAY: Duration = Duration::from_millis(50);

/// The value of `flushed` once nothing will be flushed any more.
const CLOSED: u64 = u64::MAX;

/// The callback that gets the outcome of a write, once that is durable or has failed.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Begins a write to the log, and blocks until it is durable.
pub fn wait_durable(begin: impl FnOnce(Done) -> io::Result<()>) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel();
    begin(Box::new(move |result| {
        // Fails only if the caller no longer waits.
        let _ = sender.send(result);
    }))?;
    receiver.recv().map_err(|_| io::Error::other("the Raft log is closed"))?
}

/// The callback that is told, once and with the reason, that the log has failed and the process must stop.
pub type OnFatal = Arc<dyn Fn(String) + Send + Sync>;

/// A queued write. The queue has the order of the calls.
enum QueuedWrite {
    Entries { records: Vec<EncodedEntry>, done: Done },
    Vote { vote: WireVote, done: Done },
    Truncate { after: Option<EntryId> },
    Purge { upto: EntryId },
}

/// An entry on its way to the disk.
struct EncodedEntry {
    id: EntryId,
    /// The encoded entry, whose CRC-32C is `crc`.
    body: Vec<u8>,
    crc: u32,
    staged: Option<StagedName>,
}

/// The last committed entry, or `None` if no entry is committed.
#[derive(Clone, Copy)]
struct CommittedMark(Option<EntryId>);

/// Everything that the writer writes and syncs together.
struct WriteBatch {
    writes: Vec<QueuedWrite>,
    /// The committed mark, if it has changed.
    mark: Option<CommittedMark>,
    /// Callers that wait for the committed mark to be durable.
    syncs: Vec<Done>,
}

/// The mutable state of the log, behind its one lock.
struct Inner {
    memory: Memory,
    segments: BTreeMap<u64, Segment>,
    queue: VecDeque<QueuedWrite>,
    /// Whether the committed mark in `memory` has yet to be written.
    mark_changed: bool,
    /// The callers that wait for the committed mark to be durable.
    syncs: Vec<Done>,
    /// Whether the writer waits without a timeout, so that a changed committed mark has to wake it.
    waits_without_timeout: bool,
    /// Whether the log is closed. The writer ends when it has written what it can.
    stop: bool,
    /// The first error of the disk, after which the log refuses everything.
    failed: Option<String>,
}

/// What the callers and the writer share.
struct Shared {
    inner: Mutex<Inner>,
    /// Wakes the writer.
    wake_writer: Condvar,
    /// The index after the last durable entry, or [`CLOSED`].
    flushed: watch::Sender<u64>,
    /// The state file holds the entries before this index, so that they may be purged.
    first_unsaved_index: watch::Sender<u64>,
    staged: Arc<dyn StagedFiles>,
    on_fatal: OnFatal,
    config: LogConfig,
    sync_timer: SyncTimer,
}

/// A handle of the Raft log. Clones are the same log. An entry is *flushed* once it is durable on this node.
#[derive(Clone)]
pub struct Log {
    shared: Arc<Shared>,
    owner: Arc<WriterHandle>,
}

/// Stops the writer when the last handle is dropped.
struct WriterHandle {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for WriterHandle {
    fn drop(&mut self) {
        self.shared.inner().stop = true;
        self.shared.wake_writer.notify_all();
    }
}

impl Log {
    /// Recovers the log from the disk, or begins an empty one, and starts its threads.
    ///
    /// # Errors
    /// The disk fails, or the log is damaged; then nothing was changed.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: LogConfig,
        staged: Arc<dyn StagedFiles>,
        on_fatal: OnFatal,
    ) -> Result<Self, LogError> {
        let io = |what| move |source| LogError::Io { what, source };
        let recovered = recover(&*disk)?;
        let inner = Inner {
            segments: recovered.segments,
            queue: VecDeque::new(),
            mark_changed: false,
            syncs: Vec::new(),
            waits_without_timeout: false,
            stop: false,
            failed: None,
            memory: recovered.memory,
        };
        let flushed = watch::Sender::new(inner.memory.flushed);
        // What was purged is in the state file, because a purge waits for that.
        let durable = inner.memory.purged.map_or(0, |id| id.index.saturating_add(1));
        let shared = Arc::new(Shared {
            inner: Mutex::new(inner),
            wake_writer: Condvar::new(),
            flushed,
            first_unsaved_index: watch::Sender::new(durable),
            staged,
            on_fatal,
            config,
            sync_timer: SyncTimer::default(),
        });
        // The janitor prepares new segments and removes purged ones, so that the writer need not wait for that.
        let janitor = JanitorHandle::start(
            Arc::clone(&disk),
            config.segment,
            recovered.spares,
            config.background,
        )
        .map_err(io("tidy the files"))?;
        let writer = Writer::resume(Arc::clone(&shared), disk, janitor, recovered.active)
            .map_err(io("begin a segment"))?;
        let thread = std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(panics::watch(move || writer.run()))
            .map_err(io("start the writer"))?;
        let owner = Arc::new(WriterHandle {
            shared: Arc::clone(&shared),
            thread: Mutex::new(Some(thread)),
        });
        Ok(Self { shared, owner })
    }

    /// Writes what is still queued, and stops.
    pub fn close(&self) {
        self.shared.inner().stop = true;
        self.shared.wake_writer.notify_all();
        let thread = self.owner.thread.lock().take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("the writer thread of the Raft log panicked");
        }
    }

    /// Appends entries. They can be read at once; `done` is called when they are durable.
    pub fn append(&self, entries: Vec<Entry>, done: Done) -> io::Result<()> {
        let encoded: Vec<_> = entries
            .into_iter()
            .map(|entry| {
                let wire = WireEntry::from_openraft(&entry);
                let staged = wire.staged();
                let body = encode_body(&wire);
                let crc = crc_fast::crc32_iscsi(&body);
                (entry, EncodedEntry { id: wire.id, body, crc, staged })
            })
            .collect();
        let mut inner = self.shared.usable()?;
        let mut records = Vec::with_capacity(encoded.len());
        for (entry, record) in encoded {
            let slot = Slot {
                id: record.id,
                len: record.body.len() as u32,
                crc: record.crc,
                location: None,
                staged: record.staged.map(Box::new),
            };
            if !inner.memory.push(slot, entry) {
                return Err(io::Error::other(format!(
                    "entry {} does not follow the last entry of the log",
                    record.id.index
                )));
            }
            records.push(record);
        }
        inner.memory.shrink_cache(self.shared.config.cache);
        self.shared.enqueue(inner, QueuedWrite::Entries { records, done });
        Ok(())
    }

    /// Calls `done` when the vote is durable.
    pub fn save_vote(&self, vote: WireVote, done: Done) -> io::Result<()> {
        let mut inner = self.shared.usable()?;
        inner.memory.vote = Some(vote);
        self.shared.enqueue(inner, QueuedWrite::Vote { vote, done });
        Ok(())
    }

    pub fn vote(&self) -> Option<WireVote> {
        self.shared.inner().memory.vote
    }

    /// Notes how far the log is committed; durable only after [`Self::sync_committed`].
    pub fn save_committed(&self, committed: Option<EntryId>) -> io::Result<()> {
        let mut inner = self.shared.usable()?;
        inner.memory.committed = committed;
        inner.mark_changed = true;
        if inner.waits_without_timeout {
            self.shared.wake_writer.notify_all();
        }
        Ok(())
    }

    pub fn committed(&self) -> Option<EntryId> {
        self.shared.inner().memory.committed
    }

    /// Calls `done` when the committed mark, as it is at this moment, is durable. Databases are written only after that,
    /// or they could be ahead of what a restart replays.
    ///
    /// This also succeeds on a closed log, whose mark is durable already. During a stop, applied entries may still be on
    /// their way into the databases.
    pub fn sync_committed(&self, done: Done) -> io::Result<()> {
        let mut inner = self.shared.unfailed()?;
        if *self.shared.flushed.borrow() == CLOSED {
            drop(inner);
            done(Ok(()));
            return Ok(());
        }
        inner.syncs.push(done);
        self.shared.wake_writer.notify_all();
        Ok(())
    }

    /// Writes and syncs the committed mark even if it has not changed, which shows that the disk works.
    pub async fn probe_disk(&self) -> io::Result<()> {
        let (sender, synced) = tokio::sync::oneshot::channel();
        self.shared.usable()?.mark_changed = true;
        self.sync_committed(Box::new(|result| drop(sender.send(result))))?;
        synced.await.map_err(io::Error::other)?
    }

    /// The index after the last entry that is durable on this node. Once the log is closed, it is `u64::MAX`, which says
    /// nothing about any entry. [`Self::wait_flushed`] fails in that case.
    pub fn flushed(&self) -> u64 {
        *self.shared.flushed.borrow()
    }

    /// Drops everything after `after`.
    pub fn truncate_after(&self, after: Option<EntryId>) -> io::Result<()> {
        let mut inner = self.shared.usable()?;
        inner.memory.truncate_after(after);
        self.shared.flushed.send_replace(inner.memory.flushed);
        self.shared.enqueue(inner, QueuedWrite::Truncate { after });
        Ok(())
    }

    /// Drops everything up to `upto`: for readers at once, on disk when the state is durable up to
    /// there ([`Self::note_state_file_reaches`]). Until then nothing that comes later is written or
    /// acknowledged. Otherwise a crash could leave a log that begins after its state ends.
    pub fn purge(&self, upto: EntryId) -> io::Result<()> {
        let mut inner = self.shared.usable()?;
        inner.memory.purge(upto);
        self.shared.enqueue(inner, QueuedWrite::Purge { upto });
        Ok(())
    }

    /// Notes that the state file and all databases durably hold the effects of the entries up to `index`, so that a
    /// purge of these loses nothing.
    pub fn note_state_file_reaches(&self, index: u64) {
        let next = index.saturating_add(1);
        self.shared.first_unsaved_index.send_if_modified(|now| {
            let has_advanced = next > *now;
            if has_advanced {
                *now = next;
            }
            has_advanced
        });
        // The writer looks at the value and goes to sleep under this lock. Taking it here makes
        // sure that the writer either sees the new value or is woken.
        drop(self.shared.inner());
        self.shared.wake_writer.notify_all();
    }

    /// Watches the index after the last entry whose effect the state file holds.
    pub fn watch_first_unsaved_index(&self) -> watch::Receiver<u64> {
        self.shared.first_unsaved_index.subscribe()
    }

    /// Waits until the entry of this index is durable on this node. Only then may it be applied, or a crash could leave
    /// a database ahead of the log.
    pub async fn wait_flushed(&self, index: u64) -> io::Result<()> {
        let mut flushed = self.shared.flushed.subscribe();
        let next = *flushed.wait_for(|next| *next > index).await.map_err(io::Error::other)?;
        if next == CLOSED { Err(io::Error::other("the Raft log is closed")) } else { Ok(()) }
    }

    /// The id of the entry, if the log has it.
    pub fn id_at(&self, index: u64) -> Option<EntryId> {
        self.shared.inner().memory.slot(index).map(|slot| slot.id)
    }

    /// The last entry, or the last purged one.
    pub fn last(&self) -> Option<EntryId> {
        self.shared.inner().memory.last()
    }

    /// The last entry that was purged, if any.
    pub fn purged(&self) -> Option<EntryId> {
        self.shared.inner().memory.purged
    }

    /// The size of all entries in the log and of their staged files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.shared.inner().memory.bytes()
    }

    /// Like [`Self::bytes`], for the entries with these indexes.
    pub fn bytes_in(&self, range: std::ops::Range<u64>) -> u64 {
        self.shared.inner().memory.bytes_in(range)
    }

    /// The index up to which the log has to be purged so that at most `keep` bytes are left, or `None` if it is small
    /// enough.
    pub fn last_index_before_newest(&self, keep: u64) -> Option<u64> {
        self.shared.inner().memory.purgeable(keep)
    }

    /// The hashes of the staged files that entries of the log name, and that therefore must not be removed.
    pub fn staged(&self) -> HashSet<[u8; 32]> {
        self.shared.inner().memory.staged()
    }

    pub fn sync_timer(&self) -> &SyncTimer {
        &self.shared.sync_timer
    }

    fn read_limit(&self) -> u64 {
        self.shared.config.read
    }
}

impl Shared {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Takes the lock, unless the log has failed or is closed.
    fn usable(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = self.unfailed()?;
        if inner.stop { Err(io::Error::other("the Raft log is closed")) } else { Ok(inner) }
    }

    /// Takes the lock, unless the log has failed.
    fn unfailed(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = self.inner();
        match &inner.failed {
            Some(why) => Err(io::Error::other(format!("the Raft log has failed before: {why}"))),
            None => Ok(inner),
        }
    }

    /// Queues a write, releases the lock, and wakes the writer.
    fn enqueue(&self, mut inner: MutexGuard<'_, Inner>, work: QueuedWrite) {
        inner.queue.push_back(work);
        drop(inner);
        self.wake_writer.notify_all();
    }

    /// Waits for the next batch to write. Returns `None` if the log is closed, and nothing is left that could be written.
    fn next_batch(&self) -> Option<WriteBatch> {
        let mut inner = self.inner();
        let mut mark_delay_passed = false;
        loop {
            let first_unsaved_index = *self.first_unsaved_index.borrow();
            let queue = &inner.queue;
            // A purge that is ahead of the state file has to wait, and so has everything behind it in the queue.
            let is_blocked_purge = |work: &QueuedWrite| matches!(work, QueuedWrite::Purge { upto } if upto.index >= first_unsaved_index);
            let writable = queue.iter().position(is_blocked_purge).unwrap_or(queue.len());
            // A changed mark goes along with any batch. By itself it causes one only after its delay, or at the stop.
            let mark_due = inner.mark_changed && (mark_delay_passed || inner.stop);
            if writable > 0 || !inner.syncs.is_empty() || mark_due {
                let writes = inner.queue.drain(..writable).collect();
                let changed = std::mem::take(&mut inner.mark_changed);
                let mark = changed.then_some(CommittedMark(inner.memory.committed));
                return Some(WriteBatch { writes, mark, syncs: std::mem::take(&mut inner.syncs) });
            }
            if inner.stop {
                return None;
            }
            // Nothing is to be written yet. The writer first waits for `COMMITTED_MARK_DELAY`, so that on a busy log
            // `save_committed` need not wake it. If that time passes without a changed mark, it sleeps until it is woken.
            inner.waits_without_timeout = mark_delay_passed && !inner.mark_changed;
            if inner.waits_without_timeout {
                self.wake_writer.wait(&mut inner);
                inner.waits_without_timeout = false;
                mark_delay_passed = false;
            } else {
                mark_delay_passed =
                    self.wake_writer.wait_for(&mut inner, COMMITTED_MARK_DELAY).timed_out();
            }
        }
    }

    /// Notes entries that are durable now.
    fn written(&self, entries: &[(EntryId, RecordLocation)]) {
        let mut inner = self.inner();
        for (id, location) in entries {
            inner.memory.written(*id, *location);
            if let Some(segment) = inner.segments.get_mut(&location.segment) {
                segment.last_index = segment.last_index.max(Some(id.index));
            }
        }
        inner.memory.shrink_cache(self.config.cache);
        let flushed = inner.memory.flushed;
        self.flushed.send_if_modified(|now| std::mem::replace(now, flushed) != flushed);
    }

    /// Closes the log once the writer has ended, and releases everyone who still waits for it.
    fn ended(&self) {
        let syncs = {
            let mut inner = self.inner();
            inner.stop = true;
            self.flushed.send_replace(CLOSED);
            std::mem::take(&mut inner.syncs)
        };
        // After a failure, `fail` has already answered these callers with the error. So any that are left had their
        // mark written and synced.
        for done in syncs {
            done(Ok(()));
        }
    }

    /// Fails unless the staged file of an entry exists. The writer checks that before the entry counts as flushed.
    fn check_staged(&self, staged: &StagedName) -> io::Result<()> {
        if self.staged.confirm_and_retain(staged.sha256, staged.len) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::NotFound, format!("the staged file {staged} is missing")))
    }

    /// Marks the log as failed, gives the error to all waiting callers, and tells the process to stop.
    fn fail(&self, error: &io::Error) {
        tracing::error!(%error, "writing the Raft log failed; the node must stop");
        let why = error.to_string();
        let mut inner = self.inner();
        inner.failed = Some(why.clone());
        let queue = std::mem::take(&mut inner.queue);
        let syncs = std::mem::take(&mut inner.syncs);
        drop(inner);
        for work in queue {
            if let QueuedWrite::Entries { done, .. } | QueuedWrite::Vote { done, .. } = work {
                done(Err(io::Error::other(why.clone())));
            }
        }
        for done in syncs {
            done(Err(io::Error::other(why.clone())));
        }
        (self.on_fatal)(format!("the Raft log: {why}"));
    }
}
