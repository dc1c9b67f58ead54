//! Turns the problems in a node's status into *incidents*, the items of the cluster's history, with a start and an end.
//!
//! The status lists only the *problems* of the present moment, such as a lost member or a failing backup. Each has a kind
//! and a subject (the member, application or target that it concerns). Every node passes its status to
//! [`ProblemObserver::observe`] periodically, which does this:
//!
//! 1. It notes in a [`Sighting`] when each problem began and when it went away. Every node does so, and a new leader
//!    therefore knows the true time at which the old one was lost.
//! 2. If this is the node that reports, which has a [`ReportingScope`], it opens an incident for each sighting.
//! 3. When a problem has stayed away for [`SETTLE_MS`], it drops the sighting, and the reporting node ends the
//!    incident.
//!
//! The status marks a problem as *planned* if a reboot or an update causes it. Such a problem is ignored until it has
//! lasted for ten minutes ([`PLANNED_MS`]) of an hour ([`BUDGET_PERIOD_MS`]). An incident that is shorter than
//! [`BRIEF_MS`] is marked as *brief*: it is stored, but hidden from the history.
//!
//! # Rules
//!
//! - **One node reports.** Of the nodes that reach each other, one records problems and sends messages: the leader, or
//!   without a quorum the first one. The latter reports only on the quorum and on the members that it misses. Without
//!   it, a node that is cut off would report its stale view of the backup and the applications, and declare real
//!   problems over.
//! - **A masked problem is not over.** A problem does not end while another one keeps it from being seen. Without it, the
//!   owner would read that a full disk is over when its machine has gone down.

use std::collections::{BTreeMap, BTreeSet};

use super::list::one_line;
use super::planned::{BUDGET_PERIOD_MS, PLANNED_MS};
use super::{IncidentEntry, IncidentList, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyArea, SafetyLevel, SafetyProblem, Status};

/// A problem that lasts less than this is a brief incident. Every election causes some.
const BRIEF_MS: i64 = 3000;

/// A problem has ended when it has been gone this long. A new leader needs that time to hear from everyone.
const SETTLE_MS: i64 = 5000;

/// The shortest time between two changes of an incident's text.
const DESCRIPTION_MS: i64 = 10_000;

/// What the one node that reports for a group of connected nodes may report on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportingScope {
    /// The node is the leader and has a quorum, so it reports on everything.
    Cluster,
    /// The node reports for nodes that have no quorum. They know only that they have none, and which members they
    /// cannot reach.
    Minority,
}

impl ReportingScope {
    /// Whether the node may open an incident of this kind and level, and send messages about it.
    pub fn covers(self, kind: IncidentKind, level: SafetyLevel) -> bool {
        match (self, kind) {
            (Self::Cluster, _) | (_, IncidentKind::Problem(ProblemKind::MemberLost)) => true,
            (Self::Minority, IncidentKind::Problem(kind)) => {
                kind.describe().area == SafetyArea::Quorum && level == SafetyLevel::Failing
            }
            (Self::Minority, _) => false,
        }
    }

    /// Whether the node may declare a problem of this kind over.
    fn may_end(self, kind: ProblemKind) -> bool {
        self == Self::Cluster || kind == ProblemKind::MemberLost
    }
}

/// The kind and the subject of a problem, which together identify it.
type ProblemKey = (ProblemKind, String);

/// Tracks since when each problem has existed, and opens and ends its incident.
#[derive(Default)]
pub struct ProblemObserver {
    /// The problems that exist now, or that went away less than [`SETTLE_MS`] ago.
    sightings: BTreeMap<ProblemKey, Sighting>,
    /// The members that this process has had a connection to.
    reached: BTreeSet<String>,
    /// For how long each planned problem has existed. The time is slowly taken off again while the problem is gone.
    planned_ms: BTreeMap<ProblemKey, i64>,
    /// The time of the previous observation.
    observed_ms: Option<i64>,
}

/// What this node has seen of one problem.
struct Sighting {
    /// The problem as it was last seen, with the time at which it began. `None` if only another node has seen it.
    last: Option<Incident>,
    /// When the problem went away. `None` while it exists.
    gone_ms: Option<i64>,
}

