//! The leader's decisions about where applications run: who may start one, when that right expires, and when it moves.
//!
//! Each machine has a *guard* for each application, a process that supervises the *instance* (the application's
//! processes) there. A guard may run its instance only while the Raft log gives its node a *grant*, which is numbered
//! by its *epoch*. The guard with the grant is the *holder*, and the others are *standbys*. Before a node gets a grant,
//! it *fences* the files that are open in the application's directory, so that no earlier instance can write through
//! them.
//!
//! Guards report twice a second, and a holder's report renews the lease of its grant. [`Scheduler::handle_report`]
//! decides what follows from one report, and [`Scheduler::tick`] what follows from the passing of time. Neither changes
//! the replicated [`Applications`]: they return changes, which the caller proposes in this leader's term alone. Each
//! leader has a new scheduler, and renewals exist only in its memory. The caller supplies the time.
//!
//! An *operation* is an update, rollback or restore that is under way. Its new release is on *trial*, with clients held
//! back, until it first is ready. [`ties`] keeps *partners*, applications that must share a machine, together.
//! [`every_machine`] handles applications that have an instance on each machine.
//!
//! # Rules
//!
//! - **A grant moves only after its lease.** Another node gets the grant only when the lease and [`LEASE_MARGIN`] have
//!   passed since the last renewal. A new leader counts from its election. Only a release by the guard shortens that
//!   wait. Without this, the old leader renews a grant, and the new one gives it away at once.
//! - **Failed starts never end.** They back off and move to another machine. After two failures for each machine, the
//!   application is reported as failed. Without this, an application stays down after the cause has gone, or circles
//!   through the cluster while nobody is told.
//! - **A drained machine is the last resort.** A machine that an operator has drained gets an application when no other
//!   machine without a fault can take it, and gives it back as soon as one can. Without this, an upgrade fails, the
//!   other machine dies, and the application is down beside a healthy machine.

mod every_machine;
mod ties;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::ties::Ties;
use super::instances::InstanceStep;
use super::operation::{Exposure, Operation, OperationStep, Worker};
use super::table::{
    Application, ApplicationChange, Applications, Conflict, FAILURES_MAX, Goal, Grant, Guard, Move,
    Step,
};
use super::trials::{self, Trials};
use litefs_py_base::applications::{ApplicationOptions, GuardAnswer, InstanceReport};
use litefs_py_base::releases::OperationPhase;
use litefs_py_base::{NodeId, TransactionId};

/// Whether a guard could run its application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Availability {
    Available,
    Unavailable,
}

/// A grant expires this long after its holder has stopped trusting it, so that two instances never run at once. The
/// margin covers clocks that run at different speeds, and the time that it takes to kill the instance.
pub const LEASE_MARGIN: Duration = Duration::from_millis(500);

/// A guard that has been silent for longer than this is not considered for a grant.
const REPORT_AGE_MAX: Duration = Duration::from_millis(1500);

/// An application returns to its preferred node when the guard there has been available for this long.
const RETURN_DELAY: Duration = Duration::from_secs(10);

/// Failures are forgotten when an instance has been ready for this long.
const STABLE_TIME: Duration = Duration::from_mins(1);

/// An application leaves a machine that has had a fault for this long, for one that has had none for as long. So
/// neither a short fault nor one that all machines share moves it.
const FAULT_DELAY: Duration = Duration::from_secs(4);

/// After a change of its definition, an application waits this long for its previous machine, even if another one is
/// ready sooner.
const HOME_DELAY: Duration = Duration::from_millis(700);

/// The base of the exponential [`backoff`].
const BACKOFF_UNIT: Duration = Duration::from_millis(250);

/// A node's statement that it has fenced all open files in the application's directory, so that no earlier instance
/// writes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FenceConfirmation {
    /// The application's `index` at the time when the node fenced them.
    pub index: u64,
    /// The node's next transaction. Neither it nor any later one was made through the fenced files.
    pub first: TransactionId,
}

