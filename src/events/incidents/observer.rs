//! Turns the problems of a node's status into incidents.
//!
//! Every node keeps track of when each problem began, so that a new leader knows the true time of the loss that has made
//! it the leader. Only a node with a [`Voice`] writes to the list.

use std::collections::{BTreeMap, BTreeSet};

use super::list::one_line;
use super::planned::{BUDGET_PERIOD_MS, PLANNED_MS};
use super::{Entry, List, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyArea, SafetyLevel, SafetyProblem, Status};

/// A shorter problem is a brief incident. Every election causes some.
const NOTICE_MS: i64 = 3000;

/// A problem has ended when it has been gone this long. A new leader needs that time to hear from everyone.
const SETTLE_MS: i64 = 5000;

/// The shortest time between two changes of an incident's text.
const DESCRIPTION_MS: i64 = 10_000;

/// Rule 175: for whom a node speaks. Of the nodes that reach each other, one does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Voice {
    /// It leads, and has a quorum.
    Cluster,
    /// It speaks for the nodes that have no quorum. They know nothing current about anything else.
    Minority,
}

impl Voice {
    /// Whether it may begin and tell an incident of this kind.
    pub fn covers(self, kind: IncidentKind, level: SafetyLevel) -> bool {
        match (self, kind) {
            (Self::Cluster, _) | (_, IncidentKind::Problem(ProblemKind::MemberLost)) => true,
            (Self::Minority, IncidentKind::Problem(kind)) => {
                kind.describe().area == SafetyArea::Quorum && level == SafetyLevel::Failing
            }
            (Self::Minority, _) => false,
        }
    }

    fn may_end(self, kind: ProblemKind) -> bool {
        self == Self::Cluster || kind == ProblemKind::MemberLost
    }
}

type Key = (ProblemKind, String);

#[derive(Default)]
pub struct Observer {
    sightings: BTreeMap<Key, Sighting>,
    /// The members that this process has had a connection to.
    reached: BTreeSet<String>,
    /// How long each planned problem has lasted. That time decreases only slowly while the problem is gone.
    planned_ms: BTreeMap<Key, i64>,
    observed_ms: Option<i64>,
}

struct Sighting {
    /// It is `None` if only another node has seen the problem.
    last: Option<Incident>,
    gone_ms: Option<i64>,
}

impl Observer {
    /// `receivers` are the ids of those that are set now.
    pub fn observe(
        &mut self,
        status: &Status,
        voice: Option<Voice>,
        now_ms: i64,
        receivers: &[String],
        list: &mut List,
    ) {
        let reachable = status.members.iter().filter(|member| member.reachable);
        self.reached.extend(reachable.map(|member| member.name.clone()));
        self.count_planned_time(status, now_ms);
        self.note_sightings(status, now_ms);
        if let Some(voice) = voice {
            self.begin_incidents(voice, now_ms, receivers, list);
            self.expect_ends(voice, now_ms, list);
        }
        self.sightings.retain(|(kind, subject), Sighting { gone_ms, .. }| {
            let Some(until_ms) = gone_ms else { return true };
            let is_open = list.open(IncidentKind::Problem(*kind), subject).is_some();
            if is_open && is_hidden(*kind, subject, &status.safety.problems) {
                *until_ms = now_ms;
            }
            let has_ended = distance_ms(now_ms, *until_ms) >= SETTLE_MS;
            if has_ended && voice.is_some_and(|voice| voice.may_end(*kind)) {
                list.end(IncidentKind::Problem(*kind), subject, *until_ms);
            }
            !has_ended
        });
    }

    /// Rule 177: a planned problem that keeps coming back does not get ten minutes each time.
    fn count_planned_time(&mut self, status: &Status, now_ms: i64) {
        let before_ms = self.observed_ms.replace(now_ms).unwrap_or(now_ms);
        // A clock may have been set.
        let step_ms = distance_ms(now_ms, before_ms).min(SETTLE_MS);
        let planned = status.safety.problems.iter().filter(|problem| problem.is_planned);
        let planned: BTreeSet<_> = planned.map(|one| (one.kind, one.subject.clone())).collect();
        self.planned_ms.retain(|key, time_ms| {
            if !planned.contains(key) {
                *time_ms = (*time_ms).min(PLANNED_MS) - step_ms * PLANNED_MS / BUDGET_PERIOD_MS;
            }
            *time_ms > 0
        });
        for key in planned {
            *self.planned_ms.entry(key).or_default() += step_ms;
        }
    }

