//! The changes of one application that have returned before a quorum has them, in one epoch.
//!
//! Each commit and each record gets the next *number*. One *bundle* at a time is on its way to the log. It has all commits
//! that were made since the last one, in all databases, and all records up to the same moment. The log accepts or refuses it
//! as a whole, so what survives is always a prefix of the application's history (Rule 201).
//!
//! Records travel without a commit only while no commit is pending. A bundle may overtake them, because it has them too.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::capture::WalTransaction;
use crate::sqlite::WalTip;
use litefs_py_base::DatabaseName;

/// Rule 204: a commit waits for its verdict if an earlier one has been pending for this long.
pub const AGE_MAX: Duration = Duration::from_millis(100);

/// No bundle waits longer than this for more commits.
pub const SEND_DELAY: Duration = Duration::from_millis(10);

/// Rule 136: a record that no call waits for is sent after this time. That leaves 80 of the promised 100 ms for the quorum.
pub const RECORD_DELAY: Duration = Duration::from_millis(20);

/// The pause before records are sent again after a failure, unless a call waits for them.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The resolution of tokio's timers. A shorter pause cannot be measured, so no bundle waits for one.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Who waits for pending commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiter {
    /// A sync, or a change that must not overtake them. It may hold a lock that the next commit needs.
    Operation,
    /// An answer at the output gate. The application goes on meanwhile.
    Answer,
}

/// Consecutive commits of one database, as one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Frames {
    /// The last frame of each page.
    pub latest: BTreeMap<u32, u32>,
    pub tip: WalTip,
}

impl Frames {
    pub fn of(transaction: &WalTransaction) -> Self {
        Self { latest: transaction.latest.iter().copied().collect(), tip: transaction.tip }
    }

    fn bytes(&self) -> u64 {
        self.latest.len() as u64 * u64::from(self.tip.page_size)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Bundle {
    pub databases: BTreeMap<DatabaseName, Frames>,
    /// The size of their pages.
    bytes: u64,
    /// When its first commit was made, since the node's start.
    since: Duration,
    commits: u32,
    first_commit: u64,
    last_commit: u64,
    /// It has all changes up to this number.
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

/// How far the changes have come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Progress {
    /// A quorum has all commits up to this number.
    pub committed: u64,
    /// A quorum has all commits and all records up to this number.
    pub settled: u64,
    /// The log has refused a bundle, so no later commit will be committed.
    pub is_refused: bool,
    /// Each record up to this one is committed, or set aside as lost. Records have numbers of their own, which the tree of
    /// files gives them, and which rise in the order of the changes.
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
    /// For how long the oldest one has waited whose call may have returned. `None`: all may wait for a later change.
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

/// What the last accepted bundle says about the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Round {
    sent_at: Duration,
    accepted_at: Duration,
    /// The commits that were pending at its verdict. That many clients are at work, if each waits for its answer.
    crowd: u32,
    /// The time from one commit to the next, in the last burst that had several.
    pace: Duration,
}

/// The commits since the last verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Burst {
    since: Duration,
    until: Duration,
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
    made: u64,
    /// An operation waits for the commits up to this number.
    wanted_by_operation: u64,
    wanted_by_answer: u64,
    /// An operation waits for the records up to this one.
    wanted_record: i64,
    record_sending: RecordSending,
    round: Round,
    burst: Option<Burst>,
    progress: Progress,
    sent: Option<Bundle>,
    unsent: Option<Bundle>,
}

impl Pending {
    /// Continues with the numbers of the previous daemon.
    pub fn resume(made: u64, settled: u64) -> Self {
        Self { made, progress: Progress { settled, ..Progress::default() }, ..Self::default() }
    }

