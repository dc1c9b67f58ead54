//! The backlog: a node's newest events, without gaps, from which event streams and webhooks are served.
//!
//! An *event* is what one entry of the Raft log did: a commit, the deletion of a database, or a change of the leader,
//! the members or an application. Its id is the index of that entry. All nodes apply the same entries, so a client can
//! resume at any node after the last id that it got, as long as that node's [`Backlog`] reaches back that far.
//!
//! The node calls [`Backlog::apply`] for each entry. [`write_backlog`] and [`read_backlog`] keep the backlog in a file
//! across restarts, and later events are replayed from the Raft log. Only those two functions do I/O.
//!
//! Events are stored and sent with postcard, so the order of fields and variants in this file is part of both formats.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{EventMember, EventType};
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId, Position, durable};
use litefs_py_logic::cluster::applications::{Application, Applications};
use litefs_py_logic::cluster::{Command, Commit, Effect};

/// How many events a node keeps. They take 5 MB of memory.
const RECORDS_MAX: usize = 100_000;

/// A gapless run of events: all those of the log entries after the index `after`, up to and including `until`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRange {
    pub after: u64,
    pub until: u64,
    /// The events in the order of the log. An entry may have none, or several.
    pub records: Vec<EventRecord>,
}

impl EventRange {
    /// Removes the records after this index.
    pub fn end_at(&mut self, index: u64) {
        self.until = self.until.min(index);
        self.records.truncate(self.records.partition_point(|record| record.index <= index));
    }
}

/// A bounded queue of the newest events, in the order of the log. The oldest are evicted first.
#[derive(Debug, Default)]
pub struct Backlog {
    /// The backlog has all events of the entries after this index, up to `until`.
    after: u64,
    /// The last entry that was applied.
    until: EntryId,
    records: VecDeque<EventRecord>,
    /// The interned names of databases, so that all events of one database share one allocation.
    names: HashSet<Arc<DatabaseName>>,
}

impl Backlog {
    /// Creates the backlog of a node whose log continues after `entry`. The `earlier` events, such as those from the
    /// file, are used only if they reach that entry, because there would be a gap otherwise.
    pub fn begin(entry: EntryId, earlier: Option<EventRange>) -> Self {
        // Untouched capacity takes no physical memory, and the queue never has to be reallocated.
        let records = VecDeque::with_capacity(RECORDS_MAX);
        let mut backlog = Self { after: entry.index, until: entry, records, ..Self::default() };
        let reaches = |earlier: &EventRange| (earlier.after..=earlier.until).contains(&entry.index);
        if let Some(mut earlier) = earlier.filter(reaches) {
            earlier.end_at(entry.index);
            backlog.after = earlier.after;
            earlier.records.into_iter().for_each(|record| backlog.push(record));
        }
        backlog
    }

    /// Adds the events of the next log entry. `payloads` are the events that its command has caused, and may be empty.
    ///
    /// A leader's first entry has no command (Raft paper §8). So an entry with a new term and no payloads becomes the
    /// event of a new leader.
    pub fn apply(&mut self, entry: EntryId, payloads: impl IntoIterator<Item = EventPayload>) {
        let leader =
            (entry.term > self.until.term).then_some(EventPayload::Leader { term: entry.term });
        self.until = entry;
        // The backlog covers only the entries after `self.after`.
        if entry.index <= self.after {
            return;
        }
        let mut payloads = payloads.into_iter();
        // `leader` stands in for the first payload, and so is used only if there is none.
        for payload in payloads.next().or(leader).into_iter().chain(payloads) {
            self.push(EventRecord { index: entry.index, payload });
        }
    }

    /// Appends an event, interns its database's name, and evicts the oldest event if the queue is full.
    fn push(&mut self, mut record: EventRecord) {
        match &mut record.payload {
            EventPayload::Position { database, .. } => match self.names.get(database) {
                Some(known) => *database = Arc::clone(known),
                None => _ = self.names.insert(Arc::clone(database)),
            },
            EventPayload::Deleted { database, .. } => _ = self.names.remove(database),
            EventPayload::Leader { .. }
            | EventPayload::Members(_)
            | EventPayload::Application(_) => {}
        }
        if self.records.len() == RECORDS_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.after = oldest.index;
        }
        self.records.push_back(record);
    }

    /// The index of the last entry that was applied.
    pub fn until(&self) -> u64 {
        self.until.index
    }

    /// Returns up to `count` events after an index, and more if needed to complete the last one's log entry. Returns
    /// `None` if the backlog does not reach back that far.
    pub fn records_after(&self, after: u64, count: usize) -> Option<EventRange> {
        if after < self.after {
            return None;
        }
        let first = self.records.partition_point(|record| record.index <= after);
        // The range ends with the entry of the `count`th event. If there are fewer, it ends with the last applied
        // entry, but not before `after`, because the client may come from a node that is ahead of this one.
        let last = self.records.range(first..).nth(count.saturating_sub(1));
        let until = last.map_or(self.until.index.max(after), |last| last.index);
        let wanted = self.records.range(first..).take_while(|record| record.index <= until);
        let records = wanted.cloned().collect();
        Some(EventRange { after, until, records })
    }

    /// Returns a copy of all events.
    pub fn all(&self) -> EventRange {
        let records = self.records.iter().cloned().collect();
        EventRange { after: self.after, until: self.until.index, records }
    }

    /// Finds the index of the last entry that brought a database to this position (transaction id and checksum).
    pub fn index_of(&self, name: &DatabaseName, wanted: Position) -> Option<u64> {
        let is_match = |record: &&EventRecord| match &record.payload {
            EventPayload::Position { database, position, .. } => {
                *position == wanted && **database == *name
            }
            _ => false,
        };
        self.records.iter().rev().find(is_match).map(|record| record.index)
    }
}

