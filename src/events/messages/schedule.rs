//! The rule for telling: what a receiver has to hear now, and whether the heartbeat may be called. It is a pure function
//! of the status, the history and the time.
//!
//! 1. The time of all problems of which a receiver has not heard adds up over ten minutes. At the receiver's `after`, it
//!    gets a message.
//! 2. The end of a problem gets a message too. If the problem has come back before, that waits, and summaries follow.
//! 3. After 40 messages in a day, the next ones are so far apart that a day has fewer than 250.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::topic::{Topic, covered_ms};
use crate::incidents::planned::is_prelude;
use crate::incidents::{Entry, List, Told, Voice, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyLevel, Status};

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;

/// The time of problems adds up over this period.
const WINDOW_MS: i64 = 10 * MINUTE_MS;

/// Problems of which none is worth a message by itself have to add up to at least this time.
const SCATTERED_MS_MIN: i64 = 30_000;

/// How long a delivery may take until every node knows its outcome. A node that has lost the leadership finishes its own.
const ATTEMPT_MS: i64 = 12_000;

/// The pause between two summaries grows by this time with each message about the same problem in a day.
const SUMMARY_STEP_MS: i64 = 5 * MINUTE_MS;

/// ntfy.sh takes 250 messages a day ("Limitations" in its manual on publishing). These allow 232.
const UNPACED_MESSAGES_MAX: usize = 40;
const PACE_MS: i64 = DAY_MS / 192;

/// How long there must have been no problem before the heartbeat is called. It is longer than the heartbeat's period.
const QUIET_MS: i64 = 45_000;

/// Problems that keep coming back stop the heartbeat for as long as they add up to this time in the window.
const RECURRING_MS_MAX: i64 = 60_000;

/// A node that has run for a shorter time may be in a loop of crashes.
const UPTIME_SECONDS_MIN: u64 = 10;

/// What the node that speaks knows.
pub struct Situation<'a> {
    pub status: &'a Status,
    pub list: &'a List,
    pub voice: Voice,
    pub now_ms: i64,
}

/// A receiver of messages.
pub struct Addressee<'a> {
    pub id: &'a str,
    /// The subject of the problem that it has when it fails.
    pub name: &'a str,
    /// How long problems must have lasted.
    pub after: Duration,
}

/// The incidents of one kind and subject that concern a receiver, oldest first.
struct Series<'a> {
    id: &'a str,
    entries: Vec<&'a Entry>,
}

impl Series<'_> {
    fn told(&self, entry: &Entry) -> Option<Told> {
        entry.told.get(self.id).copied()
    }

    fn has_untold(&self) -> bool {
        self.entries.iter().any(|entry| self.told(entry).is_none())
    }

    /// The times of the messages about it in the last day.
    fn messages_ms(&self, now_ms: i64) -> BTreeSet<i64> {
        messages_ms(self.entries.iter().copied(), self.id, now_ms)
    }

    fn summary_pause_ms(&self, now_ms: i64) -> i64 {
        let count = i64::try_from(self.messages_ms(now_ms).len()).unwrap_or(i64::MAX);
        SUMMARY_STEP_MS.saturating_mul(count).max(WINDOW_MS)
    }

    fn allows_summary(&self, now_ms: i64) -> bool {
        let last_ms = self.messages_ms(now_ms).pop_last();
        last_ms.is_none_or(|ms| distance_ms(now_ms, ms) >= self.summary_pause_ms(now_ms))
    }
}

