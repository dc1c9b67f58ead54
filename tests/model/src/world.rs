//! The whole cluster at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crate::application::Habit;
use crate::breaks::Break;
use litefs_py_base::{
    Boot, Checksum, DatabaseName, EntryId, Incarnation, NodeId, Position, TransactionId, Txid,
};
use litefs_py_logic::cluster::{Command, Commit, Payload, State, Ticket, WriteLocks};
use litefs_py_logic::gate::{Gate, Mode};

/// The one database.
pub static NAME: LazyLock<DatabaseName> =
    LazyLock::new(|| DatabaseName::new("app.db").unwrap_or_else(|_| unreachable!()));

pub const PAGE_SIZE: u32 = 4096;

/// Limits on the number of events, which make the state space finite.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Left {
    /// COMMITs, on all nodes together.
    pub transactions: u8,
    /// Elections.
    pub elections: u8,
    /// Crashes of a node, with a restart.
    pub crashes: u8,
    /// Applications killed.
    pub deaths: u8,
    /// Messages delivered twice, and proposals sent again in the same term.
    pub repeats: u8,
    /// Proposals that time out.
    pub timeouts: u8,
    /// Nodes that the leader regards as lost, and questions of a new leader that get no answer.
    pub lost: u8,
    /// Lock requests that are answered EAGAIN or given up, and transactions that are rolled back.
    pub retreats: u8,
}

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// The number of nodes, which is two or three.
    pub nodes: usize,
    /// The first so many nodes have one application each.
    pub writers: usize,
    /// One value for each node. The first node leads at the beginning.
    pub habits: [Habit; 3],
    /// How many lock requests one node may send to the leader.
    pub tickets: u64,
    /// Entries are applied as soon as possible, which reduces the number of states.
    pub applies_at_once: bool,
    pub left: Left,
}

/// One entry of a Raft log. Its index is its place, from 1.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Entry {
    pub term: u64,
    /// `None`: the blank one that begins a term.
    pub command: Option<Arc<Command>>,
    /// The term that its proposer meant.
    pub meant_for: u64,
}

/// A node of the Raft group. All but `leader`, `committed` and `matched` is on its disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Raft {
    pub term: u64,
    pub leader: Option<usize>,
    pub log: Vec<Entry>,
    pub flushed: usize,
    pub committed: usize,
    /// On a leader: how much of its log each node has acknowledged in its term.
    pub matched: Vec<usize>,
}

/// The leader's side of the locks, for one term.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Reign {
    pub term: u64,
    pub table: WriteLocks,
    pub now: Duration,
    /// Calls that wait for their answer, by node and ticket.
    pub asked: BTreeMap<(usize, Ticket), u8>,
    pub proposals: BTreeSet<TransactionId>,
    /// To whom the lock was granted last, and not taken back since.
    pub granted: Option<(usize, Ticket)>,
    /// The nodes in the order in which they asked. It is recorded apart from the table, to check the table.
    pub turn: Vec<usize>,
}

/// What the holder of the write lock writes (`commit::database::open_transaction`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Writing {
    pub base: Position,
    /// The counter as the application read it.
    pub read: u64,
    /// Its transaction, while the log decides, and where it leads.
    pub committing: Option<(TransactionId, Position)>,
    /// It has written to the database file, with a rollback journal.
    pub dirty: bool,
    /// Another transaction was committed under the same hold.
    pub is_next: bool,
}

impl Writing {
    pub fn on(base: Position, read: u64) -> Self {
        Self { base, read, committing: None, dirty: false, is_next: false }
    }
}

/// The database on one node: the program's gate, and the files.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[allow(clippy::struct_excessive_bools)] // each changes without the others
pub struct Database {
    pub gate: Gate,
    pub writing: Option<Writing>,
    /// The call to the leader of a term that waits for its answer.
    pub calling: Option<(u64, u8)>,
    /// The gate is to be told when the log is applied up to here.
    pub awaited: Option<u64>,
    /// The cluster's lock came, and neither a commit nor time has ended its reservation: noted apart from the gate,
    /// to check it.
    pub reserved: bool,
    /// What the queued transactions were made on, by their entries.
    pub bases: BTreeMap<u64, Position>,
    /// What the files hold.
    pub head: Position,
    /// What a new reader sees: the wal-index.
    pub shown: Position,
    /// What the page cache of an application with a rollback journal holds.
    pub cached: Option<Position>,
    /// Whoever reads the file sees pages that are not committed.
    pub has_overlay: bool,
    /// The gate wants the overlay hidden, or removed. Another thread does that.
    pub to_hide: bool,
    pub to_remove: bool,
}

