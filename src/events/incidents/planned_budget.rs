//! Limits how long a *planned* problem, one that a reboot or an update causes, is ignored.
//!
//! Each problem has a leaky bucket. It fills while the problem exists, and is full after ten minutes. While the problem is
//! gone, a full bucket drains in an hour. So a problem that keeps coming back is not ignored for ten minutes each time.

use std::collections::{BTreeMap, BTreeSet};

use super::distance_ms;
use super::planned_stops::{BUDGET_PERIOD_MS, PLANNED_GRACE_MS};
use litefs_py_base::engine::{ProblemKind, SafetyProblem};

/// The most time that one update counts, because the clock may have been set.
const STEP_MS_MAX: i64 = 5000;

/// The buckets of all planned problems.
#[derive(Default)]
pub(super) struct PlannedBudget {
    /// The level of each bucket, by the problem's kind and subject.
    used_ms: BTreeMap<(ProblemKind, String), i64>,
    updated_at_ms: Option<i64>,
}

impl PlannedBudget {
    /// Fills the buckets of the planned ones among the present `problems`, and drains all others.
    pub fn update(&mut self, problems: &[SafetyProblem], now_ms: i64) {
        let previous_ms = self.updated_at_ms.replace(now_ms).unwrap_or(now_ms);
        let step_ms = distance_ms(now_ms, previous_ms).min(STEP_MS_MAX);
        let planned = problems.iter().filter(|problem| problem.is_planned);
        let planned: BTreeSet<_> =
            planned.map(|problem| (problem.kind, problem.subject.clone())).collect();
        self.used_ms.retain(|key, time_ms| {
            if !planned.contains(key) {
                *time_ms = (*time_ms).min(PLANNED_GRACE_MS)
                    - step_ms * PLANNED_GRACE_MS / BUDGET_PERIOD_MS;
            }
            *time_ms > 0
        });
        for key in planned {
            *self.used_ms.entry(key).or_default() += step_ms;
        }
    }

    /// Whether the problem's bucket is full, so that it is no longer ignored.
    pub fn is_exhausted(&self, problem: &SafetyProblem) -> bool {
        let key = (problem.kind, problem.subject.clone());
        self.used_ms.get(&key).is_some_and(|used_ms| *used_ms >= PLANNED_GRACE_MS)
    }
}
