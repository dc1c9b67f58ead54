//! Raft on one node: the log with its segments, votes, marks and purges, the state file, and the staged
//! files that entries name.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litefs_py_base::{Boot, Checksum, DatabaseName, NodeId, Position, TransactionId, Txid};
use litefs_py_logic::cluster::{Command, Commit, Payload};
use litefs_py_mesh::{Ca, Identity, Mesh, MeshConfig, Peer};
use litefs_py_raft::testing::{TestDatabases, TestReplica};
use litefs_py_raft::{
    Compaction, LogConfig, Member, RaftConfig, RaftNode, StagedDirectory, StagedFiles, stage,
};

use crate::cuts::{Effort, Notes, Subject, everywhere};

/// no-lost-ack, one-history: every acknowledged entry is in the log, even one that was accepted from unsynced data, and
/// a term has only one leader.
#[test]
fn raft_survives_a_cut_at_every_operation() {
    everywhere("raft", &Group::new(), Effort::asked(4, 1000).sparing(2));
}

/// A timeout that no step should reach.
const SOON: Duration = Duration::from_secs(20);
const ME: NodeId = NodeId(1);

#[derive(Clone)]
enum Note {
    /// This transaction, and all before it, are committed.
    Committed(usize),
    /// This node led in this term.
    Led(u64),
    /// The databases hold this durably.
    Durable(TestDatabases),
}

struct Group {
    ca_pem: String,
    identity: Identity,
    database: DatabaseName,
}

impl Group {
    fn new() -> Self {
        let ca = Ca::create("power").unwrap();
        Self {
            identity: ca.issue("n1").unwrap(),
            ca_pem: ca.certificate_pem().into(),
            database: DatabaseName::new("a.db").unwrap(),
        }
    }
}

/// Runs the node from one start to its end.
fn live<F: Future<Output = ()>>(life: impl FnOnce() -> F) {
    // Its threads see the mounts of this one.
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(life());
    runtime.shutdown_timeout(SOON);
}

/// What the transaction of this number is; some are too large for an entry.
fn content(number: usize) -> Vec<u8> {
    let len = [40, 900, 3, 300, 70, 1700, 10][number % 7];
    (0..len).map(|at| (at + number * 31) as u8).collect()
}

fn is_staged(number: usize) -> bool {
    number % 7 == 5
}

struct Life<'a> {
    of: &'a Group,
    node: RaftNode,
    replica: Arc<TestReplica>,
    staged: Arc<dyn StagedFiles>,
    term: u64,
}

impl Group {
    async fn begin(&self, directory: &Path, durable: TestDatabases) -> Life<'_> {
        // As the node's data directory does at each start.
        for part in ["raft", "staged"] {
            std::fs::create_dir_all(directory.join(part)).unwrap();
        }
        std::fs::File::open(directory).unwrap().sync_all().unwrap();
        let me = Peer { id: ME, name: "n1".into(), address: "127.0.0.1:1".into() };
        let member = Member { name: me.name.clone(), address: me.address.clone() };
        let mesh = Mesh::new(MeshConfig {
            cluster: "power".into(),
            identity: self.identity.clone(),
            local: me.clone(),
            peers: vec![me],
            ca_pem: self.ca_pem.clone(),
        })
        .unwrap();
        let staged =
            StagedDirectory::open(&directory.join("staged")).expect("the staged files open");
        let staged: Arc<dyn StagedFiles> = Arc::new(staged.with_retention(Duration::ZERO));
        let replica = TestReplica::new(durable, Arc::clone(&staged));
        let config = RaftConfig {
            bootstrap: Some([(ME, member)].into()),
            heartbeat: Duration::from_millis(10),
            election: (Duration::from_millis(20), Duration::from_millis(40)),
            log: LogConfig { segment: 2048, background: false, ..LogConfig::default() },
            compaction: Compaction {
                trigger_bytes: 1 << 30,
                keep_bytes: 300,
                keep_bytes_max: 3000,
            },
            on_fatal: Arc::new(|_| {}),
            ..RaftConfig::new(ME, directory.join("raft"))
        };
        let started =
            RaftNode::start(config, mesh, Arc::clone(&replica) as _, Arc::clone(&staged)).await;
        let node = started.unwrap_or_else(|error| panic!("it does not start: {error}"));
        let mut leads = node.leadership();
        let leads = leads.wait_for(|now| now.first_entry_applied);
        let term = tokio::time::timeout(SOON, leads).await.expect("it leads").unwrap().term;
        Life { of: self, node, replica, staged, term }
    }
}