impl ProblemObserver {
    /// Takes in the present status. If this node is the one that reports, it opens, updates and ends the incidents in
    /// `list`. `receivers` are the ids of the configured destinations of notifications, which are attached to each open
    /// incident.
    pub fn observe(
        &mut self,
        status: &Status,
        scope: Option<ReportingScope>,
        now_ms: i64,
        receivers: &[String],
        list: &mut IncidentList,
    ) {
        let reachable = status.members.iter().filter(|member| member.reachable);
        self.reached.extend(reachable.map(|member| member.name.clone()));
        self.count_planned_time(status, now_ms);
        self.update_sightings(status, now_ms);
        if let Some(scope) = scope {
            self.begin_incidents(scope, now_ms, receivers, list);
            self.adopt_open_incidents(scope, now_ms, list);
        }
        self.end_gone_problems(status, scope, now_ms, list);
    }

    /// Drops the sightings of the problems that have been gone for [`SETTLE_MS`], and ends their incidents if `scope`
    /// allows that.
    fn end_gone_problems(
        &mut self,
        status: &Status,
        scope: Option<ReportingScope>,
        now_ms: i64,
        list: &mut IncidentList,
    ) {
        self.sightings.retain(|(kind, subject), Sighting { gone_ms, .. }| {
            let Some(gone_ms) = gone_ms else { return true };
            let is_open = list.find_open(IncidentKind::Problem(*kind), subject).is_some();
            // A masked problem may still exist, so its waiting time starts again.
            if is_open && is_masked(*kind, subject, &status.safety.problems) {
                *gone_ms = now_ms;
            }
            let has_ended = distance_ms(now_ms, *gone_ms) >= SETTLE_MS;
            if has_ended && scope.is_some_and(|scope| scope.may_end(*kind)) {
                list.end(IncidentKind::Problem(*kind), subject, *gone_ms);
            }
            !has_ended
        });
    }

