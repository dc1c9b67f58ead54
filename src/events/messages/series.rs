//! A [`Series`] is the past of one problem as one *receiver* of notifications knows it. It decides what a message would
//! say about the problem now, and above all whether the problem is over.
//!
//! A problem that flaps must not cause a flood. So its repetitions are reported in occasional *summaries*, and its end
//! only once it has stayed away for longer than it used to. For example, a problem that was gone for 2 minutes between
//! two of its incidents is over 4 minutes after the last.
//!
//! `after_ms` is the receiver's setting for how long problems must last before it is notified.

use std::collections::BTreeSet;

use super::Topic;
use super::schedule::{DAY_MS, HOUR_MS, MINUTE_MS, WINDOW_MS, window_ms};
use crate::incidents::{DeliveryState, IncidentEntry, distance_ms};
use litefs_py_base::console::IncidentKind;

/// For this long after an attempt, a message counts as in flight, and is not sent again. By then every node knows the
/// outcome. That matters after a change of the leader, because the old one still finishes its deliveries.
const ATTEMPT_MS: i64 = 12_000;

/// The pause between two summaries grows by this time with each message about the same problem in a day.
const SUMMARY_STEP_MS: i64 = 5 * MINUTE_MS;

/// The incidents of one kind and subject that concern a receiver, oldest first.
pub(super) struct Series<'a> {
    pub receiver_id: &'a str,
    pub entries: Vec<&'a IncidentEntry>,
}

impl Series<'_> {
    /// How far the receiver has been notified of this entry. `None` if no message about it was attempted.
    fn state(&self, entry: &IncidentEntry) -> Option<DeliveryState> {
        entry.delivery.get(self.receiver_id).copied()
    }

    /// The most urgent state of any entry: an attempted message comes before what the receiver knows already.
    pub fn most_urgent_state(&self) -> Option<DeliveryState> {
        self.entries.iter().filter_map(|entry| self.state(entry)).min_by_key(|state| match state {
            DeliveryState::StartAttempted(_) | DeliveryState::EndAttempted(_) => 0,
            DeliveryState::StartDelivered(_) => 1,
            DeliveryState::EndDelivered => 2,
        })
    }

    /// Whether a message about the series may still be on its way.
    pub fn is_in_flight(&self, now_ms: i64) -> bool {
        self.entries.iter().any(|entry| match self.state(entry) {
            Some(DeliveryState::StartAttempted(at_ms) | DeliveryState::EndAttempted(at_ms)) => {
                distance_ms(now_ms, at_ms) < ATTEMPT_MS
            }
            _ => false,
        })
    }

    /// Whether the series has an incident that no message was attempted for.
    pub fn has_unreported(&self) -> bool {
        self.entries.iter().any(|entry| self.state(entry).is_none())
    }

    /// The times of the messages about this series in the last day.
    fn message_times_ms(&self, now_ms: i64) -> BTreeSet<i64> {
        sent_in_last_day(self.entries.iter().copied(), self.receiver_id, now_ms)
    }

    /// The least time from the last message about this series to the next summary.
    fn summary_pause_ms(&self, now_ms: i64) -> i64 {
        let count = i64::try_from(self.message_times_ms(now_ms).len()).unwrap_or(i64::MAX);
        SUMMARY_STEP_MS.saturating_mul(count).max(WINDOW_MS)
    }

    /// Whether that pause has passed.
    pub fn allows_summary(&self, now_ms: i64) -> bool {
        let last_ms = self.message_times_ms(now_ms).pop_last();
        last_ms.is_none_or(|ms| distance_ms(now_ms, ms) >= self.summary_pause_ms(now_ms))
    }

    /// Returns what a message would say about the series now, or `None` if there is nothing to say yet.
    pub fn topic(&self, after_ms: i64, now_ms: i64) -> Option<Topic> {
        let last = *self.entries.last()?;
        // Whether the receiver still expects to hear how this series ends.
        let awaits_end = self.entries.iter().any(|entry| {
            self.state(entry).is_some_and(|state| state != DeliveryState::EndDelivered)
        });

        // A failover that closely follows the message about an earlier one waits as long as a summary would.
        let is_repeated_failover = last.incident.kind == IncidentKind::Failover
            && !awaits_end
            && !self.allows_summary(now_ms);
        if is_repeated_failover {
            return None;
        }

        let mut entries = self.entries.clone();
        entries.retain(|entry| {
            awaits_end || self.state(entry).is_some() || is_fresh(entry, after_ms, now_ms)
        });
        let is_over = self.is_over(last, longest_pause_ms(&entries), after_ms, now_ms);
        // The incidents whose end the receiver knows were needed only to measure the pauses.
        entries.retain(|entry| self.state(entry) != Some(DeliveryState::EndDelivered));
        Topic::new(entries.into_iter().cloned().collect(), is_over)
    }

    /// Whether a message may say that the problem is over. `last` is its newest incident.
    fn is_over(
        &self,
        last: &IncidentEntry,
        longest_pause_ms: Option<i64>,
        after_ms: i64,
        now_ms: i64,
    ) -> bool {
        let Some(until_ms) = last.incident.until_ms else { return false };
        let was_declared_over = matches!(
            self.state(last),
            Some(DeliveryState::EndAttempted(_) | DeliveryState::EndDelivered)
        );
        if was_declared_over || last.incident.is_momentary() {
            return true;
        }
        // A problem that has come back before may do so again. It is over only after twice its longest pause (and
        // at least four times `after`), or when the next summary would be due.
        let wait_ms = longest_pause_ms
            .map_or(0, |pause_ms| pause_ms.max(after_ms.saturating_mul(2)).saturating_mul(2));
        distance_ms(now_ms, until_ms) >= wait_ms.min(self.summary_pause_ms(now_ms))
    }
}

/// Whether an incident that was never reported is recent enough for a message. A momentary one is for a day, because a
/// repeated failover may wait long for its summary.
fn is_fresh(IncidentEntry { incident, .. }: &IncidentEntry, after_ms: i64, now_ms: i64) -> bool {
    let age_ms = incident.until_ms.map_or(0, |ms| distance_ms(now_ms, ms));
    let age_max_ms = if incident.is_momentary() { DAY_MS } else { window_ms(after_ms) };
    age_ms < age_max_ms
}

/// Returns the longest time for which a problem was gone before it came back, going back until a pause of an hour.
/// Returns `None` if it has not come back within an hour.
fn longest_pause_ms(entries: &[&IncidentEntry]) -> Option<i64> {
    let pauses_ms = entries.array_windows().rev().map_while(|[earlier, later]| {
        let pause_ms = distance_ms(later.incident.since_ms, earlier.incident.until_ms?);
        (pause_ms < HOUR_MS).then_some(pause_ms)
    });
    pauses_ms.max()
}

/// Collects the times of the messages about these entries that the receiver `id` got in the last day.
pub(super) fn sent_in_last_day<'a>(
    entries: impl Iterator<Item = &'a IncidentEntry>,
    id: &str,
    now_ms: i64,
) -> BTreeSet<i64> {
    let all = entries.filter_map(|entry| entry.audience.get(id)).flatten().copied();
    all.filter(|ms| distance_ms(now_ms, *ms) < DAY_MS).collect()
}
