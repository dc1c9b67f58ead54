//! Builds the incidents of supervised applications, with their texts, levels and times. An *incident* is an item of the
//! cluster's history. The `InstanceTracker` decides which one a Raft log entry calls for.
//!
//! An application runs on the node that has its *grant*, a lease from the cluster, and the processes under one grant are
//! an *instance*. Only an outage lasts. All other incidents here are *momentary*: they end when they begin. The level is
//! `Safe` for planned work, and `AtRisk` if the operator should look at it.

use super::planned_stops::recent_planned_stop;
use super::{IncidentEntry, IncidentList};
use litefs_py_base::NodeId;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyLevel};
use litefs_py_base::releases::{Release, ReleaseKind, ReleaseOutcome};
use litefs_py_logic::cluster::applications::Application;

/// How much later than its lease a grant may expire, because a new leader restarts the lease's timer.
const EXPIRY_DELAY_MS: i64 = 10_000;

/// The log entry that this node is applying, and what the node knows at that time. Its methods build the incidents.
pub struct ApplyContext<'a> {
    /// The index of the log entry.
    pub index: u64,
    pub now_ms: i64,
    /// This node's name.
    pub own_name: &'a str,
    /// Looks up the name of a member.
    pub name_of: &'a dyn Fn(NodeId) -> String,
    /// When this node last knew that any application was running on its own machine.
    pub last_local_activity_ms: Option<i64>,
}

