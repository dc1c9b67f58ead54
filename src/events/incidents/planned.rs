//! Decides which problems follow from planned or ordinary work, so that nobody is alerted by a reboot or an update.
//!
//! A *problem* is an item of a node's status, such as a lost member or an application without a standby. It has a kind
//! and a subject, the name of what it concerns. The node passes each one through [`PlannedWork::soften_if_planned`]
//! before it shows the status. A problem that is marked as planned causes no notification, unless it lasts too long.
//!
//! For example, n2 announces a *planned stop* and reboots. While [`PlannedStops`] counts it as away on purpose, "member
//! n2 is lost" is planned, and so is "the application has no standby". A full disk is not, because a reboot does not
//! cause it. *Incidents*, the items of the cluster's history, tell what was wrong before.
//!
//! The other common cause is a *release*: an update, rollback or restore of an application. A *guard* is the process
//! that supervises an application on one machine.
//!
//! # Rules
//!
//! - **A planned stop excuses little.** It keeps quiet only the problems that it can cause, on that member, and for ten
//!   minutes of an hour. Otherwise a machine that never returns from its reboot would go unreported.

use super::planned_stops::{CONNECT_MS, PlannedStops};
use super::{IncidentList, distance_ms, members_in};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind as Kind, SafetyLevel, SafetyProblem, Status};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::releases::OperationPhase;

/// How long the members may take to report that they follow a new leader.
const ELECTION_MS: i64 = 3000;

/// How long the guards may take to start the earlier release again, after a failed one was rolled back.
const INSTALL_MS: i64 = 30_000;

/// How long a problem may exist before the planned stop that explains it. A machine that shuts down stops its guards
/// first, and the node announces the stop only afterwards.
const PRELUDE_MS: i64 = 30_000;

/// The longest time from the announcement of a planned stop until the problems that it explains count as planned.
const ANNOUNCEMENT_MS: i64 = 3000;

/// The advice that replaces the next step of a planned problem.
const WAIT_ADVICE: &str = "nothing; this is ordinary work, and you are told if it takes too long";

/// The evidence from which a node decides whether a problem is planned.
pub struct PlannedWork<'a> {
    pub status: &'a Status,
    /// The history of incidents.
    pub list: &'a IncidentList,
    /// The last change of the Raft leader.
    pub last_change: Option<&'a LeaderChange>,
    pub now_ms: i64,
}