/// The one proposal that a node can have in progress.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Waiting {
    pub command: Arc<Command>,
    pub timed_out: bool,
    /// In which term it was last sent; 0: in none.
    pub sent: u64,
}

/// What an application was told about a COMMIT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Told {
    Committed,
    Refused,
    /// EIO, the outcome open.
    Open,
}

/// Where the application of a node stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum App {
    Idle,
    /// It holds SHARED, with a rollback journal.
    Reading,
    /// It has copied the WAL into the file up to here, and will remove it.
    EndingWal(Position),
    /// It waits for the write lock.
    Waiting,
    /// It holds the write lock.
    Writing,
    /// It waits for the answer to its COMMIT.
    Committing,
    /// It was answered, and will unlock.
    Answered,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Node {
    pub boot: u64,
    pub raft: Raft,
    pub machine: Arc<State>,
    pub reign: Option<Reign>,
    /// Proposals that were taken before the reign of their term began.
    pub early: BTreeSet<(u64, TransactionId)>,
    pub database: Database,
    pub waiting: BTreeMap<TransactionId, Waiting>,
    pub sequence: u64,
    pub tickets: u64,
    pub app: App,
    pub habit: Habit,
}

/// A message between nodes (`commit::consensus::rpc`). Messages arrive in any order, or never.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Message {
    Propose {
        to: usize,
        term: u64,
        id: TransactionId,
        abandon: bool,
    },
    Lock {
        to: usize,
        term: u64,
        from: usize,
        ticket: Ticket,
        call: u8,
    },
    /// The answer to one particular call.
    Granted {
        to: usize,
        term: u64,
        ticket: Ticket,
        call: u8,
        index: u64,
    },
    Unlock {
        to: usize,
        term: u64,
        from: usize,
        ticket: Ticket,
    },
    Recall {
        to: usize,
        term: u64,
        ticket: Ticket,
    },
    Held {
        to: usize,
        term: u64,
        from: usize,
    },
    HeldAnswer {
        to: usize,
        term: u64,
        from: usize,
        ticket: Option<Ticket>,
    },
}

/// Something that a rule forbids, noted when it was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Wrong {
    GrantedBeforeFirstEntry,
    GrantedWithAProposalInFlight,
    GrantedOutOfTurn,
    UsedARecalledLock,
    AppliedBeneathAHold,
    AppliedOnAnotherBase,
    WentOnBehindTheLog,
    TwoTransactionsInOneHold,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: Vec<Node>,
    pub network: BTreeSet<Message>,
    pub left: Left,
    pub broken: Option<Break>,
    /// Everything that was ever committed, even if no living node knows it.
    pub agreed: Arc<Vec<Entry>>,
    /// Every transaction that was ever proposed: the network carries only their ids.
    pub made: BTreeMap<TransactionId, Arc<Command>>,
    pub told: BTreeMap<TransactionId, Told>,
    pub wrong: BTreeSet<Wrong>,
    /// For each term and node, the ticket up to which the leader does not count a lock as held.
    pub lost: BTreeMap<(u64, usize), Ticket>,
}

/// The counter's value in a database of this position.
pub fn counter(position: Position) -> u64 {
    position.checksum.0 & !Checksum::FLAG
}

/// Where a database stands that was written `txid` times and whose counter is at `counter`.
pub fn position(txid: u64, counter: u64) -> Position {
    Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG | counter) }
}

pub fn id_of(node: usize) -> NodeId {
    NodeId(node as u64)
}

