//! The cluster's history of incidents as one node knows it, and how the copies of several nodes are merged.
//!
//! An *incident* has a kind, a subject (such as a member or an application), a start and an end. It is *open* until it
//! has an end, and *momentary* if it ends when it starts. Nodes without a quorum must record incidents too, so the
//! history is not in the Raft log. The nodes send each other their entries, and [`IncidentList::merge`] gives the same
//! result in any order, like a CRDT.
//!
//! Two entries are the same incident if they stem from the same Raft log entry and have the same subject. Entries from
//! outside the log are the same if they have the same kind and subject, and their times overlap. An entry that is still
//! open has no known end, so it overlaps a later one only if that is open too.
//!
//! Each entry also records what has been sent to each *receiver*, a configured destination of notifications such as a
//! chat or a mail address. So another node can take over the sending without repeating or losing a message.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::SafetyLevel;

/// How many ended incidents of one [`RetentionClass`] are kept: some 200 KB.
const ENDED_MAX: usize = 500;

/// How many ended incidents of one class may have the same kind and subject, so that a flapping problem displaces no
/// others.
const SAME_SUBJECT_MAX: usize = 50;

/// The length to which the text of an incident is cut.
const TEXT_BYTES_MAX: usize = 1000;

/// An incident with its bookkeeping, as nodes store and exchange it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentEntry {
    pub incident: Incident,
    /// The index of the Raft log entry that caused it, if any. Every node records such an incident, each by its own
    /// clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    /// When its text was last replaced, or 0.
    #[serde(default)]
    pub described_ms: i64,
    /// How far each receiver, by its id, has been notified. One for which no message was attempted is missing.
    #[serde(rename = "told", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub delivery: BTreeMap<String, DeliveryState>,
    /// For rate limits: when each receiver, by its id, got a message. One about several incidents of one kind and subject
    /// is noted only in the newest of them. Each receiver that was configured while the incident lasted is listed, if
    /// only with an empty set, and no other one is notified of it.
    #[serde(rename = "messages_ms", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub message_times_ms: BTreeMap<String, BTreeSet<i64>>,
    /// Whether it is left out when the history is displayed, like the short side effects of an election. Its duration
    /// still counts towards a notification.
    #[serde(rename = "is_brief", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
}

/// How far one receiver has been notified of an incident. It only ever advances, in the order of the variants, so a
/// merge takes the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeliveryState {
    /// A node last tried at this time to send the message about the start. It is owed even if the incident ends first.
    #[serde(rename = "owed")]
    StartAttempted(i64),
    /// The receiver knows that the incident has begun, with this level.
    #[serde(rename = "begun")]
    StartDelivered(SafetyLevel),
    /// A node last tried at this time to send the message about the end.
    #[serde(rename = "end_owed")]
    EndAttempted(i64),
    /// The receiver knows that the incident is over.
    #[serde(rename = "ended")]
    EndDelivered,
}

impl From<Incident> for IncidentEntry {
    fn from(incident: Incident) -> Self {
        let (delivery, message_times_ms) = Default::default();
        Self {
            incident,
            index: None,
            described_ms: 0,
            delivery,
            message_times_ms,
            is_hidden: false,
        }
    }
}

impl IncidentEntry {
    /// Adds the receivers with these ids to those that may be notified of this incident.
    #[must_use]
    pub fn for_receivers(mut self, ids: &[String]) -> Self {
        for id in ids {
            self.message_times_ms.entry(id.clone()).or_default();
        }
        self
    }

    /// Marks the entry as one that is not displayed.
    #[must_use]
    pub fn hidden(self) -> Self {
        Self { is_hidden: true, ..self }
    }

    /// Whether the receiver with this id may be notified of this incident.
    pub(crate) fn is_addressed_to(&self, id: &str) -> bool {
        self.message_times_ms.contains_key(id) || self.delivery.contains_key(id)
    }

    /// Whether any node has tried to send a message about this incident.
    pub(super) fn was_notified(&self) -> bool {
        !self.delivery.is_empty()
    }

    fn retention_class(&self) -> RetentionClass {
        let has_message_times = self.message_times_ms.values().any(|times| !times.is_empty());
        RetentionClass { is_hidden: self.is_hidden, has_message_times }
    }

    /// Returns the log index, the subject, and (without an index) the kind. Only entries with equal keys can be the same
    /// incident.
    fn key(&self) -> (Option<u64>, &str, Option<IncidentKind>) {
        let Incident { kind, subject, .. } = &self.incident;
        (self.index, subject, self.index.is_none().then_some(*kind))
    }

    /// Whether `later`, which begins no earlier, is a copy of this entry or another node's record of the same incident.
    fn is_same_incident(&self, later: &Self) -> bool {
        let overlaps = match self.incident.until_ms {
            Some(until_ms) => later.incident.since_ms <= until_ms,
            None => later.incident.is_open(),
        };
        self.key() == later.key() && (self.index.is_some() || overlaps)
    }