/// A guard's report, as its node passes it on.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent, and other nodes read them by name"
)]
pub struct Report {
    /// The name of the application.
    pub name: String,
    pub node: NodeId,
    pub options: ApplicationOptions,
    /// Whether the application runs on every machine at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_machine: bool,
    pub guard: Guard,
    pub instance: InstanceReport,
    /// Whether the guard is shutting down.
    pub is_leaving: bool,
    /// Whether the node may write, and is up to date.
    pub is_fit: bool,
    /// Whether clients could not reach the application's floating IP address on this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// Whether the node's disk is slow, fails, or lacks room.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_disk_fault: bool,
    /// How long `has_disk_fault` has had its present value. A new leader cannot know that.
    #[serde(default)]
    pub disk_steady_ms: u64,
    /// The node's answer to [`Decision::Fence`].
    pub fenced: Option<FenceConfirmation>,
    /// The applications that have to run on the same machine.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub with: BTreeSet<String>,
    /// The revision of the guard's definition, the description of what it runs. Each approved change raises it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The id of the guard's definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<String>,
    /// Whether the guard can keep all clients from an instance that is on trial.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_clients: bool,
    /// A path outside the mount at which the instance keeps data, which a move would leave behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<String>,
}

impl Report {
    fn has_fault(&self) -> bool {
        self.is_cut_off || self.has_disk_fault
    }

    /// Returns the first command-line option in which the guard differs from the application in the log.
    fn first_difference(&self, application: &Application) -> Option<&'static str> {
        let has_other_mode = self.every_machine != application.instances.is_some();
        let mode_flag = has_other_mode.then_some("--every-machine");
        application.options.first_difference(&self.options).or(mode_flag)
    }

    /// Builds the leader's answer to this report. `epoch` is that of the grant that the leader has renewed, and
    /// `revision` is that of the application's approved definition.
    pub fn answer(
        &self,
        apps: &Applications,
        epoch: Option<u64>,
        revision: Option<u64>,
    ) -> GuardAnswer {
        let application = apps.get(&self.name);
        let answer = GuardAnswer {
            epoch,
            is_ending: application.is_some_and(|it| it.is_ending_on(self.node)),
            index: application.map_or(0, |it| it.index),
            is_on_trial: apps.withholds_clients(&self.name, self.node, self.revision),
            revision,
            ..GuardAnswer::default()
        };
        every_machine::complete_answer(apps, self, answer)
    }
}

/// What the leader has to do about a guard's report.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Decision {
    /// Commit this change, and then ask again.
    Change(ApplicationChange),
    /// The node has to fence its open files, and report again.
    Fence,
    /// The grant of this epoch is renewed, provided that a quorum confirms this leader afterwards.
    Renew(u64),
    /// The node has no grant.
    Wait,
}

/// What the scheduler remembers of one guard's last report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct LastReport {
    at: Duration,
    /// The time since which the guard has been able to take the application without interruption, and without a fault
    /// beginning or ending.
    available_since: Option<Duration>,
    has_fault: bool,
    /// Whether the node's disk has a fault, if that has not changed for [`FAULT_DELAY`].
    lasting_disk_fault: Option<bool>,
}

/// An application's grant, or the lack of one, as the scheduler last saw it, and since when it has been unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct GrantPeriod {
    /// The number of grants so far.
    grants: u64,
    grant: Option<Grant>,
    since: Duration,
}

/// One leader's view of the guards, from which it decides on grants.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Scheduler {
    /// No silence before this time counts, because an earlier leader may have renewed any grant until then.
    timers_start: Duration,
    /// The last report of each guard, by the name of its application and its node.
    last_reports: BTreeMap<(String, NodeId), LastReport>,
    grant_periods: BTreeMap<String, GrantPeriod>,
    /// The epochs whose expiry has been proposed. They are never renewed again.
    expired: BTreeSet<u64>,
    /// What the last report of each application's holder has said about data outside the mount.
    left_behind: BTreeMap<String, String>,
    /// For each application that runs on every machine, since when the machine that is replacing its instance has had
    /// none.
    vacant_turns: BTreeMap<String, Duration>,
    ties: Ties,
    trials: Trials,
}

/// Wraps a step in a change that the log accepts only if the application is still as it is now.
fn change(name: &str, application: &Application, step: Step) -> ApplicationChange {
    ApplicationChange::Step { name: name.to_owned(), base: application.index, step }
}

/// Returns the pause before a machine on which the application has failed may try again. The first failure causes
/// none, and each further one doubles the pause, up to 8 s.
fn backoff(failure_count: u32) -> Duration {
    match failure_count {
        0 | 1 => Duration::ZERO,
        count => BACKOFF_UNIT * 2_u32.pow((count - 1).min(5)),
    }
}

