//! Decides when the write-behind changes of one application are sent to the Raft log.
//!
//! With write-behind, a *change* returns to the application before a quorum has it. There are two kinds: an SQLite
//! *commit*, and a change of an ordinary file, which a *record* describes. A change is *pending* until the log accepts
//! or refuses it, which is its *verdict*. An accepted change is called *settled*.
//!
//! [`Pending`] is the bookkeeping for one run of the application on this node. It has no clock and no I/O: the crate
//! `commit` tells it what has happened, and asks it what is due. All times count from the node's start.
//!
//! 1. [`Pending::add_commit`] merges each commit into the unsent [`Bundle`], which spans all databases.
//!    [`Pending::note_file_change`] only counts a change of a file, because the caller stores the records.
//! 2. A caller that needs a commit to be settled calls [`Pending::note_waiter`], and watches the [`Progress`].
//! 3. [`Pending::bundle_due_at`] says when to send the bundle, and [`Pending::mark_sent`] hands it out. It becomes one
//!    log entry, together with all records up to the same moment. Only one bundle is on its way at a time.
//! 4. The outcome is [`Pending::note_accepted`], [`Pending::note_refused`], or [`Pending::note_abandoned`] if the bundle
//!    never reached the log.
//!
//! For example, the application writes a file (change 1), commits twice (2 and 3), and writes another file (4). A
//! bundle that is sent now has the commits 2 and 3, so its `last_commit` is 3. Its log entry also has both records, so
//! its `last_change` is 4. When the log accepts it, `commits_settled_up_to` becomes 3, and `changes_settled_up_to` 4.
//!
//! The log accepts or refuses a bundle as a whole. So what survives a crash is always a prefix of the application's
//! history: if it writes a file and then inserts a row that names the file, the row never survives alone.
//!
//! While no commit is pending, records are sent without a bundle. The methods for that are in [`record_sending`], and
//! only they use a [`RecordNumber`]. A bundle need not wait for such an attempt, because its entry has those records
//! too.

mod pacing;
mod record_sending;

use std::collections::BTreeMap;
use std::time::Duration;

use self::pacing::Pacing;
use self::record_sending::RecordSending;
pub use self::record_sending::{RECORD_DELAY, UncommittedRecords};
use crate::capture::WalTransaction;
use crate::sqlite::WalTip;
use litefs_py_base::DatabaseName;

/// Numbers all commits and changes of files in one sequence. [`Pending`] assigns it.
pub type ChangeNumber = u64;

/// Numbers only the records. The code that stores them assigns it.
pub type RecordNumber = i64;

/// If a commit has been pending for this long, further commits do not return before their verdict. Otherwise a
/// partitioned node would acknowledge seconds of work.
pub const AGE_MAX: Duration = Duration::from_millis(100);

/// No bundle waits longer than this for more commits.
pub const SEND_DELAY: Duration = Duration::from_millis(10);

/// The kind of caller that waits for pending commits, which decides how urgently they are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiter {
    /// A system call of the application, such as a sync, or a change that must not overtake the commits. The caller may
    /// hold a lock that the next commit needs, so waiting for more commits is useless.
    SystemCall,
    /// The application's response to a client, which is held back until a quorum has the commits before it. The
    /// application goes on meanwhile.
    Response,
}

/// The WAL frames of consecutive commits in one database, merged into one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Frames {
    /// For each changed page, the last frame that holds it.
    pub latest: BTreeMap<u32, u32>,
    /// The end of the WAL after the last of the commits.
    pub tip: WalTip,
}

impl Frames {
    pub fn from_transaction(transaction: &WalTransaction) -> Self {
        Self { latest: transaction.latest_frames.iter().copied().collect(), tip: transaction.tip }
    }

    /// The size of the changed pages.
    fn bytes(&self) -> u64 {
        self.latest.len() as u64 * u64::from(self.tip.page_size)
    }
}

/// The pending commits that go into one entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Bundle {
    pub databases: BTreeMap<DatabaseName, Frames>,
    /// The size of all changed pages, in bytes.
    bytes: u64,
    /// When the first commit was made.
    since: Duration,
    /// How many commits the bundle has.
    commit_count: u32,
    first_commit: ChangeNumber,
    last_commit: ChangeNumber,
    /// The newest change of either kind when the bundle was sent. It is 0 while that is not known: before the bundle is
    /// first sent, and if the previous daemon has sent it. Accepting the latter does not advance
    /// `changes_settled_up_to`.
    last_change: ChangeNumber,
}

impl Bundle {
    /// Creates an empty bundle, whose first commit is going to be `change_number`.
    fn new(change_number: ChangeNumber, since: Duration) -> Self {
        Self {
            databases: BTreeMap::new(),
            bytes: 0,
            since,
            commit_count: 0,
            first_commit: change_number,
            last_commit: change_number,
            last_change: 0,
        }
    }

