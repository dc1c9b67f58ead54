//! The leader's decisions about applications: who gets a grant, when it expires, and when it moves.
//!
//! Each leader has a scheduler of its own, for one term. Renewals are only in its memory. The caller supplies the time,
//! and proposes the changes in that term alone.

mod every_machine;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::instances::InstanceStep;
use super::operation::{Exposure, Operation, OperationStep, Worker};
use super::table::{
    Application, ApplicationChange, Applications, Conflict, FAILURES_MAX, Goal, Grant, Guard, Move,
    Step,
};
use super::ties::{Partners, Ties};
use super::trials::{self, Trials};
use litefs_py_base::applications::{ApplicationOptions, GuardAnswer, InstanceReport};
use litefs_py_base::releases::OperationPhase;
use litefs_py_base::{NodeId, TransactionId};

/// Whether a guard could run its application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standby {
    Available,
    Unavailable,
}

/// Rule 58: a grant expires this long after its holder has stopped trusting it, so that two instances never run at
/// once. The margin covers clocks that run at different speeds, and the time that it takes to kill the instance.
pub const LEASE_MARGIN: Duration = Duration::from_millis(500);

/// A guard that has been silent for longer is passed over. Guards report twice a second.
const REPORT_AGE_MAX: Duration = Duration::from_millis(1500);

/// An application returns to its preferred node when the guard there has been available for this long.
const RETURN_DELAY: Duration = Duration::from_secs(10);

/// Failures are forgotten when an instance has been ready for this long.
const STABLE_TIME: Duration = Duration::from_mins(1);

/// Rule 78: an application leaves a machine that has had a fault for this long, for one that has had none for as long. So
/// neither a short fault nor one that all machines share moves it.
const FAULT_DELAY: Duration = Duration::from_secs(4);

/// A group leaves a machine on which one of its applications has been unable to start for this long.
const STRANDED_DELAY: Duration = Duration::from_secs(10);

/// After a change of its definition, an application waits this long for its last machine, if another one is ready sooner.
const HOME_DELAY: Duration = Duration::from_millis(700);

const BACKOFF_UNIT: Duration = Duration::from_millis(250);

/// Rule 54: a node's statement that it has fenced all handles in the application's directory, so that no earlier
/// instance writes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fenced {
    /// The application's `index` at the time when the node fenced them.
    pub index: u64,
    /// No transaction from this one on was made through these handles.
    pub first: TransactionId,
}

/// A guard's report, as its node passes it on.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent, and other nodes read them by name"
)]
pub struct Report {
    pub name: String,
    pub node: NodeId,
    pub options: ApplicationOptions,
    /// The application runs on every machine at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_machine: bool,
    pub guard: Guard,
    pub instance: InstanceReport,
    pub is_leaving: bool,
    /// The node may write, and is up to date.
    pub is_fit: bool,
    /// Clients could not reach the floating address on this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// The node's disk is slow, fails, or lacks room.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_disk_fault: bool,
    /// How long `has_disk_fault` has had its present value. A new leader cannot know that.
    #[serde(default)]
    pub disk_steady_ms: u64,
    pub fenced: Option<Fenced>,
    /// The applications that have to run on the same machine.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub with: BTreeSet<String>,
    /// The revision of the guard's definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The id of the guard's definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<String>,
    /// The guard can keep all clients from an instance that is on trial.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_clients: bool,
    /// A path outside the mount at which the instance keeps data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<String>,
}

impl Report {
    fn has_fault(&self) -> bool {
        self.is_cut_off || self.has_disk_fault
    }