impl Situation<'_> {
    /// The topics of the next message to this receiver. If there are none, no message is due.
    pub fn due(&self, to: &Addressee<'_>) -> Vec<Topic> {
        let sent_ms = messages_ms(self.list.entries().iter(), to.id, self.now_ms);
        let is_recent = |ms: &i64| distance_ms(self.now_ms, *ms) < PACE_MS;
        if sent_ms.len() >= UNPACED_MESSAGES_MAX && sent_ms.last().is_some_and(is_recent) {
            return Vec::new();
        }
        let after_ms = i64::try_from(to.after.as_millis()).unwrap_or(i64::MAX);
        let mut due = Vec::new();
        let mut unknown = Vec::new();
        // All summaries share a message. Only the leader sends them, or each side of a partition would.
        let (mut summaries, mut is_summary_due) = (Vec::new(), false);
        for series in self.series(to) {
            let Some(topic) = self.topic(&series, after_ms) else { continue };
            match series.entries.iter().filter_map(|it| series.told(it)).min_by_key(urgency) {
                Some(Told::Owed(_) | Told::EndOwed(_)) => due.push(topic),
                Some(Told::Begun(level)) => {
                    let is_worse = topic.level() == SafetyLevel::Failing && level < topic.level();
                    if topic.is_over || is_worse {
                        due.push(topic);
                    } else if series.has_untold() && self.voice == Voice::Cluster {
                        is_summary_due |= series.allows_summary(self.now_ms);
                        summaries.push(topic);
                    }
                }
                Some(Told::Ended) | None => unknown.push(topic),
            }
        }
        if is_summary_due {
            due.extend(summaries);
        }
        let is_long = |topic: &Topic, time_ms| self.lasting_ms([topic], after_ms) >= time_ms;
        let (events, problems): (Vec<_>, Vec<_>) =
            unknown.into_iter().partition(Topic::is_momentary);
        let problems_ms = self.lasting_ms(&problems, after_ms);
        // One failure causes several problems within seconds, and they belong into one message.
        let (main, minor): (Vec<_>, Vec<_>) = problems
            .into_iter()
            .partition(|it| !it.is_brief() && is_long(it, (after_ms / 2).max(1)));
        let events: Vec<_> = events.into_iter().filter(|it| is_long(it, after_ms / 2)).collect();
        let has_due_problem = !main.is_empty() && problems_ms >= after_ms;
        if has_due_problem || !due.is_empty() || events.iter().any(|it| is_long(it, after_ms)) {
            due.extend(main.into_iter().chain(events));
        } else if problems_ms >= after_ms.max(SCATTERED_MS_MIN) {
            due.extend(minor.into_iter().filter(|it| is_long(it, 1)));
        }
        due
    }

    /// The heartbeat says that somebody is there, and that nothing has been wrong since the last one. `name` is the
    /// subject of the problem that it has when its own URL fails.
    pub fn allows_heartbeat(&self, name: &str) -> bool {
        let mut problems = self.status.safety.problems.iter();
        let is_safe = problems.all(|it| it.is_planned || is_failure_of(it.kind, &it.subject, name));
        let start_ms = self.now_ms.saturating_sub(WINDOW_MS);
        let incidents = self.list.incidents().filter(|it| self.is_worrying(it, name));
        let incidents = incidents.filter(|it| matches!(it.kind, IncidentKind::Problem(_)));
        // An end far in the future stems from a clock that was wrong.
        let spans: Vec<_> = incidents
            .map(|it| it.since_ms.max(start_ms)..it.until_ms.unwrap_or(self.now_ms))
            .filter(|span| distance_ms(self.now_ms, span.end) < WINDOW_MS)
            .collect();
        let is_quiet = spans.iter().all(|span| distance_ms(self.now_ms, span.end) >= QUIET_MS);
        let has_come_back = spans.iter().any(|span| {
            let mut earlier = spans.iter().filter(|other| other.start < span.start).peekable();
            earlier.peek().is_some() && earlier.all(|other| span.start - other.end >= QUIET_MS)
        });
        self.voice == Voice::Cluster
            && self.status.uptime_seconds >= UPTIME_SECONDS_MIN
            && is_safe
            && is_quiet
            && !(has_come_back && covered_ms(spans) >= RECURRING_MS_MAX)
    }

    /// Whether an incident is a reason to tell the destination with this name.
    fn is_worrying(&self, incident: &Incident, name: &str) -> bool {
        match incident.kind {
            IncidentKind::Problem(kind) => {
                !is_failure_of(kind, &incident.subject, name) && !is_prelude(incident, self.list)
            }
            _ => incident.is_momentary() && incident.level != SafetyLevel::Safe,
        }
    }

    /// The series that this node may tell of now.
    fn series<'a>(&'a self, to: &Addressee<'a>) -> impl Iterator<Item = Series<'a>> {
        let id = to.id;
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for entry @ Entry { incident, told, messages_ms, .. } in self.list.entries() {
            let is_addressed = messages_ms.contains_key(id) || told.contains_key(id);
            if is_addressed && self.is_worrying(incident, to.name) {
                all.entry((incident.kind, &incident.subject)).or_default().push(entry);
            }
        }
        all.into_values().map(move |entries| Series { id, entries }).filter(|series| {
            let is_on_its_way = series.entries.iter().any(|entry| {
                matches!(series.told(entry), Some(Told::Owed(at_ms) | Told::EndOwed(at_ms))
                    if distance_ms(self.now_ms, at_ms) < ATTEMPT_MS)
            });
            let may_tell = series.entries.last().is_some_and(|Entry { incident, .. }| {
                self.voice.covers(incident.kind, incident.level)
                    && (self.voice == Voice::Cluster || incident.is_open())
            });
            may_tell && !is_on_its_way
        })
    }

    /// What a message would say about a series now.
    fn topic(&self, series: &Series<'_>, after_ms: i64) -> Option<Topic> {
        let last = *series.entries.last()?;
        let is_known = |entry: &&Entry| series.told(entry).is_some_and(|told| told != Told::Ended);
        let has_begun = series.entries.iter().any(is_known);
        // A failover may have to wait long for the next summary.
        let is_fresh = |Entry { incident, .. }: &Entry| {
            let age_ms = incident.until_ms.map_or(0, |ms| distance_ms(self.now_ms, ms));
            has_begun || age_ms < if incident.is_momentary() { DAY_MS } else { window_ms(after_ms) }
        };
        let mut relevant = series.entries.clone();
        relevant.retain(|entry| series.told(entry).is_some() || is_fresh(entry));
        let is_over = match (last.incident.until_ms, series.told(last)) {
            (None, _) => false,
            (_, Some(Told::EndOwed(_) | Told::Ended)) => true,
            _ if last.incident.is_momentary() => true,
            (Some(until_ms), _) => {
                let doubt_ms = longest_pause_ms(&relevant).map_or(0, |pause_ms| {
                    pause_ms.max(after_ms.saturating_mul(2)).saturating_mul(2)
                });
                distance_ms(self.now_ms, until_ms)
                    >= doubt_ms.min(series.summary_pause_ms(self.now_ms))
            }
        };
        let is_repeated_failover = last.incident.kind == IncidentKind::Failover
            && !has_begun
            && !series.allows_summary(self.now_ms);
        relevant.retain(|entry| series.told(entry) != Some(Told::Ended));
        if is_repeated_failover {
            return None;
        }
        Topic::new(relevant.into_iter().cloned().collect(), is_over)
    }

    /// For how long these topics have had a problem in the window. For what has happened at one moment, it is the age.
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

    fn is_present(&self, incident: &Incident) -> bool {
        self.status.safety.problems.iter().any(|problem| {
            !problem.is_planned
                && (IncidentKind::Problem(problem.kind), &problem.subject)
                    == (incident.kind, &incident.subject)
        })
    }
}

