//! Revises the outages of applications that are in the cluster's history of *incidents* already.
//!
//! The history changes only by merging: two copies of one incident become one. The merged incident has an end if either
//! copy had one, and is *hidden* from the operator only if both copies were. So to end or to show an outage, one merges
//! a copy of it that has an end, or that is not hidden.

use super::{IncidentEntry, IncidentList};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{SafetyLevel, Status};

/// The outage of an application that has stopped being ready. It may turn out to be the beginning of an orderly stop,
/// so it is hidden until it is confirmed. [`Self::begin`], [`Self::confirm`] and [`Self::withdraw`] each return the copy
/// to merge into the history.
pub(super) struct TentativeOutage(Box<IncidentEntry>);

impl TentativeOutage {
    pub fn new(outage: IncidentEntry) -> Self {
        Self(Box::new(outage))
    }

    pub fn since_ms(&self) -> i64 {
        self.0.incident.since_ms
    }

    pub fn level(&self) -> SafetyLevel {
        self.0.incident.level
    }

    /// Opens the outage, hidden.
    pub fn begin(&self) -> IncidentEntry {
        IncidentEntry::clone(&self.0).hidden()
    }

    /// Shows the outage to the operator.
    pub fn confirm(self) -> IncidentEntry {
        *self.0
    }

    /// Ends the outage, and leaves it hidden.
    pub fn withdraw(self, now_ms: i64) -> IncidentEntry {
        with_end(&self.0, now_ms).hidden()
    }
}

/// Returns a copy of the entry that ends now, and at least 1 ms after its start, so that it is not taken for momentary.
fn with_end(entry: &IncidentEntry, now_ms: i64) -> IncidentEntry {
    let until_ms = Some(now_ms.max(entry.incident.since_ms.saturating_add(1)));
    IncidentEntry { incident: Incident { until_ms, ..entry.incident.clone() }, ..entry.clone() }
}

/// Ends the outage of each application that runs again, or is no longer meant to.
pub fn end_outages(list: &mut IncidentList, status: &Status, now_ms: i64) {
    let is_over = |IncidentEntry { incident, index, .. }: &&IncidentEntry| {
        let application =
            status.applications.iter().find(|application| application.name == incident.subject);
        incident.kind == IncidentKind::ApplicationLost
            && incident.is_open()
            // The status may be older than the incident, and counts only if it is from a later log entry.
            && application.is_none_or(|application| {
                index.is_none_or(|index| application.index > index)
                    && matches!(application.state, ApplicationState::Running | ApplicationState::Stopped)
            })
    };
    let ended: Vec<_> =
        list.entries().iter().filter(is_over).map(|entry| with_end(entry, now_ms)).collect();
    if !ended.is_empty() {
        list.merge(ended);
    }
}
