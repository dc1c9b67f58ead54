//! Turns the problems in a node's status into *incidents*, the items of the cluster's history, with a start and an end.
//!
//! The status lists only the *problems* of the present moment, such as a lost member or a failing backup. Each has a kind
//! and a subject (the member, application or target that it concerns). Every node passes its status to
//! [`ProblemObserver::observe`] periodically, which does this:
//!
//! 1. It notes in a [`Sighting`] when each problem began and when it went away. Every node does so, and a new leader
//!    therefore knows the true time at which the old one was lost.
//! 2. If this is the node that reports, which has a [`ReportingScope`], it opens an incident for each sighting, or
//!    updates the open one.
//! 3. The reporting node also *adopts* the open incidents that it has no sighting of, so that step 4 can end them.
//! 4. When a problem has stayed away for [`SETTLE_MS`], it drops the sighting, and the reporting node ends the
//!    incident. That time does not run while the problem is *masked* (see the rules).
//!
//! The status marks a problem as *planned* if a reboot or an update causes it. Such a problem is ignored until its
//! [`PlannedBudget`] is exhausted. An incident that is shorter than [`BRIEF_MS`] is normally stored, but not displayed.
//!
//! # Rules
//!
//! - **One node reports.** Of the nodes that reach each other, only one records problems and sends messages. With a
//!   quorum, that is the leader. Without one, the caller picks a node, which reports only on the quorum and on the members
//!   that it misses. Otherwise a node that is cut off would report its stale view of the backup and the applications, and
//!   declare real problems over.
//! - **A masked problem is not over.** A problem does not end while another one keeps it from being seen. Otherwise the
//!   operator would read that a full disk is over when its machine has gone down.

use std::collections::{BTreeMap, BTreeSet};

use super::list::one_line;
use super::planned_budget::PlannedBudget;
use super::planned_stops::PLANNED_GRACE_MS;
use super::{IncidentEntry, IncidentList, distance_ms, members_in};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyArea, SafetyLevel, SafetyProblem, Status};

/// A problem that lasts less than this gets a hidden incident. Every election causes some.
const BRIEF_MS: i64 = 3000;

/// A problem has ended when it has been gone this long. A new leader needs that time to hear from everyone.
const SETTLE_MS: i64 = 5000;

/// The shortest time between two changes of an incident's text.
const REDESCRIBE_INTERVAL_MS: i64 = 10_000;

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

    /// Whether the node may declare a problem of this kind over. A minority can see that a member is back, but only a
    /// leader with a quorum knows that a problem of the quorum has ended.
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
    reached_members: BTreeSet<String>,
    planned_budget: PlannedBudget,
}

/// What this node has seen of one problem.
///
/// | `draft` | `gone_at_ms` | The problem |
/// |---|---|---|
/// | `Some` | `None` | is present |
/// | `Some` | `Some` | was present, and has gone or is masked |
/// | `None` | `Some` | is known only from an adopted incident |
struct Sighting {
    /// The incident that the problem would get, as last seen.
    draft: Option<Incident>,
    /// When the problem went away, was last masked, or was adopted.
    gone_at_ms: Option<i64>,
}

