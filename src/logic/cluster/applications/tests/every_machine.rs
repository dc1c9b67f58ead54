//! An application on every machine: its grants, its active machine, and the releases that roll.

use std::collections::{BTreeMap, BTreeSet};

use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::GuardAnswer;
use litefs_py_base::releases::{OperationAction as Action, ReleaseKind, ReleaseOutcome};
use proptest::prelude::*;

use super::operations::offer;
use super::*;

/// A guard that obeys each answer in the next round.
#[derive(Debug, Clone)]
struct Machine {
    revision: u64,
    definition: String,
    instance: InstanceReport,
    answer: GuardAnswer,
}

/// Three machines with their leader.
struct Site {
    leader: Leader,
    machines: BTreeMap<u64, Machine>,
    /// A definition fails on these nodes.
    broken: BTreeSet<(&'static str, u64)>,
    /// The definition of each start, and of each run of the release command.
    starts: Vec<String>,
    release_commands: Vec<String>,
}

impl Site {
    /// With the definition `old` on all machines.
    fn new() -> Self {
        let mut leader = Leader::new();
        let raise = Change::RaiseVersion { version: ClusterVersion::V6, imported: Box::default() };
        leader.state.apply_change(leader.next_entry(), &raise).unwrap();
        leader.begin(ReleaseKind::Add);
        leader.act([offer("old", true), Action::Pause, Action::Try]);
        let mut site = Self {
            leader,
            machines: BTreeMap::new(),
            broken: BTreeSet::new(),
            starts: Vec::new(),
            release_commands: Vec::new(),
        };
        (1..=3).for_each(|node| site.boot(node));
        site.run(20);
        assert_eq!(site.serving(), ["old"; 3]);
        assert_eq!(std::mem::take(&mut site.release_commands), ["old"]);
        site.starts.clear();
        site
    }

    fn boot(&mut self, node: u64) {
        let last_epoch = self.leader.state.applications().get("web").map_or(0, |it| it.index);
        let machine = Machine {
            revision: self.leader.revision(),
            definition: self.leader.definition().unwrap().to_owned(),
            instance: InstanceReport::Idle { last_epoch, failure: None },
            answer: GuardAnswer::default(),
        };
        self.machines.insert(node, machine);
    }

    fn obey(&mut self, node: u64, machine: &mut Machine) {
        let answer = machine.answer.clone();
        let idle = |last_epoch, failure: Option<&str>| InstanceReport::Idle {
            last_epoch,
            failure: failure.map(str::to_owned),
        };
        let starting = |epoch| InstanceReport::Running { epoch, is_ready: false };
        let is_outdated = answer.revision > Some(machine.revision);
        if is_outdated {
            machine.revision = self.leader.revision();
            machine.definition = self.leader.definition().unwrap().to_owned();
        }
        machine.instance = match machine.instance.clone() {
            InstanceReport::Running { epoch, .. }
                if answer.is_ending || answer.epoch != Some(epoch) =>
            {
                idle(epoch, None)
            }
            InstanceReport::Running { epoch, .. } if is_outdated => starting(epoch),
            InstanceReport::Running { epoch, is_ready: false } => {
                self.starts.push(machine.definition.clone());
                self.release_commands
                    .extend(answer.is_first_of_release.then(|| machine.definition.clone()));
                if self.broken.contains(&(&*machine.definition, node)) {
                    idle(epoch, Some("it is broken"))
                } else {
                    InstanceReport::Running { epoch, is_ready: true }
                }
            }
            InstanceReport::Idle { last_epoch, .. } if answer.epoch > Some(last_epoch) => {
                starting(answer.epoch.unwrap())
            }
            same => same,
        };
    }

    /// Lets each guard act and report, for this many times half a second.
    fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            for (node, mut machine) in self.machines.clone() {
                self.obey(node, &mut machine);
                let report = Report {
                    every_machine: true,
                    revision: Some(machine.revision),
                    definition: Some(machine.definition.clone()),
                    instance: machine.instance.clone(),
                    can_hold_back_clients: true,
                    ..idle(node)
                };
                let epoch = self.leader.hear(report.clone());
                machine.answer = report.answer(
                    self.leader.state.applications(),
                    epoch,
                    Some(self.leader.revision()),
                );
                self.machines.insert(node, machine);
                assert!(self.machines.values().filter(|it| it.answer.is_active).count() <= 1);
            }
            self.leader.pass(500);
        }
    }

    /// Like [`Self::run`]. Returns the lowest number of machines that have served clients meanwhile.
    fn fewest_serving(&mut self, rounds: usize) -> usize {
        let count = |_| {
            self.run(1);
            self.serving().len()
        };
        (0..rounds).map(count).min().unwrap()
    }

    /// The definitions of the instances that are ready.
    fn serving(&self) -> Vec<&str> {
        let is_ready =
            |it: &&Machine| matches!(it.instance, InstanceReport::Running { is_ready: true, .. });
        self.machines.values().filter(is_ready).map(|it| &*it.definition).collect()
    }

    fn active(&self) -> u64 {
        self.leader.web().holder().unwrap().0
    }

    /// Begins an update to the definition `new`. Its command then dies.
    fn roll(&mut self, kind: ReleaseKind) {
        self.leader.begin(kind);
        self.leader.act([offer("new", true), Action::Roll { before: None, state: None }]);
    }

    fn outcome(&self) -> ReleaseOutcome {
        *self.leader.outcomes().last().unwrap()
    }
}

