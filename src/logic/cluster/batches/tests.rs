use super::*;
use crate::cluster::applications::{ApplicationChange, GuardInfo, Step};
use crate::cluster::{Change, Command, Commit, Effect, Payload, Refusal, State};
use litefs_py_base::applications::ApplicationOptions;
use litefs_py_base::{Boot, Checksum, DatabaseName, EntryId, Position, TransactionId, Txid};

/// A state with a tree, in which node 1 has the grant of the directory `web`.
struct Log {
    state: State,
    epoch: u64,
}

impl Log {
    fn new() -> Self {
        let mut log = Self { state: State::default(), epoch: 0 };
        log.apply(&Command::Commit(log.first_commit(DatabaseName::TREE)));
        log.take(Step::Configure(ApplicationOptions {
            directory: "web".into(),
            address: None,
            preferred: None,
            lease_ms: 4000,
            proxy_protocol: false,
            keep_running: false,
        }));
        log.take(Step::Join(NodeId(1), GuardInfo { version: None, is_preferred: false }));
        log.grant();
        log
    }

    fn next(&self) -> EntryId {
        EntryId { term: 1, index: self.state.applied().index + 1 }
    }

    fn id(&self, node: u64) -> TransactionId {
        TransactionId { node: NodeId(node), boot: Boot(1), sequence: self.next().index }
    }

    fn take(&mut self, step: Step) {
        let base = self.state.applications().get("web").map_or(0, |web| web.index);
        let change =
            Change::Application(ApplicationChange::Step { name: "web".into(), base, step });
        self.state.apply_change(self.next(), &change).unwrap();
    }

    fn grant(&mut self) {
        self.epoch = self.next().index;
        self.take(Step::Grant(self.id(1)));
    }

    fn apply(&mut self, command: &Command) -> Option<Refusal> {
        match self.state.apply_command(self.next(), command) {
            Effect::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    fn first_commit(&self, name: &str) -> Commit {
        Commit {
            id: self.id(1),
            database: DatabaseName::from_path(name).unwrap_or_else(|_| DatabaseName::tree()),
            incarnation: None,
            base: Position::EMPTY,
            new: Position { txid: Txid(1), checksum: Checksum(Checksum::FLAG | 5) },
            page_size: 4096,
            pages: 2,
            payload: Payload::Inline(Bytes::new()),
        }
    }

    fn send(&mut self, node: u64, epoch: u64, last_number: i64) -> Option<Refusal> {
        self.apply(&Command::Records { id: self.id(node), batch: batch(epoch, last_number) })
    }

    fn numbers(&self) -> Vec<i64> {
        self.state.batches().map(|logged| logged.batch.last_number).collect()
    }
}

fn batch(epoch: u64, last_number: i64) -> Batch {
    Batch { directory: "web".into(), epoch, last_number, records: Bytes::from_static(b"r") }
}

#[test]
fn a_batch_is_accepted_only_from_its_node_and_in_its_epoch() {
    let mut log = Log::new();
    let first = log.epoch;
    assert_eq!([log.send(1, first, 1), log.send(2, first, 2)], [None, Some(Refusal::Grant)]);
    log.take(Step::Expire);
    assert_eq!(log.send(1, first, 3), Some(Refusal::Grant));
    log.grant();
    assert_eq!([log.send(1, first, 4), log.send(1, log.epoch, 5)], [Some(Refusal::Grant), None]);
    assert_eq!(log.numbers(), [1, 5]);
}

#[test]
fn a_commit_and_its_batch_have_one_verdict() {
    let mut log = Log::new();
    let mut send = |epochs_ago, number| {
        let batch = batch(log.epoch - epochs_ago, number);
        let refusal =
            log.apply(&Command::RecordsAndCommit { batch, commit: log.first_commit("web/a.db") });
        (refusal, log.state.databases().len(), log.numbers())
    };
    assert_eq!(send(1, 1), (Some(Refusal::Grant), 1, vec![]));
    assert_eq!(send(0, 2), (None, 2, vec![2]));
    assert_eq!(send(0, 3), (Some(Refusal::Exists), 2, vec![2]));
}

#[test]
fn a_snapshot_has_the_batches_until_they_are_folded() {
    let mut log = Log::new();
    log.send(1, log.epoch, 1);
    let index = log.state.applied().index;
    log.send(1, log.epoch, 2);
    log.apply(&Command::Folded { id: log.id(2), index });
    assert_eq!(log.numbers(), [2]);
    assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
    log.apply(&Command::Folded { id: log.id(2), index: index + 1 });
    assert!(log.numbers().is_empty());
}

#[test]
fn the_encoding_of_a_batch_is_unchanged() {
    let id = TransactionId { node: NodeId(1), boot: Boot(2), sequence: 3 };
    let encoded = postcard::to_vec(&Command::Records { id, batch: batch(7, 9) }).unwrap();
    assert_eq!(encoded, [4, 1, 2, 3, 3, b'w', b'e', b'b', 7, 18, 1, b'r']);
}