impl Scheduler {
    pub fn new(now: Duration) -> Self {
        Self {
            timers_start: now,
            last_reports: BTreeMap::new(),
            grant_periods: BTreeMap::new(),
            expired: BTreeSet::new(),
            left_behind: BTreeMap::new(),
            vacant_turns: BTreeMap::new(),
            ties: Ties::default(),
            trials: Trials::default(),
        }
    }

    /// Call this while the leader has no quorum, because the silence of the guards means nothing then.
    pub fn restart_timers(&mut self, now: Duration) {
        self.timers_start = now;
    }

    /// Renews the lease of the process that carries out an operation. Returns whether it keeps that lease, provided
    /// that a quorum confirms this leader afterwards.
    pub fn renew_worker_lease(&mut self, now: Duration, name: &str, worker: Worker) -> bool {
        self.trials.renew(now, name, worker)
    }

    /// Decides what follows from a guard's report. The first report for an unknown application creates it.
    pub fn handle_report(
        &mut self,
        now: Duration,
        apps: &Applications,
        report: &Report,
    ) -> Result<Decision, Conflict> {
        let name = &report.name;
        let options = &report.options;
        let Some(application) = apps.get(name) else {
            if report.is_leaving {
                return Ok(Decision::Wait);
            }
            apps.check_options(name, options)?;
            let step = Step::Configure(options.clone());
            return Ok(Decision::Change(ApplicationChange::Step {
                name: name.clone(),
                base: 0,
                step,
            }));
        };
        let propose = |step| Ok(Decision::Change(change(name, application, step)));
        // The guard has had a grant that this log does not know, so the cluster was restored or recovered since.
        if matches!(report.instance, InstanceReport::Idle { last_epoch, .. } if last_epoch > application.index)
        {
            return Err(Conflict::History);
        }
        // A guard that leaves may have an outdated definition.
        if !report.is_leaving {
            self.ties.note(name, &report.with);
        }
        let grant = application.grant_on(report.node);
        // A guard may find only during the trial that it cannot keep all clients away. The log has to say so, because
        // a failure must not take the data back then.
        let is_held = |it: &Operation| it.is_on_trial() && it.exposure == Exposure::Held;
        if grant.is_some()
            && report.instance != InstanceReport::Unknown
            && !report.holds_clients
            && apps.operation(name).is_some_and(is_held)
        {
            let step = OperationStep::Start(Exposure::Exposed);
            return Ok(Decision::Change(apps.operation_change(name, step)));
        }
        // The holder has stopped its instance. Only such an explicit release shortens the wait for the next grant.
        if let (Some(grant), InstanceReport::Idle { last_epoch, failure }) =
            (grant, &report.instance)
            && *last_epoch >= grant.epoch
        {
            let failure = if *last_epoch == grant.epoch { failure.clone() } else { None };
            if application.instances.is_some() {
                self.record_report(now, report, Availability::Unavailable);
                return Ok(Decision::Change(every_machine::release(
                    apps,
                    application,
                    report,
                    failure,
                )));
            }
            return propose(Step::Release { failure });
        }
        if grant.is_none() && apps.is_outdated(name, report.revision) {
            self.record_report(now, report, Availability::Unavailable);
            return Ok(Decision::Wait);
        }
        // A guard with other options may change them, but only if it is the application's only guard.
        if let Some(flag) = report.first_difference(application) {
            if application.guards.keys().any(|node| *node != report.node) {
                return Err(Conflict::Options(flag));
            }
            apps.check_options(name, options)?;
            // The previous guard on this machine may have left a grant, which this one will release.
            return if application.is_granted() {
                Ok(Decision::Wait)
            } else if application.options == *options {
                propose(Step::EveryMachine(report.every_machine))
            } else {
                propose(Step::Configure(options.clone()))
            };
        }
        Ok(match grant {
            Some(grant) => self.handle_holder_report(now, apps, application, grant, report),
            None => self.handle_standby_report(now, apps, application, report),
        })
    }