/// A receiver with a long `after` has a longer window.
fn window_ms(after_ms: i64) -> i64 {
    after_ms.saturating_mul(2).max(WINDOW_MS)
}

/// A message that is owed comes before what a receiver knows already.
fn urgency(told: &Told) -> u8 {
    match told {
        Told::Owed(_) | Told::EndOwed(_) => 0,
        Told::Begun(_) => 1,
        Told::Ended => 2,
    }
}

/// The longest time for which a problem has been gone before it came back, in its present run of repetitions.
fn longest_pause_ms(entries: &[&Entry]) -> Option<i64> {
    let pauses_ms = entries.array_windows().rev().map_while(|[earlier, later]| {
        let pause_ms = distance_ms(later.incident.since_ms, earlier.incident.until_ms?);
        (pause_ms < HOUR_MS).then_some(pause_ms)
    });
    pauses_ms.max()
}

fn messages_ms<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    id: &str,
    now_ms: i64,
) -> BTreeSet<i64> {
    let all = entries.filter_map(|entry| entry.messages_ms.get(id)).flatten().copied();
    all.filter(|ms| distance_ms(now_ms, *ms) < DAY_MS).collect()
}

/// Only the other destinations can be told that one fails.
fn is_failure_of(kind: ProblemKind, subject: &str, destination: &str) -> bool {
    kind == ProblemKind::NotifyFailing && subject == destination
}