#[test]
fn all_machines_write_until_their_grant_expires() {
    let mut site = Site::new();
    assert!((1..=3).all(|node| site.leader.writes(node, "web/app.db")));
    let lost = site.active();
    let delayed = site.leader.next_id(lost);
    site.machines.remove(&lost);
    site.run(7);
    assert_eq!(site.active(), lost, "its instance may still have the address");
    site.run(4);
    assert!(site.active() != lost && !site.leader.writes(lost, "web/app.db"));
    site.boot(lost);
    site.run(4);
    assert!(
        site.leader.writes(lost, "web/app.db") && !site.leader.writes_as(delayed, "web/app.db")
    );
    assert_eq!((site.serving().len(), site.release_commands.len()), (3, 0));
}

#[test]
fn a_release_rolls_with_one_release_command_and_keeps_the_active_machine() {
    let mut site = Site::new();
    let active = site.leader.web().active_grant();
    site.roll(ReleaseKind::Update);
    assert_eq!(site.fewest_serving(30), 2);
    assert_eq!((site.serving(), site.outcome()), (vec!["new"; 3], ReleaseOutcome::Passed));
    assert_eq!((site.release_commands, site.starts.len()), (vec!["new".to_owned()], 3));
    assert_eq!(site.leader.web().active_grant(), active);
}

#[test]
fn a_rollback_runs_no_release_command() {
    let mut site = Site::new();
    site.roll(ReleaseKind::Rollback);
    site.run(30);
    assert_eq!((site.serving(), site.release_commands.len()), (vec!["new"; 3], 0));
}

#[test]
fn a_release_that_fails_at_once_restarts_no_other_instance() {
    let mut site = Site::new();
    site.broken.extend((1..=3).map(|node| ("new", node)));
    site.roll(ReleaseKind::Update);
    assert_eq!(site.fewest_serving(30), 2);
    assert_eq!((site.serving(), site.outcome()), (vec!["old"; 3], ReleaseOutcome::TakenBack));
    assert_eq!(site.starts, ["new", "old"]);
    assert_eq!((site.release_commands.len(), site.leader.web().last_failure.clone()), (1, None));
}

#[test]
fn a_release_that_fails_on_the_last_machine_is_taken_back_on_all() {
    let mut site = Site::new();
    site.broken.insert(("new", site.active()));
    site.roll(ReleaseKind::Update);
    assert_eq!(site.fewest_serving(60), 2);
    assert_eq!((site.serving(), site.outcome()), (vec!["old"; 3], ReleaseOutcome::TakenBack));
    assert_eq!(site.release_commands, ["new"]);
}

#[test]
fn the_last_working_instance_stays_if_the_earlier_release_no_longer_starts() {
    let mut site = Site::new();
    site.broken.extend([("new", site.active()), ("old", 1), ("old", 2), ("old", 3)]);
    site.roll(ReleaseKind::Update);
    assert_eq!(site.fewest_serving(200), 1);
    assert_eq!(site.serving(), ["new"]);
}

#[test]
fn a_drained_machine_serves_only_if_no_other_can() {
    let mut site = Site::new();
    let drained = site.active();
    site.leader
        .commit(ApplicationChange::Drain { node: NodeId(drained), is_drained: true })
        .unwrap();
    assert_eq!(site.fewest_serving(10), 2);
    assert!(site.active() != drained && site.serving().len() == 2);
    site.machines.retain(|node, _| *node == drained);
    site.run(16);
    assert_eq!((site.active(), site.serving().len()), (drained, 1));
}

#[test]
fn the_state_stores_the_instances() {
    let mut site = Site::new();
    site.roll(ReleaseKind::Update);
    site.run(3);
    let state = &site.leader.state;
    assert!(site.leader.web().instances.as_ref().unwrap().turn.is_some());
    assert_eq!(State::decode(&state.encode()).as_ref(), Ok(state));
}

proptest! {
    /// A machine dies at any step of a release, good or bad, and returns soon or late. The leader may change too.
    #[test]
    fn a_release_ends_on_all_machines_whenever_one_dies(
        lost in 1..=3_u64,
        broken in proptest::option::of(1..=3_u64),
        before in 0..16_usize,
        absence in 0..30_usize,
        has_new_leader: bool,
    ) {
        let mut site = Site::new();
        site.broken.extend(broken.map(|node| ("new", node)));
        site.roll(ReleaseKind::Update);
        site.run(before);
        site.machines.remove(&lost);
        if has_new_leader {
            site.leader.scheduler = Scheduler::new(site.leader.now);
        }
        prop_assert!(site.fewest_serving(absence + 1) >= 1);
        site.boot(lost);
        prop_assert!(site.fewest_serving(80) >= 1);
        prop_assert!(site.leader.operation().is_none() && site.release_commands.len() <= 1);
        let has_passed = site.outcome() == ReleaseOutcome::Passed;
        let count = if has_passed && broken.is_some() { 2 } else { 3 };
        prop_assert_eq!(site.serving(), vec![if has_passed { "new" } else { "old" }; count]);
        prop_assert!(!has_passed || site.release_commands == ["new"]);
    }
}