    /// Merges a later commit into the bundle.
    fn add(&mut self, name: &DatabaseName, mut later: Frames) {
        if let Some(frames) = self.databases.get_mut(name) {
            self.bytes -= frames.bytes();
            frames.latest.extend(std::mem::take(&mut later.latest));
            frames.tip = later.tip;
            self.bytes += frames.bytes();
        } else {
            self.bytes += later.bytes();
            self.databases.insert(name.clone(), later);
        }
    }
}

/// How far the log has decided on the changes. Those who wait for a change watch this.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Progress {
    /// All commits up to this one are settled. A sync of a database needs no more than that.
    pub commits_settled_up_to: ChangeNumber,
    /// All changes up to this one are settled, those of files too. A response to a client needs that.
    pub changes_settled_up_to: ChangeNumber,
    /// Whether the log has refused a bundle, after which no later commit will be committed.
    pub is_refused: bool,
    // Only `record_sending` updates the next two fields.
    /// Each record up to this one is *decided*: it needs no more sending, because it is settled or given up as lost.
    pub records_decided_up_to: RecordNumber,
    /// How many attempts to send records without a commit have failed. A waiter gives up when this rises.
    pub record_failures: u64,
}

/// Decides which commits may be pending, and when they are sent.
///
/// # Invariants
///
/// - At most one bundle is sent, and all its commits come before those of the unsent one.
/// - After a refusal, there is no bundle and there never will be one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Pending {
    newest_change: ChangeNumber,
    /// A [`Waiter::SystemCall`] waits for the commits up to this one.
    awaited_by_system_call: ChangeNumber,
    /// A [`Waiter::Response`] waits for the commits up to this one.
    awaited_by_response: ChangeNumber,
    /// A system call waits for the records up to this one. [`record_sending`] updates this field and the next.
    awaited_record: RecordNumber,
    /// Whether an attempt to send records without a bundle is under way, or has failed.
    record_sending: RecordSending,
    /// Estimates how long a bundle should wait for further commits.
    pacing: Pacing,
    progress: Progress,
    /// The bundle that waits for its verdict.
    sent: Option<Bundle>,
    /// The bundle that collects the later commits.
    unsent: Option<Bundle>,
}

impl Pending {
    /// Continues after a restart of the daemon, with its last change and its last [`Progress::changes_settled_up_to`].
    pub fn resume(newest_change: ChangeNumber, settled: ChangeNumber) -> Self {
        Self {
            newest_change,
            progress: Progress { changes_settled_up_to: settled, ..Progress::default() },
            ..Self::default()
        }
    }

    pub fn newest_change(&self) -> ChangeNumber {
        self.newest_change
    }

    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// Returns the sent bundle and the unsent one, as far as they exist, the older one first.
    fn bundles(&self) -> impl DoubleEndedIterator<Item = &Bundle> {
        self.sent.iter().chain(&self.unsent)
    }

    pub fn has_commits(&self) -> bool {
        self.bundles().next().is_some()
    }

    pub fn has_commits_of(&self, name: &DatabaseName) -> bool {
        self.bundles().any(|bundle| bundle.databases.contains_key(name))
    }

    /// Returns for how long the oldest commit has been pending, or `None` if none is.
    pub fn age(&self, now: Duration) -> Option<Duration> {
        self.bundles().next().map(|oldest| now.saturating_sub(oldest.since))
    }

    /// Whether a commit of this size may be pending. It has to wait for its verdict instead after a refusal, if an
    /// earlier commit is older than [`AGE_MAX`], or if the bundle would grow beyond `bytes_max`.
    pub fn admits(&self, bytes: u64, bytes_max: u64, now: Duration) -> bool {
        !self.progress.is_refused
            && self.age(now).is_none_or(|age| age < AGE_MAX)
            && self.unsent.as_ref().map_or(0, |unsent| unsent.bytes) + bytes <= bytes_max
    }

    /// Counts a change of a file, which uses up a change number.
    pub fn note_file_change(&mut self) {
        self.newest_change += 1;
    }

    /// Adds a commit to the unsent bundle.
    pub fn add_commit(&mut self, name: &DatabaseName, frames: Frames, now: Duration) {
        self.newest_change += 1;
        let unsent = self.unsent.get_or_insert_with(|| Bundle::new(self.newest_change, now));
        unsent.add(name, frames);
        unsent.last_commit = self.newest_change;
        unsent.commit_count += 1;
        self.pacing.note_commit(now);
    }