    /// Handles the report of a guard that has a grant: renews the grant, or first records that its readiness has
    /// changed.
    fn handle_holder_report(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        grant: Grant,
        report: &Report,
    ) -> Decision {
        let is_ready = match report.instance {
            _ if self.expired.contains(&grant.epoch) => return Decision::Wait,
            InstanceReport::Running { epoch, is_ready } if epoch == grant.epoch => is_ready,
            InstanceReport::Idle { .. } => false,
            InstanceReport::Running { .. } | InstanceReport::Unknown => return Decision::Wait,
        };
        self.record_report(now, report, Availability::Available);
        let name = &report.name;
        if let Some(instance) = application.instance_on(report.node) {
            let due = every_machine::follow_instance(apps, application, instance, report, is_ready);
            return due.map_or(Decision::Renew(grant.epoch), Decision::Change);
        }
        match &report.left_behind {
            Some(path) => self.left_behind.insert(name.clone(), path.clone()),
            None => self.left_behind.remove(name),
        };
        let is_replaced = apps.is_outdated(name, report.revision);
        if is_ready == grant.is_ready || application.is_ending() || is_replaced {
            return Decision::Renew(grant.epoch);
        }
        // `Ready` lets clients in, so during a trial it comes only after the operation has ended.
        match apps.operation(name).map(|operation| operation.phase) {
            Some(OperationPhase::Trial) => {
                Decision::Change(apps.operation_change(name, OperationStep::Pass))
            }
            Some(OperationPhase::Verifying) => Decision::Renew(grant.epoch),
            _ => Decision::Change(change(name, application, Step::Ready(is_ready))),
        }
    }

    /// Handles the report of a guard without a grant: lists or unlists it as a standby, and gives it a grant if it is
    /// the best one.
    fn handle_standby_report(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        report: &Report,
    ) -> Decision {
        let name = &report.name;
        let node = report.node;
        let propose = |step| Decision::Change(change(name, application, step));
        // A machine that may still have processes of the application gets no grant, because they could write under it.
        let is_idle = matches!(report.instance, InstanceReport::Idle { .. });
        let availability = if is_idle && report.is_fit {
            Availability::Available
        } else {
            Availability::Unavailable
        };
        self.record_report(now, report, availability);
        let known = application.guards.get(&node);
        if report.is_leaving {
            return if known.is_some() { propose(Step::Leave(node)) } else { Decision::Wait };
        }
        // A machine with a fault is listed as a standby only if there is no better one.
        let is_listed = match &application.instances {
            _ if !report.has_fault() => true,
            Some(instances) => !report.has_disk_fault || instances.ready().next().is_none(),
            None => {
                application.grant.is_none()
                    && self
                        .best_node(now, apps, name, None)
                        .is_none_or(|best| self.has_fault(name, best))
            }
        };
        if !is_listed && known.is_some() {
            return propose(Step::Leave(node));
        }
        if is_listed && known != Some(&report.guard) {
            return propose(Step::Join(node, report.guard.clone()));
        }
        // The node's fence counts only if the application has not changed since it was made.
        let fence = report.fenced.filter(|fenced| fenced.index == application.index);
        if is_idle && application.is_fenced(node) {
            return fence.map_or(Decision::Fence, |fence| propose(Step::Unfence(fence.first)));
        }
        let may_start = match &application.instances {
            _ if application.goal != Goal::Run => false,
            Some(instances) => self.may_start_instance(now, apps, application, instances, report),
            None => self.may_take_over(now, apps, application, report),
        };
        if !may_start {
            return Decision::Wait;
        }
        let trial = apps.operation(name).filter(|operation| operation.is_on_trial());
        if let Some(operation) = trial
            && let Some(decision) = Self::before_trial(apps, application, operation, report)
        {
            return decision;
        }
        let Some(FenceConfirmation { first, .. }) = fence else { return Decision::Fence };
        if application.instances.is_none() {
            return propose(Step::Grant(first));
        }
        // An instance on trial is the active one, so that the trial also covers the services that run only once.
        let definition = report.definition.clone();
        propose(Step::Instance(
            node,
            InstanceStep::Grant { first, definition, is_active: trial.is_some() },
        ))
    }

    /// Whether this guard gets the grant of an application that runs on one machine at a time.
    fn may_take_over(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        Report { name, node, revision, .. }: &Report,
    ) -> bool {
        if application.grant.is_some()
            || self.best_node(now, apps, name, Some(*node)) != Some(*node)
        {
            return false;
        }
        let has_failed = application.failures_on(*node) > 0;
        if has_failed
            && self.grant_age(now, name, application) < backoff(application.failure_count())
        {
            return false;
        }
        revision.is_none() || !self.awaits_home(now, name, application, *node)
    }