/// One event, as a node stores it and sends it to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// The index of the event's log entry.
    pub index: u64,
    #[serde(rename = "fact")]
    pub payload: EventPayload,
}

/// What an entry of the log did. An *incarnation* tells apart databases that had the same name at different times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventPayload {
    /// A commit has brought a database to this transaction id and checksum.
    Position { database: Arc<DatabaseName>, incarnation: Incarnation, position: Position },
    /// A database was deleted.
    Deleted { database: Arc<DatabaseName>, incarnation: Incarnation },
    /// A new leader has begun its term.
    Leader { term: u64 },
    /// The membership has changed to this list.
    Members(Vec<EventMember>),
    /// An application has changed its state or its machine.
    Application(Placement),
}

/// The state of a supervised application, and the machine on which it is active.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub name: String,
    /// `None` if the application was removed from the cluster.
    pub state: Option<ApplicationState>,
    /// The node that has the right to run the application (its *grant*), and the serial number (*epoch*) of that grant.
    pub grant: Option<(NodeId, u64)>,
}

impl Placement {
    /// Looks up the placement of the application with this name.
    pub fn for_application(name: &str, all: &Applications) -> Self {
        let application = all.get(name);
        let grant =
            application.and_then(Application::active_grant).map(|grant| (grant.node, grant.epoch));
        Self { name: name.to_owned(), state: application.map(Application::state), grant }
    }

    /// Returns the new placement of the application that a log entry has changed, if any. An entry changes at most one.
    pub fn changed(before: &Applications, after: &Applications) -> Option<Self> {
        let mut names = after.all().chain(before.all()).map(|(name, _)| name);
        let name = names.find(|name| {
            Self::for_application(name, before) != Self::for_application(name, after)
        })?;
        Some(Self::for_application(name, after))
    }
}

impl EventPayload {
    /// Returns one event for each database that the command has changed, and none if the state machine has refused it.
    pub fn from_command(command: &Command, effect: Effect) -> Vec<Self> {
        let Effect::Accepted { incarnation, .. } = effect else { return Vec::new() };
        if let Command::Delete { database, .. } | Command::DeleteAt { database, .. } = command {
            return vec![Self::Deleted { database: Arc::new(database.clone()), incarnation }];
        }
        let position = |commit: &Commit| Self::Position {
            database: Arc::new(commit.database.clone()),
            // The commit that creates a database names no incarnation. The state machine has just assigned it.
            incarnation: commit.incarnation.unwrap_or(incarnation),
            position: commit.new,
        };
        command.commits().iter().map(position).collect()
    }

    /// The database that the event is about, if it is about one.
    pub fn database(&self) -> Option<&DatabaseName> {
        match self {
            Self::Position { database, .. } | Self::Deleted { database, .. } => Some(database),
            Self::Leader { .. } | Self::Members(_) | Self::Application(_) => None,
        }
    }

    pub fn event_type(&self) -> EventType {
        match self {
            Self::Position { .. } => EventType::Position,
            Self::Deleted { .. } => EventType::Deleted,
            Self::Leader { .. } => EventType::Leader,
            Self::Members(_) => EventType::Members,
            Self::Application(_) => EventType::Application,
        }
    }
}

/// The first bytes of the backlog's file. The last of them is the version of the format.
const MAGIC: &[u8; 8] = b"LFSPYEV1";

/// Stores events durably. The file has [`MAGIC`], the big-endian CRC-32C of the rest, and the events in postcard.
pub fn write_backlog(path: &Path, records: &EventRange) -> io::Result<()> {
    let body = postcard::to_vec(records).map_err(io::Error::other)?;
    let crc = crc_fast::crc32_iscsi(&body).to_be_bytes();
    durable::write(path, &[MAGIC.as_slice(), &crc, &body].concat())
}

