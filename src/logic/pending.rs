//! Decides when the write-behind changes of one application are sent to the Raft log.
//!
//! With write-behind, a change returns to the application before a quorum has it. The change is *pending* until the
//! log accepts or refuses it, which is its *verdict*. A change is either an SQLite commit, or a *record*, which
//! describes one change of an ordinary file. [`Pending`] is the bookkeeping for one run of the application on this node
//! (an *epoch*). It has no clock and no I/O: the crate `commit` tells it what has happened, and asks it what is due.
//! All times count from the node's start.
//!
//! # Commits
//! 1. [`Pending::add_commit`] merges each commit into the unsent [`Bundle`], which spans all databases.
//! 2. A caller that needs a commit to be safe says so with [`Pending::want`], and watches the [`Progress`].
//! 3. [`Pending::due`] says when to send the bundle, and [`Pending::send`] marks it as sent. It becomes one log entry,
//!    together with all records up to the same moment. Only one bundle is on its way at a time.
//! 4. The outcome is [`Pending::accept`], [`Pending::refuse`], or [`Pending::abandon`] if it never reached the log.
//!
//! The log accepts or refuses a bundle as a whole. So what survives a crash is always a prefix of the application's
//! history: if it writes a file and then inserts a row that names the file, the row never survives alone.
//!
//! # Records without a commit
//! While no commit is pending, records are sent by themselves: [`Pending::records_due`], [`Pending::send_records`], and
//! then [`Pending::finish_records`] or [`Pending::fail_records`]. A bundle may be sent meanwhile, because it has those
//! records too. The records themselves are stored elsewhere.
//!
//! # Two numberings
//! - A *change number* (`u64`) is given here to each commit and each change of a file, in one sequence.
//! - A *record number* (`i64`) counts only records, and comes from the code that stores them.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::capture::WalTransaction;
use crate::sqlite::WalTip;
use litefs_py_base::DatabaseName;

/// If a commit has been pending for this long, further commits do not return before their verdict. Otherwise a
/// partitioned node would acknowledge seconds of work.
pub const AGE_MAX: Duration = Duration::from_millis(100);

/// No bundle waits longer than this for more commits.
pub const SEND_DELAY: Duration = Duration::from_millis(10);

/// A record that no call waits for is sent after this time. Users are promised that it reaches a quorum within 100 ms,
/// so that leaves 80 ms for the round trip.
pub const RECORD_DELAY: Duration = Duration::from_millis(20);

/// The pause before records are sent again after a failure, unless a call waits for them.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The resolution of tokio's timers. A shorter pause cannot be measured, so no bundle waits for one.
const PAUSE_MIN: Duration = Duration::from_millis(1);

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
        Self { latest: transaction.latest.iter().copied().collect(), tip: transaction.tip }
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
    commits: u32,
    /// The change numbers of its first and its last commit.
    first_commit: u64,
    last_commit: u64,
    /// Once the bundle is sent, it has all changes up to this number, including records.
    last_change: u64,
}

impl Bundle {
    /// Creates an empty bundle, whose first commit is going to be `change_number`.
    fn new(change_number: u64, since: Duration) -> Self {
        Self {
            databases: BTreeMap::new(),
            bytes: 0,
            since,
            commits: 0,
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
    /// A quorum has all commits up to this change number.
    pub commits_safe_up_to: u64,
    /// A quorum has all changes up to this change number, both commits and changes of files.
    pub changes_safe_up_to: u64,
    /// Whether the log has refused a bundle, after which no later commit will be committed.
    pub is_refused: bool,
    /// Each record up to this record number is *decided*: it is committed, or it has been given up as lost.
    pub records_decided_up_to: i64,
    /// How many attempts to send records without a commit have failed. A waiter gives up when this rises.
    pub record_failures: u64,
}

/// The records of an epoch that this node has made, and does not know to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UncommittedRecords {
    pub epoch: u64,
    /// The record number of the newest one.
    pub last_number: i64,
    pub bytes: usize,
    /// The age of the oldest record that has to be sent within [`RECORD_DELAY`]. It is `None` if none has to, because
    /// all of them may wait until a later change takes them along.
    pub age: Option<Duration>,
}

/// The state of the records that are sent without a commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum RecordSending {
    #[default]
    Idle,
    UnderWay,
    Failed {
        retry_at: Duration,
    },
}

/// Measurements of the last round trip to the log, from which [`Pending::due`] estimates how long to wait for more
/// commits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Round {
    /// When the last bundle was sent, and when the last one was accepted.
    sent_at: Duration,
    accepted_at: Duration,
    /// An estimate of how many clients the application is serving: the number of commits that were pending when the
    /// last bundle was accepted. A client that waits for its response has only one commit pending.
    clients: u32,
    /// The time from one commit to the next, in the last burst that had several.
    commit_interval: Duration,
}

