//! Reads the cluster's events for subscribers and webhooks.
//!
//! Events come from the entries of the Raft log, and an event's id is the index of its entry. Each node keeps the
//! newest ones in its *backlog*, as compact *records* that [`EventSource::event_of`] converts for clients. An
//! [`EventRange`] has the records of consecutive entries. A node that has received a snapshot has a gap in its backlog,
//! and asks the other nodes. If nobody has the events, the client gets the current [state](EventSource::state) instead. A
//! *position* is a database's last transaction number with its checksum.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::recorder::Recorder;
use crate::parts::NodeContext;
use litefs_py_base::console::{
    ApplicationPlace, ClusterState, DatabasePosition, Event, EventBatch, EventData, EventFilter,
    EventMember,
};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_commit::peers::Group;
use litefs_py_events::{EventPayload, EventRange, EventRecord, Placement};
use litefs_py_mesh::{Call, calls};

/// How many events are read at once, and sent to a webhook in one request.
const BATCH_EVENTS_MAX: usize = 1000;

/// How long another node may take to answer, and the leader to say what is committed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a member that does not answer is waited for, if no other one has the events.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an event about a new leader waits for that leader's name. The log has only the term, and the name comes
/// from the history of leaders, which may learn it a little later.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(50);

calls! {
    /// Asks a node for the events after this id, which is big-endian. The answer is `None` if its backlog lacks them.
    pub EventsCall = 83: Raw<[u8; 8]> => Postcard<Option<EventRange>>;
}

/// Why a subscriber gets the whole state in place of single events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateReason {
    /// It has not missed any event.
    Initial,
    /// The events that it has asked for are no longer there.
    EventsLost,
}

/// Gives access to the events of the log, wherever they still exist.
pub struct EventSource {
    pub(super) context: Arc<NodeContext>,
    recorder: Arc<Recorder>,
}

impl EventSource {
    pub fn new(context: &Arc<NodeContext>, recorder: Arc<Recorder>) -> Arc<Self> {
        Arc::new(Self { context: Arc::clone(context), recorder })
    }

    /// The index of the last entry whose events the backlog has taken in.
    pub fn last_id(&self) -> u64 {
        self.recorder.backlog.lock().until()
    }

    /// Returns the current databases, leader, members and applications as one event.
    pub fn state(&self, filter: &EventFilter, missed: StateReason) -> EventBatch {
        let state = self.context.raft.state();
        let known = self.context.peers.member_list();
        let databases = state.databases().filter(|(name, _)| filter.passes_database(name));
        let databases = databases.map(|(name, logged)| DatabasePosition {
            database: name.clone(),
            incarnation: logged.incarnation,
            position: logged.position,
        });
        let members = known.members.iter().map(|(id, member)| EventMember {
            name: member.name.clone(),
            address: member.address.clone(),
            voter: known.voters.contains(id),
        });
        let all = state.applications();
        let applications =
            all.all().map(|(name, _)| self.place_of(Placement::for_application(name, all)));
        let id = Some(state.applied().index);
        let term = state.applied().term;
        let data = EventData::State(ClusterState {
            missed: missed == StateReason::EventsLost,
            databases: databases.collect(),
            term,
            leader: self.leader_of(term),
            members: members.collect(),
            applications: applications.collect(),
        });
        EventBatch { events: vec![Event { id, data }], cursor: id }
    }

    /// Translates a database's position into an event id, for a client that wants the events after that position.
    /// Returns `None` if the position is too old, or never existed.
    pub async fn id_of(&self, name: &DatabaseName, position: Position) -> Option<u64> {
        let find = || {
            let state = self.context.raft.state();
            if state.database(name).is_some_and(|now| now.position == position) {
                return Some(state.applied().index);
            }
            self.recorder.backlog.lock().index_of(name, position)
        };
        if let found @ Some(_) = find() {
            return found;
        }
        // The client may have the position from a node that is ahead of this one. So this node catches up, and looks again.
        self.context.databases.visibility().until_applied(ANSWER_TIMEOUT).await.ok()?;
        find()
    }