impl Life<'_> {
    /// How many transactions the database has. It checks that they are whole, and in their order.
    fn count(&self) -> usize {
        let database = self.replica.databases().remove(&self.of.database);
        let bytes = database.map_or_default(|database| database.bytes);
        let (mut rest, mut count) = (&bytes[..], 0);
        while !rest.is_empty() {
            rest = rest.strip_prefix(&content(count)[..]).expect("the next transaction's bytes");
            count += 1;
        }
        count
    }

    /// The next transaction.
    async fn commit(&self, notes: &mut dyn FnMut(Note)) {
        let number = self.count();
        let bytes = content(number);
        let payload = if is_staged(number) {
            let name = stage(&self.staged, &bytes).unwrap();
            Payload::Staged { sha256: name.sha256, len: name.len }
        } else {
            Payload::Inline(Bytes::from(bytes))
        };
        let state = self.node.state();
        let present = state.database(&self.of.database);
        let base = present.map_or(Position::EMPTY, |present| present.position);
        let txid = Txid(base.txid.0 + 1);
        let command = Command::Commit(Commit {
            id: TransactionId { node: ME, boot: Boot(1), sequence: number as u64 },
            incarnation: present.map(|present| present.incarnation),
            database: self.of.database.clone(),
            base,
            new: Position { txid, checksum: Checksum(Checksum::FLAG | txid.0) },
            page_size: 512,
            pages: 1,
            payload,
        });
        let mut applied = self.node.applied();
        self.node.submit(ME, self.term, command).await.expect("it is taken");
        let committed = applied.wait_for(|_| self.count() > number);
        tokio::time::timeout(SOON, committed).await.expect("it commits").expect("it runs");
        assert_eq!(self.count(), number + 1);
        notes(Note::Committed(number));
    }

    async fn compact(&self, notes: &mut dyn FnMut(Note)) {
        // What the databases hold is noted before the state file is written, so that it is known at
        // every cut in between.
        let databases = self.replica.databases();
        notes(Note::Durable(databases.clone()));
        self.node.compact().await.unwrap();
        assert_eq!(self.replica.databases(), databases);
    }
}

impl Subject for Group {
    type Note = Note;

    fn work(&self, directory: &Path, notes: Notes<'_, Note>) {
        live(|| async {
            let mut durable = TestDatabases::new();
            for _ in 0..3 {
                let life = self.begin(directory, durable).await;
                notes(Note::Led(life.term));
                for _ in 0..5 {
                    life.commit(notes).await;
                }
                life.compact(notes).await;
                durable = life.replica.databases();
                for _ in 0..4 {
                    life.commit(notes).await;
                }
                life.node.stop().await;
            }
        });
    }

    fn start(&self, directory: &Path, known: &[Note], go_on: Option<Notes<'_, Note>>) {
        let mut committed = 0;
        let mut led = 0;
        let mut durable = TestDatabases::new();
        for note in known {
            match note {
                Note::Committed(number) => committed = number + 1,
                Note::Led(term) => led = *term,
                Note::Durable(databases) => durable.clone_from(databases),
            }
        }
        live(|| async {
            let life = self.begin(directory, durable).await;
            let count = life.count();
            assert!(count >= committed, "{count} transactions of {committed} committed ones");
            let state = life.node.state();
            let txid = state.database(&self.database).map_or(0, |found| found.position.txid.0);
            assert_eq!(txid as usize, count, "the state is not the databases'");
            assert!(life.term > led, "term {} is led again", life.term);
            if let Some(notes) = go_on {
                notes(Note::Led(life.term));
                if count > 0 {
                    // Other nodes may now read whatever this start has found.
                    notes(Note::Committed(count - 1));
                }
                life.commit(notes).await;
                life.commit(notes).await;
                if count.is_multiple_of(2) {
                    life.compact(notes).await;
                    life.commit(notes).await;
                }
            }
            life.node.stop().await;
        });
    }
}
