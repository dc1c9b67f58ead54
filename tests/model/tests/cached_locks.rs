//! One read lock, with the program's own [`CachedLock`]: a reader with the native library, a reader without it, and a
//! daemon that wants the lock to itself. Any of them is stopped for any time, or killed, between any two steps.

use std::sync::atomic::AtomicU32;

use litefs_py_logic::locks::CachedLock;
use stateright::{Checker, Model, Property};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Reader {
    #[default]
    Outside,
    AsksToLock,
    Reads,
    AsksToUnlock,
}

/// What the daemon does under the database's mutex, after the recall.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Job {
    Answer,
    Exclude,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Daemon {
    #[default]
    Waits,
    Removes(Job),
    Clears(Job),
    Does(Job),
    Grants,
    Answers(Reader),
    Excludes,
    MovesMark,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct World {
    word: u32,
    /// The table has the lock of the reader with the library. It outlives the daemon, as the word does.
    in_table: bool,
    reader: Reader,
    other_reads: bool,
    daemon: Daemon,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    ReaderSteps,
    /// It makes the request although it could do without. The FLUSH after its death is such an unlock.
    ReaderAsks,
    OtherSteps,
    Begin(Job),
    OfferMark,
    DaemonSteps,
    DaemonDies,
}

struct Protocol {
    /// Whether a lock request first recalls the cached locks of the process that asks.
    recalls_from_asker: bool,
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend([
            Action::ReaderSteps,
            Action::ReaderAsks,
            Action::DaemonSteps,
            Action::DaemonDies,
        ]);
        if world.daemon == Daemon::Waits {
            actions.extend([Action::OtherSteps, Action::OfferMark, Action::Begin(Job::Exclude)]);
            if matches!(world.reader, Reader::AsksToLock | Reader::AsksToUnlock) {
                actions.push(Action::Begin(Job::Answer));
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = *world;
        let word = AtomicU32::new(world.word);
        let lock = CachedLock(&word);
        let tries = action == Action::ReaderSteps;
        match action {
            Action::ReaderSteps | Action::ReaderAsks => {
                next.reader = match world.reader {
                    Reader::Outside if tries && lock.lock() => Reader::Reads,
                    Reader::Outside => Reader::AsksToLock,
                    Reader::Reads if tries && lock.unlock() => Reader::Outside,
                    Reader::Reads => Reader::AsksToUnlock,
                    _ => return None,
                }
            }
            Action::OtherSteps => next.other_reads ^= true,
            Action::Begin(job) => {
                let recalls = self.recalls_from_asker || job == Job::Exclude;
                next.daemon =
                    if recalls && lock.recall() { Daemon::Removes(job) } else { Daemon::Does(job) };
            }
            Action::OfferMark => {
                let is_free = !world.other_reads && (!world.in_table || lock.suspend());
                next.daemon = is_free.then_some(if world.in_table {
                    Daemon::MovesMark
                } else {
                    Daemon::Excludes
                })?;
            }
            Action::DaemonSteps => next.daemon = next.daemon_steps(lock),
            Action::DaemonDies => next.daemon = Daemon::Waits,
        }
        Some(World { word: word.into_inner(), ..next })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "the table has every lock that is used or cached",
                |_, world: &World| {
                    let word = AtomicU32::new(world.word);
                    let is_cached = CachedLock(&word).lock() || CachedLock(&word).unlock();
                    world.in_table || (world.reader != Reader::Reads && !is_cached)
                },
            ),
            Property::always("nobody reads beneath the daemon", |_, world: &World| {
                !matches!(world.daemon, Daemon::Excludes | Daemon::MovesMark)
                    || (world.reader != Reader::Reads && !world.other_reads)
            }),
            Property::always("an unused lock can be recalled", |_, world: &World| {
                world.reader != Reader::Outside
                    || !world.in_table
                    || CachedLock(&AtomicU32::new(world.word)).recall()
            }),
            Property::sometimes("a mark moves under an idle lock", |_, world: &World| {
                world.daemon == Daemon::MovesMark
            }),
        ]
    }
}

impl World {
    fn daemon_steps(&mut self, lock: CachedLock<'_>) -> Daemon {
        match self.daemon {
            Daemon::Removes(job) => {
                self.in_table = false;
                return Daemon::Clears(job);
            }
            Daemon::Clears(job) => {
                lock.clear();
                return Daemon::Does(job);
            }
            Daemon::Does(Job::Exclude) if !self.in_table && !self.other_reads => {
                return Daemon::Excludes;
            }
            Daemon::Does(Job::Answer) => {
                self.in_table = self.reader == Reader::AsksToLock;
                return if self.in_table {
                    Daemon::Grants
                } else {
                    Daemon::Answers(Reader::Outside)
                };
            }
            Daemon::Grants => {
                lock.grant();
                return Daemon::Answers(Reader::Reads);
            }
            Daemon::Answers(reader) => self.reader = reader,
            Daemon::MovesMark => lock.resume(),
            Daemon::Waits | Daemon::Does(Job::Exclude) | Daemon::Excludes => {}
        }
        Daemon::Waits
    }
}

#[test]
fn cached_locks_exclude_exactly() {
    Protocol { recalls_from_asker: true }.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn without_a_recall_from_the_asker_the_table_lacks_a_lock() {
    let search = Protocol { recalls_from_asker: false }.checker().spawn_bfs().join();
    search.assert_any_discovery("the table has every lock that is used or cached");
}
