//! Decides which problems follow from planned or ordinary work, so that nobody is alerted by a reboot or an update.
//!
//! A *problem* is an item of a node's status, such as a lost member or an application without a standby. It has a kind
//! and a subject, the name of what it concerns. The node passes each one through [`PlannedWork::explain`] before it
//! shows the status. A problem that is marked as planned causes no notification, unless it lasts too long.
//!
//! For example, n2 reboots. Before it shuts down, it opens a `MemberStopped` *incident*, an item of the cluster's
//! history, and it ends that when it is back. That is a *planned stop*. Meanwhile, "member n2 is lost" is planned, and
//! so is "the application has no standby". A full disk is not, because a reboot does not cause it.
//!
//! The other common cause is a *release*: an update, rollback or restore of an application. A *guard* is the process
//! that supervises an application on one machine.
//!
//! # Rules
//!
//! - **A planned stop excuses little.** It keeps quiet only the problems that it can cause, on that member, and for ten
//!   minutes of an hour. Without it, a machine that never returns from its reboot would go unreported, and so would one
//!   that restarts for ever.

use super::{IncidentList, distance_ms};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind as Kind, SafetyLevel, SafetyProblem, Status};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::releases::OperationPhase;

/// How long planned work on one member or application may take, within [`BUDGET_PERIOD_MS`].
pub(super) const PLANNED_MS: i64 = 10 * 60_000;
pub(super) const BUDGET_PERIOD_MS: i64 = 60 * 60_000;

/// How long a node that is back may take to catch up, and its guards to report.
const RETURN_MS: i64 = 60_000;

/// How long a node that has started may take to connect to the others, and to exchange the first reports.
const CONNECT_MS: i64 = 10_000;

/// How long the members may take to report that they follow a new leader.
const ELECTION_MS: i64 = 3000;

/// How long the guards may take to start the earlier release again, after a failed one was rolled back.
const INSTALL_MS: i64 = 30_000;