    fn note_sightings(&mut self, status: &Status, now_ms: i64) {
        let mut present = BTreeMap::<Key, Incident>::new();
        // The worst problem of a kind and subject comes first, and gives the level and the next step.
        for problem in &status.safety.problems {
            let SafetyProblem { kind, subject, level, text, next_step, .. } = problem;
            let planned_ms = self.planned_ms.get(&(*kind, subject.clone())).copied().unwrap_or(0);
            if problem.is_planned && planned_ms < PLANNED_MS {
                continue;
            }
            let (since_ms, next_step) = if problem.is_planned {
                let usual = SafetyProblem::new(*kind, subject, text);
                (now_ms.saturating_sub(PLANNED_MS), usual.next_step)
            } else {
                (now_ms, next_step.clone())
            };
            let first = Incident {
                level: *level,
                next_step: Some(next_step),
                ..Incident::new(IncidentKind::Problem(*kind), subject, text, since_ms, &status.name)
            };
            let add_text = |known: &mut Incident| known.text = format!("{}; {text}", known.text);
            present.entry((*kind, subject.clone())).and_modify(add_text).or_insert(first);
        }
        for sighting in self.sightings.values_mut() {
            sighting.gone_ms.get_or_insert(now_ms);
        }
        for (key, incident) in present {
            let before = self.sightings.get(&key).and_then(|sighting| sighting.last.as_ref());
            let since_ms = before.map_or(incident.since_ms, |before| before.since_ms);
            let last = Some(Incident { since_ms, ..incident });
            self.sightings.insert(key, Sighting { last, gone_ms: None });
        }
    }

    fn begin_incidents(&self, voice: Voice, now_ms: i64, receivers: &[String], list: &mut List) {
        for ((kind, subject), Sighting { last, gone_ms }) in &self.sightings {
            let Some(seen) = last.as_ref().filter(|seen| voice.covers(seen.kind, seen.level))
            else {
                continue;
            };
            // Even the shortest loss of a member is shown, but not the time that a start takes to connect.
            let is_loss = *kind == ProblemKind::MemberLost && self.reached.contains(subject);
            let is_brief =
                !is_loss && distance_ms(gone_ms.unwrap_or(now_ms), seen.since_ms) < NOTICE_MS;
            let entry = Entry { is_brief, ..seen.clone().into() }.for_receivers(receivers);
            match list.open(seen.kind, subject) {
                Some(open) if gone_ms.is_none() => {
                    let mut known = open.clone().for_receivers(receivers);
                    known.is_brief &= is_brief;
                    if is_outdated(open, seen, now_ms) {
                        known.incident =
                            Incident { since_ms: open.incident.since_ms, ..entry.incident };
                        known.described_ms = now_ms.max(open.described_ms.saturating_add(1));
                    }
                    if known != *open {
                        list.merge([known]);
                    }
                }
                // Under load, a member often lacks the newest blocks for a moment.
                None if is_brief && *kind == ProblemKind::FilesMissing => {}
                None if gone_ms.is_none()
                    || list.last_end_ms(seen.kind, subject) < Some(seen.since_ms) =>
                {
                    list.begin(entry);
                }
                _ => {}
            }
        }
    }

    /// An incident of another node, or of an earlier process, ends unless this node sees its problem too.
    fn expect_ends(&mut self, voice: Voice, now_ms: i64, list: &List) {
        for incident in list.incidents().filter(|incident| incident.is_open()) {
            if let IncidentKind::Problem(kind) = incident.kind
                && voice.may_end(kind)
            {
                let unseen = Sighting { last: None, gone_ms: Some(now_ms) };
                self.sightings.entry((kind, incident.subject.clone())).or_insert(unseen);
            }
        }
    }
}

/// A text whose numbers have changed still says the same.
fn is_outdated(open: &Entry, seen: &Incident, now_ms: i64) -> bool {
    let words = |text: &str| one_line(text).replace(char::is_numeric, "");
    seen.level > open.incident.level
        || (seen.level == open.incident.level
            && distance_ms(now_ms, open.described_ms) >= DESCRIPTION_MS
            && (words(&seen.text) != words(&open.incident.text)
                || seen.next_step != open.incident.next_step))
}