impl Sighting {
    /// Whether the history lacks an incident for `draft`, given that none is open. A problem that has gone already, such
    /// as one that this node saw before it became the leader, needs one too, unless an ended incident covers it.
    fn should_open(&self, draft: &Incident, is_hidden: bool, list: &IncidentList) -> bool {
        // Under load, a member often lacks the newest content of large files for a moment. That is not even stored.
        if is_hidden && draft.kind == IncidentKind::Problem(ProblemKind::FilesMissing) {
            return false;
        }
        self.gone_at_ms.is_none()
            || list.last_end_ms(draft.kind, &draft.subject).is_none_or(|ms| ms < draft.since_ms)
    }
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
        self.reached_members.extend(reachable.map(|member| member.name.clone()));
        self.planned_budget.update(&status.safety.problems, now_ms);
        self.update_sightings(status, now_ms);
        if let Some(scope) = scope {
            self.open_or_update_incidents(scope, now_ms, receivers, list);
            self.adopt_open_incidents(scope, now_ms, list);
        }
        self.end_gone_problems(status, scope, now_ms, list);
    }

    /// Updates the sightings from the problems in the status.
    fn update_sightings(&mut self, status: &Status, now_ms: i64) {
        let present = self.draft_incidents(status, now_ms);
        // Mark all sightings as gone, and then replace those whose problem is present. They keep their start.
        for sighting in self.sightings.values_mut() {
            sighting.gone_at_ms.get_or_insert(now_ms);
        }
        for (key, incident) in present {
            let previous = self.sightings.get(&key).and_then(|sighting| sighting.draft.as_ref());
            let since_ms = previous.map_or(incident.since_ms, |previous| previous.since_ms);
            let draft = Some(Incident { since_ms, ..incident });
            self.sightings.insert(key, Sighting { draft, gone_at_ms: None });
        }
    }

    /// Drafts an incident for each problem in the status, except for planned ones that are within their budget.
    fn draft_incidents(&self, status: &Status, now_ms: i64) -> BTreeMap<ProblemKey, Incident> {
        let mut present = BTreeMap::<ProblemKey, Incident>::new();
        // Make one incident of all problems with the same kind and subject. The status lists the worst first, which
        // gives the level and the next step. The others only add their texts.
        for problem in &status.safety.problems {
            let SafetyProblem { kind, subject, level, text, next_step, .. } = problem;
            if problem.is_planned && !self.planned_budget.is_exhausted(problem) {
                continue;
            }
            // A planned problem that has lasted too long is dated back to its start, and gets the usual advice in place
            // of "wait".
            let (since_ms, next_step) = if problem.is_planned {
                let usual = SafetyProblem::new(*kind, subject, text);
                (now_ms.saturating_sub(PLANNED_GRACE_MS), usual.next_step)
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
        present
    }

    /// Opens an incident for each sighting that has none, and updates the text and level of those that are open.
    fn open_or_update_incidents(
        &self,
        scope: ReportingScope,
        now_ms: i64,
        receivers: &[String],
        list: &mut IncidentList,
    ) {
        for ((kind, subject), sighting) in &self.sightings {
            let Some(draft) = &sighting.draft else { continue };
            if !scope.covers(draft.kind, draft.level) {
                continue;
            }
            // Even the shortest loss of a member is shown. A member that this process has never reached is not lost,
            // though: the connection may still be coming up.
            let is_loss =
                *kind == ProblemKind::MemberLost && self.reached_members.contains(subject);
            let length_ms = distance_ms(sighting.gone_at_ms.unwrap_or(now_ms), draft.since_ms);
            let is_hidden = !is_loss && length_ms < BRIEF_MS;

            if let Some(open) = list.find_open(draft.kind, subject) {
                if sighting.gone_at_ms.is_none() {
                    let updated =
                        brought_up_to_date(open, draft, is_hidden, now_ms).for_receivers(receivers);
                    if updated != *open {
                        list.merge([updated]);
                    }
                }
            } else if sighting.should_open(draft, is_hidden, list) {
                list.begin(
                    IncidentEntry { is_hidden, ..draft.clone().into() }.for_receivers(receivers),
                );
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
                let unseen = Sighting { draft: None, gone_at_ms: Some(now_ms) };
                self.sightings.entry((kind, incident.subject.clone())).or_insert(unseen);
            }
        }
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
        self.sightings.retain(|(kind, subject), Sighting { gone_at_ms, .. }| {
            let Some(gone_at_ms) = gone_at_ms else { return true };
            let is_open = list.find_open(IncidentKind::Problem(*kind), subject).is_some();
            // A masked problem may still exist, so its waiting time starts again.
            if is_open && is_masked(*kind, subject, &status.safety.problems) {
                *gone_at_ms = now_ms;
            }
            let has_ended = distance_ms(now_ms, *gone_at_ms) >= SETTLE_MS;
            if has_ended && scope.is_some_and(|scope| scope.may_end(*kind)) {
                list.end(IncidentKind::Problem(*kind), subject, *gone_at_ms);
            }
            !has_ended
        });
    }
}

/// Returns a copy of an open incident that has the description of `draft` if its own is outdated. It stays hidden only
/// with `is_hidden`.
fn brought_up_to_date(
    open: &IncidentEntry,
    draft: &Incident,
    is_hidden: bool,
    now_ms: i64,
) -> IncidentEntry {
    let mut updated = open.clone();
    updated.is_hidden &= is_hidden;
    if is_outdated(open, draft, now_ms) {
        updated.incident = Incident { since_ms: open.incident.since_ms, ..draft.clone() };
        // The newer description wins a merge, so this time must rise even if the clock is behind.
        updated.described_ms = now_ms.max(open.described_ms.saturating_add(1));
    }
    updated
}

/// Whether an open incident needs the description of `draft`: because the level is worse, or because the words have
/// changed and the last change is not recent. A change of only the numbers in the text does not count.
fn is_outdated(open: &IncidentEntry, draft: &Incident, now_ms: i64) -> bool {
    let words = |text: &str| one_line(text).replace(char::is_numeric, "");
    draft.level > open.incident.level
        || (draft.level == open.incident.level
            && distance_ms(now_ms, open.described_ms) >= REDESCRIBE_INTERVAL_MS
            && (words(&draft.text) != words(&open.incident.text)
                || draft.next_step != open.incident.next_step))
}

/// Whether another problem of the same subject keeps this one from being seen. The full disk of a member that is down may
/// still be full.
fn is_masked(kind: ProblemKind, subject: &str, problems: &[SafetyProblem]) -> bool {
    use ProblemKind::{
        ApplicationDown, ApplicationFailed, BackupFailing, MemberLost, MemberNotReady,
    };
    let hides = |other: &SafetyProblem| {
        let is_subject_out_of_service = matches!(
            other.kind,
            MemberLost | MemberNotReady | ApplicationDown | ApplicationFailed | BackupFailing
        );
        is_subject_out_of_service && other.kind != kind
    };
    // A subject is one name, or those of two members, as in "n1 and n2". Either of these can mask the problem.
    let concerns = |other: &SafetyProblem| members_in(subject).any(|name| name == other.subject);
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
