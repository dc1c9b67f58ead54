//! Checks that a connection whose file is bound alone into a container uses no WAL there. The model has one connection,
//! with the program's own [`Reach`], while other programs change the journal mode. The connection makes the calls of
//! `sqlite3PagerSharedLock` (pager.c).

use litefs_py_logic::life_cycle::{Evidence, Reach};
use stateright::{Checker, Model, Property};

const NO_FOREIGN_WAL: &str = "no connection opens a WAL elsewhere";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Unlocked,
    Asked,
    Locked,
    HasLooked,
    Reads,
    UsesWal,
    Refused,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    is_bound: bool,
    is_wal: bool,
    reach: Reach,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    ConnectionSteps,
    ModeChanges,
}

struct Protocol {
    /// Whether each SHARED needs a proof of its own.
    asks_each_time: bool,
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let reach = if self.asks_each_time { Reach::default() } else { Reach::Unproven };
        let world = |is_bound| World { is_bound, is_wal: false, reach, phase: Phase::Unlocked };
        vec![world(false), world(true)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.push(Action::ConnectionSteps);
        if matches!(world.phase, Phase::Unlocked | Phase::Asked) {
            actions.push(Action::ModeChanges);
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        if action == Action::ModeChanges {
            return Some(World { is_wal: !world.is_wal, ..*world });
        }
        let (phase, evidence) = match world.phase {
            Phase::Unlocked => {
                (Phase::Asked, self.asks_each_time.then_some(Evidence::BeginsToRead))
            }
            Phase::Asked => (Phase::Locked, (!world.is_wal).then_some(Evidence::ReadsWithJournal)),
            Phase::Locked => (Phase::HasLooked, (!world.is_bound).then_some(Evidence::LooksBeside)),
            Phase::HasLooked if world.reach == Reach::Unproven => (Phase::Refused, None),
            Phase::HasLooked if world.is_wal => (Phase::UsesWal, None),
            Phase::HasLooked => (Phase::Reads, None),
            Phase::Reads | Phase::UsesWal | Phase::Refused => (Phase::Unlocked, None),
        };
        Some(World { phase, reach: evidence.map_or(world.reach, Reach::after), ..*world })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_FOREIGN_WAL, |_, world: &World| {
                !(world.is_bound && world.phase == Phase::UsesWal)
            }),
            Property::always("only a bound file in WAL mode is refused", |_, world: &World| {
                world.phase != Phase::Refused || (world.is_bound && world.is_wal)
            }),
            Property::sometimes("a bound file is read", |_, world: &World| {
                world.is_bound && world.phase == Phase::Reads
            }),
        ]
    }
}

#[test]
fn only_a_connection_that_sees_the_directory_uses_a_wal() {
    Protocol { asks_each_time: true }.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn a_read_before_the_switch_proves_nothing() {
    let search = Protocol { asks_each_time: false }.checker().spawn_bfs().join();
    search.assert_any_discovery(NO_FOREIGN_WAL);
}