    /// After a restart, adds commits that the previous daemon has sent, and that have no verdict yet. Which records
    /// went with them is not known, so the bundle's `last_change` stays 0. Call this for all databases before the first
    /// [`Self::add_commit`].
    pub fn add_sent_commit(&mut self, name: &DatabaseName, frames: Frames, now: Duration) {
        self.newest_change += 1;
        let sent = self.sent.get_or_insert_with(|| Bundle::new(self.newest_change, now));
        sent.add(name, frames);
        sent.last_commit = self.newest_change;
    }

    /// Notes that `waiter` is going to wait for the commits up to `change_number`, so that they are sent sooner.
    /// Returns the value that [`Progress::commits_settled_up_to`] has to reach, or `None` if none of them is pending.
    ///
    /// A bundle is settled as a whole. So if one has the commits 2 to 5, a waiter for commit 3 gets the result 5.
    pub fn note_waiter(
        &mut self,
        change_number: ChangeNumber,
        waiter: Waiter,
    ) -> Option<ChangeNumber> {
        let commit =
            self.bundles().rfind(|bundle| bundle.first_commit <= change_number)?.last_commit;
        let awaited = match waiter {
            Waiter::SystemCall => &mut self.awaited_by_system_call,
            Waiter::Response => &mut self.awaited_by_response,
        };
        *awaited = commit.max(*awaited);
        Some(commit)
    }

    /// Returns when the unsent bundle should be sent, or `None` if there is none or the sent one has no verdict yet.
    ///
    /// The bundle leaves at once if a system call waits for it or it is half full, and after [`SEND_DELAY`] if nobody
    /// waits. If only responses to clients wait, it may pay to collect the commits of other clients first ([`pacing`]).
    pub fn bundle_due_at(&self, bytes_max: u64) -> Option<Duration> {
        if self.sent.is_some() {
            return None;
        }
        let unsent = self.unsent.as_ref()?;
        // The bundle could not leave before it existed, or before the previous one was accepted.
        let earliest = unsent.since.max(self.pacing.accepted_at);
        // An awaited record counts too, because only a bundle can take it to the log while commits are pending.
        let is_call_waiting =
            unsent.first_commit <= self.awaited_by_system_call || self.is_record_awaited();
        let is_response_waiting = unsent.first_commit <= self.awaited_by_response;
        Some(if is_call_waiting || unsent.bytes > bytes_max / 2 {
            earliest
        } else if is_response_waiting {
            self.pacing.send_time(earliest, unsent.commit_count)
        } else {
            earliest + SEND_DELAY
        })
    }

    /// Marks the unsent bundle as sent and returns it, unless another one is on its way. The caller has to collect the
    /// records before another change is added, so that both reach up to the same moment.
    pub fn mark_sent(&mut self, now: Duration) -> Option<&Bundle> {
        if self.sent.is_some() {
            return None;
        }
        let bundle = Bundle { last_change: self.newest_change, ..self.unsent.take()? };
        self.pacing.note_sent(now);
        Some(self.sent.insert(bundle))
    }

    pub fn sent(&self) -> Option<&Bundle> {
        self.sent.as_ref()
    }

    /// Notes that the log has accepted the sent bundle.
    pub fn note_accepted(&mut self, now: Duration) {
        if let Some(sent) = self.sent.take() {
            let later_commits = self.unsent.as_ref().map_or(0, |unsent| unsent.commit_count);
            self.pacing.note_accepted(now, sent.commit_count + later_commits);
            self.progress.commits_settled_up_to = sent.last_commit;
            self.note_changes_settled(sent.last_change);
        }
    }

    /// Notes that the sent bundle has not reached the log, and never will. Its commits become unsent again, and the
    /// later commits are merged into it.
    ///
    /// Sending the old bundle alone would break the order. Suppose that it has commit 1, and commit 2 and a file change
    /// 3 have followed. The next attempt takes all records along, so change 3 would reach the log without commit 2.
    pub fn note_abandoned(&mut self) {
        let Some(mut bundle) = self.sent.take() else { return };
        if let Some(later) = self.unsent.take() {
            bundle.last_commit = later.last_commit;
            bundle.commit_count += later.commit_count;
            later.databases.into_iter().for_each(|(name, frames)| bundle.add(&name, frames));
        }
        self.unsent = Some(bundle);
    }

    /// Notes that the log has refused the sent bundle. The later commits are built on it, so they are lost too.
    pub fn note_refused(&mut self) {
        self.progress.is_refused = true;
        self.sent = None;
        self.unsent = None;
    }

    /// Notes that all changes up to this one are settled. A waiter calls this if records have gone without a bundle,
    /// because their change numbers are not known here.
    pub fn note_changes_settled(&mut self, change_number: ChangeNumber) {
        self.progress.changes_settled_up_to =
            self.progress.changes_settled_up_to.max(change_number);
    }
}

#[cfg(test)]
mod tests;
