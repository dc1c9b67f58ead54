//! One name on two nodes, with the program's own [`Form::step`]. Three programs of any kind each lock it, read it, add a
//! commit and write it back, twice. Any of them pauses between any two calls, or gives up.

use litefs_py_logic::life_cycle::{Call, Content, DatabaseUse, FileUse, Form, Step};
use stateright::{Checker, Model, Property};

const ROUNDS: u8 = 2;
const NOTHING_IS_LOST: &str = "the name has every acknowledged commit";

/// One bit for each commit.
type Commits = u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Sqlite,
    /// SQLite's locks, with other pages.
    SqlCipher,
    /// SQLite's pages, under a lock on the whole file.
    Turso,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Closed,
    /// It has had a lock on the database, and keeps its handle.
    Idle,
    HoldsFile,
    HoldsDatabase,
    /// Its node has the conversion lock for it, and has read the file.
    Converts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Program {
    kind: Kind,
    node: usize,
    phase: Phase,
    has_read: Commits,
    rounds: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    programs: [Program; 3],
    content: Content,
    file: Commits,
    /// It hides the file on all nodes.
    database: Option<Commits>,
    has_empty_database: [bool; 2],
    acknowledged: Commits,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Steps(usize),
    Closes(usize),
}

/// Each break is a thing that a node fails to observe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Break {
    OnlySqlitesLocksCount,
    FileBeneathIsIgnored,
    ConversionHoldsNoLock,
}

struct LifeCycle(Option<Break>);

impl World {
    fn on(&mut self, node: usize) -> impl Iterator<Item = &mut Program> {
        self.programs.iter_mut().filter(move |program| program.node == node)
    }

    fn any(&self, is: impl Fn(&Program) -> bool) -> bool {
        self.programs.iter().any(is)
    }

    fn form(&self, node: usize, broken: Option<Break>) -> Form {
        let counts =
            |it: &Program| it.kind != Kind::Turso || broken != Some(Break::OnlySqlitesLocksCount);
        let file_use = if self.any(|it| it.phase == Phase::HoldsFile && counts(it)) {
            FileUse::Used
        } else if self.is_converted(broken) {
            FileUse::BeingConverted
        } else {
            FileUse::Unused
        };
        let database_use = if self.any(|it| it.node == node && it.phase == Phase::HoldsDatabase) {
            DatabaseUse::Locked
        } else if self.any(|it| it.node == node && it.phase == Phase::Idle) {
            DatabaseUse::Idle
        } else {
            DatabaseUse::Unused
        };
        let beneath = match self.content {
            _ if broken == Some(Break::FileBeneathIsIgnored) => FileUse::Unused,
            Content::Empty => file_use,
            Content::Pages | Content::Other => FileUse::Used,
        };
        match (self.database, self.has_empty_database[node]) {
            (Some(_), _) => Form::Database(database_use),
            (None, true) => Form::EmptyDatabase(beneath, database_use),
            (None, false) => Form::File(self.content, file_use),
        }
    }

    fn is_converted(&self, broken: Option<Break>) -> bool {
        self.any(|it| it.phase == Phase::Converts) && broken != Some(Break::ConversionHoldsNoLock)
    }

    /// `None`: a program on another node is in the way.
    fn turn_into_file(mut self, node: usize, broken: Option<Break>) -> Option<Self> {
        let holds = self.any(|it| it.node == node && it.phase == Phase::HoldsDatabase);
        if self.is_converted(broken) || (holds && self.any(|it| it.phase == Phase::HoldsFile)) {
            return None;
        }
        if let Some(commits) = self.database.take() {
            let is_open = |it: &Program| matches!(it.phase, Phase::Idle | Phase::HoldsDatabase);
            (!self.any(is_open)).then_some(())?;
            (self.content, self.file) = (Content::Pages, commits);
        }
        self.has_empty_database[node] = false;
        for program in self.on(node) {
            program.phase = match program.phase {
                Phase::HoldsDatabase => Phase::HoldsFile,
                Phase::Idle => Phase::Closed,
                other => other,
            };
        }
        Some(self)
    }

    fn locks(mut self, index: usize, broken: Option<Break>) -> Option<Self> {
        let Program { kind, node, .. } = self.programs[index];
        let call = if kind == Kind::Turso { Call::OtherWriteLock } else { Call::SqliteLock };
        let form = self.form(node, broken);
        let (phase, has_read) = match (form.step(call), form) {
            (Step::Wait | Step::Refuse, _) => return None,
            (Step::ToFile, _) => return self.turn_into_file(node, broken),
            (Step::ToEmptyDatabase, _) => {
                self.has_empty_database[node] = true;
                return Some(self);
            }
            (Step::ToDatabase, _) => (Phase::Converts, self.file),
            (Step::Stay, Form::File(..)) => {
                let is_held = self.any(|it| it.phase == Phase::HoldsFile);
                (!is_held && !self.is_converted(broken)).then_some((Phase::HoldsFile, self.file))?
            }
            (Step::Stay, _) => {
                let meets = |it: &Program| it.node == node || self.database.is_some();
                let is_held = self.any(|it| it.phase == Phase::HoldsDatabase && meets(it));
                (!is_held).then_some((Phase::HoldsDatabase, self.database.unwrap_or(0)))?
            }
        };
        self.programs[index] = Program { phase, has_read, ..self.programs[index] };
        Some(self)
    }

