//! The invariants of a run. The first violation ends it.
//!
//! - one-history: all nodes apply the same entries at the same places, with the same effects; a
//!   position of a database has one checksum.
//! - one-primary: one leader a term.
//! - no-lost-ack: every transaction whose COMMIT returned is in the list at the end, once; and it is in
//!   each list that is read where it must be already.
//! - invisible-until-committed: nobody reads more rows than transactions were committed, unless they form groups; and
//!   every list that is read is the beginning of the last one.
//! - A read index covers every entry that was applied before the read began.
//! - A write lock is given to one node at a time.
//! - Nothing of a transaction that was rolled back is ever seen.
//! - A clone does not write.
//!
//! In a *window*, which the faults of machines open, the history may fork. From then on, the invariants that span two nodes or
//! two lives of a node end. One remains: no two nodes go on serving that have applied different entries.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use litefs_py_base::EntryId;
use litefs_py_logic::cluster::{Command, Effect};
use tracing::info;

use crate::net::CLONE;
use crate::os::symbols::die;
use crate::os::threads::{NODES, machine};

/// What became of a transaction, as its application knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The transaction is running, or indeterminate. A failed write counts as unknown, never as absent.
    Unknown,
    Acknowledged,
    /// Rolled back before its COMMIT was asked for.
    Absent,
}

#[derive(Default, Clone)]
struct Where {
    /// The last entry that the node has applied.
    applied: u64,
    /// The id and the hash of each entry that it has applied, by index.
    history: BTreeMap<u64, (EntryId, u64)>,
}

struct Entry {
    id: EntryId,
    hash: u64,
    /// How many transactions each database has up to this entry.
    commits: BTreeMap<String, u64>,
}

#[derive(Default)]
pub struct Ledger {
    pub seed: u64,
    /// Whether one transaction of the log can have several rows, because commits form groups.
    has_groups: bool,
    entries: BTreeMap<u64, Entry>,
    leaders: BTreeMap<u64, usize>,
    positions: BTreeMap<(String, u64, u64), u64>,
    /// The holders of the write locks that were granted to followers, by term and database.
    holders: BTreeMap<(u64, String), (usize, u64)>,
    /// The last ticket with which a node has released the lock of a database.
    done_with: BTreeMap<(String, usize), u64>,
    /// When each node was last killed or found silent, in nanoseconds.
    lost_at: BTreeMap<usize, u64>,
    nodes: Vec<Where>,
    /// The outcome of each transaction, by database.
    pub fates: BTreeMap<String, BTreeMap<u64, Fate>>,
    /// Commits that add no row: the schema, and the switch to WAL mode.
    pub first: BTreeMap<String, u64>,
    /// Lists that were read: length, hash.
    read: BTreeMap<String, BTreeMap<u64, (u64, String)>>,
    /// Rows of each database that an acknowledged writer of each node saw or made.
    seen: BTreeMap<(String, usize), u64>,
    /// Nodes that lost power after their disk had faked a sync. The invariants do not apply to them.
    pub damaged: BTreeSet<usize>,
    /// The databases that a node reports as being of another history than its log, each with that node.
    pub contradicting: BTreeSet<(String, usize)>,
    pub acknowledged: u64,
    pub refused: u64,
    pub unknown: u64,
    pub reads: u64,
    pub aside: u64,
    /// The longest time between two acknowledged transactions in the whole cluster, in nanoseconds.
    pub longest_gap: u64,
    /// When each node last acknowledged a transaction.
    pub last_made: BTreeMap<usize, u64>,
    /// For each acknowledged transaction: when it began, and an index that covers it.
    commit_times: Vec<(u64, u64)>,
    is_in_window: bool,
    pub windows: u64,
    pub is_forked: bool,
}