/// How long a problem may exist before the planned stop that explains it. A machine that shuts down stops its guards
/// first, and the node announces the stop only afterwards.
const PRELUDE_MS: i64 = 30_000;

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
    pub fn explain(&self, problem: SafetyProblem) -> SafetyProblem {
        let is_planned = !self.is_known_fault(&problem)
            && (problem.is_planned || self.is_caused_by_work(&problem));
        let is_starting = match problem.kind {
            // The subject of `MembersCut` names two members that cannot reach each other.
            Kind::MembersCut | Kind::MemberNotReady | Kind::FilesMissing => {
                problem.subject.split(" and ").any(|member| self.is_connecting(member))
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

    /// Whether the problem has an open incident that is older than [`PRELUDE_MS`], or that anybody was notified of.
    /// Planned work does not excuse what was wrong before it.
    fn is_known_fault(&self, problem: &SafetyProblem) -> bool {
        self.list.find_open(IncidentKind::Problem(problem.kind), &problem.subject).is_some_and(
            |open| !open.told.is_empty() || self.age_ms(open.incident.since_ms) >= PRELUDE_MS,
        )
    }

    /// Whether work that is under way can have caused this problem: a planned stop, an orderly change of the leader, a
    /// release, a standby that is still fetching what it needs, or a drained machine.
    fn is_caused_by_work(&self, problem: &SafetyProblem) -> bool {
        // `reporter` is the member that has found the problem on its own machine, if any.
        let SafetyProblem { kind, subject, level, node: reporter, .. } = problem;
        let Status { quorum, witness, name: own_name, .. } = self.status;
        let has_new_leader = self.last_change.is_some_and(|change| {
            !change.cause.is_fault() && self.age_ms(change.since_ms) < ELECTION_MS
        });
        let application =
            self.status.applications.iter().find(|application| application.name == *subject);
        match (kind, application) {
            // The subject of these is a member.
            (Kind::MemberLost | Kind::FilesMissing | Kind::BackupUnusable, _) => {
                self.has_planned_stop(subject)
            }
            (Kind::MembersCut, _) => {
                subject.split(" and ").any(|member| self.has_planned_stop(member))
            }
            (Kind::MemberNotReady, _) => {
                self.has_planned_stop(subject)
                    || has_new_leader
                    || (!quorum.ok && self.only_planned_stops())
            }
            (Kind::NoQuorum, _) => has_new_leader || self.only_planned_stops(),
            // The witness is the tie-breaker of a two-node cluster, and is in use while one of the two is away.
            (Kind::WitnessInUse, _) => self.only_planned_stops(),
            // A witness that does not answer has failed, unless this node itself is stopping or has just returned.
            (Kind::WitnessUnusable, _) => {
                let answers = witness.as_ref().is_some_and(|witness| witness.reachable);
                self.only_planned_stops() && (answers || self.has_planned_stop(own_name))
            }
            // The content may be on the stopped member. A problem that is `Failing` already is not excused.
            (Kind::FilesUnreadable, _) => {
                *level != SafetyLevel::Failing && self.only_planned_stops()
            }
            // The leader runs the backup, and without a quorum its report is missing.
            (Kind::BackupFailing, _) => !quorum.ok && self.only_planned_stops(),
            (Kind::NoStandby, Some(application)) => {
                let has_stop = reporter
                    .as_ref()
                    .map_or(self.only_planned_stops(), |member| self.has_planned_stop(member));
                has_stop
                    || is_being_released(application)
                    || application.machines.values().any(|machine| machine.is_fetching)
                    // An operator has drained one of the machines that have a guard for the application.
                    || application.guards.iter().any(|node| self.status.drained.contains(node))
            }
            (Kind::ApplicationDown, Some(application)) => self.is_being_changed(application),
            _ => false,
        }
    }

    /// Whether an application is down only because it is being started, moved or released.
    fn is_being_changed(&self, application: &ApplicationStatus) -> bool {
        // An open outage with any level but `Safe` is a real failure.
        let mut outages = self.incidents_of(IncidentKind::ApplicationLost, &application.name);
        if outages.any(|outage| outage.is_open() && outage.level != SafetyLevel::Safe) {
            return false;
        }
        // `Waiting` means that no machine runs the application. That is ordinary only if a machine is about to take it,
        // or a release or a planned stop explains it.
        let mut releases = self.incidents_of(IncidentKind::Release, &application.name);
        application.state != ApplicationState::Waiting
            || is_being_released(application)
            || !application.standbys.is_empty()
            || releases.any(|release| self.age_ms(release.since_ms) < INSTALL_MS)
            || self.only_planned_stops()
    }

    /// Whether at least one member was stopped on purpose, and all other members are reachable.
    fn only_planned_stops(&self) -> bool {
        let members = || self.status.members.iter();
        members().any(|member| self.has_planned_stop(&member.name))
            && members().all(|member| member.reachable || self.has_planned_stop(&member.name))
    }

    /// Whether a member is away on purpose, or has just returned from that.
    fn has_planned_stop(&self, member: &str) -> bool {
        let is_reachable = self.is_reachable(member);
        match planned_stop(member, self.list, self.now_ms) {
            // The member has ended its planned stop, and is unreachable. That is a failure, unless it has only just
            // returned: a third node may have passed the news on before this node has connected to the member.
            Some(Incident { until_ms: Some(until_ms), .. }) if !is_reachable => {
                self.age_ms(*until_ms) < CONNECT_MS
            }
            Some(_) => true,
            None => !is_reachable && self.may_have_missed_stop_of(member),
        }
    }

    /// Whether an unreachable member may have been stopped on purpose without the reachable ones knowing.
    ///
    /// Say that n1, n2 and n3 are shut down in this order, and n1 and n2 return. Neither has heard of the stop of n3.
    /// That is assumed to be the case if all reachable members were stopped at the same time, and no stop of `member`
    /// is known from then on.
    fn may_have_missed_stop_of(&self, member: &str) -> bool {
        let Status { members, quorum, .. } = self.status;
        let present = members.iter().filter(|member| member.reachable);
        // This is `None`, and then empty, unless each reachable member has a recent planned stop.
        let stops: Option<Vec<_>> =
            present.map(|member| planned_stop(&member.name, self.list, self.now_ms)).collect();
        let stops = stops.unwrap_or_default();
        let Some(last_stop_ms) = stops.iter().map(|stop| stop.since_ms).max() else { return false };
        let outlasts_last_stop = |stop: &Incident| stop.until_ms.is_none_or(|ms| ms > last_stop_ms);
        // `age_ms` is `None` if there has been no quorum since this node started. To lose a quorum again is a fault.
        let has_not_lost_quorum = quorum.ok || quorum.age_ms.is_none();
        has_not_lost_quorum
            && stops.into_iter().all(outlasts_last_stop)
            && !self.incidents_of(IncidentKind::MemberStopped, member).any(outlasts_last_stop)
    }

    /// Whether a reachable member may still be connecting: this node has just started, or the member has just returned,
    /// for whatever reason it was away.
    fn is_connecting(&self, member: &str) -> bool {
        let has_just_started =
            self.status.uptime_seconds.saturating_mul(1000) < CONNECT_MS.unsigned_abs();
        let mut losses = self.incidents_of(IncidentKind::Problem(Kind::MemberLost), member);
        let has_returned =
            losses.any(|loss| loss.until_ms.is_none_or(|ms| self.age_ms(ms) < CONNECT_MS));
        self.is_reachable(member) && (has_just_started || has_returned)
    }

    fn is_reachable(&self, member: &str) -> bool {
        self.status.members.iter().any(|listed| listed.name == member && listed.reachable)
    }

    /// Returns the incidents of this kind and subject, open or not.
    fn incidents_of(&self, kind: IncidentKind, subject: &str) -> impl Iterator<Item = &Incident> {
        self.list
            .incidents()
            .filter(move |incident| incident.kind == kind && incident.subject == subject)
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

/// Returns the member's last planned stop, if it still excuses problems. It must be open or have just ended, and all the
/// member's stops in the last hour must have taken less than ten minutes. Each earlier stop also counts with
/// [`RETURN_MS`], so a loop of restarts uses the ten minutes up.
pub(super) fn planned_stop<'a>(
    member: &str,
    list: &'a IncidentList,
    now_ms: i64,
) -> Option<&'a Incident> {
    let since_end_ms = |stop: &Incident| stop.until_ms.map_or(0, |ms| distance_ms(now_ms, ms));
    let length_ms = |stop: &Incident| distance_ms(stop.until_ms.unwrap_or(now_ms), stop.since_ms);
    // The member's stops of the last hour, newest first.
    let mut stops = list.incidents().rev().filter(|incident| {
        (incident.kind, incident.subject.as_str()) == (IncidentKind::MemberStopped, member)
            && since_end_ms(incident) < BUDGET_PERIOD_MS
    });
    let last = stops.next()?;
    let earlier_ms = stops.map(|stop| length_ms(stop).saturating_add(RETURN_MS));
    let used_ms = earlier_ms.fold(length_ms(last), i64::saturating_add);
    (used_ms < PLANNED_MS && since_end_ms(last) < RETURN_MS).then_some(last)
}

/// Whether an incident was only the first sign of a shutdown, which stops the guards before the node: a short problem
/// of an application that ended when a member's planned stop began.
pub fn is_prelude(incident: &Incident, list: &IncidentList) -> bool {
    let (IncidentKind::Problem(Kind::NoStandby | Kind::ApplicationDown), Some(until_ms)) =
        (incident.kind, incident.until_ms)
    else {
        return false;
    };
    distance_ms(until_ms, incident.since_ms) < PRELUDE_MS
        && list.incidents().any(|stop| {
            stop.kind == IncidentKind::MemberStopped
                // The problem ended within a few seconds of the stop's announcement, because it was planned from then
                // on.
                && distance_ms(until_ms, stop.since_ms) < ELECTION_MS
        })
}