    /// Updates `planned_ms`. It adds up over all occurrences of a problem, so that one that keeps coming back is not
    /// ignored for ten minutes each time.
    fn count_planned_time(&mut self, status: &Status, now_ms: i64) {
        let previous_ms = self.observed_ms.replace(now_ms).unwrap_or(now_ms);
        // Limit the step to a few seconds, because the clock may have been set.
        let step_ms = distance_ms(now_ms, previous_ms).min(SETTLE_MS);
        let planned = status.safety.problems.iter().filter(|problem| problem.is_planned);
        let planned: BTreeSet<_> =
            planned.map(|problem| (problem.kind, problem.subject.clone())).collect();
        // The time of a problem that is gone shrinks at a rate that takes off the whole ten minutes in an hour.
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

    /// Updates the sightings from the problems in the status. A planned problem counts as absent until it has lasted
    /// for [`PLANNED_MS`].
    fn update_sightings(&mut self, status: &Status, now_ms: i64) {
        let mut present = BTreeMap::<ProblemKey, Incident>::new();
        // Make one incident of all problems with the same kind and subject. The status lists the worst first, which
        // gives the level and the next step. The others only add their texts.
        for problem in &status.safety.problems {
            let SafetyProblem { kind, subject, level, text, next_step, .. } = problem;
            let planned_ms = self.planned_ms.get(&(*kind, subject.clone())).copied().unwrap_or(0);
            if problem.is_planned && planned_ms < PLANNED_MS {
                continue;
            }
            // A planned problem that has lasted too long is dated back to its start, and gets the usual advice in place
            // of "wait".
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
        // Mark all sightings as gone, and then replace those whose problem is present. They keep their start.
        for sighting in self.sightings.values_mut() {
            sighting.gone_ms.get_or_insert(now_ms);
        }
        for (key, incident) in present {
            let previous = self.sightings.get(&key).and_then(|sighting| sighting.last.as_ref());
            let since_ms = previous.map_or(incident.since_ms, |previous| previous.since_ms);
            let last = Some(Incident { since_ms, ..incident });
            self.sightings.insert(key, Sighting { last, gone_ms: None });
        }
    }

    /// Opens an incident for each sighting that has none, and updates the text and level of those that are open.
    fn begin_incidents(
        &self,
        scope: ReportingScope,
        now_ms: i64,
        receivers: &[String],
        list: &mut IncidentList,
    ) {
        for ((kind, subject), Sighting { last, gone_ms }) in &self.sightings {
            let Some(seen) = last.as_ref().filter(|seen| scope.covers(seen.kind, seen.level))
            else {
                continue;
            };
            // Even the shortest loss of a member is shown. A member that this process has never reached is not lost,
            // though: the connection may still be coming up.
            let is_loss = *kind == ProblemKind::MemberLost && self.reached.contains(subject);
            let is_brief =
                !is_loss && distance_ms(gone_ms.unwrap_or(now_ms), seen.since_ms) < BRIEF_MS;
            let entry = IncidentEntry { is_brief, ..seen.clone().into() }.for_receivers(receivers);
            match list.find_open(seen.kind, subject) {
                // The problem goes on. Add new receivers, show the incident once it is not brief, and renew its text.
                Some(open) if gone_ms.is_none() => {
                    let mut updated = open.clone().for_receivers(receivers);
                    updated.is_brief &= is_brief;
                    if is_outdated(open, seen, now_ms) {
                        updated.incident =
                            Incident { since_ms: open.incident.since_ms, ..entry.incident };
                        // The newer description wins a merge, so this time must rise even if the clock is behind.
                        updated.described_ms = now_ms.max(open.described_ms.saturating_add(1));
                    }
                    if updated != *open {
                        list.merge([updated]);
                    }
                }
                // Under load, a member often lacks the newest content of large files for a moment.
                None if is_brief && *kind == ProblemKind::FilesMissing => {}
                // Open an incident. That includes a problem that has gone already, as one that this node saw before it
                // became the leader, unless an ended incident covers it.
                None if gone_ms.is_none()
                    || list.last_end_ms(seen.kind, subject).is_none_or(|ms| ms < seen.since_ms) =>
                {
                    list.begin(entry);
                }
                _ => {}
            }
        }
    }

    /// Takes over the open incidents that another node, or an earlier process, has begun. Each that this node has no
    /// sighting of gets one that says "gone just now". So it ends after [`SETTLE_MS`], unless this node sees the
    /// problem by then.
    fn adopt_open_incidents(&mut self, scope: ReportingScope, now_ms: i64, list: &IncidentList) {
        for incident in list.incidents().filter(|incident| incident.is_open()) {
            if let IncidentKind::Problem(kind) = incident.kind
                && scope.may_end(kind)
            {
                let unseen = Sighting { last: None, gone_ms: Some(now_ms) };
                self.sightings.entry((kind, incident.subject.clone())).or_insert(unseen);
            }
        }
    }
}

/// Whether an open incident needs the description of `seen`: because the level is worse, or because the words have
/// changed and the last change is not recent. A change of only the numbers in the text does not count.
fn is_outdated(open: &IncidentEntry, seen: &Incident, now_ms: i64) -> bool {
    let words = |text: &str| one_line(text).replace(char::is_numeric, "");
    seen.level > open.incident.level
        || (seen.level == open.incident.level
            && distance_ms(now_ms, open.described_ms) >= DESCRIPTION_MS
            && (words(&seen.text) != words(&open.incident.text)
                || seen.next_step != open.incident.next_step))
}

/// Whether another problem of the same subject keeps this one from being seen. The full disk of a member that is down may
/// still be full.
fn is_masked(kind: ProblemKind, subject: &str, problems: &[SafetyProblem]) -> bool {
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
    // The subject of a problem between members lists their names with "and".
    let concerns = |other: &SafetyProblem| subject.split(" and ").any(|name| name == other.subject);
    kind != MemberLost && problems.iter().any(|other| hides(other) && concerns(other))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{spans, status};
    use super::*;
    use ProblemKind::{BackupFailing, MemberLost, MemberUnfit, NoQuorum};

    #[derive(Default)]
    struct Node {
        observer: ProblemObserver,
        list: IncidentList,
        now_ms: i64,
    }

    impl Node {
        /// Looks once a second.
        fn sees(
            &mut self,
            seconds: u32,
            scope: Option<ReportingScope>,
            problems: &[(ProblemKind, &str)],
        ) {
            for _ in 0..seconds {
                self.observer.observe(
                    &status(problems, "running"),
                    scope,
                    self.now_ms,
                    &[],
                    &mut self.list,
                );
                self.now_ms += 1000;
            }
        }
    }

    const LEADS: Option<ReportingScope> = Some(ReportingScope::Cluster);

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
    fn a_node_without_a_quorum_neither_begins_nor_ends_what_it_cannot_know() {
        let mut node = Node::default();
        node.sees(10, LEADS, &[(BackupFailing, "a")]);
        node.sees(
            20,
            Some(ReportingScope::Minority),
            &[(NoQuorum, ""), (MemberLost, "n2"), (BackupFailing, "b")],
        );
        assert_eq!(spans(&node.list), [("a", 0, None), ("", 10_000, None), ("n2", 10_000, None)]);
    }

    #[test]
    fn the_problem_of_a_member_that_is_lost_is_not_over() {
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
