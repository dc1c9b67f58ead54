//! The leader's timeouts for *operations*: the updates, rollbacks and restores of applications that are under way.
//!
//! The process that carries an operation out, its [`Worker`], has to keep renewing a lease. And the new release is on
//! *trial* until its first passed check, for which some machine needs a *grant*, the right to run the application. The
//! scheduler asks [`Trials`] on each tick whether a worker has lapsed or a trial has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::operation::{Operation, OperationStep, Worker};
use super::{Application, Applications};
use litefs_py_base::releases::WORKER_LEASE_MS;

/// A worker exits within this time after its lease has run out.
const LAPSE_MARGIN: Duration = Duration::from_millis(500);

/// A new release has failed if no machine has been able to start it for this long.
pub(super) const VACANCY_MAX: Duration = Duration::from_mins(1);

/// A new release has also failed if it has lost this many grants without passing or failing a check.
const GRANTS_MAX: u64 = 4;

/// What one leader remembers about the operations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Trials {
    /// When each worker last renewed its lease. `None` means that its lapse has been proposed, so it is never renewed
    /// again.
    renewals: BTreeMap<(String, Worker), Option<Duration>>,
    /// Since when each release that is on trial has had no grant.
    vacant_since: BTreeMap<String, Duration>,
}

impl Trials {
    /// Renews a worker's lease, and returns whether the worker still has it.
    pub fn renew(&mut self, now: Duration, name: &str, worker: Worker) -> bool {
        let renewed_at = self.renewals.entry((name.to_owned(), worker)).or_insert(Some(now));
        *renewed_at = renewed_at.map(|_| now);
        renewed_at.is_some()
    }

    /// Forgets the workers that have gone, and the vacancies that have ended.
    pub fn forget_ended(&mut self, apps: &Applications) {
        self.renewals.retain(|(name, worker), _| {
            apps.operation(name).is_some_and(|operation| operation.worker == Some(*worker))
        });
        self.vacant_since.retain(|name, _| {
            apps.operation(name).is_some_and(Operation::awaits_verdict)
                && !apps.get(name).is_some_and(Application::is_granted)
        });
    }

    /// Returns the step that time has made due for an operation. No time before `began` counts, because this leader
    /// could hear nobody then.
    pub fn due_step(
        &mut self,
        began: Duration,
        now: Duration,
        name: &str,
        operation: &Operation,
        application: Option<&Application>,
    ) -> Option<OperationStep> {
        let age = |since: Duration| now.saturating_sub(since.max(began));
        if let Some(worker) = operation.worker {
            let renewed_at = self.renewals.entry((name.to_owned(), worker)).or_insert(Some(now));
            let lease = Duration::from_millis(WORKER_LEASE_MS) + LAPSE_MARGIN;
            renewed_at.take_if(|at| age(*at) > lease);
            if renewed_at.is_none() {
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

/// Returns why a release that is on trial gets no further grant, or `None` if it may get one.
pub(super) fn failure(operation: &Operation, application: &Application) -> Option<String> {
    let is_lost =
        application.grant_count >= operation.grant_count_at_approval.saturating_add(GRANTS_MAX);
    let reported = application.last_failure.as_ref().map(|(_, why)| why.clone());
    reported.or_else(|| is_lost.then(|| "its machines keep losing their leases".to_owned()))
}
