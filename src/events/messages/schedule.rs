//! Decides when the cluster's owner is notified, and of what: real problems soon, but no flood for one that flaps.
//!
//! The input is the history of *incidents*. Each has a kind and a subject, such as "member lost" and "n2". It is either
//! a problem with a start and perhaps an end, or *momentary*, like a failover. A *receiver* is a configured
//! destination, such as a chat. The node that reports for the cluster does this periodically for each receiver:
//!
//! 1. It calls [`MessageScheduler::due`]. That groups the incidents of one kind and subject into a [`Series`], makes a
//!    [`Topic`] of what there is to say about each series, and returns the topics that should be sent now.
//! 2. It records [`Topic::attempted`] in the history, and sends all topics in one message.
//! 3. When the message has arrived, it records [`Topic::delivered`].
//!
//! So each incident has a [`DeliveryState`] for each receiver. It has none at first, is `Owed` from step 2 on, and
//! `Begun` from step 3 on. The message about its end likewise makes it `EndOwed` and then `Ended`. The policy is:
//!
//! - The time of all problems that a receiver has not heard of adds up over the last ten minutes, the *window*. When
//!   the sum reaches the receiver's setting `after` (30 s by default), it gets a message.
//! - The end of a problem gets a message too. If the problem has come back before, that message waits, and further
//!   repetitions are reported in occasional *summaries*.
//! - After 40 messages in a day, the next ones are so far apart that a day has fewer than 250.
//!
//! [`MessageScheduler::allows_heartbeat`] decides on the *heartbeat*, a periodic call to an outside monitor that raises
//! an alarm when the calls stop. All decisions are pure functions of the status, the history and the time.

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

