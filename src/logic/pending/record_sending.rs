//! Decides when an application's *records*, its changes of ordinary files, are sent to the Raft log by themselves.
//!
//! That happens only while no commit is pending, because a commit's log entry takes all records along.
//! [`Pending::records_due_at`] says when, and the caller reports the attempt and its result. A record is *decided* once
//! it needs no more sending: it is committed, or has been given up as lost. The records themselves are stored elsewhere.

use std::time::Duration;

use super::{Pending, RecordNumber};

/// A record that no call waits for is sent after this time. Users are promised that it reaches a quorum within 100 ms,
/// so that leaves 80 ms for the round trip.
pub const RECORD_DELAY: Duration = Duration::from_millis(20);

/// The pause before records are sent again after a failure, unless a call waits for them.
pub(super) const RECORD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A summary of the records that this node has made in one run of an application, and does not know to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UncommittedRecords {
    /// The number of that run.
    pub epoch: u64,
    /// The number of the newest record.
    pub last_number: RecordNumber,
    pub bytes: usize,
    /// The age of the oldest record that has to be sent within [`RECORD_DELAY`]. It is `None` if all of them are
    /// *deferrable*: they may wait until a later change takes them along.
    pub age: Option<Duration>,
}

/// The state of the last attempt to send records by themselves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum RecordSending {
    #[default]
    Idle,
    UnderWay,
    Failed {
        retry_at: Duration,
    },
}

impl Pending {
    /// Notes that a system call is going to wait for the records up to this one, which exists already.
    pub fn note_record_waiter(&mut self, number: RecordNumber) {
        self.awaited_record = self.awaited_record.max(number);
    }

    /// Whether a system call waits for a record that is not decided yet.
    pub(super) fn is_record_awaited(&self) -> bool {
        self.awaited_record > self.progress.records_decided_up_to
    }

    /// Whether records may be sent without a commit now. While a commit is pending they may not, because they could
    /// reach the log before it.
    pub fn may_send_records(&self) -> bool {
        !self.has_commits() && self.record_sending != RecordSending::UnderWay
    }

    /// Returns when these records should be sent, provided that [`Self::may_send_records`]. `None` means that nothing
    /// has to be sent.
    pub fn records_due_at(&self, records: UncommittedRecords, now: Duration) -> Option<Duration> {
        if self.is_record_awaited() {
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

    /// Notes that an attempt to send the records has begun. One of the next two methods ends it.
    pub fn note_records_sent(&mut self) {
        self.record_sending = RecordSending::UnderWay;
    }

    /// Notes that the attempt has decided the records up to `last_number`.
    pub fn note_attempt_succeeded(&mut self, last_number: RecordNumber) {
        self.record_sending = RecordSending::Idle;
        self.note_records_decided(last_number);
    }

    /// Notes that the attempt has failed. The system calls that wait for the records give up.
    pub fn note_attempt_failed(&mut self, now: Duration) {
        self.record_sending = RecordSending::Failed { retry_at: now + RECORD_RETRY_DELAY };
        self.awaited_record = self.progress.records_decided_up_to;
        self.progress.record_failures += 1;
    }

    /// Notes that the records up to this one are decided, by whatever way.
    pub fn note_records_decided(&mut self, last_number: RecordNumber) {
        self.progress.records_decided_up_to = self.progress.records_decided_up_to.max(last_number);
    }

    /// Notes that no uncommitted record is left, for example because a transaction has taken them along. Their numbers
    /// are not known here, so this advances just far enough to wake all system calls that wait.
    pub fn note_no_records_left(&mut self) {
        self.note_records_decided(self.awaited_record);
    }
}