    /// `None`: the write waits or fails.
    fn writes(mut self, index: usize, broken: Option<Break>) -> Option<Self> {
        let Program { kind, node, phase, has_read, rounds } = self.programs[index];
        let commit = 1 << (u8::try_from(index).ok()? * ROUNDS + rounds);
        let (call, content) = match kind {
            Kind::SqlCipher => (Call::OtherHeader, Content::Other),
            Kind::Sqlite | Kind::Turso => (Call::SqliteHeader, Content::Pages),
        };
        if phase == Phase::HoldsFile {
            (self.content == Content::Empty || self.content == content).then_some(())?;
            (self.content, self.file) = (content, has_read | commit);
        } else {
            match self.form(node, broken).step(call) {
                Step::ToFile => return self.turn_into_file(node, broken),
                Step::Wait | Step::Refuse | Step::ToEmptyDatabase => return None,
                Step::Stay | Step::ToDatabase => {}
            }
            // Turso would commit into a log of its own. The cluster takes only SQLite's pages, on the newest state.
            if kind != Kind::Turso {
                (kind == Kind::Sqlite && self.database.unwrap_or(0) == has_read).then_some(())?;
                self.commit_database(has_read | commit);
            }
        }
        self.acknowledged |= commit;
        let phase = if phase == Phase::HoldsFile { Phase::Closed } else { Phase::Idle };
        self.programs[index] = Program { kind, node, phase, has_read: 0, rounds: rounds + 1 };
        Some(self)
    }

    fn commit_database(&mut self, commits: Commits) {
        self.database = Some(commits);
        (self.content, self.file, self.has_empty_database) = (Content::Empty, 0, [false; 2]);
    }
}

impl Model for LifeCycle {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let kinds = [Kind::Sqlite, Kind::SqlCipher, Kind::Turso];
        let program =
            |kind, node| Program { kind, node, phase: Phase::Closed, has_read: 0, rounds: 0 };
        (0..27)
            .map(|choice| World {
                programs: [
                    program(kinds[choice % 3], 0),
                    program(kinds[choice / 3 % 3], 0),
                    program(kinds[choice / 9], 1),
                ],
                content: Content::Empty,
                file: 0,
                database: None,
                has_empty_database: [false; 2],
                acknowledged: 0,
            })
            .collect()
    }

    fn actions(&self, _: &World, actions: &mut Vec<Action>) {
        actions.extend((0..3).flat_map(|index| [Action::Steps(index), Action::Closes(index)]));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = *world;
        let index = match action {
            Action::Steps(index) => match world.programs[index] {
                Program { rounds: ROUNDS, .. } => return None,
                Program { phase: Phase::Closed | Phase::Idle, .. } => {
                    return next.locks(index, self.0);
                }
                Program { phase: Phase::HoldsFile | Phase::HoldsDatabase, .. } => {
                    return next.writes(index, self.0);
                }
                Program { phase: Phase::Converts, has_read, .. } => {
                    next.commit_database(world.database.unwrap_or(has_read));
                    index
                }
            },
            Action::Closes(index) => index,
        };
        next.programs[index].phase = Phase::Closed;
        next.programs[index].has_read = 0;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NOTHING_IS_LOST, |_, world: &World| {
                world.acknowledged & !world.database.unwrap_or(world.file) == 0
            }),
            Property::always("no lock is held on a hidden file", |_, world: &World| {
                world.database.is_none() || !world.any(|it| it.phase == Phase::HoldsFile)
            }),
            Property::sometimes("SQLCipher creates its file", |_, world: &World| {
                world.content == Content::Other
            }),
            Property::sometimes("SQLite and Turso take turns", |_, world: &World| {
                let kinds = world.programs.map(|it| it.kind);
                kinds == [Kind::Sqlite, Kind::Turso, Kind::Turso]
                    && world.database.is_some()
                    && world.programs.iter().all(|it| it.rounds == ROUNDS)
            }),
        ]
    }
}

#[test]
fn no_change_of_form_loses_a_commit() {
    LifeCycle(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn a_node_that_overlooks_a_use_of_the_file_loses_one() {
    for broken in
        [Break::OnlySqlitesLocksCount, Break::FileBeneathIsIgnored, Break::ConversionHoldsNoLock]
    {
        let search = LifeCycle(Some(broken)).checker().spawn_bfs().join();
        assert!(search.discovery(NOTHING_IS_LOST).is_some(), "{broken:?} loses nothing");
    }
}
