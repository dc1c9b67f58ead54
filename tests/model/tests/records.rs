//! Records of files from their making to their fold, searched exhaustively.
//!
//! What decides is the program's own code: `State`, `ReceivedBatches` and `Marks`. A writer makes records, which are only
//! their numbers here. Its batches, the transactions of the tree and the notes of folds may be delayed, overtaken or lost.
//! One reader applies the log or takes a snapshot, and its tree lags behind.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use litefs_py_base::applications::ApplicationOptions;
use litefs_py_base::{
    Boot, Checksum, DatabaseName, EntryId, NodeId, Position, TransactionId, Txid,
};
use litefs_py_logic::cluster::applications::{ApplicationChange, Step};
use litefs_py_logic::cluster::{
    Batch, Change, Command, Commit, Effect, Marks, Payload, ReceivedBatches, State,
};
use stateright::{Checker, HasDiscoveries, Model, Property};

const WRITER: NodeId = NodeId(1);
const DIRECTORY: &str = "web";
const RECORDS: u8 = 3;
const PROPOSALS: u8 = 4;

const PREFIX: &str = "a reader sees a prefix of the records, and never less than before";
const NO_LOST_ACK: &str = "a reader that has caught up sees each record that the log has accepted";
const ONE_INSTANCE: &str = "the log accepts no batch after its epoch";
const DROPPED: &str = "the state drops a batch";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Break {
    /// A batch has only the records that were not sent before.
    SendsOnlyNewRecords,
    /// The state is told to drop its batches without a look at the tree.
    TrustsTheFold,
    /// A reader shows the batches of the log whatever tree it has.
    ShowsOnAnyTree,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Tree {
    records: Vec<u8>,
    marks: Marks,
}

impl Tree {
    fn apply(&mut self, records: impl IntoIterator<Item = u8>) {
        self.records.extend(
            records
                .into_iter()
                .filter(|number| self.marks.raise(WRITER, DIRECTORY, (*number).into())),
        );
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Proposal {
    Batch { first: u8, last: u8 },
    Tree { base_txid: u64, last: u8 },
    Folded { index: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    Make,
    Propose(Proposal),
    /// The log gets it, and the reader too if it is not cut off.
    Append(Proposal),
    Expire,
    ShowNextTree,
    CutOff,
    TakeSnapshot,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    state: State,
    epoch: u64,
    /// By TXID.
    trees: Vec<Tree>,
    on_the_way: BTreeSet<Proposal>,
    proposals: u8,
    made: u8,
    sent: u8,
    accepted: u8,
    /// The last record that a batch of the log has.
    logged: u8,
    has_late_batch: bool,
    received: ReceivedBatches,
    shown_txid: u64,
    /// The TXID of the tree when the reader was cut off.
    cut_off_at: Option<u64>,
    most_seen: usize,
}

fn position(txid: u64) -> Position {
    if txid == 0 {
        Position::EMPTY
    } else {
        Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG) }
    }
}

impl World {
    fn next_entry(&self) -> EntryId {
        EntryId { term: 1, index: self.state.applied().index + 1 }
    }

    fn id(&self) -> TransactionId {
        TransactionId { node: WRITER, boot: Boot(1), sequence: self.next_entry().index }
    }

    fn newest_txid(&self) -> u64 {
        self.trees.len() as u64 - 1
    }

    fn take(&mut self, step: Step) {
        let base = self.state.applications().get(DIRECTORY).map_or(0, |it| it.index);
        let change = ApplicationChange::Step { name: DIRECTORY.into(), base, step };
        self.state.apply_change(self.next_entry(), &Change::Application(change)).unwrap();
    }

    fn is_granted(&self) -> bool {
        self.state.applications().has_grant(WRITER, DIRECTORY, self.epoch)
    }

    fn command(&self, proposal: &Proposal) -> Command {
        let id = self.id();
        match *proposal {
            Proposal::Batch { first, last } => {
                let records = (first..=last).collect();
                let batch = Batch {
                    directory: DIRECTORY.into(),
                    epoch: self.epoch,
                    last_number: last.into(),
                    records,
                };
                Command::Records { id, batch }
            }
            Proposal::Tree { base_txid, .. } => Command::Commit(Commit {
                id,
                database: DatabaseName::tree(),
                incarnation: self
                    .state
                    .database(&DatabaseName::tree())
                    .map(|tree| tree.incarnation),
                base: position(base_txid),
                new: position(base_txid + 1),
                page_size: 4096,
                pages: 1,
                payload: Payload::Inline(bytes::Bytes::new()),
            }),
            Proposal::Folded { index } => Command::Folded { id, index },
        }
    }

    fn append(&mut self, proposal: &Proposal) {
        let entry = self.next_entry();
        let command = self.command(proposal);
        if !matches!(self.state.apply_command(entry, &command), Effect::Accepted { .. }) {
            return;
        }
        if self.cut_off_at.is_none() {
            self.received.apply(entry.index, &command);
        }
        match *proposal {
            Proposal::Batch { last, .. } => {
                self.has_late_batch |= !self.is_granted();
                self.logged = self.logged.max(last);
                self.accepted = self.accepted.max(last);
            }
            Proposal::Tree { last, .. } => {
                let mut tree = self.trees.last().unwrap().clone();
                tree.apply(1..=last);
                self.trees.push(tree);
                self.accepted = self.accepted.max(last);
            }
            Proposal::Folded { .. } => {}
        }
    }
}

struct Records(Option<Break>);

impl Records {
    fn view(&self, world: &World) -> Vec<u8> {
        let mut tree = world.trees[world.shown_txid as usize].clone();
        let txid = if self.0 == Some(Break::ShowsOnAnyTree) { u64::MAX } else { world.shown_txid };
        for logged in world.received.on_top_of(txid, 0).unwrap() {
            tree.apply(logged.batch.records.clone());
        }
        tree.records
    }

    fn proposals(&self, world: &World) -> Vec<Proposal> {
        let first = 1 + if self.0 == Some(Break::SendsOnlyNewRecords) {
            world.sent
        } else {
            world.accepted
        };
        let mut all = Vec::from_iter(
            (first <= world.made).then_some(Proposal::Batch { first, last: world.made }),
        );
        // The writer's transactions fold all that it has made, and those of another node what the log has.
        let of_writer = world.is_granted().then_some(world.made);
        for last in of_writer.into_iter().chain([world.logged]) {
            all.push(Proposal::Tree { base_txid: world.newest_txid(), last });
        }
        let batches = world.received.in_state();
        let marks = &world.trees[world.shown_txid as usize].marks;
        let unfolded =
            marks.first_unfolded(batches.iter()).filter(|_| self.0 != Some(Break::TrustsTheFold));
        all.extend(batches.last().map(|last| Proposal::Folded {
            index: unfolded.map_or(last.index, |index| index - 1),
        }));
        all
    }
}

impl Model for Records {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World {
            state: State::default(),
            epoch: 0,
            trees: vec![Tree::default()],
            on_the_way: BTreeSet::new(),
            proposals: 0,
            made: 0,
            sent: 0,
            accepted: 0,
            logged: 0,
            has_late_batch: false,
            received: ReceivedBatches::default(),
            shown_txid: 1,
            cut_off_at: None,
            most_seen: 0,
        };
        world.append(&Proposal::Tree { base_txid: 0, last: 0 });
        world.take(Step::Configure(ApplicationOptions {
            directory: DIRECTORY.into(),
            address: None,
            preferred: None,
            lease_ms: 4000,
            proxy_protocol: false,
            keep_running: false,
        }));
        world.epoch = world.next_entry().index;
        world.take(Step::Grant(world.id()));
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend((world.made < RECORDS).then_some(Action::Make));
        if world.proposals < PROPOSALS {
            actions.extend(self.proposals(world).into_iter().map(Action::Propose));
        }
        actions.extend(world.on_the_way.iter().cloned().map(Action::Append));
        actions.extend(world.is_granted().then_some(Action::Expire));
        let reachable_txid = world.cut_off_at.unwrap_or(world.newest_txid());
        actions.extend((world.shown_txid < reachable_txid).then_some(Action::ShowNextTree));
        actions.push(if world.cut_off_at.is_some() {
            Action::TakeSnapshot
        } else {
            Action::CutOff
        });
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.most_seen = self.view(world).len().max(world.most_seen);
        match action {
            Action::Make => next.made += 1,
            Action::Propose(proposal) => {
                if let Proposal::Batch { last, .. } = proposal {
                    next.sent = last;
                }
                next.proposals += 1;
                next.on_the_way.insert(proposal);
            }
            Action::Append(proposal) => {
                next.on_the_way.remove(&proposal);
                next.append(&proposal);
            }
            Action::Expire => next.take(Step::Expire),
            Action::ShowNextTree => next.shown_txid += 1,
            Action::CutOff => next.cut_off_at = Some(world.newest_txid()),
            Action::TakeSnapshot => {
                next.cut_off_at = None;
                next.received.continue_from_state(&world.state);
            }
        }
        next.received.drop_folded(next.shown_txid);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(PREFIX, |model: &Self, world: &World| {
                let view = model.view(world);
                view.len() >= world.most_seen && view.iter().copied().eq(1..=view.len() as u8)
            }),
            Property::always(NO_LOST_ACK, |model: &Self, world: &World| {
                let has_caught_up =
                    world.cut_off_at.is_none() && world.shown_txid == world.newest_txid();
                !has_caught_up || model.view(world).len() >= world.accepted.into()
            }),
            Property::always(ONE_INSTANCE, |_, world: &World| !world.has_late_batch),
            Property::sometimes(DROPPED, |_, world: &World| {
                world.logged > 0 && world.state.batches().next().is_none()
            }),
        ]
    }
}

#[test]
fn every_reader_sees_a_growing_prefix_with_all_accepted_records() {
    let checker =
        Records(None).checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    println!("MODEL records: {} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn each_break_is_noticed() {
    for broken in [Break::SendsOnlyNewRecords, Break::TrustsTheFold, Break::ShowsOnAnyTree] {
        let wanted = HasDiscoveries::AnyOf([PREFIX].into());
        let checker = Records(Some(broken)).checker().finish_when(wanted).spawn_bfs().join();
        assert!(checker.discovery(PREFIX).is_some(), "{broken:?}");
    }
}
