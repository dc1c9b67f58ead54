//! Decides when the cluster's owner is notified, and of what: real problems soon, but no flood for one that flaps.
//!
//! The input is the history of *incidents*. Each has a kind and a subject, such as "member lost" and "n2". It is either
//! a problem with a start and perhaps an end, or *momentary*, like a failover. A *receiver* is a configured
//! destination, such as a chat, and each entry of the history records how far each receiver has been notified
//! ([`DeliveryState`]). The incidents of one kind and subject form a [`Series`], and what a message says about a series
//! is a [`Topic`].
//!
//! The node that reports for the cluster calls [`MessageScheduler::due`] periodically for each receiver, sends the topics
//! in one message, and records that with [`Topic::attempted`] and [`Topic::delivered`]. The policy is:
//!
//! 1. The time of all problems that a receiver has not heard of adds up over ten minutes. When the sum reaches the
//!    receiver's setting `after`, it gets a message.
//! 2. The end of a problem gets a message too. If the problem has come back before, that message waits, and further
//!    repetitions are reported in occasional *summaries*.
//! 3. After 40 messages in a day, the next ones are so far apart that a day has fewer than 250.
//!
//! [`MessageScheduler::allows_heartbeat`] decides on the *heartbeat*, a periodic call to an outside monitor that raises
//! an alarm when the calls stop. Both are pure functions of the status, the history and the time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use crate::incidents::planned::is_prelude;
use crate::incidents::{DeliveryState, IncidentEntry, IncidentList, ReportingScope, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::date::format_duration;
use litefs_py_base::engine::{ProblemKind, SafetyLevel, Status};

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;

/// The time of problems adds up over this period.
const WINDOW_MS: i64 = 10 * MINUTE_MS;

/// Problems of which none is worth a message by itself have to add up to at least this time.
const SCATTERED_MS_MIN: i64 = 30_000;

/// How long a message counts as in flight: the time until every node knows the outcome of its delivery. A node that has
/// lost the leadership still finishes its own.
const ATTEMPT_MS: i64 = 12_000;

/// The pause between two summaries grows by this time with each message about the same problem in a day.
const SUMMARY_STEP_MS: i64 = 5 * MINUTE_MS;

/// After this many messages in a day, the next ones are [`PACE_MS`] apart, which allows 232 in all. ntfy.sh takes 250 a
/// day ("Limitations" in its manual on publishing).
const UNPACED_MESSAGES_MAX: usize = 40;
const PACE_MS: i64 = DAY_MS / 192;

/// How long there must have been no problem before the heartbeat is called. It is longer than the heartbeat's period.
const QUIET_MS: i64 = 45_000;

/// Problems that keep coming back stop the heartbeat for as long as they add up to this time in the window.
const RECURRING_MS_MAX: i64 = 60_000;

/// How long a node must have run before it sends a heartbeat. Before that, it may be in a loop of crashes.
const UPTIME_SECONDS_MIN: u64 = 10;

/// The inputs of the decisions: what the reporting node knows at one moment.
pub struct MessageScheduler<'a> {
    pub status: &'a Status,
    /// The history of incidents.
    pub list: &'a IncidentList,
    /// Whether this node reports for the cluster, or only for a minority without a quorum.
    pub scope: ReportingScope,
    pub now_ms: i64,
}

/// A receiver of messages.
pub struct Recipient<'a> {
    /// The key under which the history records this receiver's messages.
    pub id: &'a str,
    /// The receiver's name, which is the subject of the problem that is raised when deliveries to it fail.
    pub name: &'a str,
    /// How long problems must have lasted before this receiver is notified.
    pub after: Duration,
}

/// The incidents of one kind and subject that concern a receiver, oldest first.
struct Series<'a> {
    /// The id of the receiver.
    id: &'a str,
    entries: Vec<&'a IncidentEntry>,
}

impl Series<'_> {
    /// How far the receiver has been notified of this entry. `None` if no message about it was attempted.
    fn state(&self, entry: &IncidentEntry) -> Option<DeliveryState> {
        entry.told.get(self.id).copied()
    }

    /// Whether the series has an incident that no message was attempted for.
    fn has_unreported(&self) -> bool {
        self.entries.iter().any(|entry| self.state(entry).is_none())
    }

    /// The times of the messages about this series in the last day.
    fn messages_ms(&self, now_ms: i64) -> BTreeSet<i64> {
        messages_ms(self.entries.iter().copied(), self.id, now_ms)
    }

    /// The least time from the last message about this series to the next summary.
    fn summary_pause_ms(&self, now_ms: i64) -> i64 {
        let count = i64::try_from(self.messages_ms(now_ms).len()).unwrap_or(i64::MAX);
        SUMMARY_STEP_MS.saturating_mul(count).max(WINDOW_MS)
    }

    /// Whether that pause has passed.
    fn allows_summary(&self, now_ms: i64) -> bool {
        let last_ms = self.messages_ms(now_ms).pop_last();
        last_ms.is_none_or(|ms| distance_ms(now_ms, ms) >= self.summary_pause_ms(now_ms))
    }
}

