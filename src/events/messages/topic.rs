//! What a message says about one kind and subject: one incident, or a summary of several.

use std::ops::Range;

use crate::incidents::{Entry, Told};
use litefs_py_base::console::Incident;
use litefs_py_base::date::time;
use litefs_py_base::engine::SafetyLevel;

/// Incidents of one kind and subject, of whose end a receiver has not heard.
#[derive(Debug, Clone)]
pub struct Topic {
    /// The oldest comes first. All of these have ended.
    earlier: Vec<Entry>,
    last: Entry,
    /// The last one has ended, and no further one is expected.
    pub(super) is_over: bool,
}

impl Topic {
    /// Returns `None` if there are no entries.
    pub(super) fn new(mut entries: Vec<Entry>, is_over: bool) -> Option<Self> {
        Some(Self { last: entries.pop()?, earlier: entries, is_over })
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.earlier.iter().chain([&self.last])
    }

    pub(super) fn incidents(&self) -> impl Iterator<Item = &Incident> {
        self.entries().map(|entry| &entry.incident)
    }

    pub(super) fn level(&self) -> SafetyLevel {
        self.incidents().map(|incident| incident.level).max().unwrap_or_default()
    }

    pub(super) fn is_momentary(&self) -> bool {
        self.last.incident.is_momentary()
    }

    pub(super) fn is_brief(&self) -> bool {
        self.entries().all(|entry| entry.is_brief)
    }

    /// The incident for the message. A summary has the beginning of the first incident, and the text of the last one.
    pub fn summary(&self, now_ms: i64) -> Incident {
        let last = &self.last.incident;
        let Some(first) = self.incidents().next().filter(|_| !self.earlier.is_empty()) else {
            return Incident { until_ms: last.until_ms.filter(|_| self.is_over), ..last.clone() };
        };
        let count = self.earlier.len() + 1;
        if self.is_momentary() {
            return Incident {
                text: format!("{} (the last of {count} times)", last.text),
                ..last.clone()
            };
        }
        let spans = self.incidents().map(|one| one.since_ms..one.until_ms.unwrap_or(now_ms));
        let total = time(covered_ms(spans).unsigned_abs().div_ceil(1000));
        Incident {
            text: format!("{} (on and off, for at least {total} in all)", last.text),
            level: self.level(),
            since_ms: first.since_ms,
            until_ms: last.until_ms.filter(|_| self.is_over),
            ..last.clone()
        }
    }

    /// The entries with the note that a node begins to send this topic to the receiver with this id.
    pub fn attempted(&self, id: &str, now_ms: i64) -> Vec<Entry> {
        let end = Told::EndOwed(now_ms);
        self.with_told(id, end, if self.is_over { end } else { Told::Owed(now_ms) })
    }

    /// The entries with the note that the message of this time has arrived.
    pub fn delivered(&self, id: &str, sent_ms: i64) -> Vec<Entry> {
        let last = if self.is_over { Told::Ended } else { Told::Begun(self.level()) };
        let mut entries = self.with_told(id, Told::Ended, last);
        if let Some(last) = entries.last_mut() {
            last.messages_ms.entry(id.to_owned()).or_default().insert(sent_ms);
            // What a person has been told is in the history.
            last.is_brief = false;
        }
        entries
    }

    fn with_told(&self, id: &str, earlier: Told, last: Told) -> Vec<Entry> {
        let note =
            |entry: &Entry, told| Entry { told: [(id.to_owned(), told)].into(), ..entry.clone() };
        let earlier = self.earlier.iter().map(|entry| note(entry, earlier));
        earlier.chain([note(&self.last, last)]).collect()
    }
}

/// The time that lies in at least one of these spans.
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
