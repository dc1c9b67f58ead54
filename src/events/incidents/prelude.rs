//! Recognises the *prelude* of a planned stop. A machine that shuts down stops its applications first, and its node
//! announces the stop only afterwards. So the problems of those applications look unplanned for a moment.

use super::{IncidentList, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::ProblemKind;

/// How long a problem may exist before the planned stop that explains it.
pub(super) const PRELUDE_MS: i64 = 30_000;

/// A problem's incident ends when the problem begins to count as planned. That is at most this far from the
/// announcement of the stop.
const ANNOUNCEMENT_MS: i64 = 3000;

/// Whether an incident was only a prelude: a short problem of an application that ended when a member's planned stop
/// began. No message is sent about such an incident.
pub(crate) fn is_prelude(incident: &Incident, list: &IncidentList) -> bool {
    use ProblemKind::{ApplicationDown, NoStandby};
    let (IncidentKind::Problem(NoStandby | ApplicationDown), Some(until_ms)) =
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
