//! The grants of one application, with the program's own [`Scheduler`] and [`State`], and two guards.
//!
//! Answers, expiries and transactions are delayed for any time, or lost. The leader changes. One guard may be paused, so that
//! its instance runs on without looking at any clock.
//!
//! The search shows one-instance: once an instance has started, no earlier one changes the application's directory.

use std::time::Duration;

use litefs_py_base::applications::{ApplicationOptions, InstanceReport};
use litefs_py_base::{Boot, EntryId, NodeId, TransactionId};
use litefs_py_logic::cluster::applications::{
    ApplicationChange, Decision, FenceConfirmation, GuardInfo, Report, Scheduler,
};
use litefs_py_logic::cluster::{Change, State};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NAME: &str = "web";
const LEASE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_secs(1);
const END: Duration = Duration::from_secs(5);
const GRANTS_MAX: u64 = 3;

const ONE_WRITER: &str = "no transaction of an earlier epoch is admitted after a later grant";
const ONE_INSTANCE: &str = "only a paused instance runs beside another one";
const FAILS_OVER: &str = "the application returns to a machine whose grant had expired";

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Machine {
    /// The epoch of its instance, and until when its guard trusts that.
    instance: Option<(u64, Duration)>,
    last_epoch: u64,
    /// A renewal on its way to the guard, with the time at which the report was sent.
    answer: Option<(u64, Duration)>,
    is_paused: bool,
    /// How often its handles have been fenced. Each transaction has this number as its sequence.
    fences: u64,
    /// A transaction on its way to the log, with the epoch of its instance.
    transaction: Option<(u64, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    now: Duration,
    state: State,
    scheduler: Scheduler,
    /// The change that the leader's last tick has proposed.
    proposed: Option<ApplicationChange>,
    machines: [Machine; 2],
    has_new_leader: bool,
    last_epoch: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    TimePasses,
    Commit,
    NewLeader,
    Pause,
    Report(usize),
    Receive(usize),
    /// The instance ends, and leaves a transaction on its way.
    Stop(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Break {
    CountsFromTheAnswer,
    NewLeaderInheritsTheClock,
}

struct Protocol(Option<Break>);

fn id(node: usize, sequence: u64) -> TransactionId {
    TransactionId { node: NodeId(node as u64), boot: Boot(1), sequence }
}

impl World {
    fn grants(&self) -> u64 {
        self.state.applications().get(NAME).map_or(0, |application| application.grant_count)
    }

    fn commit(&mut self, change: ApplicationChange) {
        let entry = EntryId { term: 1, index: self.state.applied().index + 1 };
        // A change that was overtaken is refused.
        let _ = self.state.apply_change(entry, &Change::Application(change));
        let grant = self.state.applications().get(NAME).and_then(|application| application.grant);
        self.last_epoch = grant.map_or(self.last_epoch, |grant| grant.epoch);
    }

    fn report(&mut self, node: usize) {
        let Machine { instance, last_epoch, .. } = self.machines[node];
        let mut report = Report {
            name: NAME.into(),
            node: NodeId(node as u64),
            options: ApplicationOptions {
                directory: NAME.into(),
                address: None,
                preferred: None,
                lease_ms: LEASE.as_millis() as u64,
                proxy_protocol: false,
                keep_running: false,
            },
            guard: GuardInfo { version: None, is_preferred: node == 0 },
            every_machine: false,
            revision: None,
            definition: None,
            can_hold_back_clients: false,
            left_behind: None,
            instance: match instance {
                Some((epoch, _)) => InstanceReport::Running { epoch, is_ready: false },
                None => InstanceReport::Idle { last_epoch, failure: None },
            },
            is_leaving: false,
            is_fit: true,
            is_cut_off: false,
            has_disk_fault: false,
            disk_steady_ms: 0,
            fence_confirmation: None,
            tied_to: [].into(),
        };
        self.machines[node].answer = loop {
            match self.scheduler.handle_report(self.now, self.state.applications(), &report) {
                Ok(Decision::Change(change)) => self.commit(change),
                Ok(Decision::Fence) => {
                    self.machines[node].fences += 1;
                    let index = self.state.applications().get(NAME).map_or(0, |one| one.index);
                    report.fence_confirmation = Some(FenceConfirmation {
                        index,
                        first_transaction: id(node, self.machines[node].fences),
                    });
                }
                Ok(Decision::Renew(epoch)) => break Some((epoch, self.now)),
                Ok(Decision::Wait) | Err(_) => break None,
            }
        };
    }

    /// Every instance may be writing at any moment.
    fn transactions(&self) -> impl Iterator<Item = (TransactionId, u64)> {
        self.machines.iter().enumerate().flat_map(|(node, machine)| {
            let present = machine.instance.map(|(epoch, _)| (machine.fences, epoch));
            present
                .into_iter()
                .chain(machine.transaction)
                .map(move |(sequence, epoch)| (id(node, sequence), epoch))
        })
    }
}

impl Machine {
    fn stop(&mut self) {
        if let Some((epoch, _)) = self.instance.take() {
            self.last_epoch = epoch;
            self.transaction = Some((self.fences, epoch));
        }
    }

    fn look_at_the_clock(&mut self, now: Duration) {
        if self.instance.is_some_and(|(_, until)| now >= until) && !self.is_paused {
            self.stop();
        }
    }
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let now = Duration::ZERO;
        let mut world = World {
            now,
            state: State::default(),
            scheduler: Scheduler::new(now),
            proposed: None,
            machines: Default::default(),
            has_new_leader: false,
            last_epoch: 0,
        };
        world.report(0);
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend((world.now < END).then_some(Action::TimePasses));
        actions.extend(world.proposed.is_some().then_some(Action::Commit));
        actions.extend((!world.has_new_leader).then_some(Action::NewLeader));
        actions.extend((!world.machines[0].is_paused).then_some(Action::Pause));
        for (node, machine) in world.machines.iter().enumerate() {
            actions.push(Action::Report(node));
            actions.extend(machine.answer.map(|_| Action::Receive(node)));
            actions.extend(machine.instance.map(|_| Action::Stop(node)));
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut world = world.clone();
        match action {
            Action::TimePasses => {
                world.now += TICK;
                world.proposed = world.scheduler.tick(world.now, world.state.applications()).pop();
            }
            Action::Commit => {
                let change = world.proposed.take()?;
                world.commit(change);
            }
            Action::NewLeader => {
                let inherits = self.0 == Some(Break::NewLeaderInheritsTheClock);
                world.scheduler = Scheduler::new(if inherits { Duration::ZERO } else { world.now });
                world.proposed = None;
                world.has_new_leader = true;
            }
            Action::Pause => world.machines[0].is_paused = true,
            Action::Report(node) => world.report(node),
            Action::Receive(node) => {
                let machine = &mut world.machines[node];
                let (epoch, sent) = machine.answer.take()?;
                let from =
                    if self.0 == Some(Break::CountsFromTheAnswer) { world.now } else { sent };
                if epoch > machine.last_epoch {
                    machine.instance = Some((epoch, from + LEASE));
                }
            }
            Action::Stop(node) => world.machines[node].stop(),
        }
        for machine in &mut world.machines {
            machine.look_at_the_clock(world.now);
        }
        Some(world)
    }

    fn within_boundary(&self, world: &World) -> bool {
        world.grants() <= GRANTS_MAX
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, world: &World| {
                let all = world.state.applications();
                let is_vacant =
                    all.get(NAME).is_some_and(|application| application.grant.is_none());
                let mut old = world.transactions().filter(|(_, epoch)| *epoch < world.last_epoch);
                is_vacant || old.all(|(id, _)| !all.admits(id, b"web/app.db"))
            }),
            Property::always(ONE_INSTANCE, |_, world: &World| {
                world.machines[0].is_paused
                    || world.machines.iter().any(|machine| machine.instance.is_none())
            }),
            Property::sometimes(FAILS_OVER, |_, world: &World| {
                let [first, second] = &world.machines;
                first.instance.is_some() && first.fences > 2 && second.last_epoch > first.last_epoch
            }),
        ]
    }
}

#[test]
fn grants_keep_one_writer_and_one_instance() {
    let search = Protocol(None).checker().spawn_dfs().join();
    println!("MODEL grants: {} states", search.unique_state_count());
    search.assert_properties();
}

#[test]
fn a_lease_that_is_counted_from_another_moment_allows_two_instances() {
    for broken in [Break::CountsFromTheAnswer, Break::NewLeaderInheritsTheClock] {
        let wanted = HasDiscoveries::AnyOf([ONE_INSTANCE].into());
        let search = Protocol(Some(broken)).checker().finish_when(wanted).spawn_bfs().join();
        search.assert_any_discovery(ONE_INSTANCE);
    }
}
