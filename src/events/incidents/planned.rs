//! Decides which problems follow from planned or ordinary work, so that nobody is alerted by a reboot or an update.
//!
//! A *problem* is an item of a node's status, such as a lost member. It has a kind, a subject (the name of what it
//! concerns) and a level: `AtRisk` if a safeguard is missing, and `Failing` if service is interrupted. The node passes
//! each one through [`PlannedWork::soften_if_planned`] before it shows the status. A problem that is marked as planned
//! causes no notification, unless it lasts too long. There are two common causes:
//!
//! - A *planned stop*: n2 announces that it shuts down, and reboots. "Member n2 is lost" is then planned, and so is "the
//!   application has no standby", a machine that could take it over. A full disk is not, because no reboot causes it.
//! - A *release*: an update, rollback or restore of an application.
//!
//! The evidence is the status, and the cluster's history of *incidents*: earlier problems, stops, outages and releases.
//!
//! # Rules
//!
//! - **A planned stop excuses little.** It keeps quiet only the problems that it can cause, on that member, and
//!   [`PlannedStops`] limits it to ten minutes in any hour. Otherwise a machine that never returns from its reboot would
//!   go unreported.

use super::planned_stops::{CONNECT_MS, PlannedStops};
use super::prelude::PRELUDE_MS;
use super::{IncidentList, distance_ms, members_in};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::console::IncidentKind;
use litefs_py_base::engine::{ProblemKind as Kind, SafetyLevel, SafetyProblem, Status};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::releases::OperationPhase;

/// How long the members may take to report that they follow a new leader.
const ELECTION_MS: i64 = 3000;