/// Rule 176: a problem that cannot be seen at present is not over. The full disk of a member that is down may still be full.
fn is_hidden(kind: ProblemKind, subject: &str, problems: &[SafetyProblem]) -> bool {
    use ProblemKind::{
        ApplicationDown, ApplicationFailed, BackupFailing, MemberLost, MemberNotReady,
    };
    let hides = |other: &SafetyProblem| {
        let is_absence = matches!(
            other.kind,
            MemberLost | MemberNotReady | ApplicationDown | ApplicationFailed | BackupFailing
        );
        is_absence && other.kind != kind
    };
    let concerns = |other: &SafetyProblem| subject.split(" and ").any(|one| one == other.subject);
    kind != MemberLost && problems.iter().any(|other| hides(other) && concerns(other))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{spans, status};
    use super::*;
    use ProblemKind::{BackupFailing, MemberLost, MemberUnfit, NoQuorum};

    #[derive(Default)]
    struct Node {
        observer: Observer,
        list: List,
        now_ms: i64,
    }

    impl Node {
        /// Looks once a second.
        fn sees(&mut self, seconds: u32, voice: Option<Voice>, problems: &[(ProblemKind, &str)]) {
            for _ in 0..seconds {
                self.observer.observe(
                    &status(problems, "running"),
                    voice,
                    self.now_ms,
                    &[],
                    &mut self.list,
                );
                self.now_ms += 1000;
            }
        }
    }

    const LEADS: Option<Voice> = Some(Voice::Cluster);

    #[test]
    fn an_incident_has_the_times_of_its_problem_and_outlasts_a_short_pause() {
        let mut node = Node::default();
        let failing = [(BackupFailing, "s3")];
        node.sees(2, LEADS, &failing);
        node.sees(8, LEADS, &[]);
        assert_eq!(spans(&node.list), []);
        node.sees(10, LEADS, &failing);
        node.sees(2, LEADS, &[]);
        node.sees(8, LEADS, &failing);
        node.sees(10, LEADS, &[]);
        assert_eq!(spans(&node.list), [("s3", 10_000, Some(30_000))]);
    }

    #[test]
    fn a_new_leader_knows_when_the_old_one_was_lost_however_shortly() {
        let mut node = Node::default();
        node.sees(10, None, &[]);
        node.sees(1, None, &[(MemberLost, "n2"), (NoQuorum, "")]);
        assert_eq!(spans(&node.list), []);
        node.sees(20, LEADS, &[]);
        assert_eq!(spans(&node.list), [("n2", 10_000, Some(11_000))]);
    }

    #[test]
    fn rule_175_a_node_without_a_quorum_neither_begins_nor_ends_what_it_cannot_know() {
        let mut node = Node::default();
        node.sees(10, LEADS, &[(BackupFailing, "a")]);
        node.sees(
            20,
            Some(Voice::Minority),
            &[(NoQuorum, ""), (MemberLost, "n2"), (BackupFailing, "b")],
        );
        assert_eq!(spans(&node.list), [("a", 0, None), ("", 10_000, None), ("n2", 10_000, None)]);
    }

    #[test]
    fn rule_176_the_problem_of_a_member_that_is_lost_is_not_over() {
        let mut node = Node::default();
        node.sees(10, LEADS, &[(MemberUnfit, "n2")]);
        node.sees(20, LEADS, &[(MemberLost, "n2")]);
        assert_eq!(spans(&node.list), [("n2", 0, None), ("n2", 10_000, None)]);
        node.sees(10, LEADS, &[]);
        assert!(node.list.incidents().all(|incident| !incident.is_open()));
    }

    #[test]
    fn a_leader_ends_what_another_has_begun() {
        let mut old = Node::default();
        old.sees(10, LEADS, &[(BackupFailing, "a"), (BackupFailing, "b")]);
        let mut new = Node { list: old.list, now_ms: 60_000, ..Node::default() };
        new.sees(2, LEADS, &[]);
        new.sees(10, LEADS, &[(BackupFailing, "b")]);
        assert_eq!(spans(&new.list), [("a", 0, Some(60_000)), ("b", 0, None)]);
    }
}
