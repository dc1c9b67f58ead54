//! Pending commits and records from their answer to the log, searched exhaustively.
//!
//! What decides is the program's own code: `Pending` and `State`. An application changes two databases and its files. Its
//! bundles and batches may be delayed, overtaken or abandoned, its daemon may crash, and its grant may expire.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use litefs_py_base::applications::ApplicationOptions;
use litefs_py_base::{
    Boot, Checksum, DatabaseName, EntryId, Incarnation, NodeId, Position, TransactionId, Txid,
};
use litefs_py_logic::cluster::applications::{ApplicationChange, Step};
use litefs_py_logic::cluster::{
    Batch, Change, Command, Commit, Effect, Payload, Refusal, State, Verdict,
};
use litefs_py_logic::pending::{Frames, Pending};
use litefs_py_logic::sqlite::{Salts, WalTip};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NAME: &str = "web";
const DATABASES: [&str; 2] = ["web/a.db", "web/b.db"];
const CHANGES: usize = 3;
const PROPOSALS: u64 = 3;

const PREFIX: &str = "the log has a prefix of the application's history";
const NO_LOST_ACK: &str = "the log has each change before an answer that has passed the gate";
const ONE_INSTANCE: &str = "the log accepts nothing after its epoch";
const ALL_ARRIVE: &str = "all changes are settled after a crash";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Break {
    /// A batch does not wait for the commits before it.
    RecordsOvertake,
    /// A bundle leaves the records behind.
    CommitsOvertake,
    /// A bundle takes its records only when it is proposed.
    TakesRecordsLater,
    /// The gate compares with the number of the last commit that is committed.
    GateTrustsAnyBundle,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Made {
    Commit(usize),
    Record,
}

/// A change is known by its place in the history, from 1. That is also the frame of a commit, and the number of a record.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Proposal {
    /// For each database, the TXID of its base and its last frame.
    Bundle {
        sequence: u64,
        commits: Vec<(usize, u64, u32)>,
        last_record: Option<usize>,
    },
    Batch {
        last_record: usize,
    },
    Abandon {
        sequence: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    state: State,
    epoch: u64,
    history: Vec<Made>,
    pending: Pending,
    /// The TXID and the last frame that the node's files have as committed.
    heads: [(u64, u32); 2],
    /// A bundle that is taken, with its records.
    taken: Option<Proposal>,
    sent_sequence: Option<u64>,
    on_the_way: BTreeSet<Proposal>,
    proposals: u64,
    /// The changes that the log has.
    logged: BTreeSet<usize>,
    /// The mark of an answer at the gate, and how many changes came before that answer.
    answer: Option<(u64, usize)>,
    has_crashed: bool,
    has_late_entry: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    Make(Made),
    Answer,
    TakeBundle,
    ProposeBundle,
    TakeBatch,
    Append(Proposal),
    LearnVerdict,
    Crash,
    Expire,
}

fn name(database: usize) -> DatabaseName {
    DatabaseName::from_path(DATABASES[database]).unwrap()
}

fn id(sequence: u64) -> TransactionId {
    TransactionId { node: NodeId(1), boot: Boot(1), sequence }
}

fn frames(frame: u32) -> Frames {
    let salts = Salts::default();
    let tip =
        WalTip { page_size: 4096, frame, checksum: (0, 0), salts, big_endian: false, pages: 1 };
    Frames { latest: [(1, frame)].into(), tip }
}

fn commit(id: TransactionId, database: usize, base_txid: u64) -> Commit {
    let at = |txid| Position { txid: Txid(txid), checksum: Checksum(txid) };
    Commit {
        id,
        database: name(database),
        incarnation: (base_txid > 0).then_some(Incarnation(database as u64 + 1)),
        base: if base_txid > 0 { at(base_txid) } else { Position::EMPTY },
        new: at(base_txid + 1),
        page_size: 4096,
        pages: 1,
        payload: Payload::Inline(bytes::Bytes::new()),
    }
}

impl World {
    fn next_entry(&self) -> EntryId {
        EntryId { term: 1, index: self.state.applied().index + 1 }
    }

    fn take(&mut self, step: Step) {
        let base = self.state.applications().get(NAME).map_or(0, |it| it.index);
        let change = Change::Application(ApplicationChange::Step { name: NAME.into(), base, step });
        self.state.apply_change(self.next_entry(), &change).unwrap();
    }

    fn is_granted(&self) -> bool {
        self.state.applications().in_epoch(self.epoch).is_some()
    }

    /// The places of these changes up to `last`.
    fn places(&self, made: Made, last: usize) -> impl Iterator<Item = usize> + use<> {
        let history = self.history.clone();
        (1..=last).filter(move |place| history[place - 1] == made)
    }

    fn last_record(&self) -> Option<usize> {
        self.places(Made::Record, self.history.len()).last()
    }

    fn next_sequence(&mut self) -> u64 {
        self.proposals += 1;
        10 + self.proposals
    }

    fn append(&mut self, proposal: &Proposal) {
        let batch = |last: usize| Batch {
            directory: NAME.into(),
            epoch: self.epoch,
            last_number: last.try_into().unwrap(),
            records: bytes::Bytes::new(),
        };
        let (command, commits, last_record) = match *proposal {
            Proposal::Bundle { sequence, ref commits, last_record } => {
                let of = |&(database, base_txid, _): &_| commit(id(sequence), database, base_txid);
                let (batch, all) = (last_record.map(batch), commits.iter().map(of).collect());
                let bundle =
                    Command::Bundle { id: id(sequence), epoch: self.epoch, batch, commits: all };
                (bundle, &commits[..], last_record)
            }
            Proposal::Batch { last_record } => {
                let id = id(100 + last_record as u64);
                (Command::Records { id, batch: batch(last_record) }, &[][..], Some(last_record))
            }
            Proposal::Abandon { sequence } => {
                (Command::Abandon { id: id(sequence) }, &[][..], None)
            }
        };
        let effect = self.state.apply_command(self.next_entry(), &command);
        if matches!(effect, Effect::Accepted { .. }) {
            self.has_late_entry |= !self.is_granted();
            for (database, _, frame) in commits {
                self.logged.extend(self.places(Made::Commit(*database), *frame as usize));
            }
            self.logged.extend(self.places(Made::Record, last_record.unwrap_or(0)));
        }
    }

    /// Each database of the sent bundle, with its last frame.
    fn sent_frames(&self) -> Vec<(usize, u32)> {
        let frame = |at| Some((at, self.pending.sent()?.databases.get(&name(at))?.tip.frame));
        (0..2).filter_map(frame).collect()
    }

    fn learn(&mut self, verdict: Verdict) {
        self.sent_sequence = None;
        match verdict {
            Verdict::Accepted { .. } => {
                for (database, frame) in self.sent_frames() {
                    self.heads[database] = (self.heads[database].0 + 1, frame);
                }
                self.pending.note_accepted(Duration::ZERO);
            }
            Verdict::Refused(Refusal::Abandoned) => self.pending.note_abandoned(),
            Verdict::Refused(_) => self.pending.note_refused(),
        }
    }

    /// The next daemon has the counters, the WALs and the id of the sent bundle.
    fn crash(&mut self) {
        let sent = self.sent_sequence.map_or_default(|_| self.sent_frames());
        self.pending = Pending::resume(
            self.pending.newest_change(),
            self.pending.progress().changes_settled_up_to,
        );
        for (database, frame) in &sent {
            self.pending.add_sent_commit(&name(*database), frames(*frame), Duration::ZERO);
        }
        for database in 0..2 {
            let newest =
                self.places(Made::Commit(database), self.history.len()).last().unwrap_or(0);
            let sent = sent.iter().find(|(of, _)| *of == database).map(|(_, frame)| *frame);
            if newest as u32 > sent.unwrap_or(self.heads[database].1) {
                self.pending.add_commit(&name(database), frames(newest as u32), Duration::ZERO);
            }
        }
        self.on_the_way.extend(self.sent_sequence.map(|sequence| Proposal::Abandon { sequence }));
        self.taken = None;
        self.has_crashed = true;
    }
}

struct Commits(Option<Break>);

impl Model for Commits {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World {
            state: State::default(),
            epoch: 0,
            history: Vec::new(),
            pending: Pending::default(),
            heads: [(1, 0); 2],
            taken: None,
            sent_sequence: None,
            on_the_way: BTreeSet::new(),
            proposals: 0,
            logged: BTreeSet::new(),
            answer: None,
            has_crashed: false,
            has_late_entry: false,
        };
        let tree = Commit { database: DatabaseName::tree(), ..commit(id(3), 0, 0) };
        for first in [commit(id(1), 0, 0), commit(id(2), 1, 0), tree] {
            world.state.apply_command(world.next_entry(), &Command::Commit(first));
        }
        world.take(Step::Configure(ApplicationOptions {
            directory: NAME.into(),
            address: None,
            preferred: None,
            lease_ms: 4000,
            proxy_protocol: false,
            keep_running: false,
        }));
        world.epoch = world.next_entry().index;
        world.take(Step::Grant(id(4)));
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        let goes_on = !world.pending.progress().is_refused;
        if world.history.len() < CHANGES && goes_on {
            actions.extend([Made::Commit(0), Made::Commit(1), Made::Record].map(Action::Make));
        }
        actions.extend(
            (world.answer.is_none() && !world.history.is_empty()).then_some(Action::Answer),
        );
        if world.proposals < PROPOSALS {
            actions.extend([Action::TakeBundle, Action::TakeBatch]);
        }
        actions.extend(world.on_the_way.iter().cloned().map(Action::Append));
        actions.extend([Action::ProposeBundle, Action::LearnVerdict]);
        actions.extend((goes_on && !world.has_crashed).then_some(Action::Crash));
        actions.extend(world.is_granted().then_some(Action::Expire));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        match action {
            Action::Make(made) => {
                next.history.push(made);
                let place = frames(next.history.len() as u32);
                match made {
                    Made::Commit(at) => next.pending.add_commit(&name(at), place, Duration::ZERO),
                    Made::Record => next.pending.note_file_change(),
                }
            }
            Action::Answer => {
                next.answer = Some((world.pending.newest_change(), world.history.len()));
            }
            Action::TakeBundle => {
                next.pending.mark_sent(Duration::ZERO)?;
                let with_base = |(at, frame): (usize, u32)| (at, world.heads[at].0, frame);
                let commits = next.sent_frames().into_iter().map(with_base).collect();
                let last_record =
                    world.last_record().filter(|_| self.0 != Some(Break::CommitsOvertake));
                next.taken =
                    Some(Proposal::Bundle { sequence: next.next_sequence(), commits, last_record });
            }
            Action::ProposeBundle => {
                let Proposal::Bundle { sequence, commits, mut last_record } = next.taken.take()?
                else {
                    return None;
                };
                if self.0 == Some(Break::TakesRecordsLater) {
                    last_record = world.last_record();
                }
                next.sent_sequence = Some(sequence);
                next.on_the_way.insert(Proposal::Bundle { sequence, commits, last_record });
            }
            Action::TakeBatch => {
                next.next_sequence();
                if !world.pending.may_send_records() && self.0 != Some(Break::RecordsOvertake) {
                    return None;
                }
                next.on_the_way.insert(Proposal::Batch { last_record: world.last_record()? });
            }
            Action::Append(proposal) => {
                next.on_the_way.remove(&proposal);
                next.append(&proposal);
            }
            Action::LearnVerdict => next.learn(world.state.verdict(id(world.sent_sequence?))?),
            Action::Crash => next.crash(),
            Action::Expire => next.take(Step::GiveUpGrant { failure: None }),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(PREFIX, |_, world: &World| {
                world.logged.iter().copied().eq(1..=world.logged.len())
            }),
            Property::always(NO_LOST_ACK, |model: &Self, world: &World| {
                let progress = world.pending.progress();
                let trusts = model.0 == Some(Break::GateTrustsAnyBundle);
                let settled = if trusts {
                    progress.commits_settled_up_to
                } else {
                    progress.changes_settled_up_to
                };
                world
                    .answer
                    .is_none_or(|(mark, changes)| settled < mark || world.logged.len() >= changes)
            }),
            Property::always(ONE_INSTANCE, |_, world: &World| !world.has_late_entry),
            Property::sometimes(ALL_ARRIVE, |_, world: &World| {
                world.has_crashed && world.logged.len() == CHANGES && !world.pending.has_commits()
            }),
        ]
    }
}

#[test]
fn the_log_has_a_prefix_with_all_that_a_client_has_heard_of() {
    let checker =
        Commits(None).checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    println!("MODEL pending: {} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn each_break_is_noticed() {
    for (broken, property) in [
        (Break::RecordsOvertake, PREFIX),
        (Break::CommitsOvertake, PREFIX),
        (Break::TakesRecordsLater, PREFIX),
        (Break::GateTrustsAnyBundle, NO_LOST_ACK),
    ] {
        let wanted = HasDiscoveries::AnyOf([property].into());
        let checker = Commits(Some(broken)).checker().finish_when(wanted).spawn_bfs().join();
        assert!(checker.discovery(property).is_some(), "{broken:?}");
    }
}