    /// Merges `later` into this entry. The result has the earlier start, the later end, and the notifications of both.
    /// Its text and level are those of the entry with the worse level, or else with the newer description.
    fn merge_from(&mut self, later: Self) {
        let since_ms = self.incident.since_ms;
        let until_ms = if self.index.is_some() && self.incident.is_momentary() {
            // The nodes apply a log entry at different times, which must not give a momentary incident a duration.
            Some(since_ms)
        } else {
            // An end wins over none, because `None` sorts first.
            self.incident.until_ms.max(later.incident.until_ms)
        };
        // The last two criteria only break ties, in the same way on every node.
        let rank = |Self { incident, described_ms, .. }: &Self| {
            (
                incident.level,
                *described_ms,
                incident.text.clone(),
                Reverse(incident.seen_by.clone()),
            )
        };
        if rank(&later) > rank(self) {
            self.incident = later.incident;
            self.described_ms = later.described_ms;
        }
        self.incident.since_ms = since_ms;
        self.incident.until_ms = until_ms;
        self.is_hidden &= later.is_hidden;
        for (receiver, theirs) in later.message_times_ms {
            self.message_times_ms.entry(receiver).or_default().extend(theirs);
        }
        for (receiver, theirs) in later.delivery {
            let known = self.delivery.entry(receiver).or_insert(theirs);
            *known = theirs.max(*known);
        }
    }
}

/// The limits on the number of ended incidents apply to each of these four classes separately. So hidden incidents do
/// not displace displayed ones, and neither displace the times that the rate limits need.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RetentionClass {
    is_hidden: bool,
    has_message_times: bool,
}

/// The incidents that a node knows of, sorted by their start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IncidentList(Vec<IncidentEntry>);

impl IncidentList {
    pub fn entries(&self) -> &[IncidentEntry] {
        &self.0
    }

    pub fn incidents(&self) -> impl DoubleEndedIterator<Item = &Incident> {
        self.0.iter().map(|entry| &entry.incident)
    }

    /// The incidents of this kind and subject, open or not.
    pub fn incidents_of(
        &self,
        kind: IncidentKind,
        subject: &str,
    ) -> impl Iterator<Item = &Incident> {
        self.incidents()
            .filter(move |incident| incident.kind == kind && incident.subject == subject)
    }

    /// The incidents that are displayed, which are all but the hidden ones.
    pub fn shown(&self) -> impl Iterator<Item = &Incident> {
        self.0.iter().filter(|entry| !entry.is_hidden).map(|entry| &entry.incident)
    }

    /// Finds the open incident of this kind and subject.
    pub fn find_open(&self, kind: IncidentKind, subject: &str) -> Option<&IncidentEntry> {
        self.0.iter().find(|IncidentEntry { incident, .. }| {
            incident.is_open() && incident.kind == kind && incident.subject == subject
        })
    }

    /// When the last incident of this kind and subject ended.
    pub fn last_end_ms(&self, kind: IncidentKind, subject: &str) -> Option<i64> {
        self.incidents_of(kind, subject).filter_map(|incident| incident.until_ms).max()
    }

    /// Opens an incident, unless one of its kind and subject is open. Its start is moved after the end of the previous
    /// one, whatever the clocks say, because it would be merged into that one otherwise.
    pub fn begin(&mut self, entry: impl Into<IncidentEntry>) {
        let mut entry = entry.into();
        let incident = &mut entry.incident;
        if self.find_open(incident.kind, &incident.subject).is_none() {
            let earliest_ms = self.last_end_ms(incident.kind, &incident.subject);
            let earliest_ms = earliest_ms.map_or(i64::MIN, |ms| ms.saturating_add(1));
            incident.since_ms = incident.since_ms.max(earliest_ms);
            self.merge([entry]);
        }
    }

    /// Ends the incident of this kind and subject, if one is open.
    pub fn end(&mut self, kind: IncidentKind, subject: &str, until_ms: i64) {
        if let Some(mut entry) = self.find_open(kind, subject).cloned() {
            // It must last at least 1 ms, or it would count as momentary.
            entry.incident.until_ms = Some(until_ms.max(entry.incident.since_ms.saturating_add(1)));
            self.merge([entry]);
        }
    }

    /// Adds new incidents, and merges the entries of known ones.
    pub fn merge(&mut self, entries: impl IntoIterator<Item = IncidentEntry>) {
        let mut all = std::mem::take(&mut self.0);
        all.extend(entries.into_iter().map(|mut entry| {
            entry.incident.text = one_line(&entry.incident.text);
            entry.incident.next_step = entry.incident.next_step.as_deref().map(one_line);
            entry
        }));
        // Sort the copies of an incident next to each other. An ended copy comes before stale ones that are still open.
        let start = |entry: &IncidentEntry| (entry.incident.since_ms, entry.incident.is_open());
        all.sort_by(|a, b| (a.key(), start(a)).cmp(&(b.key(), start(b))));
        for entry in all {
            match self.0.last_mut().filter(|last| last.is_same_incident(&entry)) {
                Some(last) => last.merge_from(entry),
                None => self.0.push(entry),
            }
        }
        self.0.sort_by_key(|entry| entry.incident.since_ms);
        self.drop_oldest();
    }

