//! Decides when the write-behind changes of one application are sent to the Raft log.
//!
//! With write-behind, a change returns to the application before a quorum has it, and is *pending* until the log's
//! *verdict* accepts or refuses it. A change is an SQLite commit, or a *record*, which describes one change of an
//! ordinary file. [`Pending`] is the bookkeeping for one *epoch*, the time for which the application runs on this node.
//! It has no clock and no I/O: the crate `commit` tells it what has happened, and asks it what is due. All times count
//! from the node's start.
//!
//! Each commit and each record gets the next *number*. One [`Bundle`] at a time is on its way to the log. It has all
//! commits that were made since the last one, in all databases, and all records up to the same moment. The log accepts
//! or refuses it as a whole, so what survives is always a prefix of the application's history, and no row survives
//! without the file before it.
//!
//! Records travel without a commit only while no commit is pending. A bundle may overtake them, because it has them
//! too.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::capture::WalTransaction;
use crate::sqlite::WalTip;
use litefs_py_base::DatabaseName;

/// A commit waits for its verdict if an earlier one has been pending for this long. Otherwise a partitioned node would
/// acknowledge seconds of work.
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
    /// A sync, or a change that must not overtake the commits. It may hold a lock that the next commit needs.
    Operation,
    /// The application's response to a client, which is held back until a quorum has the commits before it. The
    /// application goes on meanwhile.
    Answer,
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
    /// The numbers of its first and its last commit.
    first_commit: u64,
    last_commit: u64,
    /// Once the bundle is sent, it has all changes up to this number, including records.
    last_change: u64,
}