pub fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Ledger {
    pub fn new(seed: u64, has_groups: bool) -> Self {
        Self { seed, has_groups, nodes: vec![Where::default(); NODES], ..Self::default() }
    }

    fn broken(&self, promise: &str, why: &str) -> ! {
        let at = machine().now as f64 / 1e9;
        die(&format!("seed {} at {at:.6} s: {promise}: {why}", self.seed), 1)
    }

    /// Fails the run, unless the promise has ended with a fork.
    fn broken_unless_forked(&self, promise: &str, why: &str) {
        if !self.is_forked {
            self.broken(promise, why);
        }
    }

    /// From now on, the product does not promise one history.
    pub fn open_window(&mut self, why: &str) {
        info!("the history may fork: {why}");
        self.windows += u64::from(!self.is_in_window);
        self.is_in_window = true;
    }

    pub fn close_window(&mut self) {
        info!("the history may not fork any more");
        self.is_in_window = false;
    }

    /// Records a sign of a second history, which fails the run outside of a window.
    pub fn forks(&mut self, promise: &str, why: &str) {
        if self.is_in_window && !self.is_forked {
            info!("the history has forked: {why}");
            self.is_forked = true;
        }
        self.broken_unless_forked(promise, why);
    }

    /// The first index at which two nodes have applied different entries.
    pub fn fork_between(&self, one: usize, other: usize) -> Option<u64> {
        let theirs = &self.nodes[other].history;
        let mut entries = self.nodes[one].history.iter();
        let differs = entries.find(|(index, own)| theirs.get(index).is_some_and(|it| it != *own));
        differs.map(|(index, _)| *index)
    }

    /// A machine gets a disk from an image. It may lead again in a term that only it has known.
    pub fn replace_disk(&mut self, node: usize) {
        self.nodes[node] = Where::default();
        let term = self.entries.last_key_value().map_or(0, |(_, entry)| entry.id.term);
        self.leaders.retain(|led, leader| *leader != node || *led <= term);
    }

    pub fn applied_index(&self, node: usize) -> u64 {
        self.nodes[node].applied
    }

    /// An index that covers a transaction which began after this time.
    pub fn first_commit_after(&self, time: u64) -> Option<u64> {
        self.commit_times.iter().find(|(began, _)| *began > time).map(|(_, index)| *index)
    }

    pub fn leads(&mut self, node: usize, term: u64) {
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            self.forks("one-primary", &format!("n{first} and n{node} lead in term {term}"));
        }
    }

    pub fn last_applied(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    pub fn check_read_index(&mut self, node: usize, index: u64, applied_before: u64) {
        if index < applied_before {
            let why = format!("n{node} reads at {index}, after entry {applied_before} was applied");
            self.forks("a read index covers all applied entries", &why);
        }
    }

    pub fn begins(&mut self, node: usize, index: u64) {
        self.nodes[node].applied = index;
        // It applies again what it knows to be committed.
        self.nodes[node].history.split_off(&(index + 1));
        // A node that restarts may be a little behind its earlier state.
        self.seen.retain(|(_, other), _| *other != node);
    }

    pub fn installs(&mut self, node: usize, index: u64) {
        self.nodes[node].applied = self.nodes[node].applied.max(index);
    }

    /// A leader may free the locks of a node that it has not heard from.
    pub fn gives_up(&mut self, node: usize) {
        self.holders.clear();
        self.lost_at.insert(node, machine().now);
    }

    /// The leader of a term gives a node the write lock of a database.
    pub fn granted(&mut self, term: u64, name: &str, node: usize, ticket: u64) {
        info!("term {term}: {name} to n{node} by {ticket:x}");
        // A grant may still be in flight when the node's next request arrives. Tickets rise, and a node holds nothing
        // with a ticket that it has released. The next node may already have the lock.
        if self.done_with.get(&(name.to_owned(), node)).is_some_and(|done| *done >= ticket) {
            return;
        }
        // The write lock of an application's database ends with the grant.
        let is_revocable = name.starts_with(crate::instances::NAME);
        let is_recent = |at: &u64| machine().now < at + 2_000_000_000;
        // A request can arrive after its node has died. The leader grants it, and frees that lock without a message.
        if is_revocable || self.lost_at.get(&node).is_some_and(is_recent) {
            return;
        }
        let before = self.holders.insert((term, name.to_owned()), (node, ticket));
        if let Some((other, _)) = before
            && other != node
            && !self.lost_at.values().any(is_recent)
        {
            let why =
                format!("the lock of {name} is n{other}'s in term {term}, and given to n{node}");
            self.broken_unless_forked("granted once", &why);
        }
    }

    /// Records a node's message that releases a lock.
    pub fn released(&mut self, term: u64, name: &str, node: usize, ticket: u64) {
        info!("term {term}: {name} from n{node} by {ticket:x}");
        let done = self.done_with.entry((name.to_owned(), node)).or_default();
        *done = ticket.max(*done);
        let key = (term, name.to_owned());
        if self.holders.get(&key).is_some_and(|held| held.0 == node && held.1 <= ticket) {
            self.holders.remove(&key);
        }
    }

    /// Records that a node has applied an entry.
    pub fn applied(
        &mut self,
        node: usize,
        id: EntryId,
        command: Option<&Command>,
        effect: Option<Effect>,
    ) {
        let last = self.nodes[node].applied;
        if id.index != last + 1 && id.index > last {
            self.broken("one-history", &format!("n{node} went from {last} to {}", id.index));
        }
        self.nodes[node].applied = last.max(id.index);
        let bytes = postcard::to_vec(&command).unwrap_or_default();
        let hash = hash_of(&bytes) ^ hash_of(&format!("{effect:?}"));
        machine().note(hash ^ id.index);
        self.nodes[node].history.insert(id.index, (id, hash));
        if self.is_forked {
            return;
        }
        if let Some(known) = self.entries.get(&id.index) {
            if known.id != id || known.hash != hash {
                let why =
                    format!("n{node} applied {id:?} where another node applied {:?}", known.id);
                self.forks("one-history", &why);
            }
            return;
        }
        let mut commits =
            self.entries.last_key_value().map_or_default(|(_, last)| last.commits.clone());
        for commit in command.map_or(&[][..], Command::commits) {
            let Some(Effect::Accepted { incarnation, .. }) = effect else { break };
            let incarnation = commit.incarnation.unwrap_or(incarnation);
            let name = commit.database.to_string();
            *commits.entry(name.clone()).or_default() += 1;
            let position = (name, incarnation.0, commit.new.txid.0);
            let checksum = commit.new.checksum.0;
            let known = *self.positions.entry(position).or_insert(checksum);
            if known != checksum {
                self.broken("one-history", &format!("two checksums at {:?}", commit.new));
            }
        }
        self.entries.insert(id.index, Entry { id, hash, commits });
    }

    /// Records the position of a database on a node.
    pub fn stands(&mut self, node: usize, name: &str, incarnation: u64, txid: u64, checksum: u64) {
        let known = self.positions.get(&(name.to_owned(), incarnation, txid));
        if known.is_some_and(|known| *known != checksum) {
            let why = format!(
                "{name} on n{node} has another checksum at {txid} of life {incarnation}: {checksum:x}, \
                 and {known:x?} is right"
            );
            self.broken_unless_forked("one-history", &why);
        }
    }

    pub fn damaged(&mut self, node: usize, why: &str) {
        self.aside += 1;
        if !self.damaged.contains(&node) {
            self.forks("nothing-discarded", why);
        }
    }

    /// Transactions of a database that the node has applied.
    pub fn applied_here(&self, name: &str, node: usize) -> u64 {
        self.commits(name, self.nodes[node].applied)
    }

    fn commits(&self, name: &str, index: u64) -> u64 {
        let entry = self.entries.range(..=index).next_back();
        entry.and_then(|(_, entry)| entry.commits.get(name)).copied().unwrap_or(0)
    }

    /// How many rows a reader that begins on this node has to see.
    pub fn known(&self, name: &str, node: usize) -> u64 {
        self.seen.get(&(name.to_owned(), node)).copied().unwrap_or(0)
    }

    /// Records a list that a reader saw. It had to see at least `known` rows.
    pub fn saw(&mut self, node: usize, name: &str, list: &[u64], known: u64) {
        self.reads += 1;
        info!("{name} n{node} saw {}: {:?}", list.len(), &list[list.len().saturating_sub(3)..]);
        let rows = list.len() as u64;
        machine().note(hash_of(&list) ^ rows);
        if rows < known {
            let why = format!("{name} on n{node} shows {rows} rows, and showed {known} before");
            self.broken("no-lost-ack", &why);
        }
        // This counts the commits of all nodes. A snapshot brings more than this node's log has, even if a stop
        // interrupted it.
        let committed = self.commits(name, u64::MAX);
        let first = self.first.get(name).copied().unwrap_or(0);
        if !self.has_groups && first > 0 && rows > 0 && rows + first > committed {
            let applied = self.nodes[node].applied;
            let why = format!(
                "{name} on n{node} shows {rows} rows, of {committed} transactions after {first}; it is \
                 at {applied}"
            );
            self.broken_unless_forked("invisible-until-committed", &why);
        }
        let fates = self.fates.entry(name.to_owned()).or_default();
        let absent = list.iter().find(|id| fates.get(id).is_none_or(|f| *f == Fate::Absent));
        if let Some(absent) = absent {
            let why = format!("{name} on n{node} shows {absent}, which was rolled back");
            self.broken("invisible-until-committed", &why);
        }
        let hash = hash_of(&list);
        let by = format!("n{node} at {} s", machine().now as f64 / 1e9);
        let read = self.read.entry(name.to_owned()).or_default();
        if let Some((other, first)) = read.get(&rows)
            && *other != hash
        {
            let why = format!("{name}: {by} and {first} saw different lists of {rows}");
            return self.contradicts(&why);
        }
        read.insert(rows, (hash, by));
        self.sees(name, node, rows);
    }

    /// Records how many rows a connection on this node has seen. Later connections have to see at least as many.
    pub fn sees(&mut self, name: &str, node: usize, rows: u64) {
        let seen = self.seen.entry((name.to_owned(), node)).or_default();
        *seen = (*seen).max(rows);
    }

    /// Fails the run, because a reader saw a state that no transaction can have left.
    pub fn wrong(&self, why: &str) -> ! {
        self.broken("one-history", why)
    }

    /// A program has seen something that contradicts what another one saw.
    pub fn contradicts(&self, why: &str) {
        self.broken_unless_forked("one-history", why);
    }

    /// Records an acknowledged transaction, and measures the stall before it.
    pub fn made(&mut self, node: usize, began: u64) {
        if node == CLONE && !self.is_in_window {
            self.broken("one process speaks for a node", "a clone has acknowledged a transaction");
        }
        self.commit_times.push((began, self.nodes[node].applied));
        let now = machine().now;
        let before = self.last_made.values().max().copied().unwrap_or(now);
        self.longest_gap = self.longest_gap.max(now - before);
        self.last_made.insert(node, now);
    }

    pub fn fate(&mut self, name: &str, id: u64, fate: Fate) {
        info!("{name} {id} {fate:?}");
        machine().note(id ^ ((fate as u64) << 60));
        self.fates.entry(name.to_owned()).or_default().insert(id, fate);
        match fate {
            Fate::Acknowledged => self.acknowledged += 1,
            Fate::Absent => self.refused += 1,
            Fate::Unknown => {}
        }
    }

    /// Checks the final list, when the cluster is idle.
    pub fn ends(&mut self, name: &str, list: &[u64]) {
        let mut once = BTreeSet::new();
        for id in list {
            if !once.insert(*id) {
                self.broken("one-history", &format!("{name}: {id} is there twice"));
            }
        }
        let fates = self.fates.get(name).cloned().unwrap_or_default();
        for (id, fate) in &fates {
            match fate {
                Fate::Acknowledged if !once.contains(id) => {
                    self.broken_unless_forked("no-lost-ack", &format!("{name}: {id} is lost"));
                }
                Fate::Absent if once.contains(id) => {
                    self.broken("invisible-until-committed", &format!("{name}: {id} is there"));
                }
                Fate::Unknown => self.unknown += 1,
                _ => {}
            }
        }
        let read = self.read.get(name).cloned().unwrap_or_default();
        for (rows, (hash, by)) in read {
            let beginning = list.get(..rows as usize);
            if beginning.is_none_or(|beginning| hash_of(&beginning) != hash) {
                let why = format!("{name}: {by} saw {rows} rows that are no beginning of the last");
                self.contradicts(&why);
            }
        }
    }
}
