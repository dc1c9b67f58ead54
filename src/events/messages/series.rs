//! A [`Series`] is all incidents of one problem, such as "backup failing" for "s3", as one *receiver* of notifications
//! knows them. It decides what a message would say about the problem now, which is a [`Topic`].
//!
//! An incident has a start and later an end, or is *momentary*, like a failover. An [`IncidentEntry`] is an incident with
//! its [`DeliveryState`] for each receiver: the message about its start is attempted, then delivered, and then the same
//! for its end. From the first attempt until the end is delivered, the receiver is *owed* the end.
//!
//! The caller learns whether it may send from `is_in_flight` and `allows_summary`, and what to send from `topic`.
//!
//! A problem that flaps must not cause a flood. So:
//! - Its repetitions are reported in *summaries*, whose interval grows with each message in a day.
//! - It is declared over only when it has stayed away for twice its longest *gap*, the time between two of its incidents.
//!   For example, a problem that has come back after 2 minutes is over 4 minutes after its last incident.

use std::collections::BTreeSet;

use super::Topic;
use super::first_report::receiver_window_ms;
use super::schedule::{DAY_MS, HOUR_MS, MINUTE_MS};
use crate::incidents::{DeliveryState, IncidentEntry, distance_ms};
use litefs_py_base::console::IncidentKind;

/// For this long after an attempt, a message counts as in flight, and is not sent again. By then every node knows the
/// outcome. That matters after a change of the leader, because the old one still finishes its deliveries.
const ATTEMPT_MS: i64 = 12_000;

/// The interval of summaries is this time for each message about the same problem in the last day.
const SUMMARY_STEP_MS: i64 = 5 * MINUTE_MS;
const SUMMARY_INTERVAL_MS_MIN: i64 = 10 * MINUTE_MS;

/// The incidents of one kind and subject that concern a receiver, at one moment.
pub(super) struct Series<'a> {
    /// The incidents, oldest first.
    pub entries: Vec<&'a IncidentEntry>,
    pub receiver_id: &'a str,
    /// The receiver's setting for how long problems must last before it is notified.
    pub min_duration_ms: i64,
    pub now_ms: i64,
}