/// Reads the stored events. Returns `None` if the file is missing or damaged, which is harmless, because the other nodes
/// have the same events.
pub fn read_backlog(path: &Path) -> Option<EventRange> {
    let bytes = std::fs::read(path).ok()?;
    let (crc, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let is_intact = u32::from_be_bytes(*crc) == crc_fast::crc32_iscsi(body);
    if is_intact { postcard::from_bytes(body).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use litefs_py_base::console::EventMember;
    use litefs_py_base::{Checksum, DatabaseName, Incarnation, Position, Txid, hex};

    #[test]
    fn the_events_of_one_entry_are_returned_together() {
        let mut backlog = Backlog::begin(EntryId { term: 1, index: 0 }, None);
        for index in 1..=2 {
            backlog.apply(EntryId { term: 1, index }, vec![EventPayload::Members(Vec::new()); 3]);
        }
        let first = backlog.records_after(0, 2).unwrap();
        assert_eq!((first.until, first.records.len()), (1, 3));
    }

    fn entry(term: u64, index: u64) -> EntryId {
        EntryId { term, index }
    }

    fn at(txid: u64) -> Position {
        Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG) }
    }

    fn commit(txid: u64) -> EventPayload {
        let database = Arc::new(DatabaseName::new("app.db").unwrap());
        EventPayload::Position { database, incarnation: Incarnation(2), position: at(txid) }
    }

    fn indexes(records: &EventRange) -> Vec<u64> {
        records.records.iter().map(|record| record.index).collect()
    }

    fn example() -> Backlog {
        let mut backlog = Backlog::begin(EntryId::default(), None);
        backlog.apply(entry(0, 0), Some(EventPayload::Members(Vec::new())));
        backlog.apply(entry(1, 1), None);
        backlog.apply(entry(1, 2), Some(commit(1)));
        backlog.apply(entry(1, 3), None);
        backlog.apply(entry(3, 4), None);
        backlog.apply(entry(3, 5), Some(commit(2)));
        backlog.apply(entry(3, 6), None);
        backlog
    }

    #[test]
    fn the_backlog_is_read_in_consecutive_parts() {
        let backlog = example();
        let first = backlog.records_after(0, 3).unwrap();
        assert_eq!((indexes(&first), first.until), (vec![1, 2, 4], 4));
        assert_eq!(first.records[2].payload, EventPayload::Leader { term: 3 });
        let rest = backlog.records_after(first.until, 3).unwrap();
        assert_eq!((indexes(&rest), rest.until), (vec![5], 6));
        assert_eq!(backlog.records_after(9, 3).unwrap().until, 9, "a cursor never goes back");
        assert_eq!(backlog.index_of(&DatabaseName::new("app.db").unwrap(), at(1)), Some(2));
        assert_eq!(backlog.index_of(&DatabaseName::new("other.db").unwrap(), at(1)), None);
    }

    #[test]
    fn evicted_events_are_never_skipped_silently() {
        let mut backlog = Backlog::begin(entry(1, 0), None);
        for index in 1..=RECORDS_MAX as u64 + 2 {
            backlog.apply(entry(1, index), Some(commit(index)));
        }
        assert_eq!(backlog.records_after(1, 1), None);
        assert_eq!(indexes(&backlog.records_after(2, 1).unwrap()), [3]);
    }

    #[test]
    fn earlier_records_count_only_if_they_reach_the_start() {
        let begin = |index| Backlog::begin(entry(3, index), Some(example().all()));
        assert_eq!(indexes(&begin(6).all()), [1, 2, 4, 5]);
        assert_eq!(indexes(&begin(4).all()), [1, 2, 4], "the log replays the rest");
        assert_eq!(begin(7).records_after(6, 1), None);
    }

    #[test]
    fn the_format_is_stable_and_damage_is_detected() {
        let database = Arc::new(DatabaseName::new("a").unwrap());
        let incarnation = Incarnation(2);
        let position = Position { txid: Txid(1), checksum: Checksum(7) };
        let member = EventMember { name: "n".into(), address: "h:1".into(), voter: true };
        let payloads = [
            EventPayload::Leader { term: 1 },
            EventPayload::Position { database: Arc::clone(&database), incarnation, position },
            EventPayload::Deleted { database, incarnation },
            EventPayload::Members(vec![member]),
        ];
        let records =
            (1..).zip(payloads).map(|(index, payload)| EventRecord { index, payload }).collect();
        let records = EventRange { after: 0, until: 5, records };
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("events");
        write_backlog(&path, &records).unwrap();
        assert_eq!(read_backlog(&path), Some(records));
        let good = std::fs::read(&path).unwrap();
        assert_eq!(hex(&good[12..]), "000504010201020001610201070301016102040301016e03683a3101");
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            std::fs::write(&path, bad).unwrap();
            assert_eq!(read_backlog(&path), None, "byte {at}");
        }
    }
}