/// The commits that were made since the last bundle was accepted, for measuring [`Round::commit_interval`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Burst {
    first_at: Duration,
    last_at: Duration,
    /// The number of intervals between those commits.
    gaps: u32,
}

/// Decides which commits may be pending, and when they are sent.
///
/// # Invariants
///
/// - At most one bundle is sent, and all its commits come before those of the unsent one.
/// - After a refusal, there is no bundle and there never will be one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Pending {
    /// The change number of the newest change.
    newest_change: u64,
    /// A [`Waiter::SystemCall`] waits for the commits up to this change number.
    wanted_by_system_call: u64,
    /// A [`Waiter::Response`] waits for the commits up to this change number.
    wanted_by_response: u64,
    /// A system call waits for the records up to this record number.
    wanted_record: i64,
    record_sending: RecordSending,
    round: Round,
    burst: Option<Burst>,
    progress: Progress,
    /// The bundle that waits for its verdict.
    sent: Option<Bundle>,
    /// The bundle that collects the later commits.
    unsent: Option<Bundle>,
}

impl Pending {
    /// Continues after a restart of the daemon, with its last change number and its last [`Progress::changes_safe_up_to`].
    pub fn resume(newest_change: u64, settled: u64) -> Self {
        Self {
            newest_change,
            progress: Progress { changes_safe_up_to: settled, ..Progress::default() },
            ..Self::default()
        }
    }