    pub fn made(&self) -> u64 {
        self.made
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

    /// For how long the oldest commit has been pending.
    pub fn age(&self, now: Duration) -> Option<Duration> {
        self.bundles().next().map(|oldest| now.saturating_sub(oldest.since))
    }

    /// Rule 204: whether a commit of this size may be pending. No bundle grows beyond `bytes_max`.
    pub fn admits(&self, bytes: u64, bytes_max: u64, now: Duration) -> bool {
        !self.progress.is_refused
            && self.age(now).is_none_or(|age| age < AGE_MAX)
            && self.unsent.as_ref().map_or(0, |unsent| unsent.bytes) + bytes <= bytes_max
    }

    pub fn add_record(&mut self) {
        self.made += 1;
    }

    pub fn add_commit(&mut self, name: &DatabaseName, frames: Frames, now: Duration) {
        self.made += 1;
        let unsent = self.unsent.get_or_insert_with(|| Bundle::new(self.made, now));
        unsent.add(name, frames);
        unsent.last_commit = self.made;
        unsent.commits += 1;
        let burst = self.burst.get_or_insert(Burst { since: now, until: now, gaps: 0 });
        burst.gaps += u32::from(now > burst.since);
        burst.until = now;
    }

    /// Adds commits that the previous daemon has sent. Which records went with them is not known. Call it for all databases
    /// before the first [`Self::add_commit`].
    pub fn add_sent_commit(&mut self, name: &DatabaseName, frames: Frames, now: Duration) {
        self.made += 1;
        let sent = self.sent.get_or_insert_with(|| Bundle::new(self.made, now));
        sent.add(name, frames);
        sent.last_commit = self.made;
    }

    /// Somebody is going to wait for the commits up to the change `number`. Returns the commit whose verdict decides on
    /// them, or `None` if none of them is pending.
    pub fn want(&mut self, number: u64, waiter: Waiter) -> Option<u64> {
        let commit = self.bundles().rfind(|bundle| bundle.first_commit <= number)?.last_commit;
        let wanted = match waiter {
            Waiter::Operation => &mut self.wanted_by_operation,
            Waiter::Answer => &mut self.wanted_by_answer,
        };
        *wanted = commit.max(*wanted);
        Some(commit)
    }

    /// When the unsent bundle is due. `None`: there is none, or it waits for the verdict on the sent one.
    ///
    /// If it leaves with the first answer, clients that wait for their answers split into two groups that take turns, and each
    /// waits for two round trips. That is the best order if the application needs more than a round trip for all of them.
    /// Otherwise the bundle waits for the rest of the crowd, unless the commits pause for a quarter of a round trip.
    pub fn due(&self, bytes_max: u64) -> Option<Duration> {
        let unsent = self.unsent.as_ref().filter(|_| self.sent.is_none())?;
        let Round { sent_at, accepted_at, crowd, pace } = self.round;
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
        let patience = accepted_at.saturating_sub(sent_at).min(SEND_DELAY);
        let pause = patience / 4;
        if unsent.commits >= crowd || pace * crowd > patience || pause < PAUSE_MIN {
            return Some(start);
        }
        Some((self.burst.map_or(start, |burst| burst.until) + pause).min(start + patience))
    }

    /// Takes the unsent bundle. Rule 201: the caller takes the records before another change is added.
    pub fn send(&mut self, now: Duration) -> Option<&Bundle> {
        if self.sent.is_some() {
            return None;
        }
        let bundle = Bundle { last_change: self.made, ..self.unsent.take()? };
        self.round.sent_at = now;
        Some(self.sent.insert(bundle))
    }

    pub fn sent(&self) -> Option<&Bundle> {
        self.sent.as_ref()
    }

    /// The log has accepted the sent bundle.
    pub fn accept(&mut self, now: Duration) {
        if let Some(sent) = self.sent.take() {
            let pace = self
                .burst
                .take()
                .and_then(|it| it.until.saturating_sub(it.since).checked_div(it.gaps));
            self.round.pace = pace.unwrap_or(self.round.pace);
            self.round.accepted_at = now;
            self.round.crowd = sent.commits + self.unsent.as_ref().map_or(0, |it| it.commits);
            self.progress.committed = sent.last_commit;
            self.settle(sent.last_change);
        }
    }

    /// The sent bundle will never be in the log. Its commits are sent again, together with the later ones, because the
    /// records that are taken then may follow those.
    pub fn abandon(&mut self) {
        let Some(mut bundle) = self.sent.take() else { return };
        if let Some(later) = self.unsent.take() {
            bundle.last_commit = later.last_commit;
            bundle.commits += later.commits;
            later.databases.into_iter().for_each(|(name, frames)| bundle.add(&name, frames));
        }
        self.unsent = Some(bundle);
    }

    /// Rule 205: the later commits are built on the refused ones, so they are lost too.
    pub fn refuse(&mut self) {
        self.progress.is_refused = true;
        self.sent = None;
        self.unsent = None;
    }

    /// A quorum has all changes up to this number.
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

    /// When these records are due, if [`Self::may_send_records`]. `None`: nothing has to be sent.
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

    /// Notes that the records which were sent without a commit are still undecided. That ends the wait of all operations.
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
