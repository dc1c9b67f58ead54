//! The leader's decisions about where applications run: who may start one, when that right expires, and when it moves.
//!
//! Each machine has a *guard* for each application, a process that supervises the *instance* (the application's
//! processes) there. A guard may run its instance only while the Raft log gives its node a *grant*. The index of that
//! log entry is the grant's *epoch*. The guard with the grant is the *holder*, and the others are *standbys*.
//!
//! Guards report twice a second, and [`Scheduler::handle_report`] decides what follows from each report:
//!
//! 1. A new guard is *listed* in the log as able to run the application (`Step::Join`).
//! 2. If nobody has the grant, [`Scheduler::best_node`] picks one of the listed guards.
//! 3. That node *fences* the files that are open in the application's directory ([`Decision::Fence`]): it makes their
//!    handles unusable for writing, in case an earlier instance has left some. It then gets the grant (`Step::Grant`).
//! 4. Each report of the holder renews the lease of its grant ([`Decision::Renew`]).
//! 5. The grant ends when the holder gives it up (`Step::Release`), or has been silent for too long (`Step::Expire`).
//!
//! [`Scheduler::tick`] decides what follows from the passing of time, such as an expiry or a move to a better machine.
//! Neither function changes the replicated [`Applications`]: they return changes, which the caller proposes in this
//! leader's term alone. Each leader has a new scheduler, and renewals exist only in its memory. The caller supplies the
//! time.
//!
//! Three features add special cases:
//!
//! - An *operation* is an update, rollback or restore that is under way. It may replace the *definition*, which says
//!   what the guards run. The result is on *trial*, with clients held back, until it first passes its health check.
//! - *Partners* are applications that must share a machine. [`ties`] keeps them together.
//! - An application can have an instance and a grant on each machine. Its `instances` is `Some` then, and
//!   [`every_machine`] decides for it.
//!
//! # Rules
//!
//! - **A grant moves only after its lease.** Another node gets the grant only when the lease and [`LEASE_MARGIN`] have
//!   passed since the last renewal. A new leader counts from its election. The wait is shorter only if the holder gives
//!   the grant up. Without this, the old leader renews a grant, and the new one gives it away at once.
//! - **Failed starts are retried for ever.** They back off and move to another machine. After two failures per machine,
//!   the application is reported as failed. Without this, an application stays down after the cause has gone, or
//!   circles through the cluster while nobody is told.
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

/// Whether a guard could run its application: it is the holder, or a standby that is idle on a node that is up to date.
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
const PREVIOUS_MACHINE_DELAY: Duration = Duration::from_millis(700);

/// The base of the exponential [`backoff`].
const BACKOFF_UNIT: Duration = Duration::from_millis(250);

/// A node's statement that it has fenced all open files in the application's directory, so that no earlier instance
/// writes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FenceConfirmation {
    /// [`Application::index`], the application's last change in the log, at the time when the node fenced the files.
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
    /// What the log is to record about the guard.
    pub guard: Guard,
    /// Whether an instance runs on the guard's machine, and under which grant.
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
    /// Whether the machine has a *fault*: it could run the application, but should only if no other machine can.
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
            is_ending: application.is_some_and(|application| application.is_ending_on(self.node)),
            index: application.map_or(0, |application| application.index),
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
    /// Commit this change, and then pass the same report to [`Scheduler::handle_report`] again.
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
    received_at: Duration,
    /// The time since which the guard has been available without interruption, and without a fault beginning or ending.
    /// It is `None` while the guard is unavailable.
    available_since: Option<Duration>,
    has_fault: bool,
    /// `Some(true)` if the node's disk has been faulty for [`FAULT_DELAY`], `Some(false)` if it has been sound for as
    /// long, and `None` if it has changed more recently.
    lasting_disk_fault: Option<bool>,
}

/// An application's grant, or the lack of one, as the scheduler last saw it, and since when it has been unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct GrantPeriod {
    /// The number of grants so far. It reveals a grant that has come and gone between two observations.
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
    /// The period of each application, by its name.
    grant_periods: BTreeMap<String, GrantPeriod>,
    /// The epochs whose expiry has been proposed. They are never renewed again.
    expired: BTreeSet<u64>,
    /// For each application whose holder has reported one, the path outside the mount at which it keeps data.
    left_behind: BTreeMap<String, String>,
    /// For each application that runs on every machine, since when the machine that is replacing its instance has been
    /// without one.
    vacant_turns: BTreeMap<String, Duration>,
    ties: Ties,
    /// The timeouts of the operations.
    trials: Trials,
}