    /// Returns the number of the newest change.
    pub fn newest_change(&self) -> u64 {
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
    pub fn add_record(&mut self) {
        self.newest_change += 1;
    }

    /// Adds a commit to the unsent bundle.
    pub fn add_commit(&mut self, name: &DatabaseName, frames: Frames, now: Duration) {
        self.newest_change += 1;
        let unsent = self.unsent.get_or_insert_with(|| Bundle::new(self.newest_change, now));
        unsent.add(name, frames);
        unsent.last_commit = self.newest_change;
        unsent.commits += 1;
        let burst = self.burst.get_or_insert(Burst { first_at: now, last_at: now, gaps: 0 });
        // The first commit of a burst has no interval before it.
        burst.gaps += u32::from(now > burst.first_at);
        burst.last_at = now;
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
    /// Returns the value that [`Progress::commits_safe_up_to`] has to reach for that, which is the last commit of their
    /// bundle. Returns `None` if none of them is pending.
    pub fn want(&mut self, change_number: u64, waiter: Waiter) -> Option<u64> {
        let commit =
            self.bundles().rfind(|bundle| bundle.first_commit <= change_number)?.last_commit;
        let wanted = match waiter {
            Waiter::SystemCall => &mut self.wanted_by_system_call,
            Waiter::Response => &mut self.wanted_by_response,
        };
        *wanted = commit.max(*wanted);
        Some(commit)
    }

    /// Returns when the unsent bundle should be sent, or `None` if there is none or the sent one has no verdict yet.
    ///
    /// The bundle leaves at once if a system call waits for it or it is half full, and after [`SEND_DELAY`] if nobody
    /// waits.
    ///
    /// If only responses to clients wait, it may pay to collect more commits. Say that ten clients each send a request,
    /// and wait for the response. If the bundle left with the first commit, the other nine would have to wait for that
    /// round trip, and then for their own. So the bundle waits for the commits of the other clients, provided that the
    /// application can make all of them within one round trip. It waits for at most a round trip, and leaves earlier if
    /// no commit comes for a quarter of one.
    pub fn due(&self, bytes_max: u64) -> Option<Duration> {
        if self.sent.is_some() {
            return None;
        }
        let unsent = self.unsent.as_ref()?;
        let Round { sent_at, accepted_at, clients, commit_interval } = self.round;
        // The bundle could not leave before it existed, or before the previous one was accepted.
        let earliest = unsent.since.max(accepted_at);
        let is_call_waiting =
            unsent.first_commit <= self.wanted_by_system_call || self.is_record_wanted();
        if is_call_waiting || unsent.bytes > bytes_max / 2 {
            return Some(earliest);
        }
        let is_response_waiting = unsent.first_commit <= self.wanted_by_response;
        if !is_response_waiting {
            return Some(earliest + SEND_DELAY);
        }

        // Only responses wait. Send at once if every client has committed, if their commits would take longer than a
        // round trip, or if the pause is too short for the timer.
        let wait_max = accepted_at.saturating_sub(sent_at).min(SEND_DELAY);
        let pause = wait_max / 4;
        if unsent.commits >= clients || commit_interval * clients > wait_max || pause < PAUSE_MIN {
            return Some(earliest);
        }
        let last_commit_at = self.burst.map_or(earliest, |burst| burst.last_at);
        Some((last_commit_at + pause).min(earliest + wait_max))
    }

    /// Marks the unsent bundle as sent and returns it, unless another one is on its way. The caller has to collect the
    /// records before another change is added, so that both reach up to the same moment.
    pub fn send(&mut self, now: Duration) -> Option<&Bundle> {
        if self.sent.is_some() {
            return None;
        }
        let bundle = Bundle { last_change: self.newest_change, ..self.unsent.take()? };
        self.round.sent_at = now;
        Some(self.sent.insert(bundle))
    }

    pub fn sent(&self) -> Option<&Bundle> {
        self.sent.as_ref()
    }

    /// Notes that the log has accepted the sent bundle, and updates the measurements that [`Self::due`] uses.
    pub fn accept(&mut self, now: Duration) {
        if let Some(sent) = self.sent.take() {
            // A burst of one commit has no interval, and then the earlier measurement stays.
            let interval = self.burst.take().and_then(|burst| {
                burst.last_at.saturating_sub(burst.first_at).checked_div(burst.gaps)
            });
            self.round.commit_interval = interval.unwrap_or(self.round.commit_interval);
            self.round.accepted_at = now;
            self.round.clients =
                sent.commits + self.unsent.as_ref().map_or(0, |unsent| unsent.commits);
            self.progress.commits_safe_up_to = sent.last_commit;
            self.note_changes_safe(sent.last_change);
        }
    }

    /// Notes that the sent bundle has not reached the log, and never will. Its commits become unsent again, and the
    /// later commits are merged into it. Sending the old bundle alone would be wrong: the next attempt takes all
    /// records up to that moment along, and some of those may have been made after the later commits.
    pub fn abandon(&mut self) {
        let Some(mut bundle) = self.sent.take() else { return };
        if let Some(later) = self.unsent.take() {
            bundle.last_commit = later.last_commit;
            bundle.commits += later.commits;
            later.databases.into_iter().for_each(|(name, frames)| bundle.add(&name, frames));
        }
        self.unsent = Some(bundle);
    }

    /// Notes that the log has refused the sent bundle. The later commits are built on it, so they are lost too.
    pub fn refuse(&mut self) {
        self.progress.is_refused = true;
        self.sent = None;
        self.unsent = None;
    }

    /// Notes that a quorum has all changes up to this change number, which advances [`Progress::changes_safe_up_to`].
    pub fn note_changes_safe(&mut self, change_number: u64) {
        self.progress.changes_safe_up_to = self.progress.changes_safe_up_to.max(change_number);
    }

    /// Notes that a system call is going to wait for the records up to this record number, which exists already.
    pub fn want_record(&mut self, record_number: i64) {
        self.wanted_record = self.wanted_record.max(record_number);
    }

    /// Whether a system call waits for a record that is not decided yet.
    fn is_record_wanted(&self) -> bool {
        self.wanted_record > self.progress.records_decided_up_to
    }

    /// Whether records may be sent without a commit now. While a commit is pending they may not, because they could
    /// reach the log before it.
    pub fn may_send_records(&self) -> bool {
        !self.has_commits() && self.record_sending != RecordSending::UnderWay
    }

    /// Returns when these records should be sent, provided that [`Self::may_send_records`]. `None` means that nothing
    /// has to be sent.
    pub fn records_due(&self, records: UncommittedRecords, now: Duration) -> Option<Duration> {
        if self.is_record_wanted() {
            return Some(now);
        }
        if records.last_number <= self.progress.records_decided_up_to {
            return None;
        }
        let age = records.age?;
        let due = now + RECORD_DELAY.saturating_sub(age);
        match self.record_sending {
            RecordSending::Failed { retry_at } => Some(due.max(retry_at)),
            RecordSending::Idle | RecordSending::UnderWay => Some(due),
        }
    }

    /// Notes that records are sent without a commit, until [`Self::finish_records`] or [`Self::fail_records`].
    pub fn send_records(&mut self) {
        self.record_sending = RecordSending::UnderWay;
    }

    /// Notes that the records which were sent without a commit are decided, up to the record number `last_number`.
    pub fn finish_records(&mut self, last_number: i64) {
        self.record_sending = RecordSending::Idle;
        self.decide_records(last_number);
    }

    /// Notes that the attempt to send records without a commit has failed. The system calls that wait for them give up,
    /// so no record counts as wanted any more.
    pub fn fail_records(&mut self, now: Duration) {
        self.record_sending = RecordSending::Failed { retry_at: now + RECORD_RETRY_DELAY };
        self.wanted_record = self.progress.records_decided_up_to;
        self.progress.record_failures += 1;
    }

    /// Notes that each record up to this record number is committed or lost.
    pub fn decide_records(&mut self, last_number: i64) {
        self.progress.records_decided_up_to = self.progress.records_decided_up_to.max(last_number);
    }

    /// Notes that no uncommitted record is left, for example because a transaction has taken them along. Their numbers
    /// are not known here, so this advances to the highest one that a system call waits for.
    pub fn decide_wanted_records(&mut self) {
        self.decide_records(self.wanted_record);
    }
}

#[cfg(test)]
mod tests;
