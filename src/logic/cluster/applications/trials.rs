//! What the leader decides about operations: when a worker has lost its lease, and when a trial has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::operation::{Operation, OperationStep, Worker};
use super::table::{Application, Applications};
use litefs_py_base::releases::WORKER_LEASE_MS;

/// A worker exits within this time after its lease has run out.
const LAPSE_MARGIN: Duration = Duration::from_millis(500);

/// A new release has failed if no machine has been able to start it for this long.
pub(super) const VACANCY_MAX: Duration = Duration::from_mins(1);

/// It has also failed if it has lost this many grants without a verdict.
const GRANTS_MAX: u64 = 4;

/// What one leader remembers about the operations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Trials {
    /// When each worker was last heard. `None`: its lapse has been proposed, so it is never renewed again.
    heard: BTreeMap<(String, Worker), Option<Duration>>,
    /// Since when each release that is on trial has had no grant.
    vacant_since: BTreeMap<String, Duration>,
}

impl Trials {
    /// Returns whether the worker still has its lease.
    pub fn renew(&mut self, now: Duration, name: &str, worker: Worker) -> bool {
        let heard = self.heard.entry((name.to_owned(), worker)).or_insert(Some(now));
        *heard = heard.map(|_| now);
        heard.is_some()
    }

    pub fn forget_ended(&mut self, all: &Applications) {
        self.heard.retain(|(name, worker), _| {
            all.operation(name).is_some_and(|operation| operation.worker == Some(*worker))
        });
        self.vacant_since.retain(|name, _| {
            all.operation(name).is_some_and(Operation::awaits_verdict)
                && !all.get(name).is_some_and(Application::is_granted)
        });
    }

    /// No time before `began` counts, because this leader could hear nobody then.
    pub fn due_step(
        &mut self,
        (began, now): (Duration, Duration),
        (name, operation): (&str, &Operation),
        application: Option<&Application>,
    ) -> Option<OperationStep> {
        let age = |since: Duration| now.saturating_sub(since.max(began));
        if let Some(worker) = operation.worker {
            let heard = self.heard.entry((name.to_owned(), worker)).or_insert(Some(now));
            let lease = Duration::from_millis(WORKER_LEASE_MS) + LAPSE_MARGIN;
            heard.take_if(|at| age(*at) > lease);
            if heard.is_none() {
                cov_mark::hit!(silent_worker_lapses);
                return Some(OperationStep::Lapse);
            }
        }
        if !operation.awaits_verdict() || application.is_some_and(Application::is_granted) {
            return None;
        }
        let vacant_since = *self.vacant_since.entry(name.to_owned()).or_insert(now);
        let why = application.and_then(|it| failure(operation, it)).or_else(|| {
            (age(vacant_since) > VACANCY_MAX).then(|| "no machine can start it".to_owned())
        })?;
        Some(OperationStep::Fail { why })
    }
}

/// Why a release that is on trial gets no further grant.
pub(super) fn failure(operation: &Operation, application: &Application) -> Option<String> {
    let is_lost = application.grants >= operation.earlier_grants.saturating_add(GRANTS_MAX);
    let reported = application.last_failure.as_ref().map(|(_, why)| why.clone());
    reported.or_else(|| is_lost.then(|| "its machines keep losing their leases".to_owned()))
}
