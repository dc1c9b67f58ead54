//! Decides when a *receiver* of notifications is first told of something, so that a short problem causes no message.
//!
//! The candidates are [`Topic`]s. A topic is the incidents of one kind and subject, such as "backup failing" and "s3".
//! It is either a *problem*, which lasts, or *momentary*, like a failover. Its *duration* is the time for which the
//! problem has existed lately, or the age of the momentary incident. Each receiver has a minimum duration, and a topic
//! that has half of that is *ripe*. A message is due in three cases:
//!
//! | Case | The message has |
//! |---|---|
//! | 1. A problem is ripe, and all problems together have the minimum duration | all ripe topics |
//! | 2. A momentary topic has the minimum duration | all ripe topics |
//! | 3. No problem is ripe, but together they have the minimum, and at least 30 s | all problems with any duration |
//!
//! Ripe topics also go along with a message that is due for another reason. One failure causes several incidents within
//! seconds, and so these arrive together.

use std::ops::Range;

use super::schedule::MINUTE_MS;
use super::topic::{Topic, covered_ms};
use crate::incidents::distance_ms;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::Status;

/// The time of problems adds up over this period before now, the *window*.
pub(super) const WINDOW_MS: i64 = 10 * MINUTE_MS;

/// The least total duration in case 3.
const SCATTERED_MS_MIN: i64 = 30_000;

/// The window of a receiver, which is longer than the usual one if its minimum duration is long.
pub(super) fn receiver_window_ms(min_duration_ms: i64) -> i64 {
    min_duration_ms.saturating_mul(2).max(WINDOW_MS)
}

/// The inputs of the decision for one receiver.
pub(super) struct FirstReport<'a> {
    pub status: &'a Status,
    pub min_duration_ms: i64,
    pub now_ms: i64,
}

impl FirstReport<'_> {
    /// Returns those of the `unreported` topics that go into a message now.
    pub fn select(&self, unreported: Vec<Topic>, is_other_message_due: bool) -> Vec<Topic> {
        let (momentary, problems): (Vec<_>, Vec<_>) =
            unreported.into_iter().partition(Topic::is_momentary);
        let all_problems_ms = self.duration_ms(&problems);
        let is_problem_due = all_problems_ms >= self.min_duration_ms
            && problems.iter().any(|topic| self.is_ripe(topic));
        let is_momentary_due =
            momentary.iter().any(|topic| self.duration_ms([topic]) >= self.min_duration_ms);
        if is_problem_due || is_momentary_due || is_other_message_due {
            problems.into_iter().chain(momentary).filter(|topic| self.is_ripe(topic)).collect()
        } else if all_problems_ms >= self.min_duration_ms.max(SCATTERED_MS_MIN) {
            problems.into_iter().filter(|topic| self.duration_ms([topic]) > 0).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether the topic has half of the minimum duration. Two kinds of problems are never ripe: one without any duration,
    /// and a *hidden* one, whose incidents were each too short to be shown to the operator.
    fn is_ripe(&self, topic: &Topic) -> bool {
        let half_ms = self.min_duration_ms / 2;
        if topic.is_momentary() {
            self.duration_ms([topic]) >= half_ms
        } else {
            !topic.is_hidden() && self.duration_ms([topic]) >= half_ms.max(1)
        }
    }

    /// The duration of these topics together. Overlapping times count once.
    fn duration_ms<'t>(&self, topics: impl IntoIterator<Item = &'t Topic>) -> i64 {
        let incidents = topics.into_iter().flat_map(Topic::incidents);
        covered_ms(incidents.filter_map(|incident| self.counted_span(incident)))
    }

    /// The time with which an incident counts towards a duration.
    fn counted_span(&self, incident: &Incident) -> Option<Range<i64>> {
        let since_ms = incident.since_ms;
        let window_start_ms = self.now_ms.saturating_sub(receiver_window_ms(self.min_duration_ms));
        // This is at least 1 ms.
        let whole_age = || self.now_ms - distance_ms(self.now_ms, since_ms).max(1)..self.now_ms;
        match incident.until_ms {
            // The problem has ended.
            Some(until_ms) if until_ms > since_ms => Some(since_ms.max(window_start_ms)..until_ms),
            // The incident is momentary.
            Some(_) => Some(whole_age()),
            None if self.is_present(incident) => Some(whole_age()),
            // The problem has gone, and its incident only stays open for some seconds more.
            None => None,
        }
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
