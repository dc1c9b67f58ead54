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
//! Steps 2 and 3 advance each incident's [`DeliveryState`] for that receiver. What is due depends on that state:
//!
//! | The receiver           | A message is due                                                                  |
//! |------------------------|-----------------------------------------------------------------------------------|
//! | has not heard of it    | when all such problems add up to its setting `after` within the last ten minutes  |
//! | has missed an attempt  | at once                                                                           |
//! | knows of the problem   | when it is over or has become `Failing`; for repetitions, in a periodic *summary* |
//!
//! For example, with the default `after` of 30 s, a backup fails for 20 s of each minute. The first message goes out 10 s
//! into the second failure. While that goes on, summaries follow at least ten minutes apart. The last message says that
//! the problem is over. All decisions are pure functions of the status, the history and the time.

use std::collections::BTreeMap;
use std::time::Duration;

use super::series::{Series, sent_in_last_day};
use super::topic::{Topic, covered_ms};
use crate::incidents::planned::is_prelude;
use crate::incidents::{DeliveryState, IncidentEntry, IncidentList, ReportingScope, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyLevel, Status};

pub(super) const MINUTE_MS: i64 = 60_000;
pub(super) const HOUR_MS: i64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: i64 = 24 * HOUR_MS;

/// The time of problems adds up over this period, the *window*.
pub(super) const WINDOW_MS: i64 = 10 * MINUTE_MS;

/// Problems that are each too short for a message have to add up to at least this time.
const SCATTERED_MS_MIN: i64 = 30_000;

/// After this many messages in a day, the next ones are [`PACE_MS`] apart. That allows 40 + 192 a day, and ntfy.sh takes
/// 250 ("Limitations" in its manual on publishing).
const UNPACED_MESSAGES_MAX: usize = 40;
const PACE_MS: i64 = DAY_MS / 192;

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
pub struct MessageReceiver<'a> {
    /// The key under which the history records this receiver's messages.
    pub id: &'a str,
    /// The receiver's name, which is the subject of the problem that is raised when deliveries to it fail.
    pub name: &'a str,
    /// How long problems must have lasted before this receiver is notified.
    pub after: Duration,
}

impl MessageScheduler<'_> {
    /// Returns the topics of the next message to this receiver. If there are none, no message is due.
    pub fn due(&self, receiver: &MessageReceiver<'_>) -> Vec<Topic> {
        if self.is_rate_limited(receiver) {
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
            let Some(topic) = series.topic(after_ms, self.now_ms) else { continue };
            match series.most_urgent_state() {
                // An earlier attempt has failed, and is repeated.
                Some(DeliveryState::StartAttempted(_) | DeliveryState::EndAttempted(_)) => {
                    due.push(topic);
                }
                // The receiver knows of the problem. Its end or an escalation is sent at once. A repetition waits for a
                // summary, which only the leader sends, or each side of a partition would.
                Some(DeliveryState::StartDelivered(level)) => {
                    let is_worse = topic.level() == SafetyLevel::Failing && level < topic.level();
                    if topic.is_over || is_worse {
                        due.push(topic);
                    } else if series.has_unreported() && self.scope == ReportingScope::Cluster {
                        is_summary_due |= series.allows_summary(self.now_ms);
                        summaries.push(topic);
                    }
                }
                Some(DeliveryState::EndDelivered) | None => unreported.push(topic),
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

    /// Whether the receiver has had so many messages in the last day that the next has to wait.
    fn is_rate_limited(&self, receiver: &MessageReceiver<'_>) -> bool {
        let sent_ms = sent_in_last_day(self.list.entries().iter(), receiver.id, self.now_ms);
        let is_recent = |ms: &i64| distance_ms(self.now_ms, *ms) < PACE_MS;
        sent_ms.len() >= UNPACED_MESSAGES_MAX && sent_ms.last().is_some_and(is_recent)
    }

    /// Selects from the topics that the receiver has not heard of those that go into a message now. `is_sending` says
    /// that a message is due anyway.
    ///
    /// A topic that has lasted for `after` causes a message. One that has lasted for half of that is *ripe*, and goes along
    /// with any message, because one failure causes several incidents within seconds, which belong together.
    fn worth_reporting(
        &self,
        unreported: Vec<Topic>,
        after_ms: i64,
        is_sending: bool,
    ) -> Vec<Topic> {
        let topic_ms = |topic: &Topic| self.lasting_ms([topic], after_ms);
        let ripe_ms = after_ms / 2;
        let (mut momentary, problems): (Vec<_>, Vec<_>) =
            unreported.into_iter().partition(Topic::is_momentary);
        momentary.retain(|topic| topic_ms(topic) >= ripe_ms);
        let all_problems_ms = self.lasting_ms(&problems, after_ms);
        // A problem that has added no time is never ripe, even if `after` is zero.
        let (ripe_problems, unripe_problems): (Vec<_>, Vec<_>) = problems
            .into_iter()
            .partition(|topic| !topic.is_hidden() && topic_ms(topic) >= ripe_ms.max(1));

        let has_due_problem = !ripe_problems.is_empty() && all_problems_ms >= after_ms;
        let has_due_momentary = || momentary.iter().any(|topic| topic_ms(topic) >= after_ms);
        if has_due_problem || is_sending || has_due_momentary() {
            ripe_problems.into_iter().chain(momentary).collect()
        } else if all_problems_ms >= after_ms.max(SCATTERED_MS_MIN) {
            // No problem is ripe, but together they are worth a message. Name all that have added any time.
            unripe_problems.into_iter().filter(|topic| topic_ms(topic) > 0).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether an incident is worth reporting to the receiver with this name. Its own failures are not, and neither are
    /// the first signs of a planned shutdown (its *prelude*), or momentary incidents of ordinary work.
    pub(super) fn is_reportable(&self, incident: &Incident, name: &str) -> bool {
        match incident.kind {
            IncidentKind::Problem(kind) => {
                !is_failure_of(kind, &incident.subject, name) && !is_prelude(incident, self.list)
            }
            _ => incident.is_momentary() && incident.level != SafetyLevel::Safe,
        }
    }

    /// Groups the receiver's incidents into series. Leaves out those with a message in flight, and those that are
    /// outside of this node's scope.
    fn series<'a>(&'a self, receiver: &MessageReceiver<'a>) -> impl Iterator<Item = Series<'a>> {
        let id = receiver.id;
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for entry @ IncidentEntry { incident, delivery, audience, .. } in self.list.entries() {
            // A receiver that was configured only after an incident had ended is in neither map.
            let is_addressed = audience.contains_key(id) || delivery.contains_key(id);
            if is_addressed && self.is_reportable(incident, receiver.name) {
                all.entry((incident.kind, &incident.subject)).or_default().push(entry);
            }
        }
        all.into_values().map(move |entries| Series { receiver_id: id, entries }).filter(|series| {
            // A node without a quorum reports only on some kinds of problems, and only while they last.
            let is_in_scope =
                series.entries.last().is_some_and(|IncidentEntry { incident, .. }| {
                    self.scope.covers(incident.kind, incident.level)
                        && (self.scope == ReportingScope::Cluster || incident.is_open())
                });
            is_in_scope && !series.is_in_flight(self.now_ms)
        })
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
pub(super) fn window_ms(after_ms: i64) -> i64 {
    after_ms.saturating_mul(2).max(WINDOW_MS)
}

/// Whether a problem is the failure of this receiver itself, which only the other receivers can be told of.
pub(super) fn is_failure_of(kind: ProblemKind, subject: &str, receiver_name: &str) -> bool {
    kind == ProblemKind::NotifyFailing && subject == receiver_name
}