/// Wraps a step in a change that the log accepts only if the application is still as it is now.
fn step_change(name: &str, application: &Application, step: Step) -> ApplicationChange {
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
        let Some(application) = apps.get(name) else {
            return Self::create_application(apps, report);
        };
        // The guard has had a grant that this log does not know, so the cluster was restored or recovered since.
        if let InstanceReport::Idle { last_epoch, .. } = report.instance
            && last_epoch > application.index
        {
            return Err(Conflict::History);
        }
        // A guard that leaves may have an outdated definition, so the partners that it names do not count.
        if !report.is_leaving {
            self.ties.note(name, &report.with);
        }

        // A guard may find only during the trial that it cannot keep all clients away. The log has to say so, because
        // a failure must not restore the earlier data then, which would discard those clients' writes.
        let grant = application.grant_on(report.node);
        let log_says_clients_are_held = apps.operation(name).is_some_and(|operation| {
            operation.is_on_trial() && operation.exposure == Exposure::Held
        });
        if grant.is_some()
            && report.instance != InstanceReport::Unknown
            && !report.holds_clients
            && log_says_clients_are_held
        {
            let step = OperationStep::Start(Exposure::Exposed);
            return Ok(Decision::Change(apps.operation_change(name, step)));
        }

        // The holder has stopped its instance, and gives up its grant. The next grant then need not wait for the lease.
        if let Some(grant) = grant
            && let InstanceReport::Idle { last_epoch, failure } = &report.instance
            && *last_epoch >= grant.epoch
        {
            // A failure counts only if it has happened under this grant.
            let failure = if *last_epoch == grant.epoch { failure.clone() } else { None };
            let change = if application.instances.is_some() {
                self.record_report(now, report, Availability::Unavailable);
                every_machine::change_for_stopped_instance(apps, application, report, failure)
            } else {
                step_change(name, application, Step::Release { failure })
            };
            return Ok(Decision::Change(change));
        }

        // A standby has to install the approved definition before it is considered.
        if grant.is_none() && apps.is_outdated(name, report.revision) {
            self.record_report(now, report, Availability::Unavailable);
            return Ok(Decision::Wait);
        }
        if let Some(flag) = report.first_difference(application) {
            return Self::adopt_options(apps, application, report, flag);
        }
        Ok(match grant {
            Some(grant) => self.handle_holder_report(now, apps, application, grant, report),
            None => self.handle_standby_report(now, apps, application, report),
        })
    }

    /// Handles a report about an application that the log does not have yet.
    fn create_application(apps: &Applications, report: &Report) -> Result<Decision, Conflict> {
        if report.is_leaving {
            return Ok(Decision::Wait);
        }
        apps.check_options(&report.name, &report.options)?;
        let step = Step::Configure(report.options.clone());
        // The base 0 makes the log refuse the change if the application exists by then.
        Ok(Decision::Change(ApplicationChange::Step { name: report.name.clone(), base: 0, step }))
    }

    /// Handles the report of a guard whose command-line option `flag` differs from the application in the log. The log
    /// takes the guard's options, but only if no other machine has a guard for the application.
    fn adopt_options(
        apps: &Applications,
        application: &Application,
        report: &Report,
        flag: &'static str,
    ) -> Result<Decision, Conflict> {
        if application.guards.keys().any(|node| *node != report.node) {
            return Err(Conflict::Options(flag));
        }
        apps.check_options(&report.name, &report.options)?;
        // The previous guard on this machine may have left a grant, which this guard has to give up first.
        if application.is_granted() {
            return Ok(Decision::Wait);
        }
        let step = if application.options == report.options {
            Step::EveryMachine(report.every_machine)
        } else {
            Step::Configure(report.options.clone())
        };
        Ok(Decision::Change(step_change(&report.name, application, step)))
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
        if self.expired.contains(&grant.epoch) {
            return Decision::Wait;
        }
        let is_ready = match report.instance {
            InstanceReport::Running { epoch, is_ready } if epoch == grant.epoch => is_ready,
            // The guard has not learnt of its grant yet. The renewal tells it.
            InstanceReport::Idle { .. } => false,
            // The machine may still have processes from another grant.
            InstanceReport::Running { .. } | InstanceReport::Unknown => return Decision::Wait,
        };
        self.record_report(now, report, Availability::Available);
        let name = &report.name;
        if let Some(instance) = application.instance_on(report.node) {
            let change = every_machine::change_for_running_instance(
                apps,
                application,
                instance,
                report,
                is_ready,
            );
            return change.map_or(Decision::Renew(grant.epoch), Decision::Change);
        }
        match &report.left_behind {
            Some(path) => self.left_behind.insert(name.clone(), path.clone()),
            None => self.left_behind.remove(name),
        };

        // The log needs the readiness only if it has changed, and the instance is not about to stop.
        let is_replaced = apps.is_outdated(name, report.revision);
        if is_ready == grant.is_ready || application.is_ending() || is_replaced {
            return Decision::Renew(grant.epoch);
        }
        // `Step::Ready` lets clients in, so an operation has to end first. Its trial passes now. An addition then has
        // the phase `Verifying`, until the user's command has compared it with the installation that it replaces.
        match apps.operation(name).map(|operation| operation.phase) {
            Some(OperationPhase::Trial) => {
                Decision::Change(apps.operation_change(name, OperationStep::Pass))
            }
            Some(OperationPhase::Verifying) => Decision::Renew(grant.epoch),
            _ => Decision::Change(step_change(name, application, Step::Ready(is_ready))),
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
        let propose = |step| Decision::Change(step_change(name, application, step));
        // A machine that may still have processes of the application gets no grant, because they could write under it.
        let is_idle = matches!(report.instance, InstanceReport::Idle { .. });
        let availability = if is_idle && report.is_fit {
            Availability::Available
        } else {
            Availability::Unavailable
        };
        self.record_report(now, report, availability);

        // First bring the log's list of guards up to date.
        let listed = application.guards.get(&node);
        if report.is_leaving {
            return if listed.is_some() { propose(Step::Leave(node)) } else { Decision::Wait };
        }
        let should_be_listed = self.should_be_listed(now, apps, application, report);
        if !should_be_listed && listed.is_some() {
            return propose(Step::Leave(node));
        }
        if should_be_listed && listed != Some(&report.guard) {
            return propose(Step::Join(node, report.guard.clone()));
        }

        // The node's confirmation counts only if the application has not changed since the node fenced its files.
        let confirmation = report.fenced.filter(|fenced| fenced.index == application.index);
        // After a grant has expired, the log refuses all writes of its node, and calls the node itself fenced. That
        // ends when the instance is gone and the node has fenced its open files.
        if is_idle && application.is_fenced(node) {
            return match confirmation {
                Some(confirmation) => propose(Step::Unfence(confirmation.first)),
                None => Decision::Fence,
            };
        }

        // Then decide whether this guard gets a grant.
        let may_start = application.goal == Goal::Run
            && match &application.instances {
                Some(instances) => {
                    self.may_start_instance(now, apps, application, instances, report)
                }
                None => self.may_take_over(now, apps, application, report),
            };
        if !may_start {
            return Decision::Wait;
        }
        let trial = apps.operation(name).filter(|operation| operation.is_on_trial());
        if let Some(operation) = trial
            && let Some(step) = Self::step_before_trial_grant(application, operation, report)
        {
            return Decision::Change(apps.operation_change(name, step));
        }
        let Some(FenceConfirmation { first, .. }) = confirmation else { return Decision::Fence };
        if application.instances.is_none() {
            return propose(Step::Grant(first));
        }
        // Of the instances on all machines, only the *active* one runs the services that must exist once in the
        // cluster. An instance on trial is made the active one, so that the trial covers those services too.
        let definition = report.definition.clone();
        propose(Step::Instance(
            node,
            InstanceStep::Grant { first, definition, is_active: trial.is_some() },
        ))
    }

    /// Whether this standby belongs on the log's list of guards. A machine with a fault does only as the last resort.
    fn should_be_listed(
        &self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        report: &Report,
    ) -> bool {
        if !report.has_fault() {
            return true;
        }
        if let Some(instances) = &application.instances {
            // As one of several instances, a machine is useful without the floating address. With a faulty disk, it is
            // wanted only while no instance is ready.
            return !report.has_disk_fault || instances.ready().next().is_none();
        }
        let name = &report.name;
        application.grant.is_none()
            && self.best_node(now, apps, name, None).is_none_or(|best| self.has_fault(name, best))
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
        let has_failed_here = application.failures_on(*node) > 0;
        if has_failed_here
            && self.track_grant_age(now, name, application) < backoff(application.failure_count())
        {
            return false;
        }
        // Only a guard with a definition is ever off the list to install a new one.
        let has_definition = revision.is_some();
        !(has_definition && self.awaits_previous_machine(now, name, application, *node))
    }

    /// Whether the node `asking` should leave the grant to the machine on which the application ran before.
    ///
    /// A new definition takes all guards off the list, and each returns when it has installed it. The planned move
    /// names the previous machine. If its guard is alive but not listed yet, `asking` waits for up to
    /// [`PREVIOUS_MACHINE_DELAY`], so that an update does not move the application.
    fn awaits_previous_machine(
        &self,
        now: Duration,
        name: &str,
        application: &Application,
        asking: NodeId,
    ) -> bool {
        let Some(Move { to: previous, .. }) = application.planned_move else { return false };
        let is_alive = self
            .last_report(name, previous)
            .is_some_and(|report| now.saturating_sub(report.received_at) <= REPORT_AGE_MAX);
        let waiting_since =
            self.last_report(name, asking).and_then(|report| report.available_since).unwrap_or(now);
        is_alive
            && !application.guards.contains_key(&previous)
            && now.saturating_sub(waiting_since) < PREVIOUS_MACHINE_DELAY
    }

    /// Returns what has to be logged before an application on trial gets a grant: that the trial has failed, or whether
    /// clients will be able to reach the instance. Returns `None` if it may get the grant now.
    fn step_before_trial_grant(
        application: &Application,
        operation: &Operation,
        report: &Report,
    ) -> Option<OperationStep> {
        if let Some(why) = trials::failure(operation, application) {
            return Some(OperationStep::Fail { why });
        }
        // The log records the furthest exposure so far, in the order `NotStarted`, `Held`, `Exposed`.
        let exposure = if report.holds_clients { Exposure::Held } else { Exposure::Exposed };
        (exposure > operation.exposure).then_some(OperationStep::Start(exposure))
    }

    /// Returns the changes that are due because time has passed. There is at most one for each application.
    pub fn tick(&mut self, now: Duration, apps: &Applications) -> Vec<ApplicationChange> {
        self.forget_obsolete(apps);

        // The timeouts of operations come first.
        let mut changes = Vec::new();
        for (name, operation) in apps.operations() {
            let step =
                self.trials.due_step(self.timers_start, now, name, operation, apps.get(name));
            changes.extend(step.map(|step| apps.operation_change(name, step)));
        }

        // Then each application's own change, and last the moves that take its partners along.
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
        self.vacant_turns.retain(|name, _| apps.get(name).is_some());
        self.ties.forget_removed(apps);
        self.trials.forget_ended(apps);
    }

    /// Returns the most urgent step that time has made due for an application: an expiry, the removal of a silent guard
    /// from the list, the clearing of old failures, or a move.
    fn due_step(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<Step> {
        let grant_age = self.track_grant_age(now, name, application);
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
        if application.is_ending() {
            return None;
        }
        let grant = application.active_grant()?;
        let is_ready = application.all_grants().all(|grant| grant.is_ready);
        if is_ready && grant_age >= STABLE_TIME && application.last_failure.is_some() {
            return Some(Step::ClearFailures);
        }
        let target = self.better_node(now, apps, name, application, grant)?;
        Some(Step::Move(Move { to: target, is_requested: false }))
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
        if let Some(target) = self.node_for_group(now, apps, name, application, grant, &partners) {
            return Some(target);
        }

        // For all other reasons, the only possible target is the best standby, and it must have no fault.
        let target =
            self.best_node(now, apps, name, None).filter(|node| !self.has_fault(name, *node))?;
        let unchanged_for =
            |node| Some(now.saturating_sub(self.last_report(name, node)?.available_since?));
        let target_available_for = unchanged_for(target)?;

        // A grant is pinned if an operator has chosen its node, or the application has failed elsewhere. Partners move
        // together, so a partner that is pinned, or on its own preferred node, keeps the application here too.
        let partner_wants_to_stay = partners.staying().any(|(_, partner, partner_grant)| {
            partner_grant.is_pinned || partner.prefers(partner_grant.node)
        });
        let returns_to_preferred = application.prefers(target)
            && !grant.is_pinned
            && !partner_wants_to_stay
            && target_available_for >= RETURN_DELAY;

        // A fault is timed from the reports that this leader has seen. For a disk, the node's own timing counts too, so
        // that a new leader need not wait again.
        let escapes_fault = self.has_fault(name, grant.node)
            && unchanged_for(grant.node)
                .is_some_and(|faulty_for| faulty_for.min(target_available_for) >= FAULT_DELAY);
        let disk_fault = |node| self.last_report(name, node)?.lasting_disk_fault;
        let escapes_faulty_disk =
            disk_fault(grant.node) == Some(true) && disk_fault(target) == Some(false);

        // Only a fault moves an application to a drained machine, or away from data that it keeps outside the mount.
        let is_drained = |node| apps.drained().contains(&node);
        let moves_voluntarily = !is_drained(target)
            && (returns_to_preferred || is_drained(grant.node))
            && self.check_movable(apps, name).is_ok();
        (moves_voluntarily || escapes_fault || escapes_faulty_disk).then_some(target)
    }

    /// Whether this node's guard has been silent for longer than an instance can outlive its last renewal.
    fn is_gone(&self, now: Duration, name: &str, application: &Application, node: NodeId) -> bool {
        self.silence(now, name, node)
            > Duration::from_millis(application.options.lease_ms) + LEASE_MARGIN
    }

    /// Marks the grant as expired if its holder is gone, so that it is never renewed again. Returns whether it is
    /// marked, by this call or an earlier one.
    fn expire_if_silent(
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
            || (application.candidates().any(|candidate| candidate == node)
                && self.is_available(now, name, node))
    }

    /// Plans the move that an operator has requested, to the node `requested` or else to the best one. Returns `None`
    /// if the application already runs there.
    pub fn plan_move(
        &self,
        now: Duration,
        apps: &Applications,
        (name, application): (&str, &Application),
        requested: Option<NodeId>,
    ) -> Result<Option<Move>, Conflict> {
        if let Some(operation) = apps.operation(name)
            && application.goal == Goal::Pause
        {
            return Err(Conflict::Operation(operation.release.kind));
        }
        if application.goal != Goal::Run {
            return Err(Conflict::Stopped);
        }
        if requested.is_some() && requested == application.holder() && !application.is_ending() {
            return Ok(None);
        }
        self.check_movable(apps, name)?;
        let best =
            || self.best_node(now, apps, name, None).filter(|node| !apps.drained().contains(node));
        let target = requested.or_else(best).ok_or(Conflict::NoStandby)?;
        apps.check_standby(application, target)?;
        if !self.is_available(now, name, target) {
            return Err(Conflict::NoGuard);
        }
        let partners = self.ties.partners(apps, name);
        if let Some(partner) = self.partner_unable_to_follow(now, &partners, target) {
            return Err(Conflict::Partner(partner.clone()));
        }
        Ok(Some(Move { to: target, is_requested: true }))
    }

    /// Fails if a planned move would leave data outside the mount behind, of this application or of one that moves
    /// with it.
    pub fn check_movable(&self, apps: &Applications, name: &str) -> Result<(), Conflict> {
        let has_grant = apps.get(name).is_some_and(|application| application.grant.is_some());
        let partners = self.ties.partners(apps, name);
        let partner_names = partners.staying().map(|(name, ..)| name.as_str());
        let mut moving = has_grant.then_some(name).into_iter().chain(partner_names);
        match moving.find_map(|name| self.left_behind.get_key_value(name)) {
            Some((name, path)) => {
                Err(Conflict::LeftBehind { name: name.clone(), path: path.clone() })
            }
            None => Ok(()),
        }
    }

    /// Whether a move to `target`, or to any node if that is `None`, is worth retrying soon: there is a listed standby
    /// for it, but none has reported that it is available. A guard is listed a moment before its node has caught up,
    /// and stays listed while that node restarts.
    pub fn awaits_standby(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        target: Option<NodeId>,
    ) -> bool {
        let mut standbys = apps.get(name).map_or_default(|application| apps.standbys(application));
        standbys.retain(|node| target.is_none_or(|target| target == *node));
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
        let group = || partners.all.iter().map(|(_, partner)| *partner).chain([application]);
        // An application without a grant joins its running partners, so that they can reach each other. Otherwise a
        // node qualifies if all running partners could follow there.
        let partners_grant =
            if application.grant.is_none() { partners.oldest_grant() } else { None };
        let suits_partners = |node: &NodeId| match partners_grant {
            Some(grant) => grant.node == *node,
            None => self.partner_unable_to_follow(now, &partners, *node).is_none(),
        };

        // Each part of the rank is a drawback of the node, the most important one first. The lowest rank wins.
        let rank = |node: &NodeId| {
            let partners_unable_to_run = partners
                .all
                .iter()
                .filter(|(partner_name, partner)| !self.can_run(now, partner_name, partner, *node))
                .count();
            let has_fault = self.has_fault(name, *node);
            let is_drained = apps.drained().contains(node);
            let is_no_move_target =
                group().all(|app| app.planned_move.is_none_or(|planned| planned.to != *node));
            let failures = application.failures_on(*node).min(FAILURES_MAX);
            // Machines that have reached `FAILURES_MAX` take turns in the order of their ids, beginning after the one
            // that failed last.
            let has_had_its_turn = last_failed.is_some_and(|last| *node <= last);
            let place_in_rotation = (failures == FAILURES_MAX).then_some((has_had_its_turn, *node));
            let is_not_preferred = !group().any(|app| app.prefers(*node));
            let running_applications =
                apps.all().filter(|(_, other)| other.holder() == Some(*node)).count();
            // Partners all have to make the same choice, so for them it must not matter who asks.
            let is_not_asking = partners.all.is_empty() && asking != Some(*node);
            (
                partners_unable_to_run,
                has_fault,
                is_drained,
                is_no_move_target,
                failures,
                place_in_rotation,
                is_not_preferred,
                running_applications,
                is_not_asking,
            )
        };
        let available = application.candidates().filter(|node| self.is_available(now, name, *node));
        available.filter(suits_partners).min_by_key(rank)
    }

    /// Remembers a guard's report.
    fn record_report(&mut self, now: Duration, report: &Report, availability: Availability) {
        let has_fault = report.has_fault();
        // The time of availability begins anew after a gap in the reports, and when a fault begins or ends.
        let continued = self.last_report(&report.name, report.node).filter(|last| {
            now.saturating_sub(last.received_at) <= REPORT_AGE_MAX && last.has_fault == has_fault
        });
        let since = continued.and_then(|last| last.available_since).unwrap_or(now);
        let available_since = (availability == Availability::Available).then_some(since);
        let is_disk_steady = Duration::from_millis(report.disk_steady_ms) >= FAULT_DELAY;
        let lasting_disk_fault = is_disk_steady.then_some(report.has_disk_fault);
        self.last_reports.insert(
            (report.name.clone(), report.node),
            LastReport { received_at: now, available_since, has_fault, lasting_disk_fault },
        );
    }

    fn last_report(&self, name: &str, node: NodeId) -> Option<&LastReport> {
        self.last_reports.get(&(name.to_owned(), node))
    }

    fn has_fault(&self, name: &str, node: NodeId) -> bool {
        self.last_report(name, node).is_some_and(|report| report.has_fault)
    }

    /// Returns how long a guard has not reported, counted at most from the start of the timers.
    fn silence(&self, now: Duration, name: &str, node: NodeId) -> Duration {
        let received_at = self.last_report(name, node).map(|report| report.received_at);
        now.saturating_sub(received_at.unwrap_or_default().max(self.timers_start))
    }

    /// Whether the guard has recently reported that it could run the application. A new leader assumes that of each
    /// guard until it has had time to report.
    fn is_available(&self, now: Duration, name: &str, node: NodeId) -> bool {
        self.silence(now, name, node) <= REPORT_AGE_MAX
            && self.last_report(name, node).is_none_or(|report| report.available_since.is_some())
    }

    /// Returns how long the application's grant, or the lack of one, has been unchanged, and records any change.
    fn track_grant_age(
        &mut self,
        now: Duration,
        name: &str,
        application: &Application,
    ) -> Duration {
        let present =
            GrantPeriod { grants: application.grants, grant: application.grant, since: now };
        let period = self.grant_periods.entry(name.to_owned()).or_insert(present);
        if (period.grants, period.grant) != (present.grants, present.grant) {
            *period = present;
        }
        now.saturating_sub(period.since)
    }
}
