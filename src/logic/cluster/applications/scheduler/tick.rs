//! What the Raft leader decides about applications because time has passed.
//!
//! A *guard* supervises an application on one machine, and reports to the leader regularly. It may run the application
//! only while its node has a *grant*, a lease that each report renews. A grant is identified by its *epoch*.
//!
//! The [`Scheduler`] is the leader's memory of those reports, and does no I/O. [`Scheduler::tick`] compares that memory
//! with `apps`, the replicated state, and returns the changes that the caller proposes to the log. By priority:
//!
//! 1. An *operation* (an update, a rollback or a restore) has reached a timeout.
//! 2. An application that runs on every machine has an *instance* (its processes on one machine) that needs a change.
//! 3. Otherwise `due_step` looks at the application as a whole. For example, if the machine that runs it has lost
//!    power, its guard falls silent and the grant expires, so that another node can get one.
//! 4. If step 3 moves an application, its *partners*, the applications that must share its machine, move along.
//!
//! This file uses these fields of the scheduler:
//!
//! | Field | Meaning |
//! |---|---|
//! | `last_reports` | Each guard's last report. A guard `is_gone` after a silence of its lease time plus a margin. |
//! | `timers_start` | No silence before this time counts, because an earlier leader may have had reports until then. |
//! | `expired` | The epochs whose expiry has been proposed. They are never renewed again. |
//! | `grant_periods` | Since when each application's grant has been unchanged. |
//! | `operation_timers` | The timeouts of the operations. |
//! | `ties` | Which applications are partners. |
//! | `vacant_since` | Since when a machine that replaces its instance has been without one. It is only pruned here. |

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Scheduler, step_change};
use crate::cluster::applications::{
    Application, ApplicationChange, Applications, Goal, Grant, Move, Step,
};

/// Failures are forgotten when an instance has been ready for this long.
const STABLE_TIME: Duration = Duration::from_mins(1);

impl Scheduler {
    /// Returns the changes that are due because time has passed. There is at most one for each application.
    pub fn tick(&mut self, now: Duration, apps: &Applications) -> Vec<ApplicationChange> {
        self.forget_obsolete(apps);

        // The timeouts of operations come first.
        let mut changes = Vec::new();
        for (name, operation) in apps.operations() {
            let step = self.operation_timers.due_step(
                self.timers_start,
                now,
                name,
                operation,
                apps.get(name),
            );
            changes.extend(step.map(|step| apps.operation_change(name, step)));
        }

        // Then each application's own change, and last the moves of its partners, which must share its machine.
        let mut partner_moves = Vec::new();
        for (name, application) in apps.all() {
            if let Some(change) = self.due_for_instances(now, apps, name, application) {
                changes.push(change);
                continue;
            }
            let Some(step) = self.due_step(now, apps, name, application) else { continue };
            if let Step::Move(planned) = step {
                partner_moves.extend(self.partner_moves(apps, name, planned));
            }
            changes.push(step_change(name, application, step));
        }
        changes.append(&mut partner_moves);

        // Keep the first change of each application. The others were decided on the state that it replaces.
        let mut changed_names = BTreeSet::new();
        changes
            .retain(|change| change.name().is_none_or(|name| changed_names.insert(name.clone())));
        changes
    }

    /// Drops the memory of applications, grants and operations that the log no longer has.
    fn forget_obsolete(&mut self, apps: &Applications) {
        self.last_reports.retain(|(name, _), _| apps.get(name).is_some());
        self.grant_periods.retain(|name, _| apps.get(name).is_some());
        let epochs: BTreeSet<u64> =
            apps.all().flat_map(|(_, app)| app.all_grants()).map(|grant| grant.epoch).collect();
        self.expired.retain(|epoch| epochs.contains(epoch));
        self.vacant_since.retain(|name, _| apps.get(name).is_some());
        self.ties.forget_removed(apps);
        self.operation_timers.forget_ended(apps);
    }

    /// Returns the first of these steps that is due for an application:
    ///
    /// 1. `Expire`: the guard that has the grant is gone.
    /// 2. `Leave`: one of the guards that are listed as able to run the application is gone, and is taken off the list.
    /// 3. `Start`: an earlier leader has given up on the application.
    /// 4. `ClearFailures`: the application has been ready for [`STABLE_TIME`] after a failure.
    /// 5. `Move`: [`super::placement`] has a better node for it.
    fn due_step(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<Step> {
        let grant_age = self.track_time_since_grant_change(now, name, application);
        if let Some(grant) = application.grant
            && self.expire_if_silent(now, name, application, grant)
        {
            return Some(Step::Expire);
        }
        let mut listed = application.guards.keys();
        if let Some(node) = listed.find(|node| self.is_gone(now, name, application, **node)) {
            return Some(Step::Leave(*node));
        }
        // Only a leader of litefs-py 0.2 gave up on a failing application. This version keeps trying.
        if application.goal == Goal::GiveUp {
            return Some(Step::Start { reset_version: false });
        }
        // The application is being stopped or moved already.
        if application.must_give_up_grant() {
            return None;
        }
        let grant = application.active_grant()?;
        let is_ready = application.all_grants().all(|grant| grant.is_ready);
        if is_ready && grant_age >= STABLE_TIME && application.last_failure.is_some() {
            return Some(Step::ClearFailures);
        }
        let target = self.move_target(now, apps, name, application, grant)?;
        Some(Step::Move(Move { to: target, is_requested: false }))
    }

    /// Marks the grant as expired if its holder is gone, so that it is never renewed again. Returns whether it is
    /// marked, by this call or an earlier one.
    pub(super) fn expire_if_silent(
        &mut self,
        now: Duration,
        name: &str,
        application: &Application,
        grant: Grant,
    ) -> bool {
        if self.is_gone(now, name, application, grant.node) {
            cov_mark::hit!(silent_grant_expires);
            self.expired.insert(grant.epoch);
        }
        self.expired.contains(&grant.epoch)
    }
}