impl Series<'_> {
    /// How far the receiver has been notified of this entry. `None` if no message about it was attempted.
    fn state(&self, entry: &IncidentEntry) -> Option<DeliveryState> {
        entry.delivery.get(self.receiver_id).copied()
    }

    /// The state of the whole series, which is the most urgent state of any entry. An attempted message comes first,
    /// because it may have to be repeated. Then comes a delivered start, whose end is still owed.
    pub fn delivery_state(&self) -> Option<DeliveryState> {
        self.entries.iter().filter_map(|entry| self.state(entry)).min_by_key(|state| match state {
            DeliveryState::StartAttempted(_) | DeliveryState::EndAttempted(_) => 0,
            DeliveryState::StartDelivered(_) => 1,
            DeliveryState::EndDelivered => 2,
        })
    }

    /// Whether a message about the series may still be on its way.
    pub fn is_in_flight(&self) -> bool {
        self.entries.iter().any(|entry| match self.state(entry) {
            Some(DeliveryState::StartAttempted(at_ms) | DeliveryState::EndAttempted(at_ms)) => {
                self.age_ms(at_ms) < ATTEMPT_MS
            }
            _ => false,
        })
    }

    /// Whether the series has an incident that no message was attempted for.
    pub fn has_unreported(&self) -> bool {
        self.entries.iter().any(|entry| self.state(entry).is_none())
    }

    /// Whether a message about the problem was attempted, and the one about its end has not been delivered.
    fn is_end_owed(&self) -> bool {
        self.delivery_state().is_some_and(|state| state != DeliveryState::EndDelivered)
    }

    /// The times of the messages about this series in the last day.
    fn message_times_ms(&self) -> BTreeSet<i64> {
        sent_in_last_day(self.entries.iter().copied(), self.receiver_id, self.now_ms)
    }

    /// The least time from the last message about this series to the next summary.
    fn summary_interval_ms(&self) -> i64 {
        let count = i64::try_from(self.message_times_ms().len()).unwrap_or(i64::MAX);
        SUMMARY_STEP_MS.saturating_mul(count).max(SUMMARY_INTERVAL_MS_MIN)
    }

    /// Whether that interval has passed.
    pub fn allows_summary(&self) -> bool {
        let last_ms = self.message_times_ms().pop_last();
        last_ms.is_none_or(|ms| self.age_ms(ms) >= self.summary_interval_ms())
    }

    /// Returns what a message would say about the series now, or `None` if there is nothing to say yet.
    pub fn topic(&self) -> Option<Topic> {
        let newest = *self.entries.last()?;
        if self.is_failover_held_back(newest) {
            return None;
        }
        let relevant = self.relevant_entries();
        let is_over = self.is_over(newest, longest_gap_ms(&relevant));
        let to_report = relevant
            .into_iter()
            .filter(|entry| self.state(entry) != Some(DeliveryState::EndDelivered));
        Topic::new(to_report.cloned().collect(), is_over)
    }

    /// A failover that closely follows the delivered message about an earlier one waits as long as a summary would.
    fn is_failover_held_back(&self, newest: &IncidentEntry) -> bool {
        newest.incident.kind == IncidentKind::Failover
            && !self.is_end_owed()
            && !self.allows_summary()
    }

    /// The entries that matter for a message. An old incident that never led to a message is left out, because it is no
    /// news any more. But all entries count while the receiver is owed the end of the problem, because they are then
    /// repetitions of a problem that it knows of.
    fn relevant_entries(&self) -> Vec<&IncidentEntry> {
        let is_end_owed = self.is_end_owed();
        let entries = self.entries.iter().copied();
        entries
            .filter(|entry| is_end_owed || self.state(entry).is_some() || self.is_recent(entry))
            .collect()
    }

    /// Whether an incident is open, or has ended within the *window*, the last minutes over which short problems add up
    /// to a message. A momentary incident stays recent for a day, because a repeated failover may be held back for long.
    fn is_recent(&self, IncidentEntry { incident, .. }: &IncidentEntry) -> bool {
        let age_max_ms =
            if incident.is_momentary() { DAY_MS } else { receiver_window_ms(self.min_duration_ms) };
        incident.until_ms.is_none_or(|ms| self.age_ms(ms) < age_max_ms)
    }

    /// Whether a message may say that the problem is over.
    fn is_over(&self, newest: &IncidentEntry, longest_gap_ms: Option<i64>) -> bool {
        let Some(until_ms) = newest.incident.until_ms else { return false };
        let was_declared_over = matches!(
            self.state(newest),
            Some(DeliveryState::EndAttempted(_) | DeliveryState::EndDelivered)
        );
        if was_declared_over || newest.incident.is_momentary() {
            return true;
        }
        // A problem that has never come back is over at once.
        longest_gap_ms.is_none_or(|gap_ms| self.age_ms(until_ms) >= self.absence_needed_ms(gap_ms))
    }

    /// How long a problem that has come back before must stay away to be over: twice its longest gap, and at least four
    /// times the receiver's minimum duration, but never longer than the interval of summaries.
    fn absence_needed_ms(&self, longest_gap_ms: i64) -> i64 {
        let least_ms = self.min_duration_ms.saturating_mul(4);
        longest_gap_ms.saturating_mul(2).max(least_ms).min(self.summary_interval_ms())
    }

    fn age_ms(&self, at_ms: i64) -> i64 {
        distance_ms(self.now_ms, at_ms)
    }
}

/// Returns the longest gap between these incidents, going back from the newest until a gap of an hour. Returns `None` if
/// the problem has not come back within an hour.
fn longest_gap_ms(entries: &[&IncidentEntry]) -> Option<i64> {
    let gaps_ms = entries.array_windows().rev().map_while(|[earlier, later]| {
        let gap_ms = distance_ms(later.incident.since_ms, earlier.incident.until_ms?);
        (gap_ms < HOUR_MS).then_some(gap_ms)
    });
    gaps_ms.max()
}

/// Collects the times of the messages about these entries that the receiver `id` got in the last day.
pub(super) fn sent_in_last_day<'a>(
    entries: impl Iterator<Item = &'a IncidentEntry>,
    id: &str,
    now_ms: i64,
) -> BTreeSet<i64> {
    let all = entries.filter_map(|entry| entry.message_times_ms.get(id)).flatten().copied();
    all.filter(|ms| distance_ms(now_ms, *ms) < DAY_MS).collect()
}