impl MessageScheduler<'_> {
    /// Returns the topics of the next message to this receiver. If there are none, no message is due.
    pub fn due(&self, to: &Recipient<'_>) -> Vec<Topic> {
        let sent_ms = messages_ms(self.list.entries().iter(), to.id, self.now_ms);
        let is_recent = |ms: &i64| distance_ms(self.now_ms, *ms) < PACE_MS;
        if sent_ms.len() >= UNPACED_MESSAGES_MAX && sent_ms.last().is_some_and(is_recent) {
            return Vec::new();
        }
        let after_ms = i64::try_from(to.after.as_millis()).unwrap_or(i64::MAX);
        let mut due = Vec::new();
        let mut unreported = Vec::new();
        // All summaries share a message. Only the leader sends them, or each side of a partition would.
        let mut summaries = Vec::new();
        let mut is_summary_due = false;
        for series in self.series(to) {
            let Some(topic) = self.topic(&series, after_ms) else { continue };
            match series.entries.iter().filter_map(|it| series.state(it)).min_by_key(urgency) {
                // An earlier attempt has failed, and is repeated.
                Some(DeliveryState::Owed(_) | DeliveryState::EndOwed(_)) => due.push(topic),
                // The receiver knows of the problem. Its end or an escalation is news, and a repetition is summarised.
                Some(DeliveryState::Begun(level)) => {
                    let is_worse = topic.level() == SafetyLevel::Failing && level < topic.level();
                    if topic.is_over || is_worse {
                        due.push(topic);
                    } else if series.has_unreported() && self.scope == ReportingScope::Cluster {
                        is_summary_due |= series.allows_summary(self.now_ms);
                        summaries.push(topic);
                    }
                }
                Some(DeliveryState::Ended) | None => unreported.push(topic),
            }
        }
        if is_summary_due {
            due.extend(summaries);
        }
        let ready = self.worth_reporting(unreported, after_ms, !due.is_empty());
        due.extend(ready);
        due
    }

    /// Selects from the topics that the receiver has not heard of those that go into a message now. `is_sending` says
    /// that a message is due anyway.
    fn worth_reporting(
        &self,
        unreported: Vec<Topic>,
        after_ms: i64,
        is_sending: bool,
    ) -> Vec<Topic> {
        let has_lasted = |topic: &Topic, time_ms| self.lasting_ms([topic], after_ms) >= time_ms;
        let (mut momentary, problems): (Vec<_>, Vec<_>) =
            unreported.into_iter().partition(Topic::is_momentary);
        let problems_ms = self.lasting_ms(&problems, after_ms);
        // One failure causes several incidents within seconds, and they belong into one message. So those that have
        // waited half of `after` go along with any message.
        let (major, minor): (Vec<_>, Vec<_>) = problems
            .into_iter()
            .partition(|topic| !topic.is_brief() && has_lasted(topic, (after_ms / 2).max(1)));
        momentary.retain(|topic| has_lasted(topic, after_ms / 2));
        let has_due_problem = !major.is_empty() && problems_ms >= after_ms;
        if has_due_problem
            || is_sending
            || momentary.iter().any(|topic| has_lasted(topic, after_ms))
        {
            major.into_iter().chain(momentary).collect()
        } else if problems_ms >= after_ms.max(SCATTERED_MS_MIN) {
            // No problem is worth a message by itself, but together they are.
            minor.into_iter().filter(|topic| has_lasted(topic, 1)).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether the heartbeat may be sent now. It asserts that the cluster has a leader, and that nothing unplanned has
    /// been wrong since the last one. A failure of the heartbeat's own URL, which has the subject `name`, does not
    /// count.
    pub fn allows_heartbeat(&self, name: &str) -> bool {
        let mut problems = self.status.safety.problems.iter();
        let is_safe = problems.all(|it| it.is_planned || is_failure_of(it.kind, &it.subject, name));
        let start_ms = self.now_ms.saturating_sub(WINDOW_MS);
        let incidents = self.list.incidents().filter(|it| self.is_reportable(it, name));
        let incidents = incidents.filter(|it| matches!(it.kind, IncidentKind::Problem(_)));
        // An end far in the future stems from a clock that was wrong.
        let spans: Vec<_> = incidents
            .map(|it| it.since_ms.max(start_ms)..it.until_ms.unwrap_or(self.now_ms))
            .filter(|span| distance_ms(self.now_ms, span.end) < WINDOW_MS)
            .collect();
        let is_quiet = spans.iter().all(|span| distance_ms(self.now_ms, span.end) >= QUIET_MS);
        // A problem has recurred if it began after a quiet time that followed earlier problems.
        let has_come_back = spans.iter().any(|span| {
            let mut earlier = spans.iter().filter(|other| other.start < span.start).peekable();
            earlier.peek().is_some() && earlier.all(|other| span.start - other.end >= QUIET_MS)
        });
        self.scope == ReportingScope::Cluster
            && self.status.uptime_seconds >= UPTIME_SECONDS_MIN
            && is_safe
            && is_quiet
            && !(has_come_back && covered_ms(spans) >= RECURRING_MS_MAX)
    }

    /// Whether an incident is worth reporting to the destination with this name. Its own failures are not, and neither
    /// are the first signs of a planned shutdown, or momentary incidents of ordinary work.
    fn is_reportable(&self, incident: &Incident, name: &str) -> bool {
        match incident.kind {
            IncidentKind::Problem(kind) => {
                !is_failure_of(kind, &incident.subject, name) && !is_prelude(incident, self.list)
            }
            _ => incident.is_momentary() && incident.level != SafetyLevel::Safe,
        }
    }

    /// Groups the receiver's incidents into series. Leaves out those with a message in flight, and those that are
    /// outside of this node's scope.
    fn series<'a>(&'a self, to: &Recipient<'a>) -> impl Iterator<Item = Series<'a>> {
        let id = to.id;
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for entry @ IncidentEntry { incident, told, messages_ms, .. } in self.list.entries() {
            let is_addressed = messages_ms.contains_key(id) || told.contains_key(id);
            if is_addressed && self.is_reportable(incident, to.name) {
                all.entry((incident.kind, &incident.subject)).or_default().push(entry);
            }
        }
        all.into_values().map(move |entries| Series { id, entries }).filter(|series| {
            let is_in_flight = series.entries.iter().any(|entry| {
                matches!(series.state(entry), Some(DeliveryState::Owed(at_ms) | DeliveryState::EndOwed(at_ms))
                    if distance_ms(self.now_ms, at_ms) < ATTEMPT_MS)
            });
            let is_in_scope = series.entries.last().is_some_and(|IncidentEntry { incident, .. }| {
                self.scope.covers(incident.kind, incident.level)
                    && (self.scope == ReportingScope::Cluster || incident.is_open())
            });
            is_in_scope && !is_in_flight
        })
    }

    /// Returns what a message would say about a series now, or `None` if there is nothing to say yet.
    fn topic(&self, series: &Series<'_>, after_ms: i64) -> Option<Topic> {
        let last = *series.entries.last()?;
        let is_known = |entry: &&IncidentEntry| {
            series.state(entry).is_some_and(|told| told != DeliveryState::Ended)
        };
        let has_begun = series.entries.iter().any(is_known);
        // An unreported incident expires with the window. A failover gets a day, because it may wait long for a summary.
        let is_fresh = |IncidentEntry { incident, .. }: &IncidentEntry| {
            let age_ms = incident.until_ms.map_or(0, |ms| distance_ms(self.now_ms, ms));
            has_begun || age_ms < if incident.is_momentary() { DAY_MS } else { window_ms(after_ms) }
        };
        let mut relevant = series.entries.clone();
        relevant.retain(|entry| series.state(entry).is_some() || is_fresh(entry));
        let is_over = match (last.incident.until_ms, series.state(last)) {
            (None, _) => false,
            (_, Some(DeliveryState::EndOwed(_) | DeliveryState::Ended)) => true,
            _ if last.incident.is_momentary() => true,
            (Some(until_ms), _) => {
                // A problem that has come back before may do so again. It is over only after twice its longest pause (and
                // at least four times `after`), or when the next summary would be due.
                let wait_ms = longest_pause_ms(&relevant).map_or(0, |pause_ms| {
                    pause_ms.max(after_ms.saturating_mul(2)).saturating_mul(2)
                });
                distance_ms(self.now_ms, until_ms)
                    >= wait_ms.min(series.summary_pause_ms(self.now_ms))
            }
        };
        let is_repeated_failover = last.incident.kind == IncidentKind::Failover
            && !has_begun
            && !series.allows_summary(self.now_ms);
        relevant.retain(|entry| series.state(entry) != Some(DeliveryState::Ended));
        if is_repeated_failover {
            return None;
        }
        Topic::new(relevant.into_iter().cloned().collect(), is_over)
    }

    /// Returns for how long any of these topics has had a problem within the window. A momentary incident counts with
    /// its age.
    fn lasting_ms<'a>(&self, topics: impl IntoIterator<Item = &'a Topic>, after_ms: i64) -> i64 {
        let start_ms = self.now_ms.saturating_sub(window_ms(after_ms));
        let incidents = topics.into_iter().flat_map(Topic::incidents);
        covered_ms(incidents.filter_map(|incident| {
            let since_ms = incident.since_ms;
            match incident.until_ms {
                Some(until_ms) if until_ms > since_ms => Some(since_ms.max(start_ms)..until_ms),
                // An incident stays open for some seconds after its problem has gone.
                None if !self.is_present(incident) => None,
                _ => Some(self.now_ms - distance_ms(self.now_ms, since_ms).max(1)..self.now_ms),
            }
        }))
    }

    /// Whether the status still has the incident's problem, and that is not planned.
    fn is_present(&self, incident: &Incident) -> bool {
        self.status.safety.problems.iter().any(|problem| {
            !problem.is_planned
                && (IncidentKind::Problem(problem.kind), &problem.subject)
                    == (incident.kind, &incident.subject)
        })
    }
}

