//! A [`Topic`] is what one notification says about the incidents of one kind and subject, such as "member lost" and "n2".
//!
//! A notification goes to a *receiver*, a configured destination such as a chat. For each incident and receiver, the
//! cluster's history has a [`DeliveryState`]: the message about the start was attempted, then delivered, and then the
//! same for the end. The topic also makes the entries that advance this state.

use std::ops::Range;

use crate::incidents::{DeliveryState, IncidentEntry};
use litefs_py_base::console::Incident;
use litefs_py_base::date::format_duration;
use litefs_py_base::engine::SafetyLevel;

/// The incidents of one kind and subject whose end the receiver has not heard of.
#[derive(Debug, Clone)]
pub struct Topic {
    /// The incidents before the last one, oldest first. All of them have ended.
    earlier: Vec<IncidentEntry>,
    last: IncidentEntry,
    /// Whether the last incident has ended, and no repetition is expected.
    pub(super) is_over: bool,
}

impl Topic {
    /// Returns `None` if there are no entries.
    pub(super) fn new(mut entries: Vec<IncidentEntry>, is_over: bool) -> Option<Self> {
        Some(Self { last: entries.pop()?, earlier: entries, is_over })
    }

    fn entries(&self) -> impl Iterator<Item = &IncidentEntry> {
        self.earlier.iter().chain([&self.last])
    }

    pub(super) fn incidents(&self) -> impl Iterator<Item = &Incident> {
        self.entries().map(|entry| &entry.incident)
    }

    /// The worst severity of its incidents.
    pub(super) fn level(&self) -> SafetyLevel {
        self.incidents().map(|incident| incident.level).max().unwrap_or_default()
    }

    /// Whether it is about events without a duration, such as failovers, and not about a problem that lasts.
    pub(super) fn is_momentary(&self) -> bool {
        self.last.incident.is_momentary()
    }

    /// Whether all its incidents are too short to be shown in the history.
    pub(super) fn is_hidden(&self) -> bool {
        self.entries().all(|entry| entry.is_hidden)
    }

    /// Returns the one incident that stands for this topic in the message. For several, it has the start of the first,
    /// and the text of the last.
    pub fn combined_incident(&self, now_ms: i64) -> Incident {
        let last = &self.last.incident;
        let until_ms = if self.is_over { last.until_ms } else { None };
        let Some(IncidentEntry { incident: first, .. }) = self.earlier.first() else {
            return Incident { until_ms, ..last.clone() };
        };
        let count = self.earlier.len() + 1;
        if self.is_momentary() {
            return Incident {
                text: format!("{} (the last of {count} times)", last.text),
                ..last.clone()
            };
        }
        let spans =
            self.incidents().map(|incident| incident.since_ms..incident.until_ms.unwrap_or(now_ms));
        let total = format_duration(covered_ms(spans).unsigned_abs().div_ceil(1000));
        Incident {
            text: format!("{} (on and off, for at least {total} in all)", last.text),
            level: self.level(),
            since_ms: first.since_ms,
            until_ms,
            ..last.clone()
        }
    }

    /// Returns the entries to merge into the history before this topic is sent. They mark it as attempted.
    pub fn entries_for_attempt(&self, receiver_id: &str, now_ms: i64) -> Vec<IncidentEntry> {
        let end = DeliveryState::EndAttempted(now_ms);
        let last_state = if self.is_over { end } else { DeliveryState::StartAttempted(now_ms) };
        self.with_states(receiver_id, end, last_state)
    }

    /// Returns the entries to merge into the history when the message that was sent at `sent_ms` has arrived.
    pub fn entries_for_delivery(&self, receiver_id: &str, sent_ms: i64) -> Vec<IncidentEntry> {
        let last_state = if self.is_over {
            DeliveryState::EndDelivered
        } else {
            DeliveryState::StartDelivered(self.level())
        };
        let mut entries = self.with_states(receiver_id, DeliveryState::EndDelivered, last_state);
        if let Some(last) = entries.last_mut() {
            // The rate limits count these times.
            last.message_times_ms.entry(receiver_id.to_owned()).or_default().insert(sent_ms);
            // An incident that a person was told of must be visible in the history.
            last.is_hidden = false;
        }
        entries
    }

    /// Copies the topic's entries, and sets this receiver's state in each. The states of other receivers are left out, and
    /// stay as they are when the copies are merged.
    fn with_states(
        &self,
        receiver_id: &str,
        earlier_state: DeliveryState,
        last_state: DeliveryState,
    ) -> Vec<IncidentEntry> {
        let with_state = |entry: &IncidentEntry, state| IncidentEntry {
            delivery: [(receiver_id.to_owned(), state)].into(),
            ..entry.clone()
        };
        let earlier = self.earlier.iter().map(|entry| with_state(entry, earlier_state));
        earlier.chain([with_state(&self.last, last_state)]).collect()
    }
}

/// Returns the length of the union of these spans.
pub(super) fn covered_ms(spans: impl IntoIterator<Item = Range<i64>>) -> i64 {
    let mut spans: Vec<_> = spans.into_iter().collect();
    spans.sort_by_key(|span| span.start);
    let (mut total_ms, mut end_ms) = (0_i64, i64::MIN);
    for span in spans {
        total_ms = total_ms.saturating_add(span.end.saturating_sub(span.start.max(end_ms)).max(0));
        end_ms = end_ms.max(span.end);
    }
    total_ms
}