    /// Waits until the log has entries after `id`, and returns their events. Returns `None` if no node has these, or if
    /// the id is beyond all that is committed, and so from another cluster's history.
    pub async fn records_after(&self, id: u64) -> Option<EventRange> {
        let databases = &self.context.databases;
        // The client is ahead of this node. Either this node lags, or the cluster has never committed that id.
        // `until_applied` catches up with the leader, and returns the leader's commit index.
        while id > databases.applied().borrow().index {
            match databases.visibility().until_applied(ANSWER_TIMEOUT).await {
                Ok(committed) if committed < id && self.last_id() < id => return None,
                _ => sleep(RETRY_DELAY).await,
            }
        }
        let applied = databases.applied().wait_for(|entry| entry.index > id).await.ok()?.index;
        let mut records = match self.own_records_after(id) {
            Some(records) => records,
            None => self.fetch_records_after(id).await?,
        };
        // The backlog, or the other node, may have events of entries that the databases here do not have yet.
        records.end_at(applied);
        Some(records)
    }

    /// Returns the events after `id` from this node's backlog, or `None` if that does not reach back so far.
    pub fn own_records_after(&self, id: u64) -> Option<EventRange> {
        self.recorder.backlog.lock().records_after(id, BATCH_EVENTS_MAX)
    }

    /// Asks the other nodes for the events after `id`, until one has them, all have denied it, or the time is up.
    async fn fetch_records_after(&self, id: u64) -> Option<EventRange> {
        let mut deadline = Instant::now() + MEMBER_TIMEOUT;
        let mut unanswered = self.context.peers.others();
        while !unanswered.is_empty() && Instant::now() < deadline {
            for node in std::mem::take(&mut unanswered) {
                let answer = if self.context.peers.is_up(node) {
                    EventsCall::call(&self.context.peers, node, &id.to_be_bytes(), ANSWER_TIMEOUT)
                        .await
                        .ok()
                } else {
                    None
                };
                match answer {
                    Some(Some(records)) if records.until > id => return Some(records),
                    // The node's backlog lacks the events too, so it is not asked again.
                    Some(None) => {}
                    // The node is unreachable, or has not caught up.
                    _ => unanswered.push(node),
                }
            }
            // While this node is cut off from the quorum, the silence of the others proves nothing, so the wait goes on.
            if !self.context.group.has_quorum_contact() {
                deadline = Instant::now() + MEMBER_TIMEOUT;
            }
            sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Converts a record into the event that clients get.
    pub async fn event_of(&self, record: EventRecord) -> Event {
        let data = match record.payload {
            EventPayload::Position { database, incarnation, position } => {
                let database = Arc::unwrap_or_clone(database);
                EventData::Position(DatabasePosition { database, incarnation, position })
            }
            EventPayload::Deleted { database, incarnation } => {
                EventData::Deleted { database: Arc::unwrap_or_clone(database), incarnation }
            }
            EventPayload::Leader { term } => {
                let deadline = Instant::now() + HISTORY_TIMEOUT;
                while self.leader_of(term).is_none() && Instant::now() < deadline {
                    sleep(RETRY_DELAY).await;
                }
                EventData::Leader { term, leader: self.leader_of(term) }
            }
            EventPayload::Members(members) => EventData::Members { members },
            EventPayload::Application(placement) => {
                EventData::Application(self.place_of(placement))
            }
        };
        Event { id: Some(record.index), data }
    }

    /// Describes where an application runs. `grant` is the node that may run it, with the number (epoch) of that
    /// permission.
    fn place_of(&self, Placement { name, state, grant }: Placement) -> ApplicationPlace {
        let (node, epoch) = grant.unzip();
        let node = node.map(|node| self.context.peers.name_of(node));
        ApplicationPlace { application: name, state, node, epoch }
    }

    /// Finds the name of a term's leader in the history of leaders, because the log does not name them.
    fn leader_of(&self, term: u64) -> Option<String> {
        let history = self.context.leaders.history.changes();
        history.into_iter().find(|change| change.term == term).map(|change| change.leader)
    }

    /// Waits until a new reader on this node sees what the event reports, so that a read after the event is not stale.
    pub async fn until_shown(&self, event: &Event) {
        let positions = match &event.data {
            EventData::State(state) => state.databases.as_slice(),
            EventData::Position(position) => std::slice::from_ref(position),
            _ => return,
        };
        let databases = &self.context.databases;
        let index = event.id.unwrap_or_default();
        // It fails only when the node stops.
        let _ = databases.applied().wait_for(|entry| entry.index >= index).await;
        for database in positions.iter().filter_map(|changed| databases.find(&changed.database)) {
            database.state().until_visible(index).await;
        }
    }
}
