//! Decides when the cluster's owner is notified, and of what: real problems soon, but no flood for one that flaps.
//!
//! The input is the history of *incidents*. Each has a kind and a subject, such as "member lost" and "n2". It is either
//! a problem with a start and perhaps an end, or *momentary*, like a failover. A *receiver* is a configured
//! destination, such as a chat. The node that reports for the cluster does this periodically for each receiver:
//!
//! 1. It calls [`MessageScheduler::due`]. That groups the incidents of one kind and subject into a [`Series`], makes a
//!    [`Topic`] of what there is to say about each series, and returns the topics that should be sent now.
//! 2. It records in the history that it *attempts* to send them, and sends them in one message. For some seconds that
//!    message is *in flight*, and its series are left alone.
//! 3. When the message has arrived, it records that it is *delivered*.
//!
//! So each series has a [`DeliveryState`] for each receiver, on which it depends what is due:
//!
//! | State | The receiver | A message is due |
//! |---|---|---|
//! | none, `EndDelivered` | has not heard of the newest incidents | when they have lasted long enough ([`FirstReport`]) |
//! | `StartAttempted`, `EndAttempted` | has missed a message | at once |
//! | `StartDelivered` | knows of the problem | when it is over or has become `Failing`. Repetitions wait for a periodic *summary*. |
//!
//! For example, a backup fails for 20 s of each minute, and the receiver has the default minimum duration of 30 s. The
//! first message goes out 10 s into the second failure. While that goes on, summaries follow at least ten minutes apart.
//! The last message says that the problem is over. All decisions are pure functions of the status, the history and the
//! time.

use std::collections::BTreeMap;
use std::time::Duration;

use super::first_report::FirstReport;
use super::series::{Series, sent_in_last_day};
use super::topic::Topic;
use crate::incidents::{
    DeliveryState, IncidentEntry, IncidentList, ReportingScope, distance_ms, is_prelude,
};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyLevel, Status};

pub(super) const MINUTE_MS: i64 = 60_000;
pub(super) const HOUR_MS: i64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: i64 = 24 * HOUR_MS;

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
    /// How long problems must have lasted before this receiver is notified. This is its setting `after`.
    pub min_duration: Duration,
}

impl MessageReceiver<'_> {
    fn min_duration_ms(&self) -> i64 {
        i64::try_from(self.min_duration.as_millis()).unwrap_or(i64::MAX)
    }
}

impl MessageScheduler<'_> {
    /// Returns the topics of the next message to this receiver. If there are none, no message is due.
    pub fn due(&self, receiver: &MessageReceiver<'_>) -> Vec<Topic> {
        if self.is_rate_limited(receiver) {
            return Vec::new();
        }
        // Sort the topics by the table above.
        let mut due = Vec::new();
        let mut unreported = Vec::new();
        let mut summaries = Vec::new();
        let mut is_summary_due = false;
        for series in self.series(receiver) {
            let Some(topic) = series.topic() else { continue };
            match series.delivery_state() {
                None | Some(DeliveryState::EndDelivered) => unreported.push(topic),
                Some(DeliveryState::StartAttempted(_) | DeliveryState::EndAttempted(_)) => {
                    due.push(topic);
                }
                Some(DeliveryState::StartDelivered(reported_level)) => {
                    let has_become_failing = topic.level() == SafetyLevel::Failing
                        && reported_level != SafetyLevel::Failing;
                    // Only the leader sends summaries, or each side of a partition would.
                    let may_summarise = self.scope == ReportingScope::Cluster;
                    if topic.is_over || has_become_failing {
                        due.push(topic);
                    } else if series.has_unreported() && may_summarise {
                        is_summary_due |= series.allows_summary();
                        summaries.push(topic);
                    }
                }
            }
        }
        // If one summary is due, all of them go into the message.
        if is_summary_due {
            due.extend(summaries);
        }
        let first_report = FirstReport {
            status: self.status,
            min_duration_ms: receiver.min_duration_ms(),
            now_ms: self.now_ms,
        };
        let is_other_message_due = !due.is_empty();
        due.extend(first_report.select(unreported, is_other_message_due));
        due
    }

    /// Whether the receiver has had so many messages in the last day that the next has to wait.
    fn is_rate_limited(&self, receiver: &MessageReceiver<'_>) -> bool {
        let sent_ms = sent_in_last_day(self.list.entries().iter(), receiver.id, self.now_ms);
        let is_recent = |ms: &i64| distance_ms(self.now_ms, *ms) < PACE_MS;
        sent_ms.len() >= UNPACED_MESSAGES_MAX && sent_ms.last().is_some_and(is_recent)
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
        let receiver_id = receiver.id;
        let min_duration_ms = receiver.min_duration_ms();
        let now_ms = self.now_ms;
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for entry @ IncidentEntry { incident, .. } in self.list.entries() {
            // An incident is not addressed to a receiver that was configured only after its end.
            if entry.is_addressed_to(receiver_id) && self.is_reportable(incident, receiver.name) {
                all.entry((incident.kind, &incident.subject)).or_default().push(entry);
            }
        }
        all.into_values()
            .map(move |entries| Series { entries, receiver_id, min_duration_ms, now_ms })
            .filter(|series| self.is_in_scope(series) && !series.is_in_flight())
    }

    /// A node without a quorum reports only on some kinds of problems, and only while they last.
    fn is_in_scope(&self, series: &Series<'_>) -> bool {
        series.entries.last().is_some_and(|IncidentEntry { incident, .. }| {
            self.scope.covers(incident.kind, incident.level)
                && (self.scope == ReportingScope::Cluster || incident.is_open())
        })
    }
}

/// Whether a problem is the failure of this receiver itself, which only the other receivers can be told of.
pub(super) fn is_failure_of(kind: ProblemKind, subject: &str, receiver_name: &str) -> bool {
    kind == ProblemKind::NotifyFailing && subject == receiver_name
}