/// A transaction of [`NAME`].
pub fn commit(
    id: TransactionId,
    incarnation: Option<Incarnation>,
    base: Position,
    new: Position,
) -> Command {
    Command::Commit(Commit {
        id,
        database: NAME.clone(),
        incarnation,
        base,
        new,
        page_size: PAGE_SIZE,
        pages: 1,
        payload: Payload::Inline(bytes::Bytes::new()),
    })
}

impl World {
    /// A cluster at rest: node 0 leads, the database exists everywhere, its counter at 0.
    pub fn at_rest(bounds: &Bounds, broken: Option<Break>) -> Self {
        let boot = Boot(0);
        let creator = TransactionId { node: NodeId(9), boot, sequence: 1 };
        let created = commit(creator, None, Position::EMPTY, position(1, 0));
        let mut machine = State::default();
        machine.skip(EntryId { term: 1, index: 1 });
        machine.apply_command(EntryId { term: 1, index: 2 }, &created);
        let log = vec![
            Entry { term: 1, command: None, meant_for: 1 },
            Entry { term: 1, command: Some(Arc::new(created)), meant_for: 1 },
        ];
        let machine = Arc::new(machine);
        let node = |at: usize| Node {
            boot: 1,
            raft: Raft {
                term: 1,
                leader: Some(0),
                flushed: log.len(),
                committed: log.len(),
                log: log.clone(),
                matched: Vec::new(),
            },
            machine: Arc::clone(&machine),
            reign: None,
            early: BTreeSet::new(),
            database: Database::at(position(1, 0), 2, bounds.habits[at].mode()),
            waiting: BTreeMap::new(),
            sequence: 0,
            tickets: 0,
            app: App::Idle,
            habit: bounds.habits[at],
        };
        let mut world = World {
            nodes: (0..bounds.nodes).map(node).collect(),
            network: BTreeSet::new(),
            left: bounds.left,
            broken,
            agreed: Arc::new(log),
            made: BTreeMap::new(),
            told: BTreeMap::new(),
            wrong: BTreeSet::new(),
            lost: BTreeMap::new(),
        };
        world.nodes[0].raft.matched = vec![world.agreed.len(); bounds.nodes];
        let mut table = WriteLocks::new(1, BTreeSet::new(), Duration::ZERO);
        table.note_first_entry_applied(Duration::ZERO);
        world.nodes[0].reign = Some(Reign::of(1, table));
        world
    }

    pub fn is(&self, broken: Break) -> bool {
        self.broken == Some(broken)
    }

    /// The leader of `term` no longer counts on anything that this node got so far.
    pub fn lose(&mut self, term: u64, node: usize) {
        let state = &self.nodes[node];
        let ticket = Ticket { boot: Boot(state.boot), number: state.tickets };
        self.lost.insert((term, node), ticket);
    }

    pub fn did_wrong(&mut self, wrong: Wrong) {
        self.wrong.insert(wrong);
    }
}

impl Database {
    pub fn at(head: Position, index: u64, mode: Mode) -> Self {
        let mut gate = Gate::new(Some(Incarnation(2)), index);
        gate.serve(mode);
        Database {
            gate,
            writing: None,
            calling: None,
            awaited: None,
            reserved: false,
            bases: BTreeMap::new(),
            head,
            shown: head,
            cached: None,
            has_overlay: false,
            to_hide: false,
            to_remove: false,
        }
    }
}

impl Reign {
    pub fn of(term: u64, table: WriteLocks) -> Self {
        Reign {
            term,
            table,
            now: Duration::ZERO,
            asked: BTreeMap::new(),
            proposals: BTreeSet::new(),
            granted: None,
            turn: Vec::new(),
        }
    }
}

impl Node {
    /// Whether it believes that it leads.
    pub fn leads(&self, me: usize) -> bool {
        self.raft.leader == Some(me)
    }

    pub fn applied(&self) -> usize {
        self.machine.applied().index as usize
    }
}

/// No faults and no writers.
pub const NOTHING: Left = Left {
    transactions: 0,
    elections: 0,
    crashes: 0,
    deaths: 0,
    repeats: 0,
    timeouts: 0,
    lost: 0,
    retreats: 0,
};