    /// The option in which the guard differs from the application.
    fn first_difference(&self, application: &Application) -> Option<&'static str> {
        let has_other_mode = self.every_machine != application.instances.is_some();
        let of_mode = has_other_mode.then_some("--every-machine");
        application.options.first_difference(&self.options).or(of_mode)
    }

    /// The leader's answer to this report. `epoch` is that of the grant which it has renewed, and `revision` is that of the
    /// application's approval.
    pub fn answer(
        &self,
        all: &Applications,
        epoch: Option<u64>,
        revision: Option<u64>,
    ) -> GuardAnswer {
        let application = all.get(&self.name);
        let answer = GuardAnswer {
            epoch,
            is_ending: application.is_some_and(|it| it.is_ending_on(self.node)),
            index: application.map_or(0, |it| it.index),
            is_on_trial: all.withholds_clients(&self.name, self.node, self.revision),
            revision,
            ..GuardAnswer::default()
        };
        every_machine::complete_answer(all, self, answer)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Decision {
    /// Commit this change, and then ask again.
    Change(ApplicationChange),
    /// The node has to fence its handles, and report again.
    Fence,
    /// The grant of this epoch is renewed, provided that a quorum confirms this leader afterwards.
    Renew(u64),
    /// The node has no grant.
    Wait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Heard {
    at: Duration,
    /// The time since which the guard has been able to take the application without interruption, and without a fault
    /// beginning or ending.
    available_since: Option<Duration>,
    has_fault: bool,
    /// Whether the node's disk has a fault, if that has not changed for [`FAULT_DELAY`].
    lasting_disk_fault: Option<bool>,
}

/// The grant as the scheduler last saw it, and since when it has been like that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Phase {
    grants: u64,
    grant: Option<Grant>,
    since: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Scheduler {
    /// Rule 58: an earlier leader may have renewed any grant until this moment.
    began: Duration,
    heard: BTreeMap<(String, NodeId), Heard>,
    phases: BTreeMap<String, Phase>,
    /// The epochs whose expiry has been proposed. They are never renewed again.
    expired: BTreeSet<u64>,
    /// What the last report of each application's holder has said about data outside the mount.
    left_behind: BTreeMap<String, String>,
    /// Since when the machine whose turn it is has had no instance, for each application that runs on every machine.
    vacant_turns: BTreeMap<String, Duration>,
    ties: Ties,
    trials: Trials,
}

fn change(name: &str, application: &Application, step: Step) -> ApplicationChange {
    ApplicationChange::Step { name: name.to_owned(), base: application.index, step }
}

/// Rule 61: the first failure moves the application at once, so that a broken machine does not keep it down. Each
/// further one doubles the pause, up to 8 s.
fn backoff(failure_count: u32) -> Duration {
    match failure_count {
        0 | 1 => Duration::ZERO,
        count => BACKOFF_UNIT * 2_u32.pow((count - 1).min(5)),
    }
}

impl Scheduler {
    pub fn new(now: Duration) -> Self {
        Self {
            began: now,
            heard: BTreeMap::new(),
            phases: BTreeMap::new(),
            expired: BTreeSet::new(),
            left_behind: BTreeMap::new(),
            vacant_turns: BTreeMap::new(),
            ties: Ties::default(),
            trials: Trials::default(),
        }
    }

    /// Call this while the leader has no quorum, because the silence of the guards means nothing then.
    pub fn restart_timers(&mut self, now: Duration) {
        self.began = now;
    }

    /// Returns whether this worker of an operation keeps its lease, provided that a quorum confirms this leader afterwards.
    pub fn hear_worker(&mut self, now: Duration, name: &str, worker: Worker) -> bool {
        self.trials.renew(now, name, worker)
    }

    /// Decides what follows from a guard's report.
    pub fn hear(
        &mut self,
        now: Duration,
        all: &Applications,
        report: &Report,
    ) -> Result<Decision, Conflict> {
        let name = &report.name;
        let options = &report.options;
        let Some(application) = all.get(name) else {
            if report.is_leaving {
                return Ok(Decision::Wait);
            }
            all.check_options(name, options)?;
            let step = Step::Configure(options.clone());
            return Ok(Decision::Change(ApplicationChange::Step {
                name: name.clone(),
                base: 0,
                step,
            }));
        };
        let take = |step| Ok(Decision::Change(change(name, application, step)));
        if matches!(report.instance, InstanceReport::Idle { last_epoch, .. } if last_epoch > application.index)
        {
            return Err(Conflict::History);
        }
        // A guard that leaves may have an outdated definition.
        if !report.is_leaving {
            self.ties.note(name, &report.with);
        }
        let grant = application.grant_on(report.node);
        // Rule 158: a guard may find only during the trial that it cannot keep all clients away.
        let is_held = |it: &Operation| it.is_on_trial() && it.exposure == Exposure::Held;
        if grant.is_some()
            && report.instance != InstanceReport::Unknown
            && !report.holds_clients
            && all.operation(name).is_some_and(is_held)
        {
            let step = OperationStep::Start(Exposure::Exposed);
            return Ok(Decision::Change(all.operation_change(name, step)));
        }
        // Rule 58: only an explicit release shortens the wait for the next grant.
        if let (Some(grant), InstanceReport::Idle { last_epoch, failure }) =
            (grant, &report.instance)
            && *last_epoch >= grant.epoch
        {
            let failure = failure.clone().filter(|_| *last_epoch == grant.epoch);
            if application.instances.is_some() {
                self.note(now, report, Standby::Unavailable);
                return Ok(Decision::Change(every_machine::release(
                    all,
                    application,
                    report,
                    failure,
                )));
            }
            return take(Step::Release { failure });
        }
        if grant.is_none() && all.is_outdated(name, report.revision) {
            self.note(now, report, Standby::Unavailable);
            return Ok(Decision::Wait);
        }
        if let Some(flag) = report.first_difference(application) {
            if application.guards.keys().any(|node| *node != report.node) {
                return Err(Conflict::Options(flag));
            }
            all.check_options(name, options)?;
            // The previous guard on this machine may have left a grant, which this one will release.
            return if application.is_granted() {
                Ok(Decision::Wait)
            } else if application.options == *options {
                take(Step::EveryMachine(report.every_machine))
            } else {
                take(Step::Configure(options.clone()))
            };
        }
        Ok(match grant {
            Some(grant) => self.hear_holder(now, all, application, grant, report),
            None => self.hear_standby(now, all, application, report),
        })
    }

    fn hear_holder(
        &mut self,
        now: Duration,
        all: &Applications,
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
        self.note(now, report, Standby::Available);
        let name = &report.name;
        if let Some(instance) = application.instance_on(report.node) {
            let due = every_machine::follow_instance(all, application, instance, report, is_ready);
            return due.map_or(Decision::Renew(grant.epoch), Decision::Change);
        }
        match &report.left_behind {
            Some(path) => self.left_behind.insert(name.clone(), path.clone()),
            None => self.left_behind.remove(name),
        };
        let is_replaced = all.is_outdated(name, report.revision);
        if is_ready == grant.is_ready || application.is_ending() || is_replaced {
            return Decision::Renew(grant.epoch);
        }
        // Rule 157: clients follow `Ready`, so it comes only after the operation has ended.
        match all.operation(name).map(|operation| operation.phase) {
            Some(OperationPhase::Trial) => {
                Decision::Change(all.operation_change(name, OperationStep::Pass))
            }
            Some(OperationPhase::Verifying) => Decision::Renew(grant.epoch),
            _ => Decision::Change(change(name, application, Step::Ready(is_ready))),
        }
    }

    fn hear_standby(
        &mut self,
        now: Duration,
        all: &Applications,
        application: &Application,
        report: &Report,
    ) -> Decision {
        let name = &report.name;
        let node = report.node;
        let take = |step| Decision::Change(change(name, application, step));
        // Rule 56: a machine that may still have processes of the application gets no grant.
        let is_idle = matches!(report.instance, InstanceReport::Idle { .. });
        let standby =
            if is_idle && report.is_fit { Standby::Available } else { Standby::Unavailable };
        self.note(now, report, standby);
        let known = application.guards.get(&node);
        if report.is_leaving {
            return if known.is_some() { take(Step::Leave(node)) } else { Decision::Wait };
        }
        // A machine with a fault is no standby, but it is better than none.
        let is_listed = match &application.instances {
            _ if !report.has_fault() => true,
            Some(instances) => !report.has_disk_fault || instances.ready().next().is_none(),
            None => {
                application.grant.is_none()
                    && self
                        .choose(now, all, name, None)
                        .is_none_or(|best| self.has_fault(name, best))
            }
        };
        if !is_listed && known.is_some() {
            return take(Step::Leave(node));
        }
        if is_listed && known != Some(&report.guard) {
            return take(Step::Join(node, report.guard.clone()));
        }
        let first = report.fenced.filter(|fenced| fenced.index == application.index);
        let first = first.map(|fenced| fenced.first);
        if is_idle && application.is_fenced(node) {
            return first.map_or(Decision::Fence, |first| take(Step::Unfence(first)));
        }
        let may_start = match &application.instances {
            _ if application.goal != Goal::Run => false,
            Some(instances) => self.may_start_instance(now, all, (application, instances), report),
            None => self.may_take_over(now, all, application, report),
        };
        if !may_start {
            return Decision::Wait;
        }
        let trial = all.operation(name).filter(|operation| operation.is_on_trial());
        let grant = |first| match application.instances {
            // A trial covers the services that run once, too.
            Some(_) => {
                let definition = report.definition.clone();
                Step::Instance(
                    node,
                    InstanceStep::Grant { first, definition, is_active: trial.is_some() },
                )
            }
            None => Step::Grant(first),
        };
        trial
            .and_then(|operation| Self::before_trial(all, application, operation, report))
            .unwrap_or_else(|| first.map_or(Decision::Fence, |first| take(grant(first))))
    }

    /// Whether this guard gets the grant of an application that runs on one machine at a time.
    fn may_take_over(
        &mut self,
        now: Duration,
        all: &Applications,
        application: &Application,
        Report { name, node, revision, .. }: &Report,
    ) -> bool {
        if application.grant.is_some() || self.choose(now, all, name, Some(*node)) != Some(*node) {
            return false;
        }
        let has_failed = application.failures_on(*node) > 0;
        if has_failed
            && self.phase_age(now, name, application) < backoff(application.failure_count())
        {
            return false;
        }
        revision.is_none() || !self.awaits_home(now, (name, application), *node)
    }

    /// Whether the guard of the machine on which the application ran is alive, and may be about to be listed again.
    fn awaits_home(
        &self,
        now: Duration,
        (name, application): (&str, &Application),
        asking: NodeId,
    ) -> bool {
        let heard = |node| self.heard.get(&(name.to_owned(), node));
        let is_returning = |home: NodeId| {
            !application.guards.contains_key(&home)
                && heard(home).is_some_and(|it| now.saturating_sub(it.at) <= REPORT_AGE_MAX)
        };
        let since = heard(asking).and_then(|it| it.available_since).unwrap_or(now);
        application.planned_move.is_some_and(|planned| is_returning(planned.to))
            && now.saturating_sub(since) < HOME_DELAY
    }

    /// Rule 158: the log says whether clients can reach a new release before that gets a grant. Returns `None` if it may
    /// get one now.
    fn before_trial(
        all: &Applications,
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
        Some(Decision::Change(all.operation_change(name, step)))
    }

    /// The changes that are due because time has passed. There is at most one for each application.
    pub fn tick(&mut self, now: Duration, all: &Applications) -> Vec<ApplicationChange> {
        self.heard.retain(|(name, _), _| all.get(name).is_some());
        self.phases.retain(|name, _| all.get(name).is_some());
        let epochs: BTreeSet<u64> =
            all.all().flat_map(|(_, one)| one.all_grants()).map(|grant| grant.epoch).collect();
        self.expired.retain(|epoch| epochs.contains(epoch));
        self.vacant_turns.retain(|name, _| all.get(name).is_some());
        self.ties.forget_removed(all);
        self.trials.forget_ended(all);
        let mut changes = Vec::new();
        for (name, operation) in all.operations() {
            let step = self.trials.due_step((self.began, now), (name, operation), all.get(name));
            changes.extend(step.map(|step| all.operation_change(name, step)));
        }
        let mut followers = Vec::new();
        for (name, application) in all.all() {
            if let Some(due) = self.due_for_instances(now, all, name, application) {
                changes.push(due);
                continue;
            }
            let Some(step) = self.due_step(now, all, name, application) else { continue };
            if let Step::Move(planned) = step {
                followers.extend(self.followers(all, name, planned));
            }
            changes.push(change(name, application, step));
        }
        let mut changed = BTreeSet::new();
        changes.append(&mut followers);
        changes.retain(|change| change.name().is_none_or(|name| changed.insert(name.clone())));
        changes
    }

    /// Rule 121: the changes that take an application's partners along with its move.
    pub fn followers(
        &self,
        all: &Applications,
        name: &str,
        planned: Move,
    ) -> Vec<ApplicationChange> {
        self.ties.partners(all, name).follow(planned)
    }

    fn due_step(
        &mut self,
        now: Duration,
        all: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<Step> {
        let age = self.phase_age(now, name, application);
        if let Some(grant) = application.grant
            && self.expires(now, (name, application), grant)
        {
            return Some(Step::Expire);
        }
        let mut guards = application.guards.keys();
        if let Some(node) = guards.find(|node| self.is_gone(now, (name, application), **node)) {
            return Some(Step::Leave(*node));
        }
        if application.goal == Goal::GiveUp {
            return Some(Step::Start { reset_version: false });
        }
        let grant = application.active_grant().filter(|_| !application.is_ending())?;
        let is_ready = application.all_grants().all(|grant| grant.is_ready);
        if is_ready && age >= STABLE_TIME && application.last_failure.is_some() {
            return Some(Step::ClearFailures);
        }
        let partners = self.ties.partners(all, name);
        if let Some(to) = self.reunion(now, all, (name, application), grant, &partners) {
            return Some(Step::Move(Move { to, is_requested: false }));
        }
        let to = self.choose(now, all, name, None).filter(|to| !self.has_fault(name, *to))?;
        let heard = |node| self.heard.get(&(name.to_owned(), node));
        let steady_for = |node| Some(now.saturating_sub(heard(node)?.available_since?));
        let available_for = steady_for(to)?;
        let returns = application.prefers(to)
            && !grant.is_pinned
            && !partners
                .settled()
                .any(|(_, partner, its)| its.is_pinned || partner.prefers(its.node))
            && available_for >= RETURN_DELAY;
        let has_better_machine = self.has_fault(name, grant.node)
            && steady_for(grant.node).is_some_and(|time| time.min(available_for) >= FAULT_DELAY);
        let disks = [grant.node, to].map(|node| heard(node)?.lasting_disk_fault);
        let has_better_disk = disks == [Some(true), Some(false)];
        // Rule 118: only a fault moves an application to a drained machine.
        let is_drained = |node| all.drained().contains(&node);
        let is_wanted = !is_drained(to)
            && (returns || is_drained(grant.node))
            && self.check_movable(all, name).is_ok();
        (is_wanted || has_better_machine || has_better_disk)
            .then_some(Step::Move(Move { to, is_requested: false }))
    }

    /// Whether this node's guard has been silent for longer than an instance can outlive its last renewal.
    fn is_gone(
        &self,
        now: Duration,
        (name, application): (&str, &Application),
        node: NodeId,
    ) -> bool {
        self.silence(now, name, node)
            > Duration::from_millis(application.options.lease_ms) + LEASE_MARGIN
    }

    /// Whether the expiry of this grant is due. It is never renewed again then.
    fn expires(&mut self, now: Duration, named: (&str, &Application), grant: Grant) -> bool {
        if self.is_gone(now, named, grant.node) {
            cov_mark::hit!(silent_grant_expires);
            self.expired.insert(grant.epoch);
        }
        self.expired.contains(&grant.epoch)
    }

    /// Rule 121: where an application has to move so that its whole group runs on one machine.
    fn reunion(
        &self,
        now: Duration,
        all: &Applications,
        (name, application): (&str, &Application),
        grant: Grant,
        partners: &Partners<'_>,
    ) -> Option<NodeId> {
        // Two grants can be decided at the same time, and a tie can be new.
        if let Some(older) = partners.oldest_grant().filter(|older| older.epoch < grant.epoch) {
            let follows = older.node != grant.node
                && self.can_run(now, name, application, older.node)
                && self.unable_partner(now, partners, older.node).is_none();
            return follows.then_some(older.node);
        }
        let is_stranded = |(other, partner): &&(&String, &Application)| {
            let has_waited = self.phases.get(*other).is_some_and(|phase| {
                phase.grant == partner.grant && now.saturating_sub(phase.since) >= STRANDED_DELAY
            });
            let works_here =
                partner.grant.is_some_and(|its| its.node == grant.node && its.is_ready);
            let fails_here = !works_here && partner.failures_on(grant.node) >= FAILURES_MAX;
            fails_here || (has_waited && !self.can_run(now, other, partner, grant.node))
        };
        let (_, stranded) = partners.0.iter().find(is_stranded)?;
        // Each machine is tried once, so an application that fails everywhere does not keep the others moving.
        all.standbys(application).into_iter().find(|node| {
            stranded.failures_on(*node) == 0
                && !self.has_fault(name, *node)
                && self.is_available(now, name, *node)
                && self.unable_partner(now, partners, *node).is_none()
                && partners
                    .0
                    .iter()
                    .filter(is_stranded)
                    .all(|(other, partner)| self.can_run(now, other, partner, *node))
        })
    }

    fn can_run(&self, now: Duration, name: &str, application: &Application, node: NodeId) -> bool {
        application.holder() == Some(node)
            || (application.candidates().any(|it| it == node) && self.is_available(now, name, node))
    }

    /// A running partner that could not follow to this node.
    fn unable_partner<'a>(
        &self,
        now: Duration,
        partners: &Partners<'a>,
        node: NodeId,
    ) -> Option<&'a String> {
        let mut running = partners.settled().filter(|(_, _, grant)| grant.is_ready);
        running.find(|(name, partner, _)| !self.can_run(now, name, partner, node)).map(|it| it.0)
    }

    /// The step that moves an application at an operator's request. Returns `None` if it already runs there.
    pub fn plan_move(
        &self,
        now: Duration,
        all: &Applications,
        (name, application): (&str, &Application),
        to: Option<NodeId>,
    ) -> Result<Option<Move>, Conflict> {
        if let Some(operation) = all.operation(name).filter(|_| application.goal == Goal::Pause) {
            return Err(Conflict::Operation(operation.release.kind));
        }
        if application.goal != Goal::Run {
            return Err(Conflict::Stopped);
        }
        if to.is_some() && to == application.holder() && !application.is_ending() {
            return Ok(None);
        }
        self.check_movable(all, name)?;
        let best = || self.choose(now, all, name, None).filter(|to| !all.drained().contains(to));
        let to = to.or_else(best).ok_or(Conflict::NoStandby)?;
        all.check_standby(application, to)?;
        if !self.is_available(now, name, to) {
            return Err(Conflict::NoGuard);
        }
        if let Some(partner) = self.unable_partner(now, &self.ties.partners(all, name), to) {
            return Err(Conflict::Partner(partner.clone()));
        }
        Ok(Some(Move { to, is_requested: true }))
    }

    /// Rule 167: fails if a planned move would leave data behind, of this application or of one that moves with it.
    pub fn check_movable(&self, all: &Applications, name: &str) -> Result<(), Conflict> {
        let own = all.get(name).and_then(|application| application.grant).map(|_| name);
        let partners = self.ties.partners(all, name);
        let mut group = own.into_iter().chain(partners.settled().map(|(name, ..)| name.as_str()));
        match group.find_map(|name| self.left_behind.get_key_value(name)) {
            Some((name, path)) => {
                Err(Conflict::LeftBehind { name: name.clone(), path: path.clone() })
            }
            None => Ok(()),
        }
    }

    /// Whether a move to this node, or to any, lacks only a report that a listed standby is ready. A guard is listed a
    /// moment before its node has caught up, and stays listed while that node restarts.
    pub fn awaits_standby(
        &self,
        now: Duration,
        all: &Applications,
        name: &str,
        to: Option<NodeId>,
    ) -> bool {
        let mut standbys = all.get(name).map_or_default(|one| all.standbys(one));
        standbys.retain(|node| to.is_none_or(|to| to == *node));
        !standbys.is_empty() && !standbys.iter().any(|node| self.is_available(now, name, *node))
    }

    /// The best node for the next grant, other than the holder. `asking` wins a tie, which saves waiting for a report.
    fn choose(
        &self,
        now: Duration,
        all: &Applications,
        name: &str,
        asking: Option<NodeId>,
    ) -> Option<NodeId> {
        let application = all.get(name)?;
        let last_failed = application.last_failure.as_ref().map(|(node, _)| *node);
        let partners = self.ties.partners(all, name);
        let group = || partners.0.iter().map(|(_, partner)| *partner).chain([application]);
        // Rule 121: tied applications must not end up on machines where they cannot reach each other.
        let home = partners.oldest_grant().filter(|_| application.grant.is_none());
        let suits_partners = |node: &NodeId| match home {
            Some(home) => home.node == *node,
            None => self.unable_partner(now, &partners, *node).is_none(),
        };
        let rank = |node: &NodeId| {
            let unable =
                partners.0.iter().filter(|(other, it)| !self.can_run(now, other, it, *node));
            let failures = application.failures_on(*node).min(FAILURES_MAX);
            (
                unable.count(),
                self.has_fault(name, *node),
                // Rule 118: a drained machine comes late, but is better than an application that is down.
                all.drained().contains(node),
                group().all(|one| one.planned_move.is_none_or(|planned| planned.to != *node)),
                failures,
                // Rule 61: the machines on which it keeps failing take turns.
                (failures == FAILURES_MAX).then_some((Some(*node) <= last_failed, *node)),
                !group().any(|one| one.prefers(*node)),
                all.all().filter(|(_, other)| other.holder() == Some(*node)).count(),
                // All applications of a group have to make the same choice.
                partners.0.is_empty() && asking != Some(*node),
            )
        };
        let available = application.candidates().filter(|node| self.is_available(now, name, *node));
        available.filter(suits_partners).min_by_key(rank)
    }

    fn note(&mut self, now: Duration, report: &Report, standby: Standby) {
        let key = (report.name.clone(), report.node);
        let last =
            self.heard.get(&key).filter(|last| now.saturating_sub(last.at) <= REPORT_AGE_MAX);
        let has_fault = report.has_fault();
        let last = last.filter(|last| last.has_fault == has_fault);
        let since = last.and_then(|last| last.available_since).unwrap_or(now);
        let available_since = (standby == Standby::Available).then_some(since);
        let is_lasting = Duration::from_millis(report.disk_steady_ms) >= FAULT_DELAY;
        let lasting_disk_fault = is_lasting.then_some(report.has_disk_fault);
        self.heard.insert(key, Heard { at: now, available_since, has_fault, lasting_disk_fault });
    }

    fn has_fault(&self, name: &str, node: NodeId) -> bool {
        self.heard.get(&(name.to_owned(), node)).is_some_and(|heard| heard.has_fault)
    }

    fn silence(&self, now: Duration, name: &str, node: NodeId) -> Duration {
        let heard = self.heard.get(&(name.to_owned(), node)).map(|heard| heard.at);
        now.saturating_sub(heard.unwrap_or_default().max(self.began))
    }

    /// A new leader treats each guard as available until it has had time to report.
    fn is_available(&self, now: Duration, name: &str, node: NodeId) -> bool {
        let heard = self.heard.get(&(name.to_owned(), node));
        self.silence(now, name, node) <= REPORT_AGE_MAX
            && heard.is_none_or(|heard| heard.available_since.is_some())
    }

    fn phase_age(&mut self, now: Duration, name: &str, application: &Application) -> Duration {
        let present = Phase { grants: application.grants, grant: application.grant, since: now };
        let phase = self.phases.entry(name.to_owned()).or_insert(present);
        if (phase.grants, phase.grant) != (present.grants, present.grant) {
            *phase = present;
        }
        now.saturating_sub(phase.since)
    }
}