impl PlannedWork<'_> {
    /// Returns the problem with `is_planned` decided. A planned problem, or one of a node that is still connecting,
    /// also gets a milder level and the advice to wait.
    ///
    /// The code that has found the problem may have marked it as planned already.
    pub fn soften_if_planned(&self, problem: SafetyProblem) -> SafetyProblem {
        let is_planned = !self.is_known_fault(&problem)
            && (problem.is_planned || self.is_caused_by_work(&problem));
        let is_starting = match problem.kind {
            // The subject of `MembersCut` names two members that cannot reach each other.
            Kind::MembersCut | Kind::MemberNotReady | Kind::FilesMissing => {
                members_in(&problem.subject).any(|member| self.is_connecting(member))
            }
            _ => false,
        };
        // A planned problem is lowered to `AtRisk`, with two exceptions that stay `Failing`. A missing quorum does,
        // because writes wait whatever the reason is. And so does an application in a release, so that a script can
        // wait for the end of the release by watching the level.
        let is_subject_in_release = |application: &ApplicationStatus| {
            application.name == problem.subject && is_being_released(application)
        };
        let keeps_level = problem.level == SafetyLevel::Failing
            && (problem.kind == Kind::NoQuorum
                || self.status.applications.iter().any(is_subject_in_release));
        let (level, next_step) = if is_planned && !keeps_level {
            (SafetyLevel::AtRisk, WAIT_ADVICE)
        } else if is_starting {
            (SafetyLevel::AtRisk, "wait while the node starts")
        } else {
            (problem.level, problem.next_step.as_str())
        };
        SafetyProblem { level, next_step: next_step.to_owned(), is_planned, ..problem }
    }

    /// Whether the problem has an open incident that is older than [`PRELUDE_MS`], or that a message was attempted for.
    /// Planned work does not excuse what was wrong before it.
    fn is_known_fault(&self, problem: &SafetyProblem) -> bool {
        self.list.find_open(IncidentKind::Problem(problem.kind), &problem.subject).is_some_and(
            |open| !open.delivery.is_empty() || self.age_ms(open.incident.since_ms) >= PRELUDE_MS,
        )
    }

    /// Whether work that is under way can have caused this problem: a planned stop, an orderly change of the leader, a
    /// release, a standby that is still fetching what it needs, or a drained machine.
    fn is_caused_by_work(&self, problem: &SafetyProblem) -> bool {
        // `reporter` is the member that has found the problem on its own machine, if any.
        let SafetyProblem { kind, subject, level, node: reporter, .. } = problem;
        let Status { quorum, witness, name: own_name, .. } = self.status;
        let stops = PlannedStops { status: self.status, list: self.list, now_ms: self.now_ms };
        let has_new_leader = self.last_change.is_some_and(|change| {
            !change.cause.is_fault() && self.age_ms(change.since_ms) < ELECTION_MS
        });
        let application =
            self.status.applications.iter().find(|application| application.name == *subject);
        match (kind, application) {
            // The subject of these is a member.
            (Kind::MemberLost | Kind::FilesMissing | Kind::BackupUnusable, _) => {
                stops.is_away_on_purpose(subject)
            }
            (Kind::MembersCut, _) => {
                members_in(subject).any(|member| stops.is_away_on_purpose(member))
            }
            (Kind::MemberNotReady, _) => {
                stops.is_away_on_purpose(subject)
                    || has_new_leader
                    || (!quorum.ok && stops.all_absences_are_planned())
            }
            (Kind::NoQuorum, _) => has_new_leader || stops.all_absences_are_planned(),
            // The witness is the tie-breaker of a two-node cluster, and is in use while one of the two is away.
            (Kind::WitnessInUse, _) => stops.all_absences_are_planned(),
            // A witness that does not answer has failed, unless this node itself is stopping or has just returned.
            (Kind::WitnessUnusable, _) => {
                let answers = witness.as_ref().is_some_and(|witness| witness.reachable);
                stops.all_absences_are_planned() && (answers || stops.is_away_on_purpose(own_name))
            }
            // The content may be on the stopped member. A problem that is `Failing` already is not excused.
            (Kind::FilesUnreadable, _) => {
                *level != SafetyLevel::Failing && stops.all_absences_are_planned()
            }
            // The leader runs the backup, and without a quorum its report is missing.
            (Kind::BackupFailing, _) => !quorum.ok && stops.all_absences_are_planned(),
            (Kind::NoStandby, Some(application)) => {
                let has_stop =
                    reporter.as_ref().map_or(stops.all_absences_are_planned(), |member| {
                        stops.is_away_on_purpose(member)
                    });
                has_stop
                    || is_being_released(application)
                    || application.machines.values().any(|machine| machine.is_fetching)
                    // An operator has drained one of the machines that have a guard for the application.
                    || application.guards.iter().any(|node| self.status.drained.contains(node))
            }
            (Kind::ApplicationDown, Some(application)) => {
                self.is_downtime_expected(application, &stops)
            }
            _ => false,
        }
    }

    /// Whether an application is down without a recorded failure, and is expected to come up.
    fn is_downtime_expected(
        &self,
        application: &ApplicationStatus,
        stops: &PlannedStops<'_>,
    ) -> bool {
        // The outage of a planned shutdown is recorded with the level `Safe`. Any other is a real failure.
        let mut outages = self.list.incidents_of(IncidentKind::ApplicationLost, &application.name);
        if outages.any(|outage| outage.is_open() && outage.level != SafetyLevel::Safe) {
            return false;
        }
        // `Waiting` means that no machine runs the application. That is ordinary only if a machine is about to take it,
        // or a release or a planned stop explains it.
        let mut releases = self.list.incidents_of(IncidentKind::Release, &application.name);
        application.state != ApplicationState::Waiting
            || is_being_released(application)
            || !application.standbys.is_empty()
            || releases.any(|release| self.age_ms(release.since_ms) < INSTALL_MS)
            || stops.all_absences_are_planned()
    }

    /// Whether a reachable member may still be connecting, because this node has just started or the member was lost
    /// until just now.
    fn is_connecting(&self, member: &str) -> bool {
        let has_just_started =
            self.status.uptime_seconds.saturating_mul(1000) < CONNECT_MS.unsigned_abs();
        let mut losses = self.list.incidents_of(IncidentKind::Problem(Kind::MemberLost), member);
        // The incident of a loss stays open for some seconds after the member is reachable again.
        let was_just_lost =
            losses.any(|loss| loss.until_ms.is_none_or(|ms| self.age_ms(ms) < CONNECT_MS));
        let is_reachable =
            self.status.members.iter().any(|listed| listed.name == member && listed.reachable);
        is_reachable && (has_just_started || was_just_lost)
    }

    fn age_ms(&self, since_ms: i64) -> i64 {
        distance_ms(self.now_ms, since_ms)
    }
}

/// Whether a release of the application has gone far enough to interrupt it.
fn is_being_released(application: &ApplicationStatus) -> bool {
    application
        .operation
        .as_ref()
        .is_some_and(|operation| operation.phase != OperationPhase::Preparing)
}

/// Whether an incident was only the first sign of a shutdown, which stops the guards before the node: a short problem
/// of an application that ended when a member's planned stop began. No message is sent about such an incident.
pub fn is_prelude(incident: &Incident, list: &IncidentList) -> bool {
    let (IncidentKind::Problem(Kind::NoStandby | Kind::ApplicationDown), Some(until_ms)) =
        (incident.kind, incident.until_ms)
    else {
        return false;
    };
    distance_ms(until_ms, incident.since_ms) < PRELUDE_MS
        && list.incidents().any(|stop| {
            stop.kind == IncidentKind::MemberStopped
                && distance_ms(until_ms, stop.since_ms) < ANNOUNCEMENT_MS
        })
}