    /// Removes the oldest ended incidents beyond the limits of their [`RetentionClass`]. Open ones always stay.
    fn drop_oldest(&mut self) {
        let mut count_by_subject = BTreeMap::<_, usize>::new();
        let mut count_by_class = BTreeMap::<_, usize>::new();
        // Count from the newest to the oldest.
        self.0.reverse();
        self.0.retain(|entry| {
            let Incident { kind, subject, .. } = &entry.incident;
            if entry.incident.is_open() {
                return true;
            }
            let class = entry.retention_class();
            let of_subject = count_by_subject.entry((class, *kind, subject.clone())).or_default();
            *of_subject += 1;
            if *of_subject > SAME_SUBJECT_MAX {
                return false;
            }
            let of_class = count_by_class.entry(class).or_default();
            *of_class += 1;
            *of_class <= ENDED_MAX
        });
        self.0.reverse();
    }
}

/// Replaces control characters and limits the length. Texts come from applications and backup targets, and end up in
/// terminals and mails.
pub fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    if line.len() > TEXT_BYTES_MAX {
        line.truncate(line.floor_char_boundary(TEXT_BYTES_MAX - '…'.len_utf8()));
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::super::testing::spans;
    use super::*;

    const STOP: IncidentKind = IncidentKind::MemberStopped;

    fn entry(subject: &str, since_ms: i64, until_ms: Option<i64>) -> IncidentEntry {
        Incident { until_ms, ..Incident::new(STOP, subject, "text", since_ms, "n1") }.into()
    }

    fn list(entries: impl IntoIterator<Item = IncidentEntry>) -> IncidentList {
        let mut list = IncidentList::default();
        list.merge(entries);
        list
    }

    #[test]
    fn lists_end_up_equal_in_whatever_order_they_meet() {
        let told = |mut entry: IncidentEntry, told| {
            entry.delivery.insert("phone".to_owned(), told);
            entry
        };
        let stale = list([told(entry("n2", 10, None), DeliveryState::StartAttempted(15))]);
        let leader = list([
            told(entry("n2", 10, Some(20)), DeliveryState::EndDelivered),
            entry("n2", 30, None),
        ]);
        let mut apart = list([entry("n2", 12, Some(22)), entry("n3", 12, None)]);
        apart.merge([told(
            entry("n2", 31, None),
            DeliveryState::StartDelivered(SafetyLevel::AtRisk),
        )]);
        let all = [stale, leader, apart];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut merged = IncidentList::default();
            for at in order.into_iter().chain(order) {
                merged.merge(all[at].0.clone());
            }
            assert_eq!(spans(&merged), [("n2", 10, Some(22)), ("n3", 12, None), ("n2", 30, None)]);
            let told: Vec<_> =
                merged.0.iter().map(|one| one.delivery.get("phone").copied()).collect();
            assert_eq!(
                told,
                [
                    Some(DeliveryState::EndDelivered),
                    None,
                    Some(DeliveryState::StartDelivered(SafetyLevel::AtRisk))
                ]
            );
        }
    }

    #[test]
    fn of_the_notes_of_one_log_entry_the_earliest_time_counts() {
        let note = |index, ms| IncidentEntry { index: Some(index), ..entry("web", ms, Some(ms)) };
        let merged = list([note(7, 900), note(7, 100), note(8, 100)]);
        assert_eq!(spans(&merged), [("web", 100, Some(100)); 2]);
    }

    #[test]
    fn a_clock_that_is_behind_loses_no_incident() {
        let mut list = list([entry("n2", 100, Some(200))]);
        list.begin(entry("n2", 150, None).incident);
        assert!(list.find_open(STOP, "n2").is_some());
        list.end(STOP, "n2", 160);
        assert_eq!(spans(&list), [("n2", 100, Some(200)), ("n2", 201, Some(202))]);
    }

    #[test]
    fn a_problem_that_comes_and_goes_displaces_no_other() {
        let flapping = (1..2000).map(|at| entry("n2", at * 10, Some(at * 10 + 1)));
        let mut list = list(flapping.chain([entry("n3", 1, Some(2)), entry("n4", 0, None)]));
        assert_eq!(list.0.len(), SAME_SUBJECT_MAX + 2);
        list.merge((0..2000).map(|at| entry(&format!("m{at}"), 50_000, Some(50_001))));
        assert_eq!((list.0.len(), spans(&list)[0]), (ENDED_MAX + 1, ("n4", 0, None)));
    }

    #[test]
    fn a_text_is_one_line_of_a_limited_length() {
        assert_eq!(one_line("a\nBcc: b\x1b"), "a Bcc: b ");
        let cut = one_line(&"é".repeat(600));
        assert!(cut.len() <= TEXT_BYTES_MAX && cut.ends_with('…') && one_line(&cut) == cut);
    }
}