impl Bundle {
    fn new(number: u64, since: Duration) -> Self {
        Self {
            databases: BTreeMap::new(),
            bytes: 0,
            since,
            commits: 0,
            first_commit: number,
            last_commit: number,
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
    /// A quorum has all commits up to this number.
    pub committed: u64,
    /// A quorum has all commits and all records up to this number.
    pub settled: u64,
    /// Whether the log has refused a bundle, after which no later commit will be committed.
    pub is_refused: bool,
    /// Each record up to this one is committed, or set aside as lost. For this, records have a second numbering, which
    /// comes from the database of the directory tree, and which also rises in the order of the changes.
    pub decided_record: i64,
    /// How often records were sent without a commit, and stayed undecided.
    pub record_failures: u64,
}

/// The records of an epoch that this node has made, and does not know to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UncommittedRecords {
    pub epoch: u64,
    pub last_number: i64,
    pub bytes: usize,
    /// For how long the oldest record has waited whose call may have returned. `None` means that all of them may wait
    /// for a later change.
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
    sent_at: Duration,
    accepted_at: Duration,
    /// The number of commits that were pending at the verdict. That many clients are at work, if each waits for its
    /// response.
    clients: u32,
    /// The time from one commit to the next, in the last burst that had several.
    commit_interval: Duration,
}

/// The times of the first and the last commit since the last verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Burst {
    since: Duration,
    until: Duration,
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
    /// The number of the newest change.
    newest_change: u64,
    /// A [`Waiter::Operation`] waits for the commits up to this number.
    wanted_by_operation: u64,
    /// A [`Waiter::Answer`] waits for the commits up to this number.
    wanted_by_answer: u64,
    /// An operation waits for the records up to this one.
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
    /// Continues with the numbers of the previous daemon, after a restart.
    pub fn resume(newest_change: u64, settled: u64) -> Self {
        Self {
            newest_change,
            progress: Progress { settled, ..Progress::default() },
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

    /// Gives a change of a file its number. Its content is stored elsewhere.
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
        let burst = self.burst.get_or_insert(Burst { since: now, until: now, gaps: 0 });
        burst.gaps += u32::from(now > burst.since);
        burst.until = now;
    }

    /// Adds commits that the previous daemon has sent. Which records went with them is not known. Call this for all
    /// databases before the first [`Self::add_commit`].
    pub fn add_sent_commit(&mut self, name: &DatabaseName, frames: Frames, now: Duration) {
        self.newest_change += 1;
        let sent = self.sent.get_or_insert_with(|| Bundle::new(self.newest_change, now));
        sent.add(name, frames);
        sent.last_commit = self.newest_change;
    }

    /// Records that `waiter` is going to wait for the commits up to the change `number`. Returns the commit whose
    /// verdict decides on them, or `None` if none of them is pending.
    pub fn want(&mut self, number: u64, waiter: Waiter) -> Option<u64> {
        let commit = self.bundles().rfind(|bundle| bundle.first_commit <= number)?.last_commit;
        let wanted = match waiter {
            Waiter::Operation => &mut self.wanted_by_operation,
            Waiter::Answer => &mut self.wanted_by_answer,
        };
        *wanted = commit.max(*wanted);
        Some(commit)
    }

    /// Returns when the unsent bundle should be sent, or `None` if there is none or the sent one has no verdict yet.
    ///
    /// The bundle leaves at once if an operation waits for it or it is half full, and after [`SEND_DELAY`] if nobody
    /// waits.
    ///
    /// If only responses wait, it may pay to collect more commits. A bundle that leaves with the first response splits
    /// the clients into two groups that take turns, so each waits for two round trips. That is the best order if the
    /// application needs more than a round trip to serve all clients. Otherwise the bundle waits for the other clients'
    /// commits, for at most a round trip, and only until the commits pause for a quarter of one.
    pub fn due(&self, bytes_max: u64) -> Option<Duration> {
        if self.sent.is_some() {
            return None;
        }
        let unsent = self.unsent.as_ref()?;
        let Round { sent_at, accepted_at, clients, commit_interval } = self.round;
        let start = unsent.since.max(accepted_at);
        if unsent.first_commit <= self.wanted_by_operation
            || self.is_record_wanted()
            || unsent.bytes > bytes_max / 2
        {
            return Some(start);
        }
        if unsent.first_commit > self.wanted_by_answer {
            return Some(start + SEND_DELAY);
        }
        let wait_max = accepted_at.saturating_sub(sent_at).min(SEND_DELAY);
        let pause = wait_max / 4;
        if unsent.commits >= clients || commit_interval * clients > wait_max || pause < PAUSE_MIN {
            return Some(start);
        }
        Some((self.burst.map_or(start, |burst| burst.until) + pause).min(start + wait_max))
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

    /// Records that the log has accepted the sent bundle.
    pub fn accept(&mut self, now: Duration) {
        if let Some(sent) = self.sent.take() {
            let interval = self
                .burst
                .take()
                .and_then(|burst| burst.until.saturating_sub(burst.since).checked_div(burst.gaps));
            self.round.commit_interval = interval.unwrap_or(self.round.commit_interval);
            self.round.accepted_at = now;
            self.round.clients =
                sent.commits + self.unsent.as_ref().map_or(0, |unsent| unsent.commits);
            self.progress.committed = sent.last_commit;
            self.settle(sent.last_change);
        }
    }

    /// Records that the sent bundle will never be in the log. Its commits are sent again, together with the later ones,
    /// because the records that are collected then may follow those.
    pub fn abandon(&mut self) {
        let Some(mut bundle) = self.sent.take() else { return };
        if let Some(later) = self.unsent.take() {
            bundle.last_commit = later.last_commit;
            bundle.commits += later.commits;
            later.databases.into_iter().for_each(|(name, frames)| bundle.add(&name, frames));
        }
        self.unsent = Some(bundle);
    }

    /// Records that the log has refused the sent bundle. The later commits are built on it, so they are lost too.
    pub fn refuse(&mut self) {
        self.progress.is_refused = true;
        self.sent = None;
        self.unsent = None;
    }

    /// Records that a quorum has all changes up to this number.
    pub fn settle(&mut self, number: u64) {
        self.progress.settled = self.progress.settled.max(number);
    }

    /// Notes that an operation is going to wait for the records up to this one, which exists already.
    pub fn want_record(&mut self, number: i64) {
        self.wanted_record = self.wanted_record.max(number);
    }

    fn is_record_wanted(&self) -> bool {
        self.wanted_record > self.progress.decided_record
    }

    /// Whether records may be sent without a commit now. They must not overtake one.
    pub fn may_send_records(&self) -> bool {
        !self.has_commits() && self.record_sending != RecordSending::UnderWay
    }

    /// Returns when these records should be sent, provided that [`Self::may_send_records`]. `None` means that nothing
    /// has to be sent.
    pub fn records_due(&self, records: UncommittedRecords, now: Duration) -> Option<Duration> {
        if self.is_record_wanted() {
            return Some(now);
        }
        if records.last_number <= self.progress.decided_record {
            return None;
        }
        let due = now + RECORD_DELAY.saturating_sub(records.age?);
        match self.record_sending {
            RecordSending::Failed { retry_at } => Some(due.max(retry_at)),
            RecordSending::Idle | RecordSending::UnderWay => Some(due),
        }
    }

    /// Notes that records are sent without a commit, until [`Self::finish_records`] or [`Self::fail_records`].
    pub fn send_records(&mut self) {
        self.record_sending = RecordSending::UnderWay;
    }

    /// Notes that the records which were sent without a commit are decided.
    pub fn finish_records(&mut self, last_number: i64) {
        self.record_sending = RecordSending::Idle;
        self.decide_records(last_number);
    }

    /// Notes that the records which were sent without a commit are still undecided. That ends the wait of all
    /// operations.
    pub fn fail_records(&mut self, now: Duration) {
        self.record_sending = RecordSending::Failed { retry_at: now + RECORD_RETRY_DELAY };
        self.wanted_record = self.progress.decided_record;
        self.progress.record_failures += 1;
    }

    /// Notes that each record up to this one is committed or set aside.
    pub fn decide_records(&mut self, last_number: i64) {
        self.progress.decided_record = self.progress.decided_record.max(last_number);
    }

    /// Notes that no record is uncommitted any more, because a transaction has taken them along.
    pub fn decide_all_records(&mut self) {
        self.decide_records(self.wanted_record);
    }
}

#[cfg(test)]
mod tests;