    /// Whether `asking` should wait for the machine on which the application ran before. That is so for up to
    /// [`HOME_DELAY`], if the guard there is alive and may be about to be listed again.
    fn awaits_home(
        &self,
        now: Duration,
        name: &str,
        application: &Application,
        asking: NodeId,
    ) -> bool {
        let last_report = |node| self.last_reports.get(&(name.to_owned(), node));
        let is_returning = |home: NodeId| {
            !application.guards.contains_key(&home)
                && last_report(home).is_some_and(|it| now.saturating_sub(it.at) <= REPORT_AGE_MAX)
        };
        let since = last_report(asking).and_then(|it| it.available_since).unwrap_or(now);
        application.planned_move.is_some_and(|planned| is_returning(planned.to))
            && now.saturating_sub(since) < HOME_DELAY
    }

    /// Returns what has to be logged before a release on trial gets a grant: its failure, or whether clients will be
    /// able to reach it. Returns `None` if it may get the grant now.
    fn before_trial(
        apps: &Applications,
        application: &Application,
        operation: &Operation,
        report: &Report,
    ) -> Option<Decision> {
        let name = &report.name;
        let exposure = if report.holds_clients { Exposure::Held } else { Exposure::Exposed };
        let step = match trials::failure(operation, application) {
            Some(why) => OperationStep::Fail { why },
            None if exposure > operation.exposure => OperationStep::Start(exposure),
            None => return None,
        };
        Some(Decision::Change(apps.operation_change(name, step)))
    }

    /// Returns the changes that are due because time has passed. There is at most one for each application.
    pub fn tick(&mut self, now: Duration, apps: &Applications) -> Vec<ApplicationChange> {
        self.last_reports.retain(|(name, _), _| apps.get(name).is_some());
        self.grant_periods.retain(|name, _| apps.get(name).is_some());
        let epochs: BTreeSet<u64> =
            apps.all().flat_map(|(_, app)| app.all_grants()).map(|grant| grant.epoch).collect();
        self.expired.retain(|epoch| epochs.contains(epoch));
        self.vacant_turns.retain(|name, _| apps.get(name).is_some());
        self.ties.forget_removed(apps);
        self.trials.forget_ended(apps);
        let mut changes = Vec::new();
        for (name, operation) in apps.operations() {
            let step =
                self.trials.due_step(self.timers_start, now, name, operation, apps.get(name));
            changes.extend(step.map(|step| apps.operation_change(name, step)));
        }
        let mut partner_moves = Vec::new();
        for (name, application) in apps.all() {
            if let Some(due) = self.due_for_instances(now, apps, name, application) {
                changes.push(due);
                continue;
            }
            let Some(step) = self.due_step(now, apps, name, application) else { continue };
            if let Step::Move(planned) = step {
                partner_moves.extend(self.partner_moves(apps, name, planned));
            }
            changes.push(change(name, application, step));
        }
        let mut changed = BTreeSet::new();
        changes.append(&mut partner_moves);
        changes.retain(|change| change.name().is_none_or(|name| changed.insert(name.clone())));
        changes
    }

