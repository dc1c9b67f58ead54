//! Decides whether a member is away on purpose, so that a reboot alerts nobody.
//!
//! Before a node shuts down, it opens a `MemberStopped` *incident*, an item of the cluster's history. It ends that when
//! it is back. This *planned stop* excuses the member for a limited time:
//!
//! ```text
//! stop announced            stop ended     + CONNECT_MS                 + RETURN_MS
//!       |---- may be unreachable ---|-----------|---- must be reachable -----|
//!       |------------------- the stop excuses problems ----------------------|
//! ```
//!
//! All of a member's stops may take ten minutes of an hour. Otherwise a machine that never returns from its reboot would
//! go unreported, and so would one that restarts for ever.

use super::{IncidentList, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::Status;

/// How long planned work on one member or application may take, within [`BUDGET_PERIOD_MS`].
pub(super) const PLANNED_GRACE_MS: i64 = 10 * 60_000;
pub(super) const BUDGET_PERIOD_MS: i64 = 60 * 60_000;

/// How long a node that is back may take to catch up, and its guards to report.
const RETURN_MS: i64 = 60_000;

/// How long a node that has started may take to connect to the others, and to exchange the first reports.
pub(super) const CONNECT_MS: i64 = 10_000;

/// What a node knows about the planned stops of the members.
pub(super) struct PlannedStops<'a> {
    pub status: &'a Status,
    /// The history of incidents.
    pub list: &'a IncidentList,
    pub now_ms: i64,
}

impl PlannedStops<'_> {
    /// Whether at least one member was stopped on purpose, and all other members are reachable.
    pub fn all_absences_are_planned(&self) -> bool {
        let members = || self.status.members.iter();
        members().any(|member| self.is_away_on_purpose(&member.name))
            && members().all(|member| member.reachable || self.is_away_on_purpose(&member.name))
    }

    /// Whether a member is away on purpose, or has just returned from that.
    pub fn is_away_on_purpose(&self, member: &str) -> bool {
        let is_reachable = self.is_reachable(member);
        match recent_planned_stop(member, self.list, self.now_ms) {
            // The member has ended its planned stop, and is unreachable. That is a failure, unless it has only just
            // returned: a third node may have passed the news on before this node has connected to the member.
            Some(Incident { until_ms: Some(until_ms), .. }) if !is_reachable => {
                distance_ms(self.now_ms, *until_ms) < CONNECT_MS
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
        let stops: Option<Vec<_>> = present
            .map(|member| recent_planned_stop(&member.name, self.list, self.now_ms))
            .collect();
        // Each reachable member must have a recent planned stop.
        let Some(stops) = stops else { return false };
        let Some(last_stop_ms) = stops.iter().map(|stop| stop.since_ms).max() else { return false };
        let outlasts_last_stop = |stop: &Incident| stop.until_ms.is_none_or(|ms| ms > last_stop_ms);
        // To lose a quorum again is a fault. `quorum.age_ms`, the time since a quorum last answered, is `None` if there has
        // been none since this node started.
        let has_not_lost_quorum = quorum.ok || quorum.age_ms.is_none();
        let were_all_down_together = stops.into_iter().all(outlasts_last_stop);
        let has_known_stop_since =
            self.list.incidents_of(IncidentKind::MemberStopped, member).any(outlasts_last_stop);
        has_not_lost_quorum && were_all_down_together && !has_known_stop_since
    }

    fn is_reachable(&self, member: &str) -> bool {
        self.status.members.iter().any(|listed| listed.name == member && listed.reachable)
    }
}

/// Returns the member's last planned stop, if it still excuses problems. It must be open or have just ended, and all the
/// member's stops in the last hour must have taken less than ten minutes. Each earlier stop also counts with
/// [`RETURN_MS`], so a loop of restarts uses the ten minutes up.
pub(super) fn recent_planned_stop<'a>(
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
    (used_ms < PLANNED_GRACE_MS && since_end_ms(last) < RETURN_MS).then_some(last)
}