/// How long an application may stay down after the end of a release. If that was rolled back, the earlier one has to
/// start again.
const AFTER_RELEASE_MS: i64 = 30_000;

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
    /// Returns the problem with `is_planned` decided. The code that has found the problem may have set that already.
    ///
    /// A planned problem, or one of a member that is still connecting, gets the level `AtRisk` and the advice to wait.
    pub fn soften_if_planned(&self, problem: SafetyProblem) -> SafetyProblem {
        let is_planned = !self.was_wrong_before(&problem)
            && (problem.is_planned || self.is_caused_by_work(&problem));
        let problem = SafetyProblem { is_planned, ..problem };
        if is_planned && !self.must_stay_failing(&problem) {
            return softened(problem, WAIT_ADVICE);
        }
        if self.concerns_connecting_member(&problem) {
            return softened(problem, "wait while the node starts");
        }
        problem
    }

    /// Whether the problem is older than the work, which then does not excuse it: its open incident has led to a
    /// notification already, or began more than [`PRELUDE_MS`] ago. That is how long a shutdown may take to be announced.
    fn was_wrong_before(&self, problem: &SafetyProblem) -> bool {
        self.list.find_open(IncidentKind::Problem(problem.kind), &problem.subject).is_some_and(
            |open| open.was_notified() || self.age_ms(open.incident.since_ms) >= PRELUDE_MS,
        )
    }

    /// Whether a problem stays `Failing` although it is planned. A missing quorum does, because writes wait whatever the
    /// reason is. So does an application in a release, so that a script can wait for the end by watching the level.
    fn must_stay_failing(&self, problem: &SafetyProblem) -> bool {
        let is_subject_in_release = |application: &ApplicationStatus| {
            application.name == problem.subject && is_being_released(application)
        };
        problem.level == SafetyLevel::Failing
            && (problem.kind == Kind::NoQuorum
                || self.status.applications.iter().any(is_subject_in_release))
    }

    /// Whether work that is under way can have caused this problem.
    fn is_caused_by_work(&self, problem: &SafetyProblem) -> bool {
        let subject = problem.subject.as_str();
        let stops = self.stops();
        let has_quorum = self.status.quorum.ok;
        match problem.kind {
            // The subject is a member, or for `MembersCut` two members that cannot reach each other.
            Kind::MemberLost | Kind::FilesMissing | Kind::BackupUnusable => {
                stops.is_away_on_purpose(subject)
            }
            Kind::MembersCut => members_in(subject).any(|member| stops.is_away_on_purpose(member)),
            Kind::MemberNotReady => {
                stops.is_away_on_purpose(subject)
                    || self.is_after_orderly_election()
                    || (!has_quorum && stops.all_absences_are_planned())
            }

            // The subject is an application.
            Kind::NoStandby => self.application(subject).is_some_and(|application| {
                self.is_lack_of_standby_expected(application, problem.node.as_deref())
            }),
            Kind::ApplicationDown => self
                .application(subject)
                .is_some_and(|application| self.is_downtime_expected(application)),

            // For the others, the subject does not matter.
            Kind::NoQuorum => self.is_after_orderly_election() || stops.all_absences_are_planned(),
            // The witness is the tie-breaker of a two-node cluster, and is in use while one of the two is away.
            Kind::WitnessInUse => stops.all_absences_are_planned(),
            Kind::WitnessUnusable => stops.all_absences_are_planned() && !self.has_witness_failed(),
            // The content may be on the stopped member. A problem that is `Failing` already is not excused.
            Kind::FilesUnreadable => {
                problem.level != SafetyLevel::Failing && stops.all_absences_are_planned()
            }
            // The leader runs the backup, and without a quorum its report is missing.
            Kind::BackupFailing => !has_quorum && stops.all_absences_are_planned(),
            _ => false,
        }
    }

    /// Whether the leader has just changed, and not because of a fault.
    fn is_after_orderly_election(&self) -> bool {
        self.last_change.is_some_and(|change| {
            !change.cause.is_fault() && self.age_ms(change.since_ms) < ELECTION_MS
        })
    }

    /// Whether the witness does not answer. That proves nothing while this node itself is stopping or has just returned.
    fn has_witness_failed(&self) -> bool {
        let answers = self.status.witness.as_ref().is_some_and(|witness| witness.reachable);
        !answers && !self.stops().is_away_on_purpose(&self.status.name)
    }

    /// Whether work explains why no machine could take the application over. `member` is set if the problem concerns the
    /// machine of one member.
    fn is_lack_of_standby_expected(
        &self,
        application: &ApplicationStatus,
        member: Option<&str>,
    ) -> bool {
        let is_standby_stopped = match member {
            Some(member) => self.stops().is_away_on_purpose(member),
            None => self.stops().all_absences_are_planned(),
        };
        let is_standby_preparing = application.machines.values().any(|machine| machine.is_fetching);
        // `guards` are the machines that supervise the application. An operator drains one to keep applications off it.
        let is_standby_drained =
            application.guards.iter().any(|node| self.status.drained.contains(node));
        is_standby_stopped
            || is_standby_preparing
            || is_standby_drained
            || is_being_released(application)
    }

    /// Whether an application is down without a recorded failure, and is expected to come up.
    fn is_downtime_expected(&self, application: &ApplicationStatus) -> bool {
        // The history gives the outage of a planned shutdown the level `Safe`. Any other outage is a real failure.
        let mut outages = self.list.incidents_of(IncidentKind::ApplicationLost, &application.name);
        if outages.any(|outage| outage.is_open() && outage.level != SafetyLevel::Safe) {
            return false;
        }
        // Nothing has failed, so the application is only starting or stopping, unless it waits for a machine.
        if application.state != ApplicationState::Waiting {
            return true;
        }
        // To wait is ordinary only if a standby is about to take over, or a release or a planned stop explains it.
        let mut releases = self.list.incidents_of(IncidentKind::Release, &application.name);
        !application.standbys.is_empty()
            || is_being_released(application)
            || releases.any(|release| self.age_ms(release.since_ms) < AFTER_RELEASE_MS)
            || self.stops().all_absences_are_planned()
    }

    /// Whether the problem is of a kind that a member has for a moment after its start, and its member is in that phase.
    fn concerns_connecting_member(&self, problem: &SafetyProblem) -> bool {
        matches!(problem.kind, Kind::MembersCut | Kind::MemberNotReady | Kind::FilesMissing)
            && members_in(&problem.subject).any(|member| self.is_connecting(member))
    }

    /// Whether a reachable member may still be connecting: this node has started, or the member has returned, less than
    /// [`CONNECT_MS`] ago, which is the time that nodes may take to exchange their first reports.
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

    fn application(&self, name: &str) -> Option<&ApplicationStatus> {
        self.status.applications.iter().find(|application| application.name == name)
    }

    fn stops(&self) -> PlannedStops<'_> {
        PlannedStops { status: self.status, list: self.list, now_ms: self.now_ms }
    }

    fn age_ms(&self, since_ms: i64) -> i64 {
        distance_ms(self.now_ms, since_ms)
    }
}

fn softened(problem: SafetyProblem, advice: &str) -> SafetyProblem {
    SafetyProblem { level: SafetyLevel::AtRisk, next_step: advice.to_owned(), ..problem }
}

/// Whether a release of the application has gone far enough to interrupt it.
fn is_being_released(application: &ApplicationStatus) -> bool {
    application
        .operation
        .as_ref()
        .is_some_and(|operation| operation.phase != OperationPhase::Preparing)
}