/// The period over which the time of problems adds up. A receiver with a long `after` has a longer one.
fn window_ms(after_ms: i64) -> i64 {
    after_ms.saturating_mul(2).max(WINDOW_MS)
}

/// The sort key that finds a series' most urgent state: an owed message comes before what the receiver knows already.
fn urgency(told: &DeliveryState) -> u8 {
    match told {
        DeliveryState::Owed(_) | DeliveryState::EndOwed(_) => 0,
        DeliveryState::Begun(_) => 1,
        DeliveryState::Ended => 2,
    }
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
fn messages_ms<'a>(
    entries: impl Iterator<Item = &'a IncidentEntry>,
    id: &str,
    now_ms: i64,
) -> BTreeSet<i64> {
    let all = entries.filter_map(|entry| entry.messages_ms.get(id)).flatten().copied();
    all.filter(|ms| distance_ms(now_ms, *ms) < DAY_MS).collect()
}

/// Whether a problem is the failure of this destination itself, which only the other destinations can be told of.
fn is_failure_of(kind: ProblemKind, subject: &str, destination: &str) -> bool {
    kind == ProblemKind::NotifyFailing && subject == destination
}

/// What a message says about one kind and subject: the incidents of a series whose end the receiver has not heard of.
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

    pub(super) fn level(&self) -> SafetyLevel {
        self.incidents().map(|incident| incident.level).max().unwrap_or_default()
    }

    pub(super) fn is_momentary(&self) -> bool {
        self.last.incident.is_momentary()
    }

    /// Whether all its incidents are too short to be shown in the history.
    pub(super) fn is_brief(&self) -> bool {
        self.entries().all(|entry| entry.is_brief)
    }

    /// Returns the one incident that stands for this topic in the message. A summary of several has the start of the
    /// first, and the text of the last.
    pub fn summary(&self, now_ms: i64) -> Incident {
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
        let spans = self.incidents().map(|one| one.since_ms..one.until_ms.unwrap_or(now_ms));
        let total = format_duration(covered_ms(spans).unsigned_abs().div_ceil(1000));
        Incident {
            text: format!("{} (on and off, for at least {total} in all)", last.text),
            level: self.level(),
            since_ms: first.since_ms,
            until_ms,
            ..last.clone()
        }
    }

    /// Returns the entries to merge into the history before this topic is sent to the receiver `id`. They mark it as
    /// owed.
    pub fn attempted(&self, id: &str, now_ms: i64) -> Vec<IncidentEntry> {
        let end = DeliveryState::EndOwed(now_ms);
        self.with_states(id, end, if self.is_over { end } else { DeliveryState::Owed(now_ms) })
    }

    /// Returns the entries to merge into the history when the message that was sent at `sent_ms` has arrived.
    pub fn delivered(&self, id: &str, sent_ms: i64) -> Vec<IncidentEntry> {
        let last =
            if self.is_over { DeliveryState::Ended } else { DeliveryState::Begun(self.level()) };
        let mut entries = self.with_states(id, DeliveryState::Ended, last);
        if let Some(last) = entries.last_mut() {
            last.messages_ms.entry(id.to_owned()).or_default().insert(sent_ms);
            // An incident that a person was told of must be visible in the history.
            last.is_brief = false;
        }
        entries
    }

    /// Copies the entries, with one state of delivery for the earlier incidents and another for the last.
    fn with_states(
        &self,
        id: &str,
        earlier: DeliveryState,
        last: DeliveryState,
    ) -> Vec<IncidentEntry> {
        let note = |entry: &IncidentEntry, told| IncidentEntry {
            told: [(id.to_owned(), told)].into(),
            ..entry.clone()
        };
        let earlier = self.earlier.iter().map(|entry| note(entry, earlier));
        earlier.chain([note(&self.last, last)]).collect()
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