/// For this long after an attempt, a message counts as in flight, and is not sent again. By then every node knows the
/// outcome. That matters after a change of the leader, because the old one still finishes its deliveries.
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
    pub fn due(&self, receiver: &Recipient<'_>) -> Vec<Topic> {
        // Keep to the daily limit.
        let sent_ms = messages_ms(self.list.entries().iter(), receiver.id, self.now_ms);
        let is_recent = |ms: &i64| distance_ms(self.now_ms, *ms) < PACE_MS;
        if sent_ms.len() >= UNPACED_MESSAGES_MAX && sent_ms.last().is_some_and(is_recent) {
            return Vec::new();
        }
        // Sort the topics by what the receiver knows of them: into those that are due in any case, those that it has
        // not heard of, and repetitions of problems that it knows.
        let after_ms = i64::try_from(receiver.after.as_millis()).unwrap_or(i64::MAX);
        let mut due = Vec::new();
        let mut unreported = Vec::new();
        let mut summaries = Vec::new();
        let mut is_summary_due = false;
        for series in self.series(receiver) {
            let Some(topic) = self.topic(&series, after_ms) else { continue };
            let states = series.entries.iter().filter_map(|entry| series.state(entry));
            match states.min_by_key(urgency) {
                // An earlier attempt has failed, and is repeated.
                Some(DeliveryState::Owed(_) | DeliveryState::EndOwed(_)) => due.push(topic),
                // The receiver knows of the problem. Its end or an escalation is sent at once. A repetition waits for a
                // summary, which only the leader sends, or each side of a partition would.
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
        // If one summary is due, all of them go into the message.
        if is_summary_due {
            due.extend(summaries);
        }
        let is_sending = !due.is_empty();
        let ready = self.worth_reporting(unreported, after_ms, is_sending);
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
        // A problem that has lasted for half of `after` is ripe, and so is a momentary incident of that age. Ripe
        // topics go along with any message, because one failure causes several incidents within seconds, which belong
        // together.
        let problems_ms = self.lasting_ms(&problems, after_ms);
        let (ripe_problems, short_problems): (Vec<_>, Vec<_>) = problems
            .into_iter()
            .partition(|topic| !topic.is_brief() && has_lasted(topic, (after_ms / 2).max(1)));
        momentary.retain(|topic| has_lasted(topic, after_ms / 2));
        // They cause a message of their own once the whole of `after` is reached.
        let has_due_problem = !ripe_problems.is_empty() && problems_ms >= after_ms;
        let has_due_momentary = || momentary.iter().any(|topic| has_lasted(topic, after_ms));
        if has_due_problem || is_sending || has_due_momentary() {
            ripe_problems.into_iter().chain(momentary).collect()
        } else if problems_ms >= after_ms.max(SCATTERED_MS_MIN) {
            // No problem is worth a message by itself, but together they are. Name all that have added any time.
            short_problems.into_iter().filter(|topic| has_lasted(topic, 1)).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether the heartbeat may be sent now. It asserts that the cluster has a leader, and that nothing unplanned has
    /// been wrong since the last one. A failure of the heartbeat's own URL, which has the subject `name`, does not
    /// count.
    pub fn allows_heartbeat(&self, name: &str) -> bool {
        let mut problems = self.status.safety.problems.iter();
        let is_safe_now = problems.all(|problem| {
            problem.is_planned || is_failure_of(problem.kind, &problem.subject, name)
        });
        // Collect the times at which there were problems within the window. The filter uses the distance in either
        // direction, so it also drops an end far in the future, which stems from a clock that was wrong.
        let start_ms = self.now_ms.saturating_sub(WINDOW_MS);
        let incidents = self.list.incidents().filter(|incident| self.is_reportable(incident, name));
        let incidents =
            incidents.filter(|incident| matches!(incident.kind, IncidentKind::Problem(_)));
        let spans: Vec<_> = incidents
            .map(|incident| {
                incident.since_ms.max(start_ms)..incident.until_ms.unwrap_or(self.now_ms)
            })
            .filter(|span| distance_ms(self.now_ms, span.end) < WINDOW_MS)
            .collect();
        let is_quiet = spans.iter().all(|span| distance_ms(self.now_ms, span.end) >= QUIET_MS);
        // Problems have come back if there was a quiet time between two of them. A heartbeat in each such gap would
        // hide the flapping from the monitor.
        let has_come_back = spans.iter().any(|span| {
            let mut earlier = spans.iter().filter(|other| other.start < span.start).peekable();
            earlier.peek().is_some() && earlier.all(|other| span.start - other.end >= QUIET_MS)
        });
        self.scope == ReportingScope::Cluster
            && self.status.uptime_seconds >= UPTIME_SECONDS_MIN
            && is_safe_now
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
    fn series<'a>(&'a self, receiver: &Recipient<'a>) -> impl Iterator<Item = Series<'a>> {
        let id = receiver.id;
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for entry @ IncidentEntry { incident, told, messages_ms, .. } in self.list.entries() {
            // A receiver that was configured only after an incident had ended is in neither map.
            let is_addressed = messages_ms.contains_key(id) || told.contains_key(id);
            if is_addressed && self.is_reportable(incident, receiver.name) {
                all.entry((incident.kind, &incident.subject)).or_default().push(entry);
            }
        }
        all.into_values().map(move |entries| Series { id, entries }).filter(|series| {
            let is_in_flight = series.entries.iter().any(|entry| {
                matches!(series.state(entry), Some(DeliveryState::Owed(at_ms) | DeliveryState::EndOwed(at_ms))
                    if distance_ms(self.now_ms, at_ms) < ATTEMPT_MS)
            });
            // A node without a quorum reports only on some kinds of problems, and only while they last.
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
        let is_reported_and_not_ended = |entry: &&IncidentEntry| {
            series.state(entry).is_some_and(|state| state != DeliveryState::Ended)
        };
        // The receiver still expects to hear how this series ends.
        let awaits_end = series.entries.iter().any(is_reported_and_not_ended);
        // Otherwise, an incident that was never reported is dropped when it has left the window. A momentary one is
        // kept for a day, because a repeated failover may wait long for its summary.
        let is_fresh = |IncidentEntry { incident, .. }: &IncidentEntry| {
            let age_ms = incident.until_ms.map_or(0, |ms| distance_ms(self.now_ms, ms));
            let age_max_ms = if incident.is_momentary() { DAY_MS } else { window_ms(after_ms) };
            awaits_end || age_ms < age_max_ms
        };
        let mut relevant = series.entries.clone();
        relevant.retain(|entry| series.state(entry).is_some() || is_fresh(entry));
        // Decide whether the message may say that the problem is over.
        let is_over = match (last.incident.until_ms, series.state(last)) {
            (None, _) => false,
            // An earlier message has said so already, or has tried to.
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
        // A failover that closely follows the message about an earlier one waits as long as a summary would.
        let is_repeated_failover = last.incident.kind == IncidentKind::Failover
            && !awaits_end
            && !series.allows_summary(self.now_ms);
        if is_repeated_failover {
            return None;
        }
        // The incidents whose end the receiver knows were needed only to measure the pauses.
        relevant.retain(|entry| series.state(entry) != Some(DeliveryState::Ended));
        Topic::new(relevant.into_iter().cloned().collect(), is_over)
    }

    /// Returns for how long any of these topics has had a problem within the window. Overlapping times count once. An
    /// open incident and a momentary one count with their whole age.
    fn lasting_ms<'a>(&self, topics: impl IntoIterator<Item = &'a Topic>, after_ms: i64) -> i64 {
        let start_ms = self.now_ms.saturating_sub(window_ms(after_ms));
        let incidents = topics.into_iter().flat_map(Topic::incidents);
        covered_ms(incidents.filter_map(|incident| {
            let since_ms = incident.since_ms;
            match incident.until_ms {
                // The problem has ended.
                Some(until_ms) if until_ms > since_ms => Some(since_ms.max(start_ms)..until_ms),
                // The problem has gone, and its incident only stays open for some seconds more.
                None if !self.is_present(incident) => None,
                // The problem still exists, or the incident is momentary. It counts for at least 1 ms.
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

    /// Copies the topic's entries, and sets the state of the receiver `id`: to `last` in the last entry, and to
    /// `earlier` in the others. The states of other receivers are left out, and stay as they are when the copies are
    /// merged.
    fn with_states(
        &self,
        id: &str,
        earlier: DeliveryState,
        last: DeliveryState,
    ) -> Vec<IncidentEntry> {
        let note = |entry: &IncidentEntry, state| IncidentEntry {
            told: [(id.to_owned(), state)].into(),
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