    fn due_step(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<Step> {
        let age = self.grant_age(now, name, application);
        if let Some(grant) = application.grant
            && self.expires(now, name, application, grant)
        {
            return Some(Step::Expire);
        }
        let mut guards = application.guards.keys();
        if let Some(node) = guards.find(|node| self.is_gone(now, name, application, **node)) {
            return Some(Step::Leave(*node));
        }
        if application.goal == Goal::GiveUp {
            return Some(Step::Start { reset_version: false });
        }
        if application.is_ending() {
            return None;
        }
        let grant = application.active_grant()?;
        let is_ready = application.all_grants().all(|grant| grant.is_ready);
        if is_ready && age >= STABLE_TIME && application.last_failure.is_some() {
            return Some(Step::ClearFailures);
        }
        let to = self.better_node(now, apps, name, application, grant)?;
        Some(Step::Move(Move { to, is_requested: false }))
    }

    /// Returns the node to which a running application should move, if any. The reasons are its partners, its preferred
    /// node, a drained holder, and a fault of the holder.
    fn better_node(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
        grant: Grant,
    ) -> Option<NodeId> {
        let partners = self.ties.partners(apps, name);
        if let Some(to) = self.node_for_group(now, apps, name, application, grant, &partners) {
            return Some(to);
        }
        let to = self.best_node(now, apps, name, None).filter(|to| !self.has_fault(name, *to))?;
        let last_report = |node| self.last_reports.get(&(name.to_owned(), node));
        let steady_for = |node| Some(now.saturating_sub(last_report(node)?.available_since?));
        let available_for = steady_for(to)?;
        let returns_to_preferred = application.prefers(to)
            && !grant.is_pinned
            && !partners
                .settled()
                .any(|(_, partner, theirs)| theirs.is_pinned || partner.prefers(theirs.node))
            && available_for >= RETURN_DELAY;
        let has_better_machine = self.has_fault(name, grant.node)
            && steady_for(grant.node).is_some_and(|time| time.min(available_for) >= FAULT_DELAY);
        let disk_fault = |node| last_report(node)?.lasting_disk_fault;
        let has_better_disk = disk_fault(grant.node) == Some(true) && disk_fault(to) == Some(false);
        // Only a fault moves an application to a drained machine, or away from data that it keeps outside the mount.
        let is_drained = |node| apps.drained().contains(&node);
        let is_wanted = !is_drained(to)
            && (returns_to_preferred || is_drained(grant.node))
            && self.check_movable(apps, name).is_ok();
        (is_wanted || has_better_machine || has_better_disk).then_some(to)
    }

    /// Whether this node's guard has been silent for longer than an instance can outlive its last renewal.
    fn is_gone(&self, now: Duration, name: &str, application: &Application, node: NodeId) -> bool {
        self.silence(now, name, node)
            > Duration::from_millis(application.options.lease_ms) + LEASE_MARGIN
    }

    /// Whether the expiry of this grant is due. Once it is, the grant is never renewed again.
    fn expires(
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

    /// Whether the application runs on this node, or could move there now.
    fn can_run(&self, now: Duration, name: &str, application: &Application, node: NodeId) -> bool {
        application.holder() == Some(node)
            || (application.candidates().any(|it| it == node) && self.is_available(now, name, node))
    }

    /// Plans the move that an operator has requested, to the node `to` or to the best one. Returns `None` if the
    /// application already runs there.
    pub fn plan_move(
        &self,
        now: Duration,
        apps: &Applications,
        (name, application): (&str, &Application),
        to: Option<NodeId>,
    ) -> Result<Option<Move>, Conflict> {
        if let Some(operation) = apps.operation(name)
            && application.goal == Goal::Pause
        {
            return Err(Conflict::Operation(operation.release.kind));
        }
        if application.goal != Goal::Run {
            return Err(Conflict::Stopped);
        }
        if to.is_some() && to == application.holder() && !application.is_ending() {
            return Ok(None);
        }
        self.check_movable(apps, name)?;
        let best =
            || self.best_node(now, apps, name, None).filter(|to| !apps.drained().contains(to));
        let to = to.or_else(best).ok_or(Conflict::NoStandby)?;
        apps.check_standby(application, to)?;
        if !self.is_available(now, name, to) {
            return Err(Conflict::NoGuard);
        }
        if let Some(partner) = self.unable_partner(now, &self.ties.partners(apps, name), to) {
            return Err(Conflict::Partner(partner.clone()));
        }
        Ok(Some(Move { to, is_requested: true }))
    }

    /// Fails if a planned move would leave data outside the mount behind, of this application or of one that moves
    /// with it.
    pub fn check_movable(&self, apps: &Applications, name: &str) -> Result<(), Conflict> {
        let own =
            apps.get(name).is_some_and(|application| application.grant.is_some()).then_some(name);
        let partners = self.ties.partners(apps, name);
        let mut group = own.into_iter().chain(partners.settled().map(|(name, ..)| name.as_str()));
        match group.find_map(|name| self.left_behind.get_key_value(name)) {
            Some((name, path)) => {
                Err(Conflict::LeftBehind { name: name.clone(), path: path.clone() })
            }
            None => Ok(()),
        }
    }

    /// Whether a move to this node, or to any, only has to wait until a listed standby reports that it is available. A
    /// guard is listed a moment before its node has caught up, and stays listed while that node restarts.
    pub fn awaits_standby(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        to: Option<NodeId>,
    ) -> bool {
        let mut standbys = apps.get(name).map_or_default(|one| apps.standbys(one));
        standbys.retain(|node| to.is_none_or(|to| to == *node));
        !standbys.is_empty() && !standbys.iter().any(|node| self.is_available(now, name, *node))
    }

    /// Returns the best node for the next grant, other than the holder. The node `asking` wins among equals, which
    /// saves waiting for another guard's report.
    fn best_node(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        asking: Option<NodeId>,
    ) -> Option<NodeId> {
        let application = apps.get(name)?;
        let last_failed = application.last_failure.as_ref().map(|(node, _)| *node);
        let partners = self.ties.partners(apps, name);
        let group = || partners.0.iter().map(|(_, partner)| *partner).chain([application]);
        // An application without a grant joins its running partners, so that they can reach each other.
        let home = if application.grant.is_none() { partners.oldest_grant() } else { None };
        let suits_partners = |node: &NodeId| match home {
            Some(home) => home.node == *node,
            None => self.unable_partner(now, &partners, *node).is_none(),
        };
        // The lowest rank wins, and the criteria are in the order of their importance.
        let rank = |node: &NodeId| {
            let unable =
                partners.0.iter().filter(|(other, it)| !self.can_run(now, other, it, *node));
            let failures = application.failures_on(*node).min(FAILURES_MAX);
            (
                // The fewest partners that could not run there.
                unable.count(),
                // No fault.
                self.has_fault(name, *node),
                // Not drained. A drained machine is still better than an application that is down.
                apps.drained().contains(node),
                // The target of a planned move.
                group().all(|app| app.planned_move.is_none_or(|planned| planned.to != *node)),
                // The fewest failures.
                failures,
                // The machines on which it keeps failing take turns: first those after the last one that failed.
                (failures == FAILURES_MAX)
                    .then_some((last_failed.is_some_and(|last| *node <= last), *node)),
                // A preferred machine.
                !group().any(|app| app.prefers(*node)),
                // The fewest running applications.
                apps.all().filter(|(_, other)| other.holder() == Some(*node)).count(),
                // The asking node, except in a group, whose applications all have to make the same choice.
                partners.0.is_empty() && asking != Some(*node),
            )
        };
        let available = application.candidates().filter(|node| self.is_available(now, name, *node));
        available.filter(suits_partners).min_by_key(rank)
    }

    /// Remembers a guard's report.
    fn record_report(&mut self, now: Duration, report: &Report, availability: Availability) {
        let key = (report.name.clone(), report.node);
        let last = self
            .last_reports
            .get(&key)
            .filter(|last| now.saturating_sub(last.at) <= REPORT_AGE_MAX);
        let has_fault = report.has_fault();
        let last = last.filter(|last| last.has_fault == has_fault);
        let since = last.and_then(|last| last.available_since).unwrap_or(now);
        let available_since = (availability == Availability::Available).then_some(since);
        let is_lasting = Duration::from_millis(report.disk_steady_ms) >= FAULT_DELAY;
        let lasting_disk_fault = is_lasting.then_some(report.has_disk_fault);
        self.last_reports
            .insert(key, LastReport { at: now, available_since, has_fault, lasting_disk_fault });
    }

    fn has_fault(&self, name: &str, node: NodeId) -> bool {
        self.last_reports
            .get(&(name.to_owned(), node))
            .is_some_and(|last_report| last_report.has_fault)
    }

    /// Returns how long a guard has not reported, counted at most from the start of the timers.
    fn silence(&self, now: Duration, name: &str, node: NodeId) -> Duration {
        let last_report =
            self.last_reports.get(&(name.to_owned(), node)).map(|last_report| last_report.at);
        now.saturating_sub(last_report.unwrap_or_default().max(self.timers_start))
    }

    /// Whether the guard has recently reported that it could run the application. A new leader assumes that of each
    /// guard until it has had time to report.
    fn is_available(&self, now: Duration, name: &str, node: NodeId) -> bool {
        let last_report = self.last_reports.get(&(name.to_owned(), node));
        self.silence(now, name, node) <= REPORT_AGE_MAX
            && last_report.is_none_or(|last_report| last_report.available_since.is_some())
    }

    /// Returns how long the application's grant, or the lack of one, has been unchanged, and records any change.
    fn grant_age(&mut self, now: Duration, name: &str, application: &Application) -> Duration {
        let present =
            GrantPeriod { grants: application.grants, grant: application.grant, since: now };
        let period = self.grant_periods.entry(name.to_owned()).or_insert(present);
        if (period.grants, period.grant) != (present.grants, present.grant) {
            *period = present;
        }
        now.saturating_sub(period.since)
    }
}