impl ApplyContext<'_> {
    /// Builds a momentary incident whose text is the application's name followed by `what`.
    pub(super) fn momentary_incident(
        &self,
        kind: IncidentKind,
        application: &str,
        what: &str,
    ) -> Incident {
        let text = format!("{application} {what}");
        Incident::new(kind, application, &text, self.now_ms, self.own_name).momentary()
    }

    /// Tags an incident with the index of the log entry.
    pub(super) fn to_entry(&self, incident: Incident) -> IncidentEntry {
        IncidentEntry { index: Some(self.index), ..incident.into() }
    }

    /// Builds the open incident of an application that has been down since `since_ms`.
    pub(super) fn outage_incident(
        &self,
        application: &str,
        what: &str,
        level: SafetyLevel,
        since_ms: i64,
    ) -> Incident {
        let incident = self.momentary_incident(IncidentKind::ApplicationLost, application, what);
        Incident { level, since_ms, until_ms: None, ..incident }
    }

    /// Returns the level of an outage of the instance on `node`. It is `Safe` if `node` or this node was shut down on
    /// purpose lately, unless the history has `node` as lost.
    ///
    /// This node's own shutdown counts because of this case: the whole cluster is shut down, `node` last. It has no
    /// quorum then, so it cannot return its grants, and nobody hears of its stop. The grants expire after the next start.
    pub(super) fn outage_level(&self, node: &str, list: &IncidentList) -> SafetyLevel {
        let is_stopped = |node| recent_planned_stop(node, list, self.now_ms).is_some();
        let is_lost =
            list.find_open(IncidentKind::Problem(ProblemKind::MemberLost), node).is_some();
        if !is_lost && (is_stopped(node) || is_stopped(self.own_name)) {
            SafetyLevel::Safe
        } else {
            SafetyLevel::AtRisk
        }
    }

    /// Estimates when the instance on `node` last ran, after its grant has expired. That is when the outage began.
    ///
    /// For example, a lease of 5 s expires at second 60, which gives 55. If `node` has been lost since 52, it is 52. If
    /// the application was only started at 53, it is 53.
    pub(super) fn estimate_outage_start_ms(
        &self,
        application: &str,
        node: &str,
        lease_ms: u64,
        list: &IncidentList,
    ) -> i64 {
        // The grant has just expired, so it was last renewed about one lease ago.
        let renewed_ms = self.now_ms.saturating_sub_unsigned(lease_ms);
        // The instance may have ended earlier, when its node went away. Of its own machine, this node knows more.
        let absences = list.incidents().filter(|incident| {
            use IncidentKind::{MemberStopped, Problem};
            matches!(incident.kind, MemberStopped | Problem(ProblemKind::MemberLost))
                && incident.subject == node
                && incident.until_ms.is_none_or(|ms| ms > renewed_ms - EXPIRY_DELAY_MS)
        });
        let own_ms = if node == self.own_name { self.last_local_activity_ms } else { None };
        let earliest_ms =
            absences.map(|absence| absence.since_ms).chain(own_ms).fold(renewed_ms, i64::min);
        // But the outage cannot precede the application's previous incident, such as its start.
        self.previous_incident_ms(application, list)
            .map_or(earliest_ms, |previous_ms| previous_ms.max(earliest_ms))
            .min(self.now_ms)
    }

    /// When the application's last incident from an earlier log entry began. A faster node may already have sent its
    /// incidents for this entry or for later ones, and those do not count.
    fn previous_incident_ms(&self, application: &str, list: &IncidentList) -> Option<i64> {
        let earlier = list.entries().iter().filter(|entry| {
            entry.index.is_some_and(|index| index < self.index)
                && entry.incident.subject == application
        });
        earlier.map(|entry| entry.incident.since_ms).max()
    }

    /// Builds a momentary incident of the kind `Failover`, with advice for the operator. That kind stands for any start
    /// after a failure, also on the same machine, and for the failure of an application that runs on every machine.
    pub(super) fn failover_incident(
        &self,
        application: &str,
        what: &str,
        level: SafetyLevel,
    ) -> Incident {
        let next_step = format!("find the cause with litefs-py app logs {application}");
        let incident = self.momentary_incident(IncidentKind::Failover, application, what);
        Incident { level, next_step: Some(next_step), ..incident }
    }

    /// Describes a change of an application that runs on every machine at once: the first failure on a machine, or an
    /// active machine (the one with the floating address) where there was none. Returns `None` for any other change.
    pub(super) fn every_machine_incident(
        &self,
        name: &str,
        before: &Application,
        after: &Application,
    ) -> Option<Incident> {
        if let Some((node, why)) = &after.last_failure
            && before.failures_on(*node) == 0
            && after.failures_on(*node) > 0
        {
            let what = format!("failed on {}: {why}", (self.name_of)(*node));
            return Some(self.failover_incident(name, &what, SafetyLevel::AtRisk));
        }
        let (active_before, active_after) = (before.holder(), after.holder());
        let (None, Some(active)) = (active_before, active_after) else { return None };
        let what = format!("has {} as its active machine", (self.name_of)(active));
        Some(self.momentary_incident(IncidentKind::ApplicationMoved, name, &what))
    }

    /// Builds the incident of a *release* (an addition, update, rollback or restore of the application) that has ended.
    /// Returns `None` if it needs none.
    pub(super) fn release_incident(
        &self,
        application: &str,
        release: &Release,
    ) -> Option<Incident> {
        let Release { number, kind, outcome, failure, .. } = release;
        let why = failure.as_ref().map_or_default(|why| format!(": {why}"));
        let what = format!("release {number} ({}): {}{why}", kind.as_str(), outcome.label());
        let incident = self.momentary_incident(IncidentKind::Release, application, &what);
        let next_step =
            format!("read litefs-py app history {application} and app logs {application}");
        match (kind, outcome) {
            // This is no real release. It stands for the version that was running when the list of releases began.
            (ReleaseKind::Found, _) => None,
            // `TakenBack` means that the release was undone, and the one before it came back.
            (_, ReleaseOutcome::Failed | ReleaseOutcome::TakenBack) => Some(Incident {
                level: SafetyLevel::AtRisk,
                next_step: Some(next_step),
                ..incident
            }),
            // A successful restore is recorded elsewhere, as an incident of its own kind.
            (ReleaseKind::Restore, _) => None,
            _ => Some(incident),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faster_node_does_not_make_an_outage_begin_later() {
        let name_of = |_| String::new();
        let on = |name, active_ms| ApplyContext {
            index: 21,
            now_ms: 60_000,
            own_name: name,
            name_of: &name_of,
            last_local_activity_ms: active_ms,
        };
        let mut list = IncidentList::default();
        for (node, since_ms) in [(on("n2", None), 55_000), (on("n1", Some(1000)), 1000)] {
            assert_eq!(node.estimate_outage_start_ms("shop", "n1", 5000, &list), since_ms);
            list.merge([node.to_entry(node.outage_incident(
                "shop",
                "went down",
                SafetyLevel::AtRisk,
                since_ms,
            ))]);
        }
    }
}
